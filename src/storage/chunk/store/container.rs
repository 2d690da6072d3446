//! Containers: complete or partially filled copies of a large file. A sidecar file lists the chunks
//! and marks the present chunks.
//!
//! Invariant: the sidecar marks a chunk as present only after the data is durable. The sidecar is
//! created before the data file, and a sidecar without a data file is discarded.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_base::{crc, format};

use super::disk;
use super::verified::ContainerChecks;
use crate::chunk::manifest::PositionedChunk;
use crate::chunk::{
    CHUNK_BYTES_MAX, ChunkId, ChunkRef, ChunkedFile, FILE_BYTES_MAX, Sha256, take, take_u32,
};

const MAGIC: &[u8; 8] = b"cellfsC1";
const _: () = assert!(MAGIC[7] == b'0' + format::CHUNKS);
const HEAD_BYTES: usize = 52;
const MARK_BYTES: usize = 16;

/// Which chunks a new sidecar marks as present.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum InitialPresence {
    /// The chunks that are present in memory, which is none in a new container.
    SetChunks,
    AllChunks,
}

/// A sidecar record marking a range of chunks as present or absent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PresenceMark {
    pub(super) from: u32,
    pub(super) count: u32,
    pub(super) present: bool,
}

pub(super) fn encode_marks(marks: &[PresenceMark]) -> Vec<u8> {
    let mut out = Vec::with_capacity(marks.len() * MARK_BYTES);
    for m in marks {
        let fields = [m.from, m.count, m.present.into()].map(u32::to_le_bytes);
        crc::append_record(&mut out, &[fields.as_flattened()]);
    }
    out
}

fn decode_mark(bytes: &[u8], chunks: usize) -> Option<PresenceMark> {
    let mut body = crc::verify_record(bytes)?;
    let m = PresenceMark {
        from: take_u32(&mut body)?,
        count: take_u32(&mut body)?,
        present: take_u32(&mut body)? == 1,
    };
    (u64::from(m.from) + u64::from(m.count) <= chunks as u64).then_some(m)
}

/// Coalesces per-chunk presence changes into range marks.
pub(super) fn coalesce_marks(mut present: Vec<(u32, bool)>) -> Vec<PresenceMark> {
    let mut out: Vec<PresenceMark> = Vec::new();
    // The last change to a chunk wins, so the sort must be stable.
    present.sort_by_key(|(n, _)| *n);
    for (n, present) in present {
        match out.last_mut() {
            Some(m) if m.from + m.count == n && m.present == present => m.count += 1,
            _ => out.push(PresenceMark {
                from: n,
                count: 1,
                present,
            }),
        }
    }
    out
}

pub(super) fn data_path(dir: &Path, sha256: &Sha256) -> PathBuf {
    dir.join(format!("containers/{sha256}.data"))
}

pub(super) fn sidecar_path(dir: &Path, sha256: &Sha256) -> PathBuf {
    dir.join(format!("containers/{sha256}.pieces"))
}

/// Returns the path of the empty file that exists while a container is [lent](super::loans).
pub(super) fn loan_path(dir: &Path, sha256: &Sha256) -> PathBuf {
    dir.join(format!("containers/{sha256}.lent"))
}

/// The in-memory state of a container: 48 bytes per chunk.
#[derive(Debug)]
pub(super) struct ChunkContainer {
    pub(super) sha256: Sha256,
    pub(super) len: u64,
    /// The chunks with file offsets.
    pub(super) chunks: Vec<(ChunkRef, u64)>,
    present_bits: Vec<u64>,
    pub(super) count: u32,
    pub(super) bytes: u64,
    /// Durable length of the sidecar.
    pub(super) sidecar_len: u64,
    /// Presence changes not yet written to the sidecar.
    pub(super) pending: Vec<(u32, bool)>,
    /// Kept open while data is unsynced, so fsync reports any writeback error.
    pub(super) file: Option<Arc<File>>,
    /// Number of failed syncs. A write overlapping a failed sync cannot be trusted.
    pub(super) sync_failures: u32,
    /// Eviction is in progress. Chunks stored only in the container count as absent.
    pub(super) evicting: bool,
    /// A program writes to the data file, so only the present chunks may be read.
    pub(super) is_lent: bool,
    pub(super) checks: ContainerChecks,
    /// Whether the data file has changed behind the marks, so that they count only after all chunks were read.
    pub(super) was_written: bool,
    /// Id of the manifest head for the chunk list, computed lazily.
    pub(super) head: Option<Oid>,
}

impl ChunkContainer {
    pub(super) fn new(sha256: Sha256, chunks: &[ChunkRef]) -> Self {
        let mut at = 0;
        let place = |chunk: &ChunkRef| {
            let begin = at;
            at += u64::from(chunk.len);
            (*chunk, begin)
        };
        let chunks: Vec<_> = chunks.iter().map(place).collect();
        Self {
            sha256,
            len: at,
            present_bits: vec![0; chunks.len().div_ceil(64)],
            chunks,
            count: 0,
            bytes: 0,
            sidecar_len: 0,
            pending: Vec::new(),
            file: None,
            sync_failures: 0,
            evicting: false,
            is_lent: false,
            checks: ContainerChecks::default(),
            was_written: false,
            head: None,
        }
    }

    pub(super) fn total(&self) -> u32 {
        u32::try_from(self.chunks.len()).expect("a chunk count fits in u32")
    }

    pub(super) fn is_complete(&self) -> bool {
        self.count as usize == self.chunks.len() && !self.is_lent
    }

    pub(super) fn has(&self, index: u32) -> bool {
        let word = self.present_bits.get(index as usize / 64);
        word.is_some_and(|w| w & (1 << (index % 64)) != 0)
    }

    pub(super) fn set(&mut self, index: u32, present: bool) {
        let Some((chunk, _)) = self.chunks.get(index as usize) else {
            return;
        };
        if self.has(index) == present {
            return;
        }
        self.present_bits[index as usize / 64] ^= 1 << (index % 64);
        self.checks.remove(index);
        if present {
            self.count += 1;
            self.bytes += u64::from(chunk.len);
        } else {
            self.count -= 1;
            self.bytes -= u64::from(chunk.len);
        }
        debug_assert!(self.count <= self.total() && self.bytes <= self.len);
    }

    /// Marks what a data file of `len` bytes cannot have as absent. The rest awaits a check.
    fn drop_chunks_beyond(&mut self, len: u64) {
        let cut_off = self.places().filter(|place| place.end() > len);
        for index in Vec::from_iter(cut_off.map(|place| place.index)) {
            if self.has(index) {
                self.set(index, false);
                self.pending.push((index, false));
            }
        }
        self.was_written = true;
    }

    /// Lists all chunks, present or not.
    pub(super) fn places(&self) -> impl Iterator<Item = PositionedChunk> + '_ {
        let all = (0u32..).zip(self.chunks.iter().copied());
        all.map(|(index, (chunk, at))| PositionedChunk { index, at, chunk })
    }

    /// Returns the index of a chunk, if this file has it at this offset.
    pub(super) fn find_index(&self, chunk: &ChunkRef, at: u64) -> Option<u32> {
        let index = self.chunks.binary_search_by_key(&at, |(_, at)| *at).ok()?;
        u32::try_from(index)
            .ok()
            .filter(|_| self.chunks[index].0 == *chunk)
    }

    fn apply(&mut self, m: PresenceMark) {
        for n in m.from..m.from + m.count {
            self.set(n, m.present);
        }
    }

    /// Returns the index and id of every present chunk.
    pub(super) fn present(&self) -> impl Iterator<Item = (u32, ChunkId)> + '_ {
        let all = (0u32..).zip(&self.chunks);
        all.filter(|(n, _)| self.has(*n))
            .map(|(n, (p, _))| (n, p.id))
    }

    /// Encodes the sidecar without marks.
    fn encode(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        out.extend_from_slice(&self.len.to_le_bytes());
        out.extend_from_slice(&self.sha256.0);
        out.extend_from_slice(&self.total().to_le_bytes());
        out.extend(self.chunks.iter().flat_map(|(chunk, _)| chunk.encode()));
        let crc = crc32fast::hash(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut head = bytes.strip_prefix(MAGIC.as_slice())?;
        let len = u64::from_le_bytes(*take(&mut head)?);
        let sha256 = take(&mut head)?;
        let count = take_u32(&mut head)? as usize;
        let end = count
            .checked_mul(ChunkRef::BYTES)?
            .checked_add(HEAD_BYTES + 4)?;
        let (list, marks) = bytes.split_at_checked(end)?;
        let mut list = crc::verify_record(list)?.get(HEAD_BYTES..)?;
        let mut chunks = Vec::with_capacity(count);
        chunks.extend(std::iter::from_fn(|| ChunkRef::decode(&mut list)));
        if !is_valid_chunk_list(&chunks, len) {
            return None;
        }

        let mut c = Self::new(Sha256(*sha256), &chunks);
        c.sidecar_len = end as u64;
        let marks = marks.chunks(MARK_BYTES);
        for m in marks.map_while(|mark| decode_mark(mark, count)) {
            c.apply(m);
            c.sidecar_len += MARK_BYTES as u64;
        }
        Some(c)
    }

    /// Writes and syncs a temporary sidecar. Takes effect with [`Self::publish_sidecar`].
    pub(super) fn write_sidecar(
        &mut self,
        dir: &Path,
        presence: InitialPresence,
    ) -> io::Result<()> {
        let mut bytes = self.encode();
        if presence == InitialPresence::AllChunks {
            self.apply(PresenceMark {
                from: 0,
                count: self.total(),
                present: true,
            });
        }
        let present = self.present().map(|(index, _)| (index, true));
        bytes.extend_from_slice(&encode_marks(&coalesce_marks(present.collect())));

        let beside = sidecar_path(dir, &self.sha256).with_extension("new");
        let done = disk::create(&beside).and_then(|file| {
            disk::write(&beside, &file, &bytes, 0)?;
            disk::sync(&beside, &file)
        });
        if done.is_err() {
            let _cleanup = disk::remove(&beside);
        }
        self.sidecar_len = bytes.len() as u64;
        done
    }

    /// Durably renames the temporary sidecar into place.
    pub(super) fn publish_sidecar(&self, dir: &Path) -> io::Result<()> {
        let path = sidecar_path(dir, &self.sha256);
        let beside = path.with_extension("new");
        let done =
            disk::rename(&beside, &path).and_then(|()| disk::sync_dir(&dir.join("containers")));
        if done.is_err() {
            let _cleanup = (disk::remove(&beside), disk::remove(&path));
        }
        done
    }

    /// Returns the length, claimed SHA-256 and chunk list.
    pub(super) fn to_chunked_file(&self) -> ChunkedFile {
        ChunkedFile {
            len: self.len,
            sha256: self.sha256,
            chunks: self.chunks.iter().map(|(p, _)| *p).collect(),
        }
    }

    /// Returns whether the container has exactly the given chunk list.
    pub(super) fn has_chunk_list(&self, chunks: &[ChunkRef]) -> bool {
        self.chunks.len() == chunks.len()
            && self.chunks.iter().zip(chunks).all(|((a, _), b)| a == b)
    }
}

/// Returns whether the chunk lengths are valid and sum to `len`.
pub(super) fn is_valid_chunk_list(chunks: &[ChunkRef], len: u64) -> bool {
    let fit = |p: &ChunkRef| (1..=CHUNK_BYTES_MAX).contains(&p.len);
    len <= FILE_BYTES_MAX
        && chunks.iter().all(fit)
        && chunks.iter().map(|p| u64::from(p.len)).sum::<u64>() == len
}

/// Loads every container. A data file without a valid sidecar moves to `lost/` instead of being
/// deleted.
pub(super) fn open_all(dir: &Path) -> io::Result<Vec<ChunkContainer>> {
    let mut out = Vec::new();
    let mut kinds: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for e in fs::read_dir(dir.join("containers"))? {
        let Ok(name) = e?.file_name().into_string() else {
            continue;
        };
        if let Some((stem, ext)) = name.split_once('.') {
            let found = kinds.entry(stem.to_owned()).or_default();
            found.push(ext.to_owned());
        }
    }
    for (stem, kinds) in kinds {
        let Ok(sha256) = stem.parse::<Sha256>() else {
            continue;
        };
        let data = data_path(dir, &sha256);
        let sidecar = sidecar_path(dir, &sha256);
        let has = |kind: &str| kinds.iter().any(|k| k == kind);
        if has("new") {
            disk::remove(&sidecar.with_extension("new"))?;
        }
        if !has("data") {
            disk::remove(&loan_path(dir, &sha256))?;
            disk::remove(&sidecar)?;
            continue;
        }
        let read = has("pieces").then(|| fs::read(&sidecar)).transpose()?;
        let read = read.unwrap_or_default();
        let Some(mut c) = ChunkContainer::decode(&read).filter(|c| c.sha256 == sha256) else {
            tracing::error!(%sha256, "container sidecar is damaged; moving the container to lost/");
            for path in [&data, &sidecar].into_iter().filter(|p| p.exists()) {
                disk::move_to_lost(dir, path)?;
            }
            continue;
        };
        let data_file = fs::metadata(&data)?;
        // The store changes the sidecar after the data, so a later write is that of another program.
        c.was_written = data_file.modified()? > fs::metadata(&sidecar)?.modified()?;
        let beside = disk::open(&sidecar)?;
        if c.sidecar_len < read.len() as u64 {
            disk::set_len(&sidecar, &beside, c.sidecar_len)?;
        }
        // A killed process may have left the sidecar unsynced.
        disk::sync(&sidecar, &beside)?;
        // The length of a lent file is the writer's.
        c.is_lent = has("lent");
        if !c.is_lent && data_file.len() != c.len {
            // A creation or a succession was interrupted, or the file is damaged.
            disk::set_len(&data, &disk::open(&data)?, c.len)?;
            c.drop_chunks_beyond(data_file.len());
        }
        out.push(c);
    }
    Ok(out)
}

/// Reads a chunk from a container without verification.
pub(super) fn read(dir: &Path, sha256: &Sha256, at: u64, len: u32) -> io::Result<Vec<u8>> {
    disk::read(&data_path(dir, sha256), at, len)
}
