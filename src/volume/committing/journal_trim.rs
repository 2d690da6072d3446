//! Drops the journal's old segments once commits and packs have their content.

use cellfs_base::id::BranchId;

use super::worker::VolumeWorker;
use crate::history::view::View;
use crate::journal::{HeadRecord, JournalEntry};
use crate::{Volume, VolumeResult};

impl VolumeWorker<'_> {
    /// Starts a new segment if the current one is full.
    pub(super) fn trim_journal(&self, view: &View) {
        let (needed, preamble) = self.summarize_journal(view);
        if let Err(e) = self.volume.journal.trim(needed, || preamble) {
            tracing::warn!(error = %e, "cannot trim the journal");
        }
    }

    /// Starts a new segment now, and returns the number of its first entry.
    pub(crate) fn rotate_journal(&self, view: &View) -> VolumeResult<u64> {
        let (needed, preamble) = self.summarize_journal(view);
        Ok(self.volume.journal.rotate(needed, preamble)?)
    }

    /// Returns the first entry that recovery needs, and the entries that replace the earlier ones.
    fn summarize_journal(&self, view: &View) -> (u64, Vec<JournalEntry>) {
        // Read `last` first, so an entry appended between the two reads has a larger number.
        let last = self.volume.journal.last();
        let backlog = self.volume.repo.held_backlog();
        let waiting = backlog.map_or(u64::MAX, |backlog| backlog.entry);
        let table = self.volume.lock();
        // Keep the entries of uncommitted changes and unpacked objects. Also keep entries after
        // `last`, which may still land in the segment being closed.
        let needed = table.first_uncommitted_entry().min(waiting).min(last + 1);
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
