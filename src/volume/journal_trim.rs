//! Drops the journal's old segments once commits and packs have their content.

use super::view::View;
use super::worker::VolumeWorker;
use super::{Volume, VolumeResult, recover};
use crate::storage::journal::JournalEntry;

impl VolumeWorker<'_> {
    /// Starts a new segment if the current one is full.
    pub(super) fn trim_journal(&self, view: &View) {
        let (needed, preamble) = self.summarize_journal(view);
        if let Err(e) = self.volume.journal.trim(needed, || preamble) {
            tracing::warn!(error = %e, "cannot trim the journal");
        }
    }

    /// Starts a new segment now, and returns the number of its first entry.
    pub(super) fn rotate_journal(&self, view: &View) -> VolumeResult<u64> {
        let (needed, preamble) = self.summarize_journal(view);
        Ok(self.volume.journal.rotate(needed, preamble)?)
    }

    /// Returns the first entry that recovery needs, and the entries that replace the earlier ones.
    fn summarize_journal(&self, view: &View) -> (u64, Vec<JournalEntry>) {
        // Read `last` first, so an entry appended between the two reads has a larger number.
        let last = self.volume.journal.last();
        let backlog = self.volume.repo.held_backlog();
        let waiting = backlog.map_or(u64::MAX, |it| it.entry);
        let table = self.volume.lock();
        // Keep the entries of uncommitted changes and unpacked objects. Also keep entries after
        // `last`, which may still land in the segment being closed.
        let needed = table.first_uncommitted_entry().min(waiting).min(last + 1);
        let branch = table.counters.branch;
        let mut preamble = recover::segment_preamble(branch, view, table.last_committed.as_ref());
        preamble.extend(table.proposal_entry());
        let bound = Volume::current_bindings(&table);
        preamble.extend((!bound.is_empty()).then_some(JournalEntry::Op(bound)));
        (needed, preamble)
    }
}
