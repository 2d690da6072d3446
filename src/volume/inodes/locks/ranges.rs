//! The `flock` and `fcntl` locks of one file, with the rules of Linux. Pure.
//!
//! Invariant: the ranges of one owner and family never overlap.

use cellfs_programs::LOCK_BYTES;
use serde::{Deserialize, Serialize};

use crate::MountId;

/// The two independent kinds of locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockFamily {
    /// `flock`: the whole file, for an open file description.
    Flock,
    /// `fcntl`: a range, for a process or an open file description.
    Range,
}

/// A lock, or a request for a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileLock {
    /// The kind of lock.
    pub family: LockFamily,
    /// The kernel's opaque name for the owner.
    pub owner: u64,
    /// The first byte.
    pub start: u64,
    /// The last byte.
    pub end: u64,
    /// Whether the lock excludes readers too.
    pub is_exclusive: bool,
    /// The process that took the lock, or 0 if the node cannot see the process.
    pub pid: u32,
    /// The mount and the handle through which the lock was taken.
    pub handle: (MountId, u64),
}

impl FileLock {
    fn has_owner_of(&self, other: &Self) -> bool {
        (self.family, self.owner) == (other.family, other.owner)
    }

    fn overlaps(&self, other: &Self) -> bool {
        self.start <= other.end && other.start <= self.end
    }

    /// Returns whether the lock is one of those by which programs share a database.
    pub(crate) fn is_on_database(&self) -> bool {
        self.family == LockFamily::Range
            && LOCK_BYTES.contains(&self.start)
            && LOCK_BYTES.contains(&self.end)
    }

    pub(crate) fn excludes_from(&self, byte: u64) -> bool {
        self.is_exclusive
            && self.family == LockFamily::Range
            && (self.start..=self.end).contains(&byte)
    }

    /// Returns whether two locks cannot both be held.
    #[must_use]
    pub fn excludes(&self, other: &Self) -> bool {
        self.family == other.family
            && self.owner != other.owner
            && (self.is_exclusive || other.is_exclusive)
            && self.overlaps(other)
    }
}

/// The locks that are held on one file.
#[derive(Clone, Debug, Default)]
pub(super) struct LockRanges(pub Vec<FileLock>);

impl LockRanges {
    /// Unlocks the range of `request` for the request's owner. Returns whether the owner had a lock there.
    pub(super) fn remove(&mut self, request: &FileLock) -> bool {
        let is_hit = |lock: &mut FileLock| lock.has_owner_of(request) && lock.overlaps(request);
        let hit = Vec::from_iter(self.0.extract_if(.., is_hit));
        for old in &hit {
            if old.start < request.start {
                self.0.push(FileLock {
                    end: request.start - 1,
                    ..*old
                });
            }
            if old.end > request.end {
                self.0.push(FileLock {
                    start: request.end + 1,
                    ..*old
                });
            }
        }
        !hit.is_empty()
    }

    /// Returns whether `request` turns a part of an exclusive lock into a shared lock.
    #[must_use]
    pub(super) fn is_downgraded_by(&self, request: &FileLock) -> bool {
        let is_hit = |lock: &FileLock| {
            lock.is_exclusive && lock.has_owner_of(request) && lock.overlaps(request)
        };
        !request.is_exclusive && self.0.iter().any(is_hit)
    }

    /// Adds a lock that has no conflict. The new lock replaces the owner's earlier locks in the range.
    pub(super) fn insert(&mut self, mut new: FileLock) {
        self.remove(&new);
        self.0.retain(|old| {
            let touches = old.end.checked_add(1) == Some(new.start)
                || new.end.checked_add(1) == Some(old.start);
            let joins = touches
                && old.has_owner_of(&new)
                && (old.is_exclusive, old.handle) == (new.is_exclusive, new.handle);
            if joins {
                new.start = new.start.min(old.start);
                new.end = new.end.max(old.end);
            }
            !joins
        });
        debug_assert!(
            !self
                .0
                .iter()
                .any(|old| old.has_owner_of(&new) && old.overlaps(&new)),
            "the ranges of one owner never overlap"
        );
        self.0.push(new);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// The oracle keeps each byte by itself.
        #[test]
        fn ranges_behave_like_single_bytes(
            steps in prop::collection::vec((0..3_usize, 0..12_u64, 0..6_u64, 0..3_u8), 0..60),
        ) {
            let mut ranges = LockRanges::default();
            let mut bytes = [[0_u8; 20]; 3];
            for (owner, start, len, mode) in steps {
                let request = FileLock {
                    family: LockFamily::Range,
                    owner: owner as u64,
                    start,
                    end: start + len,
                    is_exclusive: mode == 2,
                    pid: 1,
                    handle: (1, 1),
                };
                let span = usize::try_from(start).unwrap()..=usize::try_from(start + len).unwrap();
                let is_excluded = (0..3).any(|other| {
                    other != owner && bytes[other][span.clone()].iter().any(|held| *held > 0 && held + mode > 2)
                });
                if mode == 0 {
                    ranges.remove(&request);
                } else {
                    prop_assert_eq!(ranges.0.iter().any(|lock| lock.excludes(&request)), is_excluded);
                    if is_excluded {
                        continue;
                    }
                    ranges.insert(request);
                }
                bytes[owner][span].fill(mode);
                let runs = bytes.iter().flat_map(|bytes| bytes.chunk_by(|a, b| a == b));
                prop_assert_eq!(ranges.0.len(), runs.filter(|run| run[0] > 0).count());
            }
        }
    }
}
