//! Drops the journal's old segments once commits and packs have their content.

use cellfs_base::id::{BranchId, Oid};
use cellfs_base::thresholds::Thresholds;
use cellfs_commits::journal::{HeadRecord, JournalEntry, JournalPatch};
use cellfs_commits::view::View;

use super::worker::VolumeWorker;
use crate::error::VolumeError;
use crate::inodes::inode::VolumeInode;
use crate::inodes::inode_table::null_oid;
use crate::{Volume, VolumeResult};

/// A volume at rest begins a new segment at this fraction of the usual size, so that the next start is short.
const RESTING_SIZE_DIVISOR: u64 = 8;

fn segment_bytes() -> u64 {
    // Unit tests are to exercise the rotation.
    if cfg!(test) {
        4 << 10
    } else {
        Thresholds::current().journal_segment_bytes
    }
}

impl VolumeWorker<'_> {
    /// Starts a new segment if the current one is full, and drops the segments that are no longer needed.
    pub(super) fn trim_journal(&self, view: &View) {
        self.trim_journal_above(view, segment_bytes());
    }

    /// Like [`Self::trim_journal`], between two requests. A node that only receives makes no commit that would trim.
    pub(super) fn trim_journal_after_flush(&self, is_resting: bool) {
        // Until its recovery is stored, a volume needs all entries of the previous run.
        if self.volume.is_waiting_for_space() || self.has_failed_batch() {
            return;
        }
        let divisor = if is_resting && !cfg!(test) {
            RESTING_SIZE_DIVISOR
        } else {
            1
        };
        self.trim_journal_above(&self.volume.view(), segment_bytes() / divisor);
    }

    fn trim_journal_above(&self, view: &View, bytes: u64) {
        let journal = &self.volume.journal;
        if journal.active_bytes() >= bytes {
            if let Err(e) = self.rotate_journal(view) {
                tracing::warn!(error = %e, "cannot trim the journal");
            }
        } else if journal.has_spare_segments() {
            journal.trim(self.summarize_journal(view).0);
        }
    }

    /// Starts a new segment now, and returns the number of its first entry.
    pub(crate) fn rotate_journal(&self, view: &View) -> VolumeResult<u64> {
        let (needed, preamble) = self.summarize_journal(view);
        Ok(self.volume.journal.rotate(needed, preamble)?)
    }

    /// Removes everything from the segments before the entry `end` but the writes of the files that stay uncommitted.
    /// The journal's objects up to `end` must be in packs. `keeps` says which objects will remain in the repository.
    pub(crate) fn strip_journal_before(
        &self,
        end: u64,
        keeps: impl Fn(&Oid) -> bool,
    ) -> VolumeResult<()> {
        let table = self.volume.lock();
        let firsts = table
            .uncommitted
            .first_entries(|ino| Some(table.inodes.get(&ino)?.id()));
        // Recovery applies the writes to a small file to the version that they began with.
        let needs_lost_base = |inode: &VolumeInode| {
            let base = inode.shown.blob;
            !inode.data.is_in_overlay()
                && !base.is_null()
                && !keeps(&base)
                && firsts.get(&inode.id()).is_some_and(|first| *first < end)
        };
        if table.uncommitted.has_running_commit() || table.dirty_inodes().any(needs_lost_base) {
            return Err(VolumeError::Busy(
                "the journal has writes that are not committed yet",
            ));
        }
        drop(table);

        let strip = |number: u64, entry: &mut JournalEntry| match entry {
            JournalEntry::Objects(_) => *entry = JournalEntry::Op(Vec::new()),
            JournalEntry::Op(patches) => patches.retain_mut(|patch| {
                if let JournalPatch::Open { blob, .. } = patch
                    && !keeps(blob)
                {
                    *blob = null_oid();
                }
                let is_needed = |id| firsts.get(&id).is_some_and(|first| *first <= number);
                matches!(patch, JournalPatch::Bind { .. }) || patch.id().is_none_or(is_needed)
            }),
            _ => {}
        };
        Ok(self.volume.journal.rewrite_before(end, strip)?)
    }

    /// Returns the first entry that recovery needs, and the entries that replace the earlier ones.
    fn summarize_journal(&self, view: &View) -> (u64, Vec<JournalEntry>) {
        // Read `last` first, so an entry appended between the two reads has a larger number.
        let last = self.volume.journal.last();
        let backlog = self.volume.repo.held_backlog();
        let waiting = backlog.map_or(u64::MAX, |backlog| backlog.entry);
        let mut table = self.volume.lock();
        table.release_entries_of_busy_files();
        // Keep the entries of uncommitted changes and unpacked objects. Also keep entries after
        // `last`, which may still land in the segment being closed.
        let needed = table.uncommitted.first_entry().min(waiting).min(last + 1);
        let branch = table.counters.branch;
        let mut preamble = segment_preamble(branch, view, table.last_committed.as_ref());
        preamble.extend(table.proposal_entry());
        let bound = Volume::current_bindings(&table);
        preamble.extend((!bound.is_empty()).then_some(JournalEntry::Op(bound)));
        (needed, preamble)
    }
}

/// Returns the entries that start a new journal segment and summarize the dropped segments.
#[must_use]
pub fn segment_preamble(
    branch: BranchId,
    view: &View,
    last: Option<&HeadRecord>,
) -> Vec<JournalEntry> {
    let mut out = vec![JournalEntry::Started(branch)];
    out.extend(view.heads.iter().map(|h| JournalEntry::Admitted(h.id)));
    out.extend(last.cloned().map(JournalEntry::Committed));
    out
}
