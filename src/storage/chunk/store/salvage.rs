//! Reads the chunks of a store that may be damaged or in use, without changing the store.
//!
//! The reader tries every place that ever held a chunk, including `lost/`, and lets the hash
//! decide. It thus needs neither the marks of containers nor the removals in the indexes of packs.
//!
//! Invariant: returned data hashes to the requested id. Memory: 48 bytes per chunk, once a file is
//! not whole in its container. Threads: one.

use std::cell::OnceCell;
use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::container::{self, ChunkContainer};
use super::disk;
use super::pack::{self, ChunkIndexRecord};
use super::read::is_zero_chunk;
use crate::chunk::manifest::PositionedChunk;
use crate::chunk::{CHUNK_BYTES_MAX, ChunkId, ChunkRef, Sha256};

/// The chunks of a volume. See the module documentation.
#[derive(Debug)]
pub struct ChunkSalvager {
    dir: PathBuf,
    places: OnceCell<ChunkPlaces>,
}

#[derive(Debug, Default)]
struct ChunkPlaces {
    files: Vec<PathBuf>,
    /// Each copy of a chunk with its index in `files` and its offset, sorted by id.
    copies: Vec<(ChunkId, usize, u64)>,
}

fn read_verified(path: &Path, at: u64, chunk: &ChunkRef) -> Option<Vec<u8>> {
    let bytes = disk::read(path, at, chunk.len).ok()?;
    (ChunkId::of(&bytes) == chunk.id).then_some(bytes)
}

/// Lists the chunks of a pack with their offsets: from the index, and from the frames that the
/// index lacks.
fn list_pack(path: &Path) -> Vec<(ChunkId, u64)> {
    let index = fs::read(path.with_extension("index")).unwrap_or_default();
    let records = index.get(pack::INDEX_MAGIC.len()..).unwrap_or_default();
    let records = records.chunks(pack::RECORD_BYTES);
    let mut indexed: Vec<_> = records.filter_map(ChunkIndexRecord::decode).collect();
    indexed.sort_unstable_by_key(|record| record.at);
    let file = File::open(path).ok();
    let read_frame = |at| {
        let mut header = [0; pack::HEAD_BYTES];
        file.as_ref()?.read_exact_at(&mut header, at).ok()?;
        pack::decode_frame_header(&header)
    };
    let mut chunks = Vec::new();
    let mut at = pack::PACK_MAGIC.len() as u64;
    for record in indexed.iter().map(Some).chain([None]) {
        while record.is_none_or(|record| at < u64::from(record.at))
            && let Some((id, len)) = read_frame(at)
        {
            chunks.push((id, at + pack::FRAME_HEADER_BYTES));
            at += pack::frame_bytes(len);
        }
        if let Some(record) = record {
            chunks.push((record.id, u64::from(record.at) + pack::FRAME_HEADER_BYTES));
            at = record.end();
        }
    }
    chunks
}

/// Lists the frames that the index of a pack has added and not removed, by their offsets.
fn list_live_frames(index: &Path) -> BTreeMap<u32, ChunkRef> {
    let bytes = fs::read(index).unwrap_or_default();
    let records = bytes.get(pack::INDEX_MAGIC.len()..).unwrap_or_default();
    let mut frames = BTreeMap::new();
    for record in records
        .chunks(pack::RECORD_BYTES)
        .filter_map(ChunkIndexRecord::decode)
    {
        if record.removed {
            frames.remove(&record.at);
        } else {
            frames.insert(
                record.at,
                ChunkRef {
                    id: record.id,
                    len: record.len,
                },
            );
        }
    }
    frames
}

fn list_container(data: &Path) -> Vec<(ChunkId, u64)> {
    let sidecar = fs::read(data.with_extension("pieces")).unwrap_or_default();
    let container = ChunkContainer::decode(&sidecar);
    let chunks = container.into_iter().flat_map(|container| container.chunks);
    chunks.map(|(chunk, at)| (chunk.id, at)).collect()
}

impl ChunkPlaces {
    fn list(dir: &Path) -> Self {
        let mut places = Self::default();
        let dirs = ["packs", "containers", "lost"].map(|name| fs::read_dir(dir.join(name)));
        for path in dirs.into_iter().flatten().flatten().flatten() {
            let path = path.path();
            let chunks = match path.extension().and_then(|extension| extension.to_str()) {
                Some("pack") => list_pack(&path),
                Some("data") => list_container(&path),
                _ => continue,
            };
            let file = places.files.len();
            places
                .copies
                .extend(chunks.into_iter().map(|(id, at)| (id, file, at)));
            places.files.push(path);
        }
        places.copies.sort_unstable();
        places.copies.dedup();
        places
    }

    fn read(&self, chunk: &ChunkRef) -> Option<Vec<u8>> {
        let first = self.copies.partition_point(|copy| copy.0 < chunk.id);
        let copies = self.copies.iter().skip(first);
        let mut copies = copies.take_while(|copy| copy.0 == chunk.id);
        copies.find_map(|(_, file, at)| read_verified(self.files.get(*file)?, *at, chunk))
    }
}

impl ChunkSalvager {
    /// Refers to the store in `dir`, which need not exist.
    #[must_use]
    pub fn new(dir: PathBuf) -> Self {
        let places = OnceCell::new();
        Self { dir, places }
    }

    /// Returns whether a chunk is the one that stands for a stretch of a hole.
    #[must_use]
    pub fn is_hole(chunk: &ChunkRef) -> bool {
        is_zero_chunk(&chunk.id) && chunk.len == CHUNK_BYTES_MAX
    }

    /// Returns where the store would have a file as a whole. The content is not verified.
    #[must_use]
    pub fn container_path(&self, file: &Sha256) -> PathBuf {
        container::data_path(&self.dir, file)
    }

    /// Returns whether a chunk that the index of a pack lists has no intact copy. `intact` has the inode and the offset of
    /// each frame that an earlier call has verified, for stores that share their packs.
    #[must_use]
    pub fn has_lost_chunk(&self, intact: &mut HashSet<(u64, u32)>) -> bool {
        let entries = fs::read_dir(self.dir.join("packs"))
            .into_iter()
            .flatten()
            .flatten();
        let mut indexes = entries.map(|entry| entry.path()).filter(|path| {
            path.extension()
                .is_some_and(|extension| extension == "index")
        });
        indexes.any(|index| self.has_lost_chunk_in(&index, intact))
    }

    /// Like [`Self::has_lost_chunk`], for the one pack with the index `index`.
    #[must_use]
    pub fn has_lost_chunk_in(&self, index: &Path, intact: &mut HashSet<(u64, u32)>) -> bool {
        let path = index.with_extension("pack");
        let Ok(inode) = path.metadata().map(|file| file.ino()) else {
            return true;
        };
        list_live_frames(index).into_iter().any(|(at, chunk)| {
            let data_at = u64::from(at) + pack::FRAME_HEADER_BYTES;
            if intact.contains(&(inode, at)) || read_verified(&path, data_at, &chunk).is_some() {
                intact.insert((inode, at));
                return false;
            }
            let places = self.places.get_or_init(|| ChunkPlaces::list(&self.dir));
            places.read(&chunk).is_none()
        })
    }

    /// Returns a chunk of a file, or `None` if the store has no intact copy.
    #[must_use]
    pub fn read(&self, file: &Sha256, place: &PositionedChunk) -> Option<Vec<u8>> {
        if Self::is_hole(&place.chunk) {
            return Some(vec![0; place.chunk.len as usize]);
        }
        read_verified(&self.container_path(file), place.at, &place.chunk).or_else(|| {
            let places = self.places.get_or_init(|| ChunkPlaces::list(&self.dir));
            places.read(&place.chunk)
        })
    }
}
