//! Reads containers for clients, and remembers what has been verified.
//!
//! Invariant: every returned byte is verified. The first read of a chunk hashes all of it, and later reads compare the
//! [`BlockSums`] of what they touch. Only such reads and the scrub count as a check, whereas the arrival of a chunk and
//! its transfer to a peer do not. Threads: any that may block.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cellfs_base::clock;
use cellfs_base::id::Oid;
use cellfs_base::sync::lock;
use lru::LruCache;

use super::maintenance::{ChunkScrubResult, ScrubItem};
use super::{ChunkError, ChunkLocation, ChunkStore, container, io_error};
use crate::chunk::block_sums::{BLOCK_BYTES, BlockSums};
use crate::chunk::{ChunkId, Sha256};

/// How long a check lets programs read content past the node.
pub const CHECK_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// The most chunks with block sums. They cover about 32 GiB of content, and take about 25 MiB.
const SUMMED_CHUNKS_MAX: usize = 1 << 17;

/// The chunks of a container that a client's read or a scrub has verified in this run. Times count from the boot.
#[derive(Debug, Default)]
pub(super) struct ContainerChecks {
    /// The time of the oldest check.
    began: Duration,
    bits: Vec<u64>,
    count: u32,
}

impl ContainerChecks {
    fn is_recent(&self, now: Duration) -> bool {
        now.saturating_sub(self.began) < CHECK_LIFETIME
    }

    fn has(&self, index: u32, now: Duration) -> bool {
        let word = self.bits.get(index as usize / 64);
        self.is_recent(now) && word.is_some_and(|word| word & (1 << (index % 64)) != 0)
    }

    fn has_all(&self, total: u32, now: Duration) -> bool {
        self.is_recent(now) && self.count == total
    }

    fn add(&mut self, index: u32, now: Duration) {
        if self.count == 0 || !self.is_recent(now) {
            *self = Self {
                began: now,
                ..Self::default()
            };
        }
        if self.has(index, now) {
            return;
        }
        let word = index as usize / 64;
        self.bits.resize(self.bits.len().max(word + 1), 0);
        self.bits[word] |= 1 << (index % 64);
        self.count += 1;
    }

    pub(super) fn remove(&mut self, index: u32) {
        if self.has(index, self.began) {
            self.bits[index as usize / 64] ^= 1 << (index % 64);
            self.count -= 1;
        }
    }
}

/// The block sums of the chunks that clients have read lately.
#[derive(Debug)]
pub(super) struct BlockSumCache {
    sums: Mutex<LruCache<ChunkId, Arc<BlockSums>>>,
    hashed_bytes: AtomicU64,
}

impl Default for BlockSumCache {
    fn default() -> Self {
        Self {
            // A bounded cache would allocate its whole table at once.
            sums: Mutex::new(LruCache::unbounded()),
            hashed_bytes: AtomicU64::new(0),
        }
    }
}

impl BlockSumCache {
    fn get(&self, id: &ChunkId) -> Option<Arc<BlockSums>> {
        lock(&self.sums).get(id).cloned()
    }

    fn add(&self, id: ChunkId, verified: &[u8]) {
        self.hashed_bytes
            .fetch_add(verified.len() as u64, Ordering::Relaxed);
        let new = Arc::new(BlockSums::of(verified));
        let mut sums = lock(&self.sums);
        sums.put(id, new);
        if sums.len() > SUMMED_CHUNKS_MAX {
            sums.pop_lru();
        }
    }
}

impl ChunkStore {
    /// Returns whether all chunks of a container were verified within [`CHECK_LIFETIME`].
    #[must_use]
    pub fn is_verified(&self, sha256: &Sha256) -> bool {
        let now = clock::since_boot();
        let table = self.table();
        table.container_of(sha256).is_some_and(|(_, container)| {
            container.is_complete() && container.checks.has_all(container.total(), now)
        })
    }

    /// Returns the bytes that [`Self::read_container`] has hashed.
    #[must_use]
    pub fn count_hashed_bytes(&self) -> u64 {
        self.block_sums.hashed_bytes.load(Ordering::Relaxed)
    }

    /// Reads a range within the container that has the manifest `head`, and that is open as `file`.
    ///
    /// Returns `None` if the container is gone or incomplete. A damaged chunk makes the container incomplete.
    ///
    /// # Errors
    /// Fails on an I/O error that is no sign of damage.
    pub fn read_container(
        &self,
        sha256: &Sha256,
        head: &Oid,
        file: &File,
        range: Range<u64>,
    ) -> Result<Option<Vec<u8>>, ChunkError> {
        let to_usize = |offset: u64| usize::try_from(offset).unwrap_or(usize::MAX);
        let len = to_usize(range.end.saturating_sub(range.start));
        let mut out = Vec::with_capacity(len.saturating_add(2 * BLOCK_BYTES));
        let mut bytes = Vec::new();
        let mut at = range.start;
        while at < range.end {
            let Some((item, is_checked)) = self.find_chunk_at(sha256, head, at) else {
                return Ok(None);
            };
            let part = at - item.at..u64::from(item.len).min(range.end - item.at);
            at = item.at + part.end;

            let sums = self.block_sums.get(&item.id).filter(|_| is_checked);
            if sums.is_some_and(|sums| sums.read(file, item.at, part.clone(), &mut out)) {
                continue;
            }

            // The kernel reads ahead only for a descriptor that stays open.
            bytes.resize(item.len as usize, 0);
            let is_intact = self.is_container_file(sha256, file)
                && file.read_exact_at(&mut bytes, item.at).is_ok()
                && ChunkId::of(&bytes) == item.id;
            if !is_intact {
                let verified = self.scrub_chunk(&item, &mut ChunkScrubResult::default());
                let Some(verified) = verified.map_err(io_error("read a container"))? else {
                    self.record_damage();
                    return Ok(None);
                };
                bytes = verified;
            }
            self.block_sums.add(item.id, &bytes);
            self.note_check(item.location);
            out.extend_from_slice(&bytes[to_usize(part.start)..to_usize(part.end)]);
        }
        Ok(Some(out))
    }

    /// Returns whether an open file still has the container's name. A check counts for the file of that name.
    fn is_container_file(&self, sha256: &Sha256, file: &File) -> bool {
        let named = fs::metadata(container::data_path(&self.dir, sha256));
        let (Ok(named), Ok(open)) = (named, file.metadata()) else {
            return false;
        };
        named.dev() == open.dev() && named.ino() == open.ino()
    }

    /// Returns the chunk at an offset of a complete container, and whether the chunk was verified lately.
    fn find_chunk_at(&self, sha256: &Sha256, head: &Oid, at: u64) -> Option<(ScrubItem, bool)> {
        let now = clock::since_boot();
        let table = self.table();
        let (slot, container) = table.container_of(sha256)?;
        let is_usable = container.is_complete() && !container.evicting;
        if !is_usable || container.head.as_ref() != Some(head) || at >= container.len {
            return None;
        }

        let following = container.chunks.partition_point(|(_, start)| *start <= at);
        let index = u32::try_from(following.checked_sub(1)?).ok()?;
        let item = ScrubItem::in_container(slot, container, index);
        Some((item, container.checks.has(index, now)))
    }

    /// Records that a client's read or the scrub has verified the chunk at `location`.
    pub(super) fn note_check(&self, location: ChunkLocation) {
        if let ChunkLocation::Container { slot, index } = location {
            let now = clock::since_boot();
            if let Some(container) = self.table().containers.get_mut(&slot) {
                container.checks.add(index, now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_end_a_day_after_the_oldest_one() {
        let hours = |count: u64| Duration::from_secs(count * 3600);
        let mut checks = ContainerChecks::default();
        checks.add(0, hours(100));
        checks.add(0, hours(101));
        assert!(!checks.has_all(2, hours(101)));
        checks.add(1, hours(110));
        assert!(checks.has_all(2, hours(123)));
        assert!(!checks.has_all(2, hours(124)) && !checks.has(1, hours(124)));

        checks.add(1, hours(125));
        assert!(!checks.has_all(2, hours(125)));
        checks.add(0, hours(126));
        assert!(checks.has_all(2, hours(126)));
        checks.remove(0);
        assert!(!checks.has_all(2, hours(126)) && checks.has(1, hours(126)));
    }
}
