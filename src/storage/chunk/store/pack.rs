//! Chunk packs: append-only files of framed chunks, with an index file listing the durable frames.
//!
//! Invariant: an index record is written only after the frame is durable. Opening a pack verifies
//! the frames past the indexed part and truncates a torn tail.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cellfs_base::io_error::ignore_not_found;
use cellfs_base::{crc, format};

use super::{ChunkLocation, disk};
use crate::chunk::{CHUNK_BYTES_MAX, ChunkId, ChunkRef, take, take_u32};

pub(super) const PACK_MAGIC: &[u8; 8] = b"cellfsP1";
pub(super) const INDEX_MAGIC: &[u8; 8] = b"cellfsI1";
const _: () = assert!(PACK_MAGIC[7] == b'0' + format::CHUNKS && INDEX_MAGIC[7] == PACK_MAGIC[7]);
/// Size of a frame header: chunk id, length and checksum.
pub(super) const FRAME_HEADER_BYTES: u64 = HEAD_BYTES as u64;
pub(super) const HEAD_BYTES: usize = 40;
/// Size of an index record.
pub(super) const RECORD_BYTES: usize = 44;

/// Records the addition or removal of a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ChunkIndexRecord {
    pub(super) id: ChunkId,
    /// Offset of the frame in the pack.
    pub(super) at: u32,
    /// Length of the chunk.
    pub(super) len: u32,
    pub(super) removed: bool,
}

/// Flag in the length field marking a removal.
const REMOVED_FLAG: u32 = 1 << 31;

/// Returns the size of the frame for a chunk of `len` bytes.
pub(super) fn frame_bytes(len: u32) -> u64 {
    FRAME_HEADER_BYTES + u64::from(len)
}

impl ChunkIndexRecord {
    /// Returns the offset after the frame.
    pub(super) fn end(&self) -> u64 {
        u64::from(self.at) + frame_bytes(self.len)
    }

    pub(super) fn location(&self, pack: u32) -> ChunkLocation {
        let at = self.at;
        let len = self.len;
        ChunkLocation::Pack { pack, at, len }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        let flag = if self.removed { REMOVED_FLAG } else { 0 };
        let numbers = [self.at, self.len | flag].map(u32::to_le_bytes);
        crc::append_record(out, &[&self.id.0, numbers.as_flattened()]);
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let body = &mut crc::verify_record(bytes)?;
        let id = take(body)?;
        let at = take_u32(body)?;
        let len = take_u32(body)?;
        let r = Self {
            id: ChunkId(*id),
            at,
            len: len & !REMOVED_FLAG,
            removed: len & REMOVED_FLAG != 0,
        };
        ((1..=CHUNK_BYTES_MAX).contains(&r.len) && r.at >= 8).then_some(r)
    }
}

pub(super) fn encode_records(records: &[ChunkIndexRecord]) -> Vec<u8> {
    let mut out = Vec::with_capacity(records.len() * RECORD_BYTES);
    records.iter().for_each(|r| r.encode(&mut out));
    out
}

pub(super) fn encode_frame_header(id: &ChunkId, len: u32) -> [u8; HEAD_BYTES] {
    let mut out = [0; HEAD_BYTES];
    out[..36].copy_from_slice(&ChunkRef { id: *id, len }.encode());
    let crc = crc32fast::hash(&out[..36]);
    out[36..].copy_from_slice(&crc.to_le_bytes());
    out
}

pub(super) fn decode_frame_header(head: &[u8; HEAD_BYTES]) -> Option<(ChunkId, u32)> {
    let ChunkRef { id, len } = ChunkRef::decode(&mut crc::verify_record(head)?)?;
    (1..=CHUNK_BYTES_MAX).contains(&len).then_some((id, len))
}

pub(super) fn pack_path(dir: &Path, n: u32) -> PathBuf {
    dir.join(format!("packs/{n:08x}.pack"))
}

pub(super) fn index_path(dir: &Path, n: u32) -> PathBuf {
    dir.join(format!("packs/{n:08x}.index"))
}

/// The in-memory state of a pack.
#[derive(Debug, Default)]
pub(super) struct ChunkPack {
    /// Offset for the next frame.
    pub(super) end: u64,
    /// End offset of the durable, indexed frames.
    pub(super) durable: u64,
    /// Total size of the frames in use.
    pub(super) live: u64,
    /// Durable length of the index.
    pub(super) index_len: u64,
    /// Records not yet written to the index.
    pub(super) pending: Vec<ChunkIndexRecord>,
    /// Kept open while data is unsynced, so fsync reports any writeback error.
    pub(super) file: Option<Arc<File>>,
    /// The directory entry is not yet durable.
    pub(super) needs_dir_sync: bool,
    /// The dead bytes when the removed chunks last became holes.
    pub(super) dead_bytes_at_punch: u64,
}

impl ChunkPack {
    /// Returns the total size of the frames that are no longer in use.
    pub(super) fn dead_bytes(&self) -> u64 {
        self.end.saturating_sub(PACK_MAGIC.len() as u64 + self.live)
    }
}

/// Returns the sorted pack numbers and deletes orphaned indexes.
pub(super) fn list_packs(dir: &Path) -> io::Result<Vec<u32>> {
    let mut packs = Vec::new();
    let mut indices = Vec::new();
    for e in fs::read_dir(dir.join("packs"))? {
        let name = e?.file_name();
        let Some((stem, ext)) = name.to_str().and_then(|n| n.split_once('.')) else {
            continue;
        };
        let Ok(n) = u32::from_str_radix(stem, 16) else {
            continue;
        };
        match ext {
            "pack" => packs.push(n),
            "index" => indices.push(n),
            _ => {}
        }
    }
    packs.sort_unstable();
    for n in indices.iter().filter(|n| packs.binary_search(n).is_err()) {
        // The pack was removed or never became durable.
        disk::remove(&index_path(dir, *n))?;
    }
    Ok(packs)
}

/// Creates an empty pack with an index.
pub(super) fn create(dir: &Path, n: u32) -> io::Result<ChunkPack> {
    let path = pack_path(dir, n);
    let index = index_path(dir, n);
    let made = disk::create(&path).and_then(|file| {
        disk::write(&path, &file, PACK_MAGIC, 0)?;
        let index_file = disk::create(&index)?;
        disk::write(&index, &index_file, INDEX_MAGIC, 0)?;
        Ok(file)
    });
    match made {
        Ok(file) => Ok(ChunkPack {
            end: 8,
            durable: 8,
            index_len: 8,
            file: Some(Arc::new(file)),
            needs_dir_sync: true,
            ..ChunkPack::default()
        }),
        Err(e) => {
            // A failed cleanup leaves an empty pack or an orphaned index. The next open handles
            // either.
            let _cleanup = (disk::remove(&path), disk::remove(&index));
            Err(e)
        }
    }
}

/// Opens a pack and returns the index records in order, followed by records for intact unindexed
/// frames. Reads only the index and the unindexed tail. Returns `None` if the magic number is
/// wrong.
pub(super) fn open(dir: &Path, n: u32) -> io::Result<Option<(ChunkPack, Vec<ChunkIndexRecord>)>> {
    let path = pack_path(dir, n);
    let index = index_path(dir, n);
    let file = disk::open(&path)?;
    let size = file.metadata()?.len();
    let mut magic = [0; 8];
    if size < 8 || file.read_exact_at(&mut magic, 0).is_err() || magic != *PACK_MAGIC {
        return Ok(None);
    }

    let bytes = ignore_not_found(fs::read(&index))?;
    // The records after a truncation of the pack are dropped, because new frames reuse the offsets.
    let mut records: Vec<_> = decode_index(&bytes)
        .take_while(|r| r.end() <= size)
        .collect();
    let mut pack = ChunkPack {
        durable: records.iter().map(ChunkIndexRecord::end).max().unwrap_or(8),
        index_len: (8 + records.len() * RECORD_BYTES) as u64,
        ..ChunkPack::default()
    };
    if !bytes.starts_with(INDEX_MAGIC) {
        let index_file = disk::create(&index)?;
        disk::write(&index, &index_file, INDEX_MAGIC, 0)?;
    } else {
        let index_file = disk::open(&index)?;
        if pack.index_len < bytes.len() as u64 {
            disk::set_len(&index, &index_file, pack.index_len)?;
        }
        // A killed process may have left the index unsynced.
        disk::sync(&index, &index_file)?;
    }

    // Recover the frames written after the last flush.
    pack.end = pack.durable;
    let mut bytes = vec![0; CHUNK_BYTES_MAX as usize];
    let mut head = [0; HEAD_BYTES];
    while size - pack.end >= FRAME_HEADER_BYTES {
        file.read_exact_at(&mut head, pack.end)?;
        let Some((id, len)) = decode_frame_header(&head) else {
            break;
        };
        let end = pack.end + frame_bytes(len);
        let Some(at) = u32::try_from(pack.end).ok().filter(|_| end <= size) else {
            break;
        };
        let bytes = &mut bytes[..len as usize];
        file.read_exact_at(bytes, pack.end + FRAME_HEADER_BYTES)?;
        if ChunkId::of(bytes) == id {
            pack.pending.push(ChunkIndexRecord {
                id,
                at,
                len,
                removed: false,
            });
        }
        pack.end = end;
    }
    if pack.end < size {
        disk::set_len(&path, &file, pack.end)?;
    }
    if !pack.pending.is_empty() {
        pack.file = Some(Arc::new(file));
    }
    records.extend_from_slice(&pack.pending);
    Ok(Some((pack, records)))
}

/// Reads the index records up to the first unreadable record.
pub(super) fn read_index(dir: &Path, n: u32, index_len: u64) -> Vec<ChunkIndexRecord> {
    let bytes = fs::read(index_path(dir, n)).unwrap_or_default();
    let index_len = usize::try_from(index_len).unwrap_or(usize::MAX);
    decode_index(bytes.get(..index_len).unwrap_or(&bytes)).collect()
}

fn decode_index(bytes: &[u8]) -> impl Iterator<Item = ChunkIndexRecord> {
    let body = bytes.strip_prefix(INDEX_MAGIC.as_slice()).unwrap_or(&[]);
    let records = body.chunks(RECORD_BYTES);
    records.map_while(ChunkIndexRecord::decode)
}

/// Reads a chunk from a pack without verification.
pub(super) fn read(dir: &Path, n: u32, at: u32, len: u32) -> io::Result<Vec<u8>> {
    disk::read(&pack_path(dir, n), u64::from(at) + FRAME_HEADER_BYTES, len)
}
