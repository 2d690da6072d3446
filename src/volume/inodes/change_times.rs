//! Derives a file's change time from the arrival of its commits on this node.
//!
//! An incremental backup takes the files whose change time follows its last run. Neither the modification time nor the
//! time of the commit will do for that, because a change can arrive long after both. A change that a hold has delayed
//! counts from the end of that hold.
//! Threads: any, under the lock of the inode table.

use std::collections::BTreeSet;

use cellfs_base::clock;
use cellfs_base::stamp::Stamp;
use cellfs_commits::store::VolumeStore;
use cellfs_commits::view::View;
use cellfs_model::merge::visible::VisibleEntry;
use cellfs_model::record::RecordStore;
use cellfs_model::record::model::Record;

use super::inode_table::{InodeTable, LookupContext};
use crate::VolumeResult;

/// A change that the folders show this soon after its arrival counts from the arrival.
const PROMPT_MS: u64 = 1_000;

/// The commits that count for a change time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CountedCommits {
    All,
    /// An inode has the exact times of the changes through the mounts, and their commits must stay invisible.
    Foreign,
}

fn list_stamps(record: &Record) -> impl Iterator<Item = Stamp> {
    let fields = &record.fields;
    let numbers = [fields.mode, fields.uid, fields.gid].into_iter().flatten();
    let versions = record.content.iter().map(|version| version.stamp);
    versions
        .chain(record.location.iter().map(|location| location.stamp))
        .chain(numbers.map(|field| field.stamp))
        .chain(fields.mtime.map(|field| field.stamp))
        .chain(fields.xattrs.values().map(|field| field.stamp))
}

/// Returns the earliest change time that fits a modification time. A time in the future sets no bound, because the change
/// time would then stand still over all later changes.
pub(super) fn bound_from_mtime(mtime: i64) -> i64 {
    if mtime <= clock::now_ns() { mtime } else { 0 }
}

/// Lists the stamps that a record has gained. A record that goes back to an earlier version gains none.
pub(crate) fn list_new_stamps(old: Option<&Record>, new: &Record) -> Vec<Stamp> {
    let known = BTreeSet::from_iter(old.into_iter().flat_map(list_stamps));
    if list_stamps(new).max() < known.last().copied() {
        return Vec::new();
    }
    list_stamps(new)
        .filter(|stamp| !known.contains(stamp))
        .collect()
}

impl InodeTable {
    /// Notes the changes that arrived earlier, and that the view `held` did not show yet. Returns whether there are any.
    pub(crate) fn note_late_changes(
        &mut self,
        store: &VolumeStore,
        held: &View,
    ) -> VolumeResult<bool> {
        let mut stamps = BTreeSet::new();
        store.visit_changed_records(Some(held), &self.view, |_, old, new| {
            if let Some(new) = new {
                stamps.extend(list_new_stamps(old, new));
            }
        })?;

        let times = store.repo.commit_times();
        let now_ms = clock::now_ms();
        stamps.retain(|stamp| {
            times.read(|log| log.has(stamp.dot()))
                && times.time_of(*stamp).arrived_ms.saturating_add(PROMPT_MS) < now_ms
        });
        Ok(self.note_shown_stamps(stamps))
    }

    /// Notes that the folders now show the delayed changes with these stamps. Returns whether any is foreign.
    pub(crate) fn note_shown_stamps(&mut self, mut stamps: BTreeSet<Stamp>) -> bool {
        stamps.retain(|stamp| !self.is_branch_of_mounts(stamp.branch));
        let dots = stamps.iter().map(|stamp| stamp.dot());
        self.late_commits.note_shown(dots, clock::now_ms());
        !stamps.is_empty()
    }

    /// Returns when the latest change of an entry in the view has arrived, or its modification time if that is later
    /// and has passed.
    pub(super) fn derive_change_time(
        &self,
        cx: LookupContext<'_>,
        entry: &VisibleEntry,
        counted: CountedCommits,
    ) -> VolumeResult<i64> {
        let src = RecordStore::new(&*self.view.stage, cx.cache);
        let record = self.view.state.record(src, entry.id())?;
        let times = cx.repo.commit_times();
        let mut latest = bound_from_mtime(entry.mtime);
        let mut previous = None;
        for stamp in record.iter().flat_map(list_stamps) {
            let is_repeated = previous.replace(stamp) == Some(stamp);
            if is_repeated
                || counted == CountedCommits::Foreign && self.is_branch_of_mounts(stamp.branch)
            {
                continue;
            }
            // The worker records an arrival just after the view has changed.
            let arrived_ms = if times.read(|log| log.has(stamp.dot())) {
                times.time_of(stamp).arrived_ms
            } else {
                clock::now_ms()
            };
            let correct = |ms| times.read(|log| log.correct_reading(ms, clock::now_ms()));
            let shown_ms = self.late_commits.shown_ms(stamp.dot()).map_or(0, correct);
            let changed = i64::try_from(arrived_ms.max(shown_ms).saturating_mul(1_000_000));
            latest = latest.max(changed.unwrap_or(i64::MAX));
        }
        Ok(latest)
    }
}
