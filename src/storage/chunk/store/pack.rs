//! Chunk packs: append-only files of framed chunks, with an index file listing the durable frames.
//!
//! Invariant: an index record is written only after the frame is durable. Opening a pack verifies
//! the frames past the indexed part and truncates a torn tail.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::disk;
use crate::base::format;
use crate::storage::chunk::{CHUNK_BYTES_MAX, ChunkId};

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

impl ChunkIndexRecord {
    pub(super) fn frame_len(&self) -> u64 {
        FRAME_HEADER_BYTES + u64::from(self.len)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        let begin = out.len();
        out.extend_from_slice(&self.id.0);
        out.extend_from_slice(&self.at.to_le_bytes());
        let gone = if self.removed { REMOVED_FLAG } else { 0 };
        out.extend_from_slice(&(self.len | gone).to_le_bytes());
        let crc = crc32fast::hash(out.get(begin..).unwrap_or_default());
        out.extend_from_slice(&crc.to_le_bytes());
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (body, crc) = bytes.split_last_chunk::<4>()?;
        if crc32fast::hash(body) != u32::from_le_bytes(*crc) {
            return None;
        }
        let (id, body) = body.split_first_chunk::<32>()?;
        let (at, body) = body.split_first_chunk::<4>()?;
        let len = u32::from_le_bytes(*body.first_chunk::<4>()?);
        let r = Self {
            id: ChunkId(*id),
            at: u32::from_le_bytes(*at),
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
    out[..32].copy_from_slice(&id.0);
    out[32..36].copy_from_slice(&len.to_le_bytes());
    let crc = crc32fast::hash(&out[..36]);
    out[36..].copy_from_slice(&crc.to_le_bytes());
    out
}

pub(super) fn decode_frame_header(head: &[u8; HEAD_BYTES]) -> Option<(ChunkId, u32)> {
    let (body, crc) = head.split_last_chunk::<4>()?;
    let (id, len) = body.split_first_chunk::<32>()?;
    let len = u32::from_le_bytes(*len.first_chunk()?);
    let whole = crc32fast::hash(body) == u32::from_le_bytes(*crc);
    (whole && (1..=CHUNK_BYTES_MAX).contains(&len)).then_some((ChunkId(*id), len))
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
    let (path, index) = (pack_path(dir, n), index_path(dir, n));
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
    let (path, index) = (pack_path(dir, n), index_path(dir, n));
    let file = disk::open(&path)?;
    let size = file.metadata()?.len();
    let mut magic = [0; 8];
    if size < 8 || file.read_exact_at(&mut magic, 0).is_err() || magic != *PACK_MAGIC {
        return Ok(None);
    }
    let bytes = match fs::read(&index) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Vec::new(),
        other => other?,
    };
    let mut records = Vec::new();
    let mut pack = ChunkPack {
        durable: 8,
        ..ChunkPack::default()
    };
    if let Some(body) = bytes.strip_prefix(INDEX_MAGIC.as_slice()) {
        pack.index_len = 8;
        for r in body.chunks(RECORD_BYTES) {
            let Some(r) = ChunkIndexRecord::decode(r) else {
                break;
            };
            let end = u64::from(r.at) + r.frame_len();
            if end > size {
                // The pack was truncated. Drop the remaining records, because new frames will reuse
                // the offsets.
                break;
            }
            pack.index_len += RECORD_BYTES as u64;
            pack.durable = pack.durable.max(end);
            records.push(r);
        }
    }
    if pack.index_len == 0 {
        let index_file = disk::create(&index)?;
        disk::write(&index, &index_file, INDEX_MAGIC, 0)?;
        pack.index_len = 8;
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
        let (begin, end) = (
            pack.end + FRAME_HEADER_BYTES,
            pack.end + FRAME_HEADER_BYTES + u64::from(len),
        );
        let (Some(bytes), Ok(at)) = (bytes.get_mut(..len as usize), u32::try_from(pack.end)) else {
            break;
        };
        if end > size {
            break;
        }
        file.read_exact_at(bytes, begin)?;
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
    let bytes = bytes.get(..index_len).unwrap_or(&bytes);
    let body = bytes.strip_prefix(INDEX_MAGIC.as_slice()).unwrap_or(&[]);
    body.chunks(RECORD_BYTES)
        .map_while(ChunkIndexRecord::decode)
        .collect()
}

/// Reads a chunk from a pack without verification.
pub(super) fn read(dir: &Path, n: u32, at: u32, len: u32) -> io::Result<Vec<u8>> {
    let file = File::open(pack_path(dir, n))?;
    let mut bytes = vec![0; len as usize];
    file.read_exact_at(&mut bytes, u64::from(at) + FRAME_HEADER_BYTES)?;
    Ok(bytes)
}

/// Packs by number.
pub(super) type ChunkPackMap = BTreeMap<u32, ChunkPack>;
