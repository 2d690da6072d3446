//! Remembers the numbers and times of inodes that the kernel has forgotten, because programs must not notice that.
//!
//! The latest entries are in memory. Older ones go to a file without a name, which ends with the process.
//!
//! Invariant: a file id has at most one entry. If the disk fails, an entry is lost, and its file gets another inode
//! number, as after a new start. Threads: any, under the lock of the inode table.

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use cellfs_base::id::{FileId, Oid};
use cellfs_base::memory_budget;
use cellfs_model::record::model::oid_bytes;
use lru::LruCache;
use serde::{Deserialize, Serialize};

use super::inode::InodeNumber;

/// Memory has room for one entry, of about 100 bytes, for so many inodes of the budget.
const INODES_PER_ENTRY: usize = 8;

/// A slot has a checksum, and room for the longest encoding of an entry.
const SLOT_BYTES: usize = 85;
const BUCKET_BYTES: usize = 1024;
/// Each further tier has [`TIER_GROWTH`] times as many buckets.
const FIRST_TIER_BUCKETS: u64 = if cfg!(test) { 4 } else { 4096 };
const TIER_GROWTH: u64 = 3;

/// The attributes of an inode that only this node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ForgottenInode {
    pub(super) ino: InodeNumber,
    /// The content at eviction. Different content gets a different inode.
    #[serde(with = "oid_bytes")]
    pub(super) blob: Oid,
    pub(super) atime: i64,
    pub(super) ctime: i64,
    /// See [`super::inode::VolumeInode::created_ms`]. The file of a restart has no place for it.
    #[serde(skip)]
    pub(super) created_ms: u64,
}

type Bucket = [u8; BUCKET_BYTES];

fn encode_slot(id: FileId, inode: ForgottenInode) -> [u8; SLOT_BYTES] {
    let mut slot = [0; SLOT_BYTES];
    let (checksum, body) = slot.split_at_mut(4);
    postcard::to_slice(&(id, inode, inode.created_ms), body)
        .expect("a slot has room for any entry");
    checksum.copy_from_slice(&crc32fast::hash(body).to_le_bytes());
    slot
}

/// Returns `None` for a free slot, which has zeros, and for a damaged one.
fn decode_slot(slot: &[u8; SLOT_BYTES]) -> Option<(FileId, ForgottenInode)> {
    let (checksum, body) = slot.split_at(4);
    if *slot == [0; SLOT_BYTES] || *checksum != crc32fast::hash(body).to_le_bytes() {
        return None;
    }
    let (id, inode, created_ms) = postcard::from_bytes(body).ok()?;
    Some((
        id,
        ForgottenInode {
            created_ms,
            ..inode
        },
    ))
}

/// A hash table in a sparse file. It grows by a larger tier when a bucket is full in all tiers, so no entry ever moves.
#[derive(Debug)]
struct SpillFile {
    file: File,
    hasher: RandomState,
    /// The first bucket of each tier, and the number of its buckets.
    tiers: Vec<(u64, u64)>,
}

impl SpillFile {
    fn new(file: File) -> Self {
        Self {
            file,
            hasher: RandomState::new(),
            tiers: Vec::new(),
        }
    }

    fn count_buckets(&self) -> u64 {
        self.tiers.last().map_or(0, |(first, count)| first + count)
    }

    fn add_tier(&mut self) -> io::Result<()> {
        let first = self.count_buckets();
        let count = self
            .tiers
            .last()
            .map_or(FIRST_TIER_BUCKETS, |(_, count)| count * TIER_GROWTH);
        self.file.set_len((first + count) * BUCKET_BYTES as u64)?;
        self.tiers.push((first, count));
        Ok(())
    }

    fn read_bucket(&self, number: u64) -> io::Result<Bucket> {
        let mut bucket = [0; BUCKET_BYTES];
        self.file
            .read_exact_at(&mut bucket, number * BUCKET_BYTES as u64)?;
        Ok(bucket)
    }

    /// Returns the offset and the entry of the first slot that could have `id` and that passes `test`.
    fn find_slot<T>(
        &self,
        id: FileId,
        test: impl Fn(&[u8; SLOT_BYTES]) -> Option<T>,
    ) -> io::Result<Option<(u64, T)>> {
        for (first, count) in &self.tiers {
            let number = first + self.hasher.hash_one((id, first)) % count;
            let bucket = self.read_bucket(number)?;
            let offsets = (number * BUCKET_BYTES as u64..).step_by(SLOT_BYTES);
            for (slot, offset) in bucket.as_chunks().0.iter().zip(offsets) {
                if let Some(found) = test(slot) {
                    return Ok(Some((offset, found)));
                }
            }
        }
        Ok(None)
    }

    fn find(&self, id: FileId) -> io::Result<Option<(u64, ForgottenInode)>> {
        let key = postcard::to_vec(&id).map_err(io::Error::other)?;
        let has_id = |slot: &[u8; SLOT_BYTES]| slot[4..].starts_with(&key);
        self.find_slot(id, |slot| {
            Some(decode_slot(Some(slot).filter(|slot| has_id(slot))?)?.1)
        })
    }

    fn take(&self, id: FileId) -> io::Result<Option<ForgottenInode>> {
        let Some((offset, inode)) = self.find(id)? else {
            return Ok(None);
        };
        self.file.write_all_at(&[0; SLOT_BYTES], offset)?;
        Ok(Some(inode))
    }

    fn insert(&mut self, id: FileId, inode: ForgottenInode) -> io::Result<()> {
        loop {
            let is_free = |slot: &[u8; SLOT_BYTES]| (*slot == [0; SLOT_BYTES]).then_some(());
            match self.find_slot(id, is_free)? {
                Some((offset, ())) => {
                    return self.file.write_all_at(&encode_slot(id, inode), offset);
                }
                None => self.add_tier()?,
            }
        }
    }
}

/// See the module documentation.
#[derive(Debug)]
pub(crate) struct ForgottenInodes {
    latest: LruCache<FileId, ForgottenInode>,
    latest_max: usize,
    /// Where the file is created once memory is full.
    spill_dir: Option<PathBuf>,
    spilled: Option<SpillFile>,
}

impl Default for ForgottenInodes {
    fn default() -> Self {
        Self {
            latest: LruCache::unbounded(),
            latest_max: memory_budget::inodes_max() / INODES_PER_ENTRY,
            spill_dir: None,
            spilled: None,
        }
    }
}

impl ForgottenInodes {
    pub(crate) fn spill_into(&mut self, dir: PathBuf) {
        self.spill_dir = Some(dir);
    }

    pub(super) fn peek(&self, id: FileId) -> Option<ForgottenInode> {
        let spilled = || Some(self.spilled.as_ref()?.find(id).ok()??.1);
        self.latest.peek(&id).copied().or_else(spilled)
    }

    pub(super) fn take(&mut self, id: FileId) -> Option<ForgottenInode> {
        let latest = self.latest.pop(&id);
        latest.or_else(|| self.spilled.as_ref()?.take(id).ok()?)
    }

    pub(crate) fn insert(&mut self, id: FileId, inode: ForgottenInode) {
        // A conflict copy has the id of its file.
        self.take(id);
        self.latest.put(id, inode);
        if self.latest.len() > self.latest_max
            && let Some((id, oldest)) = self.latest.pop_lru()
            && let Err(error) = self.spill(id, oldest)
        {
            tracing::debug!(%error, "cannot store the number of a forgotten inode");
        }
    }

    fn spill(&mut self, id: FileId, inode: ForgottenInode) -> io::Result<()> {
        let spilled = match (&mut self.spilled, &self.spill_dir) {
            (Some(spilled), _) => spilled,
            (none, Some(dir)) => none.insert(SpillFile::new(tempfile::tempfile_in(dir)?)),
            (None, None) => return Ok(()),
        };
        spilled.insert(id, inode)
    }

    /// Lists the entries in memory, the oldest first.
    pub(crate) fn list_latest(&self) -> Vec<(FileId, ForgottenInode)> {
        let entries = self.latest.iter().rev();
        entries.map(|(id, inode)| (*id, *inode)).collect()
    }

    /// Passes the other entries to `visit`, a few at a time.
    pub(crate) fn visit_spilled(
        &self,
        mut visit: impl FnMut(Vec<(FileId, ForgottenInode)>) -> io::Result<()>,
    ) -> io::Result<()> {
        let Some(spilled) = &self.spilled else {
            return Ok(());
        };
        for number in 0..spilled.count_buckets() {
            let bucket = spilled.read_bucket(number)?;
            let entries = Vec::from_iter(bucket.as_chunks().0.iter().filter_map(decode_slot));
            if !entries.is_empty() {
                visit(entries)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    #[test]
    fn no_entry_is_lost_or_repeated_beyond_the_memory() {
        for seed in 0..5 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let dir = tempfile::tempdir().unwrap();
            let mut forgotten = ForgottenInodes {
                latest_max: rng.usize(..50),
                ..ForgottenInodes::default()
            };
            forgotten.spill_into(dir.path().to_owned());
            let mut model = HashMap::new();
            for _ in 0..10_000 {
                // These numbers have the longest encodings.
                let id = FileId {
                    branch: u64::MAX,
                    n: u64::MAX - rng.u64(..2000),
                };
                if rng.u8(..3) == 0 {
                    assert_eq!(forgotten.peek(id), model.get(&id).copied());
                    assert_eq!(forgotten.take(id), model.remove(&id));
                    continue;
                }
                let inode = ForgottenInode {
                    ino: u64::MAX,
                    blob: Oid::from([rng.u8(..); 20]),
                    atime: i64::MIN,
                    ctime: rng.i64(..),
                    created_ms: u64::MAX,
                };
                forgotten.insert(id, inode);
                model.insert(id, inode);
            }

            let mut all = forgotten.list_latest();
            assert!(all.len() <= forgotten.latest_max);
            let add = |entries| {
                all.extend(entries);
                Ok(())
            };
            forgotten.visit_spilled(add).unwrap();
            assert_eq!(all.len(), model.len());
            assert_eq!(HashMap::from_iter(all), model);
        }
    }
}
