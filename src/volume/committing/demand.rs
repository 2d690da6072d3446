//! Asks for a commit, and waits until the [plan](super::plan) says that the demand is met.
//!
//! Every commit of writes begins here. Invariant: no caller hears of success while a change that its
//! purpose needs stays uncommitted. Threads: any that may block, and the worker.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use cellfs_base::disk_reserve::DiskBytes;
use cellfs_base::id::FileId;
use cellfs_base::path::VolumePath;

use super::plan::facts::gather_facts;
use super::plan::parts::{RoomFacts, plan_fitting_commit};
use super::plan::{
    CommitBranch, CommitPlan, CommitPurpose, DemandProgress, PlannedDemand, StayReason,
    StayingChange,
};
use super::room;
use super::scope::PathScope;
use super::worker::VolumeWorker;
use crate::error::VolumeError;
use crate::history::paths::new_place;
use crate::inodes::inode::InodeNumber;
use crate::inodes::inode_table::InodeTable;
use crate::inodes::uncommitted::WritePosition;
use crate::{Volume, VolumeResult};

/// The pause between two rounds grows with the wait, between these bounds.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(2);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(25);

/// The changes that a demand is about.
#[derive(Clone, Debug)]
pub(crate) enum DemandScope {
    Nothing,
    Everything,
    /// The removals of files.
    Removals,
    /// The changes in ordered directories. No other change is committed meanwhile.
    OrderedDirectories,
    /// The changes that an operation on these paths, or below them, could notice.
    Paths(Vec<VolumePath>),
    /// The changes of these inodes, and for a directory those of its entries' names.
    Inodes(Vec<InodeNumber>),
}

impl DemandScope {
    /// Returns the files of the scope that may have uncommitted changes, or `None` for all files.
    pub(super) fn list_files(&self, table: &InodeTable) -> Option<HashSet<FileId>> {
        match self {
            Self::Nothing => Some(HashSet::new()),
            Self::Everything => None,
            Self::Removals => Some(table.removed_files()),
            Self::OrderedDirectories => Some(table.ordered_files()),
            Self::Paths(paths) => Some(table.changed_files_in(&PathScope::new(paths))),
            Self::Inodes(inodes) => Some(table.changed_files_of(inodes)),
        }
    }
}

/// A request for the commit of the writes so far.
#[derive(Clone, Debug)]
pub(crate) struct CommitDemand {
    pub(super) purpose: CommitPurpose,
    pub(super) scope: DemandScope,
    began: Instant,
    /// Set by the first plan, after the writes that bypass the node were looked for.
    until: Option<WritePosition>,
}

impl CommitDemand {
    pub(crate) fn new(purpose: CommitPurpose, scope: DemandScope) -> Self {
        Self {
            purpose,
            scope,
            began: Instant::now(),
            until: None,
        }
    }

    /// Returns the demand for whatever has no reason to stay.
    pub(crate) fn background() -> Self {
        Self::new(CommitPurpose::Background, DemandScope::Nothing)
    }

    pub(super) fn is_new(&self) -> bool {
        self.until.is_none()
    }

    /// Plans the next commit on `branch`, without changing anything in the table.
    pub(super) fn plan(
        &mut self,
        volume: &Volume,
        table: &InodeTable,
        branch: CommitBranch,
        is_command_running: bool,
    ) -> CommitPlan {
        self.plan_without(volume, table, branch, is_command_running, &HashSet::new())
    }

    /// Like [`Self::plan`], but the inodes in `unread` have no [capture](super::capture) and must stay.
    pub(super) fn plan_without(
        &mut self,
        volume: &Volume,
        table: &InodeTable,
        branch: CommitBranch,
        is_command_running: bool,
        unread: &HashSet<InodeNumber>,
    ) -> CommitPlan {
        let now = Instant::now();
        let writes = &table.uncommitted;
        let demand = PlannedDemand {
            purpose: self.purpose,
            files: self.scope.list_files(table),
            until: *self.until.get_or_insert_with(|| writes.position()),
            began: self.began,
        };
        let mut facts = gather_facts(volume, table, is_command_running, now);
        for content in &mut facts.contents {
            if unread.contains(&content.ino) {
                content.reasons.push(StayReason::Unread);
            }
        }
        let needed_by = |ino| {
            let inode = table.inodes.get(&ino);
            inode.map_or_else(DiskBytes::default, |inode| {
                room::count_planned_room(volume, inode)
            })
        };
        let room = RoomFacts {
            measure_free: &|| room::measure_commit_room(volume),
            needed_by: &needed_by,
        };
        plan_fitting_commit(writes, facts, &room, branch, &demand, now)
    }

    /// Commits until the demand is met. The worker serves other requests between the rounds.
    pub(super) fn meet(self, volume: &Volume) -> VolumeResult<()> {
        self.pursue(volume, |mut demand| {
            volume.work.run(move |worker| {
                let progress = worker.commit_round(&mut demand)?;
                Ok((demand, progress))
            })?
        })
    }

    /// Runs `round` until the demand is met or has failed.
    fn pursue(
        mut self,
        volume: &Volume,
        mut round: impl FnMut(Self) -> VolumeResult<(Self, DemandProgress)>,
    ) -> VolumeResult<()> {
        loop {
            let progress;
            (self, progress) = round(self)?;
            match progress {
                DemandProgress::Met => return Ok(()),
                DemandProgress::Failed(change) => {
                    let why = volume.lock().describe_staying(&change);
                    return Err(if change.is_only_busy() {
                        VolumeError::ChangingTooFast(why)
                    } else {
                        VolumeError::Uncommitted(why)
                    });
                }
                DemandProgress::Waiting(_) => {
                    let pause = self.began.elapsed() / 8;
                    std::thread::sleep(pause.clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
                }
            }
        }
    }
}

impl VolumeWorker<'_> {
    /// Like [`Volume::commit`], but holds the worker up while it waits.
    pub(crate) fn commit(
        &mut self,
        purpose: CommitPurpose,
        scope: DemandScope,
    ) -> VolumeResult<()> {
        CommitDemand::new(purpose, scope).pursue(self.volume, |mut demand| {
            let progress = self.commit_round(&mut demand)?;
            Ok((demand, progress))
        })
    }

    /// Commits whatever has no reason to stay.
    pub(crate) fn commit_due(&mut self) -> VolumeResult<()> {
        if room::awaits_further_deletions(self.volume) {
            return Ok(());
        }
        self.commit_round(&mut CommitDemand::background()).map(drop)
    }
}

impl InodeTable {
    /// Says in a sentence which file stays uncommitted, and why.
    pub(super) fn describe_staying(&self, change: &StayingChange) -> String {
        let file = self.describe_file(change.file);
        let reason = change.reason.describe();
        if change.cause == change.file {
            format!("the change of {file} is not committed: {reason}")
        } else {
            let cause = self.describe_file(change.cause);
            format!(
                "the change of {file} is not committed, because it depends on {cause}: {reason}"
            )
        }
    }

    /// Returns the path of a file with uncommitted changes, or else its last name.
    pub(crate) fn describe_file(&self, id: FileId) -> String {
        let writer = self.uncommitted.last_writer(id);
        let inodes = writer.into_iter().chain(self.by_id.get(&id).copied());
        let mut paths = inodes.map(|ino| self.inodes.path_of(ino));
        if let Some(names) = paths.find(|names| !names.is_empty()) {
            return VolumePath::from_names(&names).to_string();
        }
        let changes = self.uncommitted.changes().iter().rev();
        let mut places = changes.filter_map(|pending| new_place(&pending.change));
        match places.find(|(placed, _)| *placed == id) {
            Some((_, (_, name))) => name.to_string(),
            None if id == FileId::ROOT => "the top directory".to_owned(),
            None => "a removed file".to_owned(),
        }
    }
}
