//! A voter's storage for openraft: the log with the vote, and the registers with their snapshot.
//!
//! The log and the registers are in memory too. After a start, the registers come from the snapshot until the leader
//! says how much of the log counts. Threads: the runtime, with disk access on blocking threads.

#![expect(
    clippy::result_large_err,
    reason = "openraft prescribes the type of the errors"
)]

use std::collections::{BTreeMap, HashMap};
use std::fmt::Debug;
use std::io::{self, Cursor};
use std::ops::RangeBounds;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cellfs_base::id::{LeaseId, NodeId};
use cellfs_base::state_file::StateFormat;
use cellfs_base::sync::lock;
use cellfs_base::tasks;
use cellfs_base::{durable, format};
use cellfs_model::lease::registers::{LeaseCommand, LeaseOutcome, LeaseRegisters};
use openraft::storage::{LogFlushed, RaftLogStorage, RaftStateMachine};
use openraft::{
    EmptyNode, Entry, EntryPayload, LogId, LogState, RaftLogReader, RaftSnapshotBuilder, Snapshot,
    SnapshotMeta, StorageError, StorageIOError, StoredMembership, Vote,
};
use serde::{Deserialize, Serialize};

use super::config::VoterSets;
use super::log_file::{LogFile, replace_lost_log};
use super::wire::{LogTypes, VoterId};

const SNAPSHOT_FORMAT: StateFormat = StateFormat::new(format::ORDERING);

type StorageResult<T> = Result<T, StorageError<VoterId>>;
type VoterMembership = StoredMembership<VoterId, EmptyNode>;
type StoredSnapshot = (SnapshotMeta<VoterId, EmptyNode>, Vec<u8>);

fn write_failure(error: io::Error) -> StorageError<VoterId> {
    StorageIOError::write(&error).into()
}

async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> StorageResult<T> {
    let done = tasks::spawn_blocking(work).await;
    done.map_err(io::Error::other)
        .flatten()
        .map_err(write_failure)
}

fn encode(value: &impl Serialize) -> io::Result<Vec<u8>> {
    postcard::to_vec(value).map_err(io::Error::other)
}

pub(super) fn voter_sets(membership: &VoterMembership) -> VoterSets {
    let sets = membership.membership().get_joint_config().iter();
    VoterSets(
        sets.map(|set| set.iter().map(|voter| NodeId(voter.0)).collect())
            .collect(),
    )
}

/// One record of the log file.
#[derive(Serialize, Deserialize)]
enum LogChange {
    Vote(Vote<VoterId>),
    Append(Vec<Entry<LogTypes>>),
    /// Removes the entries from this index on.
    Truncate(u64),
    /// Removes the entries up to and including this log id.
    Purge(LogId<VoterId>),
}

#[derive(Debug, Default)]
struct LogContent {
    vote: Option<Vote<VoterId>>,
    /// See [`LogFile::is_copy`].
    is_copy: bool,
    purged: Option<LogId<VoterId>>,
    entries: BTreeMap<u64, Entry<LogTypes>>,
}

impl LogContent {
    fn apply(&mut self, change: LogChange) {
        match change {
            LogChange::Vote(vote) => self.vote = Some(vote),
            LogChange::Append(entries) => self
                .entries
                .extend(entries.into_iter().map(|entry| (entry.log_id.index, entry))),
            LogChange::Truncate(index) => drop(self.entries.split_off(&index)),
            LogChange::Purge(last) => {
                self.entries = self.entries.split_off(&(last.index + 1));
                self.purged = Some(last);
            }
        }
    }
}

/// The log. Clones share the same log.
#[derive(Clone, Debug)]
pub(super) struct VoterLog {
    content: Arc<Mutex<LogContent>>,
    file: Arc<Mutex<LogFile>>,
}

impl VoterLog {
    /// Returns whether the log was restored or moved, and so may have forgotten votes and entries.
    pub(super) fn is_copy(&self) -> bool {
        lock(&self.content).is_copy
    }

    /// Returns the id of the last entry, which may have been purged.
    pub(super) fn last_id(&self) -> Option<LogId<VoterId>> {
        let content = lock(&self.content);
        let last = content.entries.last_key_value();
        last.map(|(_, entry)| entry.log_id).or(content.purged)
    }

    /// Makes a copied log count as complete if the log contains the leader's last committed entry.
    pub(super) async fn note_committed(&self, committed: LogId<VoterId>) -> StorageResult<()> {
        let is_caught_up = {
            let content = lock(&self.content);
            content.is_copy
                && content
                    .entries
                    .get(&committed.index)
                    .is_some_and(|entry| entry.log_id == committed)
        };
        if is_caught_up {
            let file = self.file.clone();
            on_disk(move || lock(&file).mark_original()).await?;
            lock(&self.content).is_copy = false;
        }
        Ok(())
    }

    async fn record(&self, change: LogChange) -> StorageResult<()> {
        let file = self.file.clone();
        let record = encode(&change).map_err(write_failure)?;
        on_disk(move || lock(&file).append(&record)).await?;
        lock(&self.content).apply(change);
        Ok(())
    }
}

impl RaftLogReader<LogTypes> for VoterLog {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> StorageResult<Vec<Entry<LogTypes>>> {
        Ok(lock(&self.content)
            .entries
            .range(range)
            .map(|(_, entry)| entry.clone())
            .collect())
    }

    /// openraft gives a message a fixed time, so long entries must not pile up in one message.
    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> StorageResult<Vec<Entry<LogTypes>>> {
        const BYTES_MAX: usize = 32 << 10;
        let mut entries = self.try_get_log_entries(start..end).await?;
        let mut bytes = 0;
        entries.retain(|entry| {
            let has_room = bytes < BYTES_MAX;
            bytes += encode(entry).map_or(BYTES_MAX, |bytes| bytes.len());
            has_room
        });
        Ok(entries)
    }
}

impl RaftLogStorage<LogTypes> for VoterLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> StorageResult<LogState<LogTypes>> {
        let last_log_id = self.last_id();
        Ok(LogState {
            last_purged_log_id: lock(&self.content).purged,
            last_log_id,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<VoterId>) -> StorageResult<()> {
        let stored = lock(&self.content).vote;
        debug_assert!(
            !stored.is_some_and(|stored| *vote < stored),
            "a vote never goes back"
        );
        self.record(LogChange::Vote(*vote)).await
    }

    async fn read_vote(&mut self) -> StorageResult<Option<Vote<VoterId>>> {
        Ok(lock(&self.content).vote)
    }

    async fn append<I>(&mut self, entries: I, flushed: LogFlushed<LogTypes>) -> StorageResult<()>
    where
        I: IntoIterator<Item = Entry<LogTypes>> + Send,
    {
        self.record(LogChange::Append(entries.into_iter().collect()))
            .await?;
        flushed.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, first: LogId<VoterId>) -> StorageResult<()> {
        self.record(LogChange::Truncate(first.index)).await
    }

    async fn purge(&mut self, last: LogId<VoterId>) -> StorageResult<()> {
        let changes = {
            let mut content = lock(&self.content);
            content.apply(LogChange::Purge(last));
            let entries = LogChange::Append(content.entries.values().cloned().collect());
            // The vote comes last, so that damage to the entries cannot pass for a torn end.
            [LogChange::Purge(last), entries]
                .into_iter()
                .chain(content.vote.map(LogChange::Vote))
        };
        let file = self.file.clone();
        on_disk(move || {
            lock(&file).replace(
                &changes
                    .map(|change| encode(&change))
                    .collect::<io::Result<Vec<_>>>()?,
            )
        })
        .await
    }
}

/// The registers, and the position up to which the log is applied.
#[derive(Debug)]
pub(super) struct AppliedState {
    pub(super) registers: LeaseRegisters,
    last: Option<LogId<VoterId>>,
    membership: VoterMembership,
    /// When this voter applied the latest grant or renewal of each lease. The time is later than the holder's request.
    renewed_at: HashMap<LeaseId, Instant>,
    loaded_at: Instant,
}

impl AppliedState {
    fn from_snapshot(snapshot: Option<&StoredSnapshot>) -> io::Result<Self> {
        let registers =
            snapshot.map(|(_, bytes)| postcard::from_bytes(bytes).map_err(io::Error::other));
        Ok(Self {
            registers: registers.transpose()?.unwrap_or_default(),
            last: snapshot.and_then(|(meta, _)| meta.last_log_id),
            membership: snapshot
                .map(|(meta, _)| meta.last_membership.clone())
                .unwrap_or_default(),
            renewed_at: HashMap::new(),
            loaded_at: Instant::now(),
        })
    }

    pub(super) fn voters(&self) -> VoterSets {
        voter_sets(&self.membership)
    }

    /// Returns a time for which a lease has certainly not been renewed.
    pub(super) fn age_of(&self, lease: LeaseId) -> Duration {
        self.renewed_at
            .get(&lease)
            .unwrap_or(&self.loaded_at)
            .elapsed()
    }

    fn apply(&mut self, index: u64, command: LeaseCommand) -> LeaseOutcome {
        let leases = match &command {
            LeaseCommand::Accept { leases, .. } => leases.iter().map(|(lease, _)| *lease).collect(),
            LeaseCommand::Take { lease, .. } | LeaseCommand::HandOver((lease, _), _) => {
                vec![*lease]
            }
            _ => Vec::new(),
        };
        let voters = self.voters();
        let outcome = self
            .registers
            .apply(index, command, |nodes| voters.is_majority(nodes));
        if matches!(outcome, LeaseOutcome::Done | LeaseOutcome::Granted(_)) {
            self.renewed_at
                .extend(leases.into_iter().map(|lease| (lease, Instant::now())));
        }
        outcome
    }
}

/// The state machine. Clones share the same state.
#[derive(Clone, Debug)]
pub(super) struct VoterRegisters {
    pub(super) applied: Arc<Mutex<AppliedState>>,
    /// Locked while the file is written, so that an older snapshot never replaces a newer snapshot.
    snapshot: Arc<tokio::sync::Mutex<Option<StoredSnapshot>>>,
    path: PathBuf,
}

fn to_snapshot(stored: StoredSnapshot) -> Snapshot<LogTypes> {
    let (meta, bytes) = stored;
    Snapshot {
        meta,
        snapshot: Box::new(Cursor::new(bytes)),
    }
}

impl VoterRegisters {
    async fn save(&self, new: StoredSnapshot) -> StorageResult<()> {
        let mut current = self.snapshot.lock().await;
        let path = self.path.clone();
        let (new_meta, _) = &new;
        if current
            .as_ref()
            .is_none_or(|(meta, _)| meta.last_log_id <= new_meta.last_log_id)
        {
            *current =
                Some(on_disk(move || SNAPSHOT_FORMAT.write(&path, &new).map(|()| new)).await?);
        }
        Ok(())
    }
}

impl RaftSnapshotBuilder<LogTypes> for VoterRegisters {
    async fn build_snapshot(&mut self) -> StorageResult<Snapshot<LogTypes>> {
        let snapshot = {
            let applied = lock(&self.applied);
            let snapshot_id = applied
                .last
                .map(|log_id| log_id.to_string())
                .unwrap_or_default();
            let meta = SnapshotMeta {
                last_log_id: applied.last,
                last_membership: applied.membership.clone(),
                snapshot_id,
            };
            (meta, encode(&applied.registers).map_err(write_failure)?)
        };
        self.save(snapshot.clone()).await?;
        Ok(to_snapshot(snapshot))
    }
}

impl RaftStateMachine<LogTypes> for VoterRegisters {
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> StorageResult<(Option<LogId<VoterId>>, VoterMembership)> {
        let applied = lock(&self.applied);
        Ok((applied.last, applied.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> StorageResult<Vec<LeaseOutcome>>
    where
        I: IntoIterator<Item = Entry<LogTypes>> + Send,
    {
        let mut applied = lock(&self.applied);
        let apply = |entry: Entry<LogTypes>| {
            debug_assert!(
                Some(entry.log_id) > applied.last,
                "entries apply once, in order"
            );
            applied.last = Some(entry.log_id);
            match entry.payload {
                EntryPayload::Normal(command) => return applied.apply(entry.log_id.index, command),
                EntryPayload::Membership(new) => {
                    applied.membership = StoredMembership::new(Some(entry.log_id), new);
                }
                EntryPayload::Blank => {}
            }
            LeaseOutcome::Done
        };
        Ok(entries.into_iter().map(apply).collect())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> StorageResult<Box<Cursor<Vec<u8>>>> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<VoterId, EmptyNode>,
        bytes: Box<Cursor<Vec<u8>>>,
    ) -> StorageResult<()> {
        let snapshot = (meta.clone(), bytes.into_inner());
        let applied = AppliedState::from_snapshot(Some(&snapshot)).map_err(write_failure)?;
        self.save(snapshot).await?;
        *lock(&self.applied) = applied;
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> StorageResult<Option<Snapshot<LogTypes>>> {
        Ok(self.snapshot.lock().await.clone().map(to_snapshot))
    }
}

/// Opens or creates the storage in a directory. Blocking.
pub(super) fn open(dir: &Path) -> io::Result<(VoterLog, VoterRegisters)> {
    durable::create_dirs_with_mode(dir, 0o700)?;
    let log_path = dir.join("log");
    let path = dir.join("snapshot");
    // A snapshot shows that this voter had a log, whose votes and entries are now forgotten.
    if path.try_exists()? && !log_path.try_exists()? {
        replace_lost_log(&log_path)?;
    }
    let (file, records) = LogFile::open(&log_path)?;
    let mut content = LogContent::default();
    for record in records {
        content.apply(postcard::from_bytes(&record).map_err(io::Error::other)?);
    }
    content.is_copy = file.is_copy();
    // With a committed vote for itself, a voter leads again without an election.
    content
        .vote
        .iter_mut()
        .for_each(|vote| vote.committed &= !content.is_copy);
    let snapshot: Option<StoredSnapshot> = SNAPSHOT_FORMAT.read(&path)?;
    let applied = Arc::new(Mutex::new(AppliedState::from_snapshot(snapshot.as_ref())?));
    let log = VoterLog {
        content: Arc::new(Mutex::new(content)),
        file: Arc::new(Mutex::new(file)),
    };
    Ok((
        log,
        VoterRegisters {
            applied,
            snapshot: Arc::new(snapshot.into()),
            path,
        },
    ))
}

#[cfg(test)]
mod tests {
    use openraft::testing::{StoreBuilder, Suite, blank_ent, log_id};
    use tempfile::TempDir;

    use super::*;

    impl From<u64> for VoterId {
        fn from(number: u64) -> Self {
            let mut id = [0; 32];
            id[24..].copy_from_slice(&number.to_be_bytes());
            Self(id)
        }
    }

    struct FreshStorage;

    impl StoreBuilder<LogTypes, VoterLog, VoterRegisters, TempDir> for FreshStorage {
        async fn build(&self) -> StorageResult<(TempDir, VoterLog, VoterRegisters)> {
            let dir = tempfile::tempdir().unwrap();
            let (log, registers) = open(dir.path()).unwrap();
            Ok((dir, log, registers))
        }
    }

    #[test]
    fn the_suite_of_openraft_passes() {
        Suite::test_all(FreshStorage).unwrap();
    }

    #[tokio::test]
    async fn a_log_that_was_lost_beside_its_snapshot_counts_as_a_copy() {
        let (dir, log, mut registers) = FreshStorage.build().await.unwrap();
        assert!(!log.is_copy());
        let entry = blank_ent::<LogTypes>(1, VoterId::from(1), 0);
        registers.apply(vec![entry]).await.unwrap();
        registers.build_snapshot().await.unwrap();
        assert!(!open(dir.path()).unwrap().0.is_copy());

        std::fs::remove_file(dir.path().join("log")).unwrap();
        assert!(open(dir.path()).unwrap().0.is_copy());
        assert!(
            open(dir.path()).unwrap().0.is_copy(),
            "also at the next start"
        );
    }

    /// The suite never opens a storage a second time.
    #[tokio::test]
    async fn everything_is_there_after_a_restart() {
        let (dir, mut log, mut registers) = FreshStorage.build().await.unwrap();
        let voter = VoterId::from(1);
        let lease = LeaseId(std::num::NonZeroU64::MIN);
        let mut entries =
            Vec::from_iter((0..6).map(|index| blank_ent::<LogTypes>(1, voter, index)));
        entries[1].payload = EntryPayload::Normal(LeaseCommand::Create(lease, Vec::new()));
        log.save_vote(&Vote::new(3, voter)).await.unwrap();
        log.record(LogChange::Append(entries.clone()))
            .await
            .unwrap();
        registers.apply(entries[..3].to_vec()).await.unwrap();
        registers.build_snapshot().await.unwrap();
        log.purge(log_id(1, voter, 2)).await.unwrap();
        log.truncate(log_id(1, voter, 5)).await.unwrap();

        let (mut log, mut registers) = open(dir.path()).unwrap();
        assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(3, voter)));
        assert_eq!(log.try_get_log_entries(..).await.unwrap(), entries[3..5]);
        assert_eq!(
            registers.applied_state().await.unwrap().0,
            Some(entries[2].log_id)
        );
        assert_eq!(
            lock(&registers.applied)
                .registers
                .state(lease)
                .unwrap()
                .fence,
            1
        );
    }
}
