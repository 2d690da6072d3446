//! Splits a file into content-defined chunks and hashes the chunks.
//!
//! Uses FastCDC (2020 edition) with normalization level 1. Chunk boundaries are part of the storage
//! format and pinned by tests: nodes with different boundaries would share no chunks.
//!
//! Invariant: the end of a chunk depends only on the chunk's bytes and the next two bytes (or the
//! end of the file). Holes therefore need not be read, and re-chunking can stop once a new boundary
//! coincides with an old boundary.
//!
//! [`FilePass`] does the work for a file.

mod growing;
mod known;
mod pass;
mod prefix_hashes;

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use fastcdc::v2020::{Normalization, select_masks};
use rustix::fs::SeekFrom;
use rustix::io::Errno;

pub use self::growing::GrowingFileChunker;
pub use self::known::KnownChunks;
pub use self::pass::{FilePass, MismatchCallback};
use cellfs_base::sha256::Sha256Hasher;

use super::{CHUNK_BYTES_MAX, CHUNK_BYTES_MIN, CHUNK_BYTES_TARGET};
use super::{ChunkId, ChunkRef, ChunkedFile, FILE_BYTES_MAX, Sha256};

/// Zeros for hashing holes. Small enough to stay in the L1 cache.
static ZEROS: [u8; 16 << 10] = [0; 16 << 10];

/// FastCDC parameters. Only tests deviate from the standard sizes.
#[derive(Debug, Clone, Copy)]
struct CdcChunker {
    min: usize,
    target: usize,
    max: usize,
    mask_strict: u64,
    mask_loose: u64,
}

impl CdcChunker {
    fn new(min: u32, target: u32, max: u32) -> Self {
        let (mask_strict, mask_loose) = select_masks(target as usize, Normalization::Level1);
        Self {
            min: min as usize,
            target: target as usize,
            max: max as usize,
            mask_strict,
            mask_loose,
        }
    }

    /// Returns the chunker defined by the storage format.
    fn standard() -> Self {
        Self::new(CHUNK_BYTES_MIN, CHUNK_BYTES_TARGET, CHUNK_BYTES_MAX)
    }

    /// Returns the length of the first chunk. `bytes` must be at least `max` long or reach the end
    /// of the file.
    fn first_chunk_len(&self, bytes: &[u8]) -> usize {
        let (_, len) = fastcdc::v2020::cut(
            bytes,
            self.min,
            self.target,
            self.max,
            self.mask_strict,
            self.mask_loose,
            self.mask_strict << 1,
            self.mask_loose << 1,
        );
        len
    }

    /// Splits off and hashes the first chunk. `bytes` must not be empty.
    fn split_first<'a>(&self, bytes: &'a [u8]) -> (ChunkRef, &'a [u8]) {
        let (chunk, rest) = bytes.split_at(self.first_chunk_len(bytes));
        let named = ChunkRef {
            id: ChunkId::of(chunk),
            len: u32::try_from(chunk.len()).expect("a chunk length fits in u32"),
        };
        (named, rest)
    }

    fn zero_chunk(&self) -> ChunkRef {
        self.split_first(&vec![0; self.max]).0
    }
}

/// Finds the data and hole extents of a file. Seeks only once per extent, because some file systems
/// scan the whole extent to answer.
struct ExtentScanner<'a> {
    file: &'a File,
    len: u64,
    current: FileExtent,
}

/// A stretch of data or a hole, with the offset of its end.
#[derive(Clone, Copy)]
enum FileExtent {
    Bytes(u64),
    Zeros(u64),
}

impl<'a> ExtentScanner<'a> {
    fn new(file: &'a File, len: u64) -> Self {
        let current = FileExtent::Bytes(0);
        Self { file, len, current }
    }

    /// Returns the extent starting at `at`. Offsets must be below the file length and must not
    /// decrease between calls. Without hole support, the whole file is data.
    fn extent_at(&mut self, at: u64) -> io::Result<FileExtent> {
        let (FileExtent::Bytes(end) | FileExtent::Zeros(end)) = self.current;
        if at >= end {
            self.current = self.seek_extent(at)?;
        }
        Ok(self.current)
    }

    fn seek_extent(&self, at: u64) -> io::Result<FileExtent> {
        let len = self.len;
        match rustix::fs::seek(self.file, SeekFrom::Data(at)) {
            Ok(data) if data > at => Ok(FileExtent::Zeros(data.min(len))),
            Ok(_) => {
                let hole = rustix::fs::seek(self.file, SeekFrom::Hole(at));
                Ok(FileExtent::Bytes(hole.unwrap_or(len).clamp(at + 1, len)))
            }
            Err(Errno::NXIO) if self.file.metadata()?.len() >= len => Ok(FileExtent::Zeros(len)),
            Err(Errno::NXIO) => Err(io::ErrorKind::UnexpectedEof.into()),
            Err(Errno::INVAL | Errno::OPNOTSUPP) => Ok(FileExtent::Bytes(len)),
            Err(e) => Err(e.into()),
        }
    }
}

fn checked_len(file: &File) -> io::Result<u64> {
    check_len(file.metadata()?.len())
}

fn check_len(len: u64) -> io::Result<u64> {
    if len > FILE_BYTES_MAX {
        let why = format!("the file has {len} bytes; the limit is {FILE_BYTES_MAX}");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
    }
    Ok(len)
}

fn hash_zeros(hash: &mut Sha256Hasher, mut len: u64) {
    while len > 0 {
        let n = len.min(ZEROS.len() as u64);
        let n = usize::try_from(n).unwrap_or(ZEROS.len());
        hash.update(&ZEROS[..n]);
        len -= n as u64;
    }
}

/// Computes the length, SHA-256 and chunks of a file in a single pass.
///
/// Under concurrent writes the result may mix old and new data, but the SHA-256 and the chunks
/// always describe the same bytes. Chunking and SHA-256 run in parallel. Holes are hashed as zeros
/// without being read. Changes the position of `file`.
///
/// # Errors
/// Fails on I/O errors, if the file shrinks, or if the file exceeds [`FILE_BYTES_MAX`].
pub fn chunk_file(file: &File) -> io::Result<ChunkedFile> {
    chunk_file_with(&CdcChunker::standard(), file, &mut |_, _| Ok(()))
}

/// Like [`chunk_file`], but also passes the chunks to `on_chunk` in order.
/// The passed bytes match the result even under concurrent writes.
///
/// # Errors
/// See [`chunk_file`]. Also stops at the first error of `on_chunk`.
pub fn chunk_file_into(file: &File, on_chunk: &mut ChunkCallback<'_>) -> io::Result<ChunkedFile> {
    chunk_file_with(&CdcChunker::standard(), file, on_chunk)
}

/// Like [`chunk_file_into`], for content in memory.
///
/// # Errors
/// Fails if `on_chunk` fails.
pub fn chunk_bytes_into(bytes: &[u8], on_chunk: &mut ChunkCallback<'_>) -> io::Result<ChunkedFile> {
    let mut chunks = Vec::new();
    let mut hash = Sha256Hasher::default();
    let chunker = CdcChunker::standard();
    let mut rest = bytes;
    while !rest.is_empty() {
        let (chunk, after) = chunker.split_first(rest);
        on_chunk(&chunk, &rest[..chunk.len as usize])?;
        chunks.push(chunk);
        rest = after;
    }
    hash.update(bytes);
    Ok(ChunkedFile {
        len: bytes.len() as u64,
        sha256: Sha256(hash.finish()),
        chunks,
    })
}

/// Receives a chunk and the chunk's bytes.
pub type ChunkCallback<'a> = dyn FnMut(&ChunkRef, &[u8]) -> io::Result<()> + 'a;

fn chunk_file_with(
    chunker: &CdcChunker,
    file: &File,
    on_chunk: &mut ChunkCallback<'_>,
) -> io::Result<ChunkedFile> {
    let pass = FilePass {
        file,
        len: file.metadata()?.len(),
        known: KnownChunks::default(),
        on_read: &|_, _| (),
        on_chunk,
        on_mismatch: &mut |_, _| Ok(false),
        should_continue: &|| true,
    };
    pass.run_with(chunker)
}

/// Computes the SHA-256 of a file without chunking. Holes are not read.
///
/// # Errors
/// See [`chunk_file`].
pub fn sha256(file: &File) -> io::Result<Sha256> {
    let len = checked_len(file)?;
    let mut hash = Sha256Hasher::default();
    let mut buf = Vec::new();
    let mut at = 0;
    let mut extents = ExtentScanner::new(file, len);
    while at < len {
        match extents.extent_at(at)? {
            FileExtent::Zeros(end) => {
                hash_zeros(&mut hash, end - at);
                at = end;
            }
            FileExtent::Bytes(end) => {
                let n = usize::try_from(end - at).map_or(1 << 20, |n| n.min(1 << 20));
                buf.resize(n, 0);
                file.read_exact_at(&mut buf, at)?;
                hash.update(&buf);
                at += n as u64;
            }
        }
    }
    Ok(Sha256(hash.finish()))
}

#[cfg(test)]
mod tests;
