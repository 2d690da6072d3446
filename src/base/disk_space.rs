//! The free disk space that a node reports to the other members.
//!
//! Each report wakes the whole cell, so a report follows only large changes.

use std::collections::HashSet;
use std::fmt;
use std::os::unix::fs::MetadataExt;
use std::str::FromStr;

use walkdir::WalkDir;

/// A disk is low below a twentieth of its size, or below this many bytes if that is less.
const LOW_BYTES_MAX: u64 = 10 << 30;
/// Smaller changes are never reported.
const STEP_BYTES_MIN: u64 = 64 << 20;

/// The exact free space and size of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskMeasurement {
    /// The bytes that the node may still write.
    pub free_bytes: u64,
    /// The size of the disk.
    pub total_bytes: u64,
}

impl DiskMeasurement {
    /// Returns the free bytes, which have no limit on a file system that states no size.
    #[must_use]
    pub fn usable_bytes(self) -> u64 {
        if self.total_bytes == 0 {
            u64::MAX
        } else {
            self.free_bytes
        }
    }
}

/// Returns the bytes that fit on the disk with a path. If the disk cannot be measured, only a write can tell. Blocking.
#[must_use]
pub fn measure_usable(path: &std::path::Path) -> u64 {
    measure(path).map_or(u64::MAX, DiskMeasurement::usable_bytes)
}

/// Returns the free and the total bytes of the disk with a path. Blocking.
///
/// # Errors
/// Fails if the path leads nowhere.
pub fn measure(path: &std::path::Path) -> std::io::Result<DiskMeasurement> {
    let disk = rustix::fs::statvfs(path)?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
    Ok(DiskMeasurement {
        free_bytes: bytes(disk.f_bavail),
        total_bytes: bytes(disk.f_blocks),
    })
}

/// Returns the space that the files below a directory take. A file with several names counts once, and
/// a file that goes meanwhile counts nothing. Blocking.
#[must_use]
pub fn measure_tree(dir: &std::path::Path) -> u64 {
    let mut linked_files = HashSet::new();
    let entries = WalkDir::new(dir).min_depth(1).into_iter().flatten();
    entries
        .flat_map(|entry| entry.path().symlink_metadata())
        .filter(|found| !found.is_dir() && (found.nlink() == 1 || linked_files.insert(found.ino())))
        .map(|found| found.blocks() * 512)
        .sum()
}

/// The reported state of a node's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// The bytes that the node may still write.
    pub free_bytes: u64,
    /// Whether the disk is nearly full.
    pub is_low: bool,
}

impl DiskSpace {
    /// Returns the report for a measurement, which is `last` unless the change matters.
    #[must_use]
    pub fn next_report(last: Option<Self>, free_bytes: u64, total_bytes: u64) -> Self {
        let mut threshold = (total_bytes / 20).min(LOW_BYTES_MAX);
        if last.is_some_and(|last| last.is_low) {
            // A value that hovers at the threshold must not raise event after event.
            threshold += threshold / 4;
        }
        let is_low = free_bytes < threshold;
        let is_close = |last: &Self| {
            let step = (last.free_bytes / 10).max(STEP_BYTES_MIN);
            last.is_low == is_low && last.free_bytes.abs_diff(free_bytes) < step
        };
        last.filter(is_close).unwrap_or(Self { free_bytes, is_low })
    }
}

impl fmt::Display for DiskSpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = if self.is_low { "low" } else { "ok" };
        write!(f, "{} {level}", self.free_bytes)
    }
}

impl FromStr for DiskSpace {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut words = text.split(' ');
        Ok(Self {
            free_bytes: words.next().unwrap_or_default().parse()?,
            is_low: words.next() == Some("low"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_noisy_disk_that_fills_up_causes_few_reports_and_one_alarm() {
        let total = 100_u64 << 30;
        let mut reports = Vec::<DiskSpace>::new();
        for step in (0..10_000_u64).rev() {
            let free = step * (10 << 20) + step.wrapping_mul(0x9e37_79b9) % (30 << 20);
            let report = DiskSpace::next_report(reports.last().copied(), free, total);
            assert!(report.free_bytes.abs_diff(free) <= (free / 9).max(STEP_BYTES_MIN));
            assert_eq!(report.to_string().parse(), Ok(report));
            reports.push(report);
            reports.dedup();
        }
        assert!(reports.len() < 70, "{}", reports.len());
        reports.dedup_by_key(|report| report.is_low);
        assert_eq!(reports.len(), 2);
    }
}
