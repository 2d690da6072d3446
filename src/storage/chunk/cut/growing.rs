//! Chunks and hashes a file while it is written from start to end.
//!
//! Invariant: the result equals that of [`super::chunk_file`], unless bytes change that a call has
//! already covered. No buffer is kept between calls, so many open files cost little memory.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use super::{BLOCK_BYTES, CdcChunker};
use crate::base::sha256::Sha256Hasher;
use crate::storage::chunk::{ChunkRef, ChunkedFile, Sha256};

/// The chunks and the SHA-256 state of a file up to its last certain boundary.
#[derive(Debug, Default)]
pub(crate) struct GrowingFileChunker {
    chunks: Vec<ChunkRef>,
    hash: Sha256Hasher,
    /// The end of the last chunk.
    boundary: u64,
}

impl GrowingFileChunker {
    /// The bytes per step. Up to one chunk of them is read again by the next step.
    const STEP_BYTES: u64 = 2 * BLOCK_BYTES as u64;

    /// Takes note that the first `len` bytes of the file are final.
    pub(crate) fn advance(&mut self, file: &File, len: u64) -> io::Result<()> {
        while len - self.boundary >= Self::STEP_BYTES {
            self.split(file, Self::STEP_BYTES, false)?;
        }
        Ok(())
    }

    /// Returns the result for the complete file, which has `len` bytes.
    pub(crate) fn finish(mut self, file: &File, len: u64) -> io::Result<ChunkedFile> {
        self.advance(file, len)?;
        self.split(file, len - self.boundary, true)?;
        Ok(ChunkedFile {
            len,
            sha256: Sha256(self.hash.finish()),
            chunks: self.chunks,
        })
    }

    fn split(&mut self, file: &File, len: u64, is_last: bool) -> io::Result<()> {
        let mut block = vec![0; usize::try_from(len).map_err(io::Error::other)?];
        file.read_exact_at(&mut block, self.boundary)?;
        let (hash, boundary) = (&mut self.hash, &mut self.boundary);
        let mut on_chunk = |chunk: &ChunkRef, bytes: &[u8]| {
            hash.update(bytes);
            *boundary += u64::from(chunk.len);
            Ok(())
        };
        CdcChunker::standard().split_chunks(&block, is_last, &mut self.chunks, &mut on_chunk)?;
        Ok(())
    }
}
