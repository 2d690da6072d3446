//! Reads a file ahead of its commit if programs may write it meanwhile, so that every version is a state that the file had.
//!
//! A batch cannot give a file back. So the worker plans, reads such files (`large::whole_read`), and plans again. A
//! file without a whole state stays, and is tried again after a rest. The files of a database must also be unchanged when
//! the batch is taken, which makes them one state.
//!
//! Invariant: no batch has a file that a program can write unseen, except as it was captured. Threads: the worker; the
//! questions may be asked by any thread.

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use cellfs_base::path::VolumePath;
use cellfs_storage::chunk::PACKED_BYTES_MAX;

use super::demand::DemandScope;
use super::plan::{CommitPlan, CommitPurpose, StayReason};
use super::prehash::PREHASH_BYTES_MIN;
use crate::inodes::inode::{InodeNumber, VolumeInode};
use crate::inodes::inode_table::InodeTable;
use crate::inodes::overlay_file::{CapturedState, FailedCapture, OverlayFile};
use crate::inodes::write_pause::WritePause;
use crate::large::hashing::{BRIEF_PAUSE, PassLimits};
use crate::large::in_place::grows_in_place;
use crate::large::whole_read::read_into_memory;
use crate::{Volume, VolumeResult};

/// The worker repeats its attempts for this long, and for [`DEMANDED_PATIENCE`] if someone needs the file.
const PATIENCE: Duration = Duration::from_millis(20);
const DEMANDED_PATIENCE: Duration = Duration::from_secs(1);
/// After a failure, a file rests for this multiple of the time that the attempts took, and at least for [`REST_MIN`].
const REST_FACTOR: u32 = 9;
const REST_MIN: Duration = Duration::from_secs(1);

/// A file that a plan takes, and that has to be captured first.
struct UncapturedFile {
    inode: InodeNumber,
    file: Arc<OverlayFile>,
    is_chunked: bool,
}

/// The captures for one batch. Dropping the value lets paused writers go on.
pub(super) struct BatchCaptures<'a> {
    volume: &'a Volume,
    patience: Duration,
    tried: BTreeMap<InodeNumber, Arc<OverlayFile>>,
    pauses: Vec<WritePause>,
}

/// Returns whether a purpose needs a file now, whatever earlier attempts have found.
fn insists(purpose: CommitPurpose) -> bool {
    matches!(
        purpose,
        CommitPurpose::Sync | CommitPurpose::Fsync | CommitPurpose::Exit
    )
}

/// Returns whether a file rests after a failed capture. The rest ends with the last writer.
pub(super) fn is_resting(inode: &VolumeInode, now: Instant) -> bool {
    inode.data.overlay().is_some_and(|file| {
        file.failed_capture()
            .is_some_and(|failure| now < failure.retry_at)
            && (inode.writers > 0 || file.has_unseen_writers())
    })
}

/// Lets a file rest, because the attempts since `began` have found no whole state.
pub(super) fn note_failure(file: &OverlayFile, began: Instant) {
    let since = file.failed_capture().map_or(began, |failure| failure.since);
    let retry_at = Instant::now() + REST_MIN.max(began.elapsed() * REST_FACTOR);
    file.set_failed_capture(Some(FailedCapture { since, retry_at }));
    file.invalidate_prehash();
}

/// Ends the rest of the files that a new demand insists on.
pub(super) fn end_rests(table: &InodeTable, purpose: CommitPurpose, scope: &DemandScope) {
    let now = Instant::now();
    let resting = Vec::from_iter(table.dirty_inodes().filter(|inode| is_resting(inode, now)));
    if resting.is_empty() || !insists(purpose) {
        return;
    }
    let wanted = scope.list_files(table);
    let is_wanted = |ino: &InodeNumber| {
        let inode = table.inodes.get(ino);
        inode.is_some_and(|inode| wanted.as_ref().is_none_or(|ids| ids.contains(&inode.id())))
    };
    for inode in resting {
        if (is_wanted(&inode.ino) || table.database_files_with(inode.ino).iter().any(is_wanted))
            && let Some(file) = inode.data.overlay()
            && let Some(failure) = file.failed_capture()
        {
            let since = failure.since;
            file.set_failed_capture(Some(FailedCapture {
                since,
                retry_at: now,
            }));
        }
    }
}

/// Says in a sentence for each file that changes too fast what that means, and returns how long the file has waited.
#[must_use]
pub fn describe_busy_files(volume: &Volume) -> Vec<(String, Duration)> {
    let table = volume.lock();
    let describe = |inode: &VolumeInode| {
        let failure = inode.data.overlay()?.failed_capture()?;
        let sentence = format!(
            "volume {}: the change of {} is not committed: {}",
            volume.name(),
            VolumePath::from_names(&table.inodes.path_of(inode.ino)),
            StayReason::ChangingTooFast.describe()
        );
        Some((sentence, failure.since.elapsed()))
    };
    table.dirty_inodes().filter_map(describe).collect()
}

impl<'a> BatchCaptures<'a> {
    pub(super) fn new(volume: &'a Volume, purpose: CommitPurpose) -> Self {
        Self {
            volume,
            patience: if insists(purpose) {
                DEMANDED_PATIENCE
            } else {
                PATIENCE
            },
            tried: BTreeMap::new(),
            pauses: Vec::new(),
        }
    }

    /// Changes `plan` until every file that it takes can be committed whole. `plan_without` makes a new plan that leaves
    /// the given inodes for a later commit.
    pub(super) fn complete_plan(
        &mut self,
        mut table: MutexGuard<'a, InodeTable>,
        plan: &mut CommitPlan,
        mut plan_without: impl FnMut(&mut InodeTable, &HashSet<InodeNumber>) -> CommitPlan,
    ) -> VolumeResult<MutexGuard<'a, InodeTable>> {
        let began = Instant::now();
        let mut unread = HashSet::new();
        let mut is_first_round = true;
        loop {
            let mut lacking = self.list_uncaptured(&table, plan);
            if lacking.is_empty() {
                break;
            }

            // A steady stream of other files must not keep the batch from being taken.
            let is_tried = |ino: &InodeNumber| self.tried.contains_key(ino);
            let is_newcomer = |each: &mut UncapturedFile| {
                !is_first_round
                    && !is_tried(&each.inode)
                    && !table.database_files_with(each.inode).iter().any(is_tried)
            };
            unread.extend(lacking.extract_if(.., is_newcomer).map(|each| each.inode));
            if is_first_round || !lacking.is_empty() && began.elapsed() < self.patience {
                table = self.capture(table, &lacking)?;
                is_first_round = false;
            } else {
                for each in lacking {
                    note_failure(&each.file, began);
                    unread.insert(each.inode);
                }
            }
            *plan = plan_without(&mut table, &unread);
        }

        for taken in &mut plan.contents {
            taken.may_lag |= self.tried.contains_key(&taken.ino);
        }
        Ok(table)
    }

    /// Ends the captures once the batch of `plan` is taken.
    pub(super) fn finish(mut self, table: &mut InodeTable, plan: &CommitPlan) {
        for taken in &plan.contents {
            if let Some(file) = table.inodes.overlay_of(taken.ino) {
                file.set_failed_capture(None);
            }
            if self.tried.remove(&taken.ino).is_some() {
                table.uncommitted.note_late_writes(taken.ino);
            }
        }
    }

    fn list_uncaptured(&mut self, table: &InodeTable, plan: &CommitPlan) -> Vec<UncapturedFile> {
        let large = &self.volume.large;
        let mut lacking = Vec::new();
        for taken in &plan.contents {
            let Some(inode) = table.inodes.get(&taken.ino) else {
                continue;
            };
            let Some(file) = inode.data.overlay().filter(|file| !file.is_frozen()) else {
                continue;
            };
            let is_in_database = !table.database_files_with(inode.ino).is_empty();
            let len = file.len();
            let is_chunked =
                len > PACKED_BYTES_MAX && large.is_large(inode.kind, None, &inode.data);
            let may_lack_room = is_chunked && !grows_in_place(file) && !large.fits_twice(file);
            if inode.writers == 0 && !file.is_watched() && !is_in_database && !may_lack_room {
                continue;
            }
            // The commit can pause the writers of a smaller file for as long as it needs.
            let is_needed = is_in_database
                || file.is_watched()
                || may_lack_room
                || is_chunked && len >= PREHASH_BYTES_MIN;
            let will_freeze =
                inode.writers == 0 && large.qualifies_as_container(inode.kind, &inode.data);

            let is_tried = self.tried.contains_key(&inode.ino);
            let is_captured = match (is_tried, is_in_database) {
                (true, true) => file.is_prehash_current(),
                (true, false) => file.is_prehash_finished(),
                (false, true) => {
                    file.has_captured_state() && file.is_prehash_current() && !file.is_watched()
                }
                (false, false) => {
                    file.has_captured_state() && (taken.may_lag || file.is_prehash_current())
                }
            };
            // The result of the prehash thread must also serve if a write comes before the batch is taken.
            if is_captured && !is_in_database && !taken.may_lag {
                self.tried.insert(inode.ino, file.clone());
            }
            if is_needed && !will_freeze && !is_captured {
                lacking.push(UncapturedFile {
                    inode: inode.ino,
                    file: file.clone(),
                    is_chunked,
                });
            }
        }
        lacking
    }

    /// Makes one attempt at each file, without the table's lock.
    fn capture(
        &mut self,
        mut table: MutexGuard<'a, InodeTable>,
        files: &[UncapturedFile],
    ) -> VolumeResult<MutexGuard<'a, InodeTable>> {
        let mut generations = Vec::new();
        for each in files {
            if self.tried.insert(each.inode, each.file.clone()).is_none() {
                table.pause_database_with(each.inode);
                let members = table.database_files_with(each.inode).into_iter();
                let overlays = members.filter_map(|member| table.inodes.overlay_of(member));
                self.pauses
                    .extend(overlays.map(|file| file.pauses.begin(BRIEF_PAUSE)));
            }
            // The capture has the writes so far, and overtakes the prehash thread.
            table.detect_writes(each.inode);
            generations.push(each.file.restart_prehash());
        }
        drop(table);

        let limits = PassLimits {
            longest_pause: BRIEF_PAUSE,
            ..PassLimits::ON_WORKER
        };
        for (each, generation) in files.iter().zip(generations) {
            let file = &each.file;
            let found = if each.is_chunked {
                self.volume.hash_for_commit(file, limits)
            } else {
                let read = read_into_memory(file, limits);
                read.map(|whole| whole.map(Arc::new).map(CapturedState::Bytes))
            };
            match found {
                Ok(Some(state)) => _ = file.finish_capture(generation, Some(state)),
                Ok(None) => file.invalidate_prehash(),
                // The next plan leaves the file out, or makes it a container.
                Err(error) if error.is_full() && file.refused_room().is_some() => {
                    file.invalidate_prehash();
                }
                // A failed batch would have to read the file later, and hold up all commits while it changes.
                Err(error) if file.has_unseen_writers() => {
                    self.volume.set_commit_error(Some(error.to_string()));
                    return Err(error);
                }
                // The next plan sees a damaged file, and the commit reports any other error.
                Err(_) => _ = file.finish_capture(generation, None),
            }
        }
        Ok(self.volume.lock())
    }
}

impl Drop for BatchCaptures<'_> {
    fn drop(&mut self) {
        // These captures are in no batch, and may be large.
        for file in self.tried.values() {
            file.invalidate_prehash();
        }
    }
}
