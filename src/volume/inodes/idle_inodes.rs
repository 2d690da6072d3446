//! Frees the inodes of closed large files, which the kernel would otherwise keep until memory runs short.
//!
//! After a library was copied or scanned, its inodes are most of a node's memory. The kernel only gets a hint, and keeps
//! each inode that anything uses. Threads: any, under the lock of the inode table.

use cellfs_base::thresholds::Thresholds;
use cellfs_model::record::model::FileKind;

use super::inode::InodeNumber;
use super::inode_table::InodeTable;

/// Decides from the size of the inode table when a release is due.
#[derive(Debug, Default)]
pub(crate) struct InodeReleaseSchedule {
    /// The least size since the last release, so that inodes which stay cause no further one.
    least_count: usize,
}

impl InodeReleaseSchedule {
    /// Returns true once the table has grown by `growth`. A copy does not wait for its end, because the holes that
    /// the inodes of a whole library leave in the heap cannot go back to the kernel.
    fn is_due(&mut self, count: usize, growth: usize) -> bool {
        self.least_count = self.least_count.min(count);
        let is_due = count - self.least_count >= growth;
        if is_due {
            self.least_count = count;
        }
        is_due
    }
}

impl InodeTable {
    /// Returns the inodes that the kernel is to forget now.
    pub(crate) fn take_idle_inodes(&mut self) -> Vec<InodeNumber> {
        let growth = Thresholds::current().idle_inodes;
        if !self.releases.is_due(self.inodes.count(), growth) {
            return Vec::new();
        }
        let large = self
            .inodes
            .values()
            .filter(|inode| inode.shown.kind == FileKind::Large);
        let closed = large.filter(|inode| inode.opens == 0 && !self.is_dirty(inode.ino));
        closed.map(|inode| inode.ino).collect()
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
        let due = counts.map(|count| u8::from(schedule.is_due(count, 10)));
        assert_eq!(due, [0, 1, 1, 1, 0, 0, 0, 0, 0, 1, 0]);
    }
}
