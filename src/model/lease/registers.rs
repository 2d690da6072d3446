//! The voters' register for each ordered directory, and the effect of each log entry on the registers. Pure.
//!
//! Invariants: every command is safe to apply twice or late. A fencing number is the index of the
//! entry that granted the lease, so no number is granted twice.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use cellfs_base::id::{LeaseId, NodeId};
use serde::{Deserialize, Serialize};

use super::OrderedHead;

/// How many answers a directory keeps for repeated requests, and how many bytes of answers.
pub const ANSWERS_MAX: usize = 10_000;
const ANSWER_BYTES_MAX: usize = 8 << 20;
/// The most git-lfs locks in one directory.
pub const PATH_LOCKS_MAX: usize = 10_000;
/// Keeps the ids of the voters' git-lfs locks apart from the ids of a node's own git-lfs locks.
pub const FIRST_PATH_LOCK_ID: u64 = 1 << 48;

/// A lease, with the fencing number under which a node holds it.
pub type FencedLease = (LeaseId, u64);

/// The holder and the accepted state of one directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LeaseState {
    /// The node that was granted the lease last. `None` after the lease was given back.
    pub holder: Option<NodeId>,
    /// The fencing number of the latest grant.
    pub fence: u64,
    /// The index of the latest grant or renewal.
    pub renewal: u64,
    /// The commits that together contain all accepted changes.
    pub accepted: Vec<OrderedHead>,
}

/// The answer to a request with an id.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct StoredAnswer {
    /// The directory that keeps the answer.
    pub lease: LeaseId,
    /// A hash of the id and the client.
    pub key: [u8; 16],
    /// A hash of the request, which tells a repetition from a reuse of the id.
    pub fingerprint: [u8; 16],
    /// The answer as JSON.
    pub text: String,
}

/// A git-lfs lock.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PathLock {
    /// The path from the root of the volume.
    pub path: String,
    /// The owner's display name.
    pub owner: String,
    /// Seconds since 1970.
    pub since: i64,
    /// A random number, by which a repeated command recognizes its own lock.
    pub nonce: u64,
}

/// An entry of the voters' log.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LeaseCommand {
    /// Adds a directory with the content of the given commits.
    Create(LeaseId, Vec<OrderedHead>),
    /// Grants a lease, unless the lease has been granted or renewed since `renewal`.
    Take {
        /// The lease.
        lease: LeaseId,
        /// The new holder.
        node: NodeId,
        /// The [`LeaseState::renewal`] that the node has seen.
        renewal: u64,
    },
    /// Renews leases, and accepts a commit and answers. Takes effect for all of the leases or for none.
    Accept {
        /// The leases.
        leases: Vec<FencedLease>,
        /// The commit, and the nodes that have the commit on disk.
        commit: Option<(OrderedHead, Vec<NodeId>)>,
        /// The answers to the requests in the commit.
        answers: Vec<StoredAnswer>,
    },
    /// Passes a lease to another node, or gives the lease back.
    HandOver(FencedLease, Option<NodeId>),
    /// Removes a directory without git-lfs locks.
    Remove(FencedLease),
    /// Takes a git-lfs lock.
    LockPath(LeaseId, PathLock),
    /// Releases the git-lfs lock with an id.
    UnlockPath(LeaseId, u64),
}

/// openraft shows commands in its log events.
impl fmt::Display for LeaseCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The result of a [`LeaseCommand`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LeaseOutcome {
    /// The command has taken effect.
    #[default]
    Done,
    /// The lease has a new holder, or none.
    Granted(LeaseState),
    /// These leases have moved on, or do not exist. Nothing has changed.
    Stale(Vec<LeaseId>),
    /// The nodes that have the commit are no majority of the current voters.
    TooFewCopies,
    /// The lock of the path, with the lock's id. The nonce tells whether this command took the lock.
    Locked(u64, PathLock),
    /// The directory has too many git-lfs locks for the command.
    TooManyLocks,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct DirectoryRegister {
    state: LeaseState,
    /// Oldest first.
    answers: VecDeque<StoredAnswer>,
    answer_bytes: usize,
    path_locks: BTreeMap<u64, PathLock>,
}

impl DirectoryRegister {
    fn grant(&mut self, holder: Option<NodeId>, index: u64) -> LeaseOutcome {
        let state = &mut self.state;
        debug_assert!(index >= state.fence, "a fencing number never falls");
        state.holder = holder;
        state.fence = index;
        state.renewal = index;
        LeaseOutcome::Granted(state.clone())
    }

    fn accept(&mut self, head: OrderedHead) {
        // A delayed command must not undo a later command under the same fencing number.
        let is_later = |accepted: &OrderedHead| {
            accepted.dot.branch == head.dot.branch && accepted.dot > head.dot
        };
        if !self.state.accepted.iter().any(is_later) {
            self.state.accepted = vec![head];
        }
    }

    fn keep_answer(&mut self, answer: StoredAnswer) {
        if self.answers.iter().any(|known| known.key == answer.key) {
            return;
        }
        self.answer_bytes += answer.text.len();
        self.answers.push_back(answer);
        while (self.answers.len() > ANSWERS_MAX || self.answer_bytes > ANSWER_BYTES_MAX)
            && let Some(oldest) = self.answers.pop_front()
        {
            self.answer_bytes -= oldest.text.len();
        }
    }

    fn lock_path(&mut self, lock: PathLock, index: u64) -> LeaseOutcome {
        if let Some((id, held)) = self
            .path_locks
            .iter()
            .find(|(_, held)| held.path == lock.path)
        {
            return LeaseOutcome::Locked(*id, held.clone());
        }
        if self.path_locks.len() >= PATH_LOCKS_MAX {
            return LeaseOutcome::TooManyLocks;
        }
        let id = FIRST_PATH_LOCK_ID + index;
        self.path_locks.insert(id, lock.clone());
        LeaseOutcome::Locked(id, lock)
    }
}

/// The registers of all ordered directories of a cell.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LeaseRegisters(BTreeMap<LeaseId, DirectoryRegister>);

impl LeaseRegisters {
    /// Returns the state of a lease.
    #[must_use]
    pub fn state(&self, lease: LeaseId) -> Option<&LeaseState> {
        self.0.get(&lease).map(|register| &register.state)
    }

    /// Returns the answer to an earlier request.
    #[must_use]
    pub fn answer(&self, lease: LeaseId, key: [u8; 16]) -> Option<&StoredAnswer> {
        self.0
            .get(&lease)?
            .answers
            .iter()
            .find(|answer| answer.key == key)
    }

    /// Lists the git-lfs locks of a directory by id.
    pub fn path_locks(&self, lease: LeaseId) -> impl Iterator<Item = (&u64, &PathLock)> {
        self.0
            .get(&lease)
            .into_iter()
            .flat_map(|register| &register.path_locks)
    }

    fn fenced(&mut self, held: FencedLease) -> Option<&mut DirectoryRegister> {
        let (lease, fence) = held;
        let register = self.0.get_mut(&lease)?;
        (register.state.fence == fence).then_some(register)
    }

    /// Applies the entry at `index` of the log. `is_majority` judges nodes by the voters of that moment.
    pub fn apply(
        &mut self,
        index: u64,
        command: LeaseCommand,
        is_majority: impl Fn(&[NodeId]) -> bool,
    ) -> LeaseOutcome {
        let stale = |lease| LeaseOutcome::Stale(vec![lease]);
        match command {
            LeaseCommand::Create(lease, accepted) => {
                self.0.entry(lease).or_insert_with(|| {
                    let mut register = DirectoryRegister::default();
                    register.state.accepted = accepted;
                    register.grant(None, index);
                    register
                });
                LeaseOutcome::Done
            }
            LeaseCommand::Take {
                lease,
                node,
                renewal,
            } => match self.0.get_mut(&lease) {
                Some(register) if register.state.renewal == renewal => {
                    register.grant(Some(node), index)
                }
                _ => stale(lease),
            },
            LeaseCommand::Accept {
                leases,
                commit,
                answers,
            } => {
                let lost = leases.iter().filter(|lease| self.fenced(**lease).is_none());
                let lost: Vec<_> = lost.map(|(lease, _)| *lease).collect();
                if !lost.is_empty() {
                    return LeaseOutcome::Stale(lost);
                }
                if commit
                    .as_ref()
                    .is_some_and(|(_, holders)| !is_majority(holders))
                {
                    return LeaseOutcome::TooFewCopies;
                }
                self.accept(index, &leases, commit.map(|(commit, _)| commit), answers);
                LeaseOutcome::Done
            }
            LeaseCommand::HandOver(held, to) => self
                .fenced(held)
                .map_or_else(|| stale(held.0), |register| register.grant(to, index)),
            LeaseCommand::Remove(held) => match self.fenced(held) {
                Some(register) if !register.path_locks.is_empty() => LeaseOutcome::TooManyLocks,
                Some(_) => {
                    self.0.remove(&held.0);
                    LeaseOutcome::Done
                }
                None => stale(held.0),
            },
            LeaseCommand::LockPath(lease, lock) => self
                .0
                .get_mut(&lease)
                .map_or_else(|| stale(lease), |register| register.lock_path(lock, index)),
            LeaseCommand::UnlockPath(lease, id) => {
                self.0
                    .get_mut(&lease)
                    .map(|register| register.path_locks.remove(&id));
                LeaseOutcome::Done
            }
        }
    }

    fn accept(
        &mut self,
        index: u64,
        leases: &[FencedLease],
        head: Option<OrderedHead>,
        answers: Vec<StoredAnswer>,
    ) {
        for held in leases {
            if let Some(register) = self.fenced(*held) {
                register.state.renewal = index;
                head.into_iter().for_each(|head| register.accept(head));
            }
        }
        for answer in answers {
            if let Some(register) = self.0.get_mut(&answer.lease) {
                register.keep_answer(answer);
            }
        }
    }
}
