//! The table that says what each purpose of a commit does about each reason to leave a change out.
//!
//! Only the changes that a demand covers, and those in their way, are looked up here. Every other
//! change stays as long as it has a reason. Pure.

use std::time::Duration;

use cellfs_programs::COMMAND_PATIENCE;

use crate::committing::databases::TRANSACTION_PATIENCE;

/// Why a commit leaves a file out. If a file has several reasons, the first one here is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StayReason {
    /// The file is larger than a commit can store.
    TooLarge,
    /// An unchanged part of an edited large file is damaged; see [`crate::committing::damaged_edits`].
    Damaged,
    /// Programs write the file so fast that no read has found a state that it had; see [`crate::committing::capture`].
    ChangingTooFast,
    /// The disk has no room for the commit of the file; see [`super::parts`].
    NoRoom,
    /// A new private file has a generated name, and will almost certainly be renamed. This reason
    /// and the next two are the waits of [`crate::inodes::waiting`].
    PrivateTemporary,
    /// A new file has a temporary name, and a rename may make it local.
    Temporary,
    /// A new file has an ordinary name, but a rename may still make it local.
    BesideLocalFile,
    /// A git command may write further objects; see [`crate::inodes::loose_objects`].
    LooseObjects,
    /// A git command is running; see [`cellfs_programs::CommandGate`].
    RunningCommand,
    /// A program has begun to write the file, and has not closed or synced it.
    Open,
    /// A program has closed the file, but it is being written again.
    Reopened,
    /// A large file is hashed in the background; see [`crate::committing::prehash`].
    Hashing,
    /// The last commit has held the program of a database up, so the next one comes later.
    DatabaseResting,
    /// A database is in a transaction; see [`crate::committing::databases`].
    Transaction,
    /// A transaction has written pages of a database, and has no journal on the disk.
    UnloggedTransaction,
    /// The journal of a database names a super-journal, which SQLite would not find on another node.
    AttachedTransaction,
    /// A program may write the file during its commit, and the file became due after such files were read.
    Unread,
    /// The commit has another version of the file, and can hold only one.
    SecondVersion,
    /// The disk has room for the file only after the commit of others.
    LaterPart,
    /// Changes in ordered directories and other changes have separate commits.
    OtherBranch,
}

impl StayReason {
    /// Returns whether the reason can last until a person acts.
    #[must_use]
    pub(crate) fn is_lasting(self) -> bool {
        matches!(
            self,
            Self::TooLarge | Self::Damaged | Self::ChangingTooFast | Self::NoRoom
        ) || self.is_unfinished_transaction()
    }

    /// Returns whether a commit would give other nodes half a transaction.
    #[must_use]
    pub(crate) fn is_unfinished_transaction(self) -> bool {
        matches!(self, Self::UnloggedTransaction | Self::AttachedTransaction)
    }

    /// Returns whether only another commit ends the reason, and no passing of time.
    pub(crate) fn ends_by_commit(self) -> bool {
        matches!(
            self,
            Self::SecondVersion | Self::LaterPart | Self::OtherBranch
        )
    }

    /// Completes the sentence "The change of a file is not committed, because".
    #[must_use]
    pub(crate) fn describe(self) -> &'static str {
        match self {
            Self::TooLarge => {
                "the file is larger than the volume allows. Move it out of the folder, or make it smaller"
            }
            Self::Damaged => {
                "another part of the file is damaged on this node's disk, and no connected node has that part. \
                 Connect a node that has the file, or replace the file"
            }
            Self::ChangingTooFast => {
                "the file is changing too fast for a whole version, so other nodes have an earlier one. \
                 Pause or end the program that writes it"
            }
            Self::Unread => "the file has not been read yet",
            Self::PrivateTemporary | Self::Temporary | Self::BesideLocalFile => {
                "the file is new, and a program may still rename it to a local name"
            }
            Self::LooseObjects | Self::RunningCommand => "a git command is running",
            Self::Open | Self::Reopened => "a program is writing the file",
            Self::Hashing => "the file is being hashed",
            Self::DatabaseResting => "the database was committed a moment ago",
            Self::Transaction => "the database is in a transaction",
            Self::UnloggedTransaction => {
                "the database may be in a transaction that has no journal on the disk, so other nodes have an earlier \
                 version. End the transaction, or close the database"
            }
            Self::AttachedTransaction => {
                "a transaction on several attached databases is unfinished, so other nodes have earlier versions. \
                 If its program has ended, read each of the databases once on this machine"
            }
            Self::NoRoom => {
                "the disk has no room for its commit. Free some space, delete the file, or purge other files"
            }
            Self::LaterPart => "the disk is nearly full, so other files are committed first",
            Self::SecondVersion => "another version of the file is committed first",
            Self::OtherBranch => "ordered directories and other paths are committed separately",
        }
    }
}

/// Who asks for a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommitPurpose {
    /// Nobody waits for the result: the timer, a wake-up or a merge.
    Background,
    /// A commit of a client or of the node follows, and should build on the closed files. This runs
    /// on the worker, so it waits for nothing.
    ClosedFiles,
    /// A gateway reads or changes some paths.
    Read,
    /// A git client or a mirror fetches. It can come at any moment, so it does not expect what a
    /// program is still doing.
    Fetch,
    /// A call of a program can go on only after the commit. That program may be what a file waits for.
    Call,
    /// A program has synced a file, and waits for other nodes. The same holds as for [`Self::Call`].
    Fsync,
    /// A user wants to know that the writes so far are committed.
    Sync,
    /// A purge must find the writes so far in the history, and no longer in the journal.
    Purge,
    /// A commit that removes content, or a copy of the volume, must follow all writes that may be
    /// published. This runs on the worker, so it waits only for a few seconds.
    Barrier,
    /// The process ends.
    Exit,
}

/// How a change relates to a demand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    /// The demand covers the change.
    Covered,
    /// A covered change cannot be committed without this one.
    InTheWay,
}

/// What a demand does about a reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StayRule {
    /// The demand does not need the change.
    Leave,
    /// The caller waits until the reason ends.
    Await,
    /// The caller waits this long for the reason to end, and then does without the change.
    AwaitOrLeave(Duration),
    /// The caller waits this long for the reason to end, and then gets an error that names the file.
    AwaitOrFail(Duration),
    /// The caller waits this long, and the commit then takes the change as it is.
    Override(Duration),
    /// The caller gets an error that names the file.
    Fail,
}

impl StayRule {
    /// Returns what the rule means once the caller has waited for `waited`.
    pub(super) fn after(self, waited: Duration) -> Self {
        match self {
            Self::AwaitOrLeave(patience) if waited >= patience => Self::Leave,
            Self::AwaitOrFail(patience) if waited >= patience => Self::Fail,
            Self::Override(patience) if waited < patience => Self::Await,
            rule => rule,
        }
    }
}

/// Time for a program that writes to a closed file again to finish that version too.
const REWRITE_PATIENCE: Duration = Duration::from_millis(100);
/// Time for the prehash thread. Afterwards the worker reads the file.
const HASHING_PATIENCE: Duration = Duration::from_secs(30);
/// How long a client waits for a transaction. The client may be the program itself, and some programs
/// keep their lock for good.
const CLIENT_PATIENCE: Duration = Duration::from_millis(500);

/// The table. No purpose but the end of the process overrides the wait of a new file. A user who asks
/// for such a file by its path ends its wait beforehand.
pub(super) fn rule_for(purpose: CommitPurpose, reason: StayReason, standing: Standing) -> StayRule {
    use CommitPurpose::{
        Background, Barrier, Call, ClosedFiles, Exit, Fetch, Fsync, Purge, Read, Sync,
    };
    use Standing::{Covered, InTheWay};
    use StayReason::{
        AttachedTransaction, BesideLocalFile, ChangingTooFast, Damaged, DatabaseResting, Hashing,
        LaterPart, LooseObjects, NoRoom, Open, OtherBranch, PrivateTemporary, Reopened,
        RunningCommand, SecondVersion, Temporary, TooLarge, Transaction, UnloggedTransaction,
        Unread,
    };
    use StayRule::{Await, AwaitOrFail, AwaitOrLeave, Fail, Leave, Override};
    const AT_ONCE: StayRule = Override(Duration::ZERO);

    match reason {
        _ if purpose == Background => Leave,
        // The commit of a purge removes such a file, or notes that it holds the purge.
        TooLarge | Damaged | ChangingTooFast => match purpose {
            Sync | Fsync => Fail,
            _ => Leave,
        },
        // The commit of a purge of other files goes on, because it may be what frees the room.
        NoRoom => match purpose {
            Sync | Fsync | Call | Purge | Exit => Fail,
            _ => Leave,
        },
        PrivateTemporary | Temporary | BesideLocalFile => match (purpose, standing) {
            (Exit, _) => AT_ONCE,
            (Purge, _) | (Read | Fetch | Fsync | Sync, InTheWay) => Await,
            (Read, Covered) if reason != PrivateTemporary => Await,
            (Fetch, Covered) if reason == BesideLocalFile => Await,
            _ => Leave,
        },
        RunningCommand => match purpose {
            Call | Fsync | Exit => AT_ONCE,
            Read | Fetch | Sync | Purge | Barrier => Override(COMMAND_PATIENCE),
            _ => Leave,
        },
        Open | Reopened => match (purpose, standing) {
            (ClosedFiles, _) => Leave,
            (Read | Fetch, Covered) if reason == Open => Leave,
            (Read | Fetch, Covered) => Override(REWRITE_PATIENCE),
            (Read | Fetch, InTheWay) => Await,
            _ => AT_ONCE,
        },
        Hashing => match purpose {
            Read | Fetch => Override(HASHING_PATIENCE),
            _ => AT_ONCE,
        },
        DatabaseResting | LooseObjects => AT_ONCE,
        Transaction => match purpose {
            Call | Fsync | Exit => AT_ONCE,
            Sync => Override(CLIENT_PATIENCE),
            Read | Fetch => AwaitOrLeave(CLIENT_PATIENCE),
            Purge | Barrier => Override(TRANSACTION_PATIENCE),
            _ => Leave,
        },
        // A sync of the program itself comes before the transaction's end. No program goes on during an exit, so a
        // restart is refused at once.
        UnloggedTransaction | AttachedTransaction => match purpose {
            Sync => AwaitOrFail(TRANSACTION_PATIENCE),
            Read | Fetch => AwaitOrLeave(CLIENT_PATIENCE),
            Purge | Barrier => AwaitOrLeave(TRANSACTION_PATIENCE),
            Exit => Fail,
            _ => Leave,
        },
        Unread | SecondVersion | LaterPart | OtherBranch => Await,
    }
}
