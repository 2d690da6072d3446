//! Chooses the inodes that the kernel is to forget, which it would otherwise keep until memory runs short.
//!
//! These are the inodes of closed large files, and beyond the [budget](cellfs_base::memory_budget) those that were used
//! least recently. The kernel only gets a hint, and keeps each inode that anything uses. Threads: any, under the lock of
//! the inode table.

use cellfs_base::memory_budget;
use cellfs_base::thresholds::Thresholds;
use cellfs_model::record::model::FileKind;

use super::inode::{InodeNumber, ROOT_INO, VolumeInode};
use super::inode_table::InodeTable;

/// A release reads the whole table, so it waits until the excess has grown by this fraction of the table.
const EXCESS_DIVISOR: usize = 16;

/// Returns whether a program relies on something that only the inode has.
fn has_own_state(inode: &VolumeInode) -> bool {
    let has_reservation = inode
        .data
        .overlay()
        .is_some_and(|file| file.has_reservation());
    has_reservation || inode.local_index().is_some()
}

/// Decides from a number of inodes when a release is due.
#[derive(Debug, Default)]
struct InodeReleaseSchedule {
    /// The least number since the last release, so that inodes which stay cause no further one.
    least_count: usize,
}

impl InodeReleaseSchedule {
    /// Returns true once the number has grown by `growth`. A copy does not wait for its end, because the holes that
    /// the inodes of a whole library leave in the heap cannot go back to the kernel.
    fn is_due(&mut self, count: usize, growth: usize) -> bool {
        self.least_count = self.least_count.min(count);
        count - self.least_count >= growth
    }

    /// Like [`Self::is_due`], and counts the release as done.
    fn take_if_due(&mut self, count: usize, growth: usize) -> bool {
        let is_due = self.is_due(count, growth);
        if is_due {
            self.least_count = count;
        }
        is_due
    }
}

/// The schedules of one volume.
#[derive(Debug, Default)]
pub(crate) struct InodeReleases {
    large_files: InodeReleaseSchedule,
    /// For the inodes beyond the budget of the whole node.
    beyond_budget: InodeReleaseSchedule,
    /// For those beyond what the other volumes leave of that budget.
    beyond_share: InodeReleaseSchedule,
}

impl InodeTable {
    /// Returns the number of inodes beyond `count_max`, and the growth of that number for which a release waits.
    fn measure_excess(&self, count_max: usize) -> (usize, usize) {
        let count = self.inodes.count();
        (count.saturating_sub(count_max), 1 + count / EXCESS_DIVISOR)
    }

    /// Returns whether [`Self::take_inodes_beyond_budget`] has work.
    pub(crate) fn exceeds_budget(&mut self) -> bool {
        let (excess, growth) = self.measure_excess(memory_budget::inodes_max());
        self.releases.beyond_budget.is_due(excess, growth)
    }

    /// Returns the inodes to forget because this volume alone has too many.
    pub(crate) fn take_inodes_beyond_budget(&mut self) -> Vec<InodeNumber> {
        let (excess, growth) = self.measure_excess(memory_budget::inodes_max());
        if !self.releases.beyond_budget.take_if_due(excess, growth) {
            return Vec::new();
        }
        self.take_oldest_inodes(excess)
    }

    /// Returns the inodes to forget now, if the volume may keep `share` of them.
    pub(crate) fn take_idle_inodes(&mut self, share: usize) -> Vec<InodeNumber> {
        let mut idle = Vec::new();
        let (excess, growth) = self.measure_excess(share);
        if self.releases.beyond_share.take_if_due(excess, growth) {
            idle = self.take_oldest_inodes(excess);
        }

        let growth = Thresholds::current().idle_inodes;
        if self
            .releases
            .large_files
            .take_if_due(self.inodes.count(), growth)
        {
            let large = self
                .list_closed_inodes()
                .filter(|inode| inode.shown.kind == FileKind::Large);
            idle.extend(large.map(|inode| inode.ino));
        }
        idle
    }

    fn list_closed_inodes(&self) -> impl Iterator<Item = &VolumeInode> {
        self.inodes.values().filter(|inode| {
            let is_leaf = inode.children.is_empty() && inode.ino != ROOT_INO;
            is_leaf && inode.opens == 0 && !self.is_dirty(inode.ino) && !has_own_state(inode)
        })
    }

    fn take_oldest_inodes(&mut self, count: usize) -> Vec<InodeNumber> {
        let closed = self.list_closed_inodes();
        let mut by_age = Vec::from_iter(closed.map(|inode| (inode.last_use, inode.ino)));
        if count < by_age.len() {
            by_age.select_nth_unstable(count);
            by_age.truncate(count);
        }

        let oldest = Vec::from_iter(by_age.iter().map(|(_, ino)| *ino));
        // An inode that the kernel keeps, for example for a watcher, must not fill the next release too.
        for ino in &oldest {
            self.inodes.note_use(*ino);
        }
        oldest
    }

    /// Frees the room of forgotten inodes. Returns whether there was much.
    pub(crate) fn shrink(&mut self) -> bool {
        if !self.inodes.shrink_if_sparse() {
            return false;
        }
        self.by_id.shrink_to_fit();
        for inode in self.inodes.values_mut() {
            inode.children.shrink_to_fit();
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_waits_for_growth() {
        let mut schedule = InodeReleaseSchedule::default();
        let counts = [9, 10, 50, 60, 60, 60, 65, 65, 3, 13, 13];
        let due = counts.map(|count| u8::from(schedule.take_if_due(count, 10)));
        assert_eq!(due, [0, 1, 1, 1, 0, 0, 0, 0, 0, 1, 0]);
    }
}
