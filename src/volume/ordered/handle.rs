//! The interface through which the rest of the node uses the ordered directories of a volume.
//!
//! Threads: any that may block, but not the volume's.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use cellfs_base::id::{LeaseId, NodeId, Oid};
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::Dot;
use cellfs_base::sync::{lock, write_lock};
use cellfs_model::lease::registers::StoredAnswer;
use cellfs_model::lease::{LeaseRefusal, OrderedDirectory, OrderedHead};
use cellfs_model::merge::intent::IntentContext;

use super::CommitMode;
use super::board::{BoardReservation, LeaseBoard, LeaseGuard};
use super::directories::find_obstacle;
use crate::committing::demand::DemandScope;
use crate::committing::plan::CommitPurpose;
use crate::committing::worker::VolumeWorker;
use crate::error::VolumeError;
use crate::inodes::inode::InodeNumber;
use crate::inodes::inode_table::InodeTable;
use crate::inodes::locks::FileLock;
use crate::{PartHandles, VolumeResult};

/// How long a change waits while programs on another node hold locks.
const PATIENCE: Duration = Duration::from_secs(30);
/// The most bytes of objects that are sent with a proposal. The voters fetch the objects of a larger proposal.
const SENT_BYTES_MAX: usize = 512 << 10;

/// Selects the files that [`OrderedDirectories::flush`] commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlushScope {
    /// Leaves out a file that is still being written, unless a name depends on the file.
    ClosedFiles,
    /// Includes the files that are still being written.
    AllFiles,
}

/// The leases of one client operation.
#[derive(Debug)]
pub struct OrderedAccess {
    /// The mode for the operation's commit.
    pub mode: CommitMode,
    /// The count to pass to [`LeaseBoard::await_voters`].
    pub withdrawals: u64,
    _guards: Vec<LeaseGuard>,
    _reservation: Option<BoardReservation>,
}

/// The commits and answers that the voters are to accept next.
#[derive(Debug, Default)]
pub struct ProposalSnapshot {
    /// The leases under which the commits and answers were made.
    pub leases: BTreeSet<LeaseId>,
    /// The last commit.
    pub head: Option<OrderedHead>,
    /// Each commit with its objects. Empty if the objects are too many.
    pub packs: Vec<(OrderedHead, Vec<u8>)>,
    /// The shared commits on which the proposal builds.
    pub base: Vec<Dot>,
    /// The manifests of the large files that the proposal writes.
    pub large: Vec<Oid>,
    /// How often changes had been set aside before the snapshot.
    pub withdrawals: u64,
    /// The answers to the requests in the commits.
    pub answers: Vec<StoredAnswer>,
}

/// The ordered directories of a volume.
#[derive(Debug)]
pub struct OrderedDirectories {
    handles: PartHandles,
    board: Arc<LeaseBoard>,
    /// The latest proposal of each other node that this node has stored as a voter.
    proposals_of_others: Mutex<BTreeMap<NodeId, Oid>>,
    /// The manifests of the large files that this node has stored as a voter, each with its proposal.
    proposed_content: Mutex<BTreeMap<Oid, OrderedHead>>,
}

impl OrderedDirectories {
    pub(crate) fn new(handles: PartHandles, board: Arc<LeaseBoard>) -> Self {
        Self {
            handles,
            board,
            proposals_of_others: Mutex::default(),
            proposed_content: Mutex::default(),
        }
    }

    fn table(&self) -> MutexGuard<'_, InodeTable> {
        self.handles.table.lock()
    }

    /// Returns the board of the leases.
    #[must_use]
    pub fn board(&self) -> &Arc<LeaseBoard> {
        &self.board
    }

    /// Lists the ordered directories.
    #[must_use]
    pub fn directories(&self) -> Vec<OrderedDirectory> {
        if self.board().is_in_use() {
            self.table().ordered.directories.clone()
        } else {
            Vec::new()
        }
    }

    /// Lists the directories whose large files this node keeps as a voter.
    #[must_use]
    pub fn voted_paths(&self) -> Vec<VolumePath> {
        if self
            .board()
            .is_voter
            .load(std::sync::atomic::Ordering::SeqCst)
        {
            self.directories()
                .into_iter()
                .map(|directory| directory.path)
                .collect()
        } else {
            Vec::new()
        }
    }

    /// Makes exactly `directories` ordered.
    ///
    /// # Errors
    /// Fails if changes in an affected directory cannot be committed.
    pub fn set_directories(&self, directories: Vec<OrderedDirectory>) -> VolumeResult<()> {
        let table = self.table();
        let is_listed = |lease| directories.iter().any(|directory| directory.lease == lease);
        let mut proposed = table
            .ordered
            .proposal
            .iter()
            .flat_map(|proposal| proposal.leases());
        if table.ordered.directories == directories && proposed.all(is_listed) {
            return Ok(());
        }
        drop(proposed);
        drop(table);
        self.handles
            .worker
            .run(|worker| worker.set_directories(directories))?
    }

    /// Returns why a directory cannot become ordered on this node now, if there is a reason.
    ///
    /// # Errors
    /// Fails if the view cannot be read.
    pub fn find_obstacle(&self, path: &VolumePath) -> VolumeResult<Option<String>> {
        self.handles.mounts.await_closes();
        find_obstacle(&self.handles.store, self.table(), path)
    }

    /// Returns whether the view has a directory at a path.
    ///
    /// # Errors
    /// Fails if the view cannot be read.
    pub fn has_directory(&self, path: &VolumePath) -> VolumeResult<bool> {
        let view = self.handles.store.view();
        let at = IntentContext {
            src: self.handles.store.source(&view),
            state: &view.state,
        };
        Ok(!at.directory_ids(&path.names())?.is_empty())
    }

    /// Returns the leases of the directories at, above or below `path`.
    #[must_use]
    pub fn leases_around(&self, path: &VolumePath) -> BTreeSet<LeaseId> {
        let all = self.directories().into_iter();
        let related = all.filter(|directory| {
            directory.path.starts_with(path) || path.starts_with(&directory.path)
        });
        related.map(|directory| directory.lease).collect()
    }

    /// Returns whether a directory has changes that the voters have not accepted.
    #[must_use]
    pub fn has_changes(&self, lease: LeaseId) -> bool {
        let table = self.table();
        table
            .uncommitted
            .committing_inodes()
            .any(|ino| table.lease_of(ino).ok() == Some(Some(lease)))
            || table.uncommitted_leases().contains(&lease)
            || table
                .ordered
                .proposal
                .as_ref()
                .is_some_and(|proposal| proposal.leases().contains(&lease))
    }

    /// Returns whether an earlier run has proposed requests whose answers are lost. The voters must not accept such a
    /// proposal, because a repeated request would be applied again.
    #[must_use]
    pub fn has_lost_answers(&self) -> bool {
        let table = self.table();
        table
            .ordered
            .proposal
            .as_ref()
            .is_some_and(|proposal| proposal.is_inherited && proposal.record.terms.needs_answers)
    }

    /// Commits the changes in ordered directories, and waits until the voters have accepted the changes.
    ///
    /// # Errors
    /// See [`LeaseBoard::await_voters`]. Also fails if the commit does.
    pub fn flush(&self, withdrawals: u64, scope: FlushScope) -> VolumeResult<()> {
        let is_committed = {
            let table = self.table();
            table.uncommitted_leases().is_empty() && !table.is_committing_ordered()
        };
        if !is_committed {
            self.handles.worker.run(move |worker| {
                if scope == FlushScope::ClosedFiles {
                    worker.commit(CommitPurpose::ClosedFiles, DemandScope::OrderedDirectories)?;
                    let table = worker.volume.lock();
                    let changes = table.uncommitted.changes();
                    if changes.iter().all(|pending| pending.lease.is_none()) {
                        return Ok(());
                    }
                }
                worker.commit(CommitPurpose::Fsync, DemandScope::OrderedDirectories)
            })??;
        }
        self.board().await_voters(withdrawals)
    }

    /// Waits for the leases that `mode` needs.
    ///
    /// # Errors
    /// Fails if a lease cannot be had.
    pub fn enter(&self, mode: CommitMode, patience: Duration) -> VolumeResult<OrderedAccess> {
        let board = self.board();
        let deadline = std::time::Instant::now() + patience;
        let leases = mode.leases();
        loop {
            // All nodes take leases in the same order, so no cycle of waiting nodes can form.
            let guards = leases.iter().map(|lease| board.enter(*lease, patience));
            let mut reservation = None;
            let guards = guards.collect::<VolumeResult<Vec<_>>>()?;
            let withdrawals = board.withdrawal_count();
            if matches!(mode, CommitMode::Across(_)) {
                reservation = board.reserve(u32::try_from(guards.len()).unwrap_or(u32::MAX));
                match reservation {
                    Some(_) => self
                        .flush(withdrawals, FlushScope::AllFiles)
                        .map_err(refuse_unchanged)?,
                    None if std::time::Instant::now() < deadline => continue,
                    None => return Err(LeaseRefusal::InUse("this node".to_owned()).into()),
                }
            }
            return Ok(OrderedAccess {
                mode,
                withdrawals,
                _guards: guards,
                _reservation: reservation,
            });
        }
    }

    /// Runs a job that commits, with the leases of the directories that the commit may change.
    pub(crate) fn commit_with<T: Send + 'static>(
        &self,
        leases: BTreeSet<LeaseId>,
        job: impl FnOnce(&mut VolumeWorker<'_>) -> VolumeResult<T> + Send + 'static,
    ) -> VolumeResult<T> {
        if leases.is_empty() {
            return self
                .handles
                .worker
                .run(|worker| worker.in_mode(CommitMode::Ordinary, job))?;
        }
        let access = self.enter(CommitMode::Across(leases), PATIENCE)?;
        let mode = access.mode.clone();
        let output = self
            .handles
            .worker
            .run(|worker| worker.in_mode(mode, job))??;
        self.board().await_voters(access.withdrawals)?;
        Ok(output)
    }

    /// Like [`Self::commit_with`], for a job that tells only by trying which directories it changes.
    pub(crate) fn commit_anywhere<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut VolumeWorker<'_>) -> VolumeResult<T> + Clone + Send + 'static,
    ) -> VolumeResult<T> {
        let mut leases = BTreeSet::new();
        loop {
            match self.commit_with(leases.clone(), job.clone()) {
                Err(VolumeError::NeedsLeases(more)) if !more.is_subset(&leases) => {
                    leases.extend(more);
                }
                done => return done,
            }
        }
    }

    /// Returns the commits and answers that wait for the voters, if any.
    ///
    /// # Errors
    /// Fails if the proposal cannot be read.
    pub fn snapshot(&self) -> VolumeResult<Option<ProposalSnapshot>> {
        let withdrawals = self.board().withdrawal_count();
        let (proposal, answers) = {
            let _no_request_is_halfway = write_lock(&self.board().answering);
            (
                self.table().ordered.proposal.clone(),
                self.board().answers(),
            )
        };
        let leases = answers.iter().map(|answer| answer.lease).collect();
        let mut snapshot = ProposalSnapshot {
            leases,
            withdrawals,
            answers,
            ..ProposalSnapshot::default()
        };
        let Some(proposal) = proposal else {
            return Ok((!snapshot.answers.is_empty()).then_some(snapshot));
        };
        snapshot.leases.extend(proposal.leases());
        snapshot.head = proposal.tip.heads.first().map(OrderedHead::from);
        let shared = &proposal.shared;
        let tip = &proposal.tip;
        let seen = tip
            .seen()
            .into_iter()
            .map(|(branch, seq)| Dot { branch, seq });
        snapshot.base = seen.filter(|dot| shared.contains(&[*dot])).collect();
        let packs = proposal
            .commits
            .iter()
            .map(|commit| Some(((&commit.head).into(), commit.pack.clone()?)));
        let packs: Vec<(OrderedHead, Vec<u8>)> = packs.collect::<Option<_>>().unwrap_or_default();
        if packs.iter().map(|(_, pack)| pack.len()).sum::<usize>() <= SENT_BYTES_MAX {
            snapshot.packs = packs;
        }
        snapshot.large = proposal.list_large_contents(&self.handles.store)?;
        Ok(Some(snapshot))
    }

    /// Returns whether commits or answers wait for the voters. Does not block.
    #[must_use]
    pub fn has_proposal(&self) -> bool {
        self.board().has_proposal()
    }

    /// Ends the locks and the unaccepted changes under a lease that another node has had.
    ///
    /// # Errors
    /// Fails if the changes cannot be stored. They then stay unaccepted.
    pub fn set_aside(&self, lease: LeaseId) -> VolumeResult<()> {
        self.handles
            .worker
            .run(move |worker| worker.set_aside(lease))?
    }

    /// Lists the processes whose locks have stopped counting.
    #[must_use]
    pub fn list_lost_lockers(&self) -> BTreeSet<u32> {
        let table = self.table();
        let lost = table
            .locks
            .all()
            .filter(|(ino, _)| table.locks.are_lost(*ino));
        lost.map(|(_, held)| held.pid).collect()
    }

    /// Lists the locks in ordered directories, each with its lease and its inode.
    #[must_use]
    pub fn list_locks(&self) -> Vec<(LeaseId, InodeNumber, FileLock)> {
        let table = self.table();
        let with_lease =
            |(ino, held): (InodeNumber, &FileLock)| Some((table.lease_of(ino).ok()??, ino, *held));
        table.locks.all().filter_map(with_lease).collect()
    }

    /// Keeps the objects of another node's proposal through prunes, until the same node proposes again.
    pub fn keep_proposal(&self, node: NodeId, head: Oid) {
        lock(&self.proposals_of_others).insert(node, head);
    }

    /// Keeps the large files of another node's proposal in the cache. No rule wants them before the view has them.
    pub fn keep_proposed_content(&self, proposal: OrderedHead, manifests: &[Oid]) {
        let mut content = lock(&self.proposed_content);
        // A node that begins another branch has given up the proposals of the former one.
        content.retain(|_, earlier| {
            earlier.node != proposal.node || earlier.dot.branch == proposal.dot.branch
        });
        content.extend(manifests.iter().map(|manifest| (*manifest, proposal)));
    }

    /// Returns whether [`Self::keep_proposed_content`] keeps a large file.
    #[must_use]
    pub fn is_proposed_content(&self, manifest: &Oid) -> bool {
        lock(&self.proposed_content).contains_key(manifest)
    }

    /// Leaves the large files of admitted proposals to the rules, which the caller must apply before any eviction.
    pub fn release_admitted_content(&self) {
        let view = self.handles.store.view();
        lock(&self.proposed_content).retain(|_, proposal| !view.contains(&[proposal.dot]));
    }

    /// Lists the proposed commits that the repository must keep.
    pub(crate) fn proposed_heads(&self) -> Vec<Oid> {
        let own = self
            .table()
            .ordered
            .proposal
            .as_ref()
            .map(|proposal| proposal.record.head.head);
        lock(&self.proposals_of_others)
            .values()
            .copied()
            .chain(own)
            .collect()
    }

    /// Returns whether a commit is part of this node's proposal.
    #[must_use]
    pub fn is_proposed(&self, id: &Oid) -> bool {
        let table = self.table();
        let mut commits = table
            .ordered
            .proposal
            .iter()
            .flat_map(|proposal| &proposal.commits);
        commits.any(|commit| commit.head.id == *id)
    }
}

/// Rewords a failure to get earlier changes accepted, for a client that has not changed anything yet.
fn refuse_unchanged(error: VolumeError) -> VolumeError {
    match error {
        VolumeError::Lease(LeaseRefusal::Unconfirmed(why)) => LeaseRefusal::Unavailable(why).into(),
        other => other,
    }
}
