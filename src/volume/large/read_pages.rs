//! Drops a container's cached pages behind a program that reads the file from its beginning.
//!
//! Without passthrough, the kernel caches what it has read as pages of the folder, and would keep the file twice.
//! Threads: any.

use std::num::NonZeroU64;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use cellfs_base::id::Oid;
use cellfs_base::sync::read_lock;
use rustix::fs::{Advice, fadvise};

use super::LargeFiles;
use crate::VolumeResult;

const SECTION_BYTES: u64 = 8 << 20;

/// The number of sections at the beginning of a file whose pages were dropped.
#[derive(Debug, Default)]
pub(super) struct DroppedSections(AtomicU64);

/// Returns the section that a read has left far enough behind. The kernel's requests can overtake each other.
pub(crate) fn find_passed_section(read: &Range<u64>) -> Option<u64> {
    let reached = read.end / SECTION_BYTES;
    reached
        .checked_sub(2)
        .filter(|_| read.start / SECTION_BYTES < reached)
}

impl DroppedSections {
    /// Returns whether the section is the first one, or follows the last dropped one.
    fn take(&self, section: u64) -> bool {
        let advance = |count| (section == 0 || section == count).then_some(section + 1);
        self.0
            .try_update(Ordering::Relaxed, Ordering::Relaxed, advance)
            .is_ok()
    }
}

impl LargeFiles {
    /// Drops the section of a large file that a read has passed.
    pub(crate) fn drop_section(&self, head: &Oid, section: u64) -> VolumeResult<()> {
        let open = self.open_large(head)?;
        if open.dropped.take(section)
            && let Some(container) = &*read_lock(&open.file)
        {
            let len = NonZeroU64::new(SECTION_BYTES);
            let _only_advice = fadvise(container, section * SECTION_BYTES, len, Advice::DontNeed);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_reader_from_the_beginning_drops_pages() {
        let dropped = DroppedSections::default();
        let reach = |boundary: u64| {
            let end = boundary * SECTION_BYTES;
            find_passed_section(&(end - 4096..end)).filter(|section| dropped.take(*section))
        };
        let sections = [9, 1, 2, 3, 3, 7, 4, 2].map(reach);
        assert_eq!(
            sections,
            [None, None, Some(0), Some(1), None, None, Some(2), Some(0)]
        );
        assert_eq!(
            find_passed_section(&(2 * SECTION_BYTES..2 * SECTION_BYTES + 4096)),
            None
        );
    }
}
