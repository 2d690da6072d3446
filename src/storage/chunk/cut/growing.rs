//! Chunks and hashes a file while it is written from start to end.
//!
//! Invariant: the result equals that of [`super::chunk_file`], unless bytes change that a call has
//! already covered. No buffer is kept between calls, so many open files cost little memory.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use super::{BLOCK_BYTES, CdcChunker, ResumingHasher};
use crate::chunk::{ChunkRef, ChunkedFile, Sha256};

/// Where a block lies in its file. The end of the last block also ends a chunk.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BlockPosition {
    Inner,
    Last,
}

/// The chunks and the SHA-256 state of a file up to its last certain boundary.
#[derive(Debug, Default)]
pub struct GrowingFileChunker {
    chunks: Vec<ChunkRef>,
    hash: ResumingHasher,
    /// The hash of the chunks' ids, which names the content for [`ResumingHasher`].
    prefix: blake3::Hasher,
    /// The end of the last chunk.
    boundary: u64,
    covered: u64,
}

impl GrowingFileChunker {
    /// Returns how many bytes have been read.
    pub fn covered(&self) -> u64 {
        self.covered
    }

    /// Returns the chunks up to the last certain boundary.
    pub fn chunks(&self) -> &[ChunkRef] {
        &self.chunks
    }

    /// Takes note that the first `len` bytes of the file are final.
    pub fn advance(&mut self, file: &File, len: u64) -> io::Result<()> {
        let mut block = Vec::new();
        // The blocks are those of `chunk_file`, so that it can resume the SHA-256 of a later version.
        while self.covered + BLOCK_BYTES as u64 <= len {
            self.split(
                file,
                &mut block,
                self.covered + BLOCK_BYTES as u64,
                BlockPosition::Inner,
            )?;
        }
        Ok(())
    }

    /// Returns the result for the complete file, which has `len` bytes.
    pub fn finish(mut self, file: &File, len: u64) -> io::Result<ChunkedFile> {
        self.advance(file, len)?;
        self.split(file, &mut Vec::new(), len, BlockPosition::Last)?;
        Ok(ChunkedFile {
            len,
            sha256: Sha256(self.hash.state.finish()),
            chunks: self.chunks,
        })
    }

    /// Reads up to `end`. `block` begins at the last boundary, before and after the call.
    fn split(
        &mut self,
        file: &File,
        block: &mut Vec<u8>,
        end: u64,
        position: BlockPosition,
    ) -> io::Result<()> {
        let known = block.len();
        let count = self.chunks.len();
        block.resize(
            usize::try_from(end - self.boundary).map_err(io::Error::other)?,
            0,
        );
        file.read_exact_at(&mut block[known..], self.boundary + known as u64)?;
        let rest = CdcChunker::standard().split_chunks(
            block,
            position == BlockPosition::Last,
            &mut self.chunks,
            &mut |_, _| Ok(()),
        )?;
        let cut = block.len() - rest.len();
        for chunk in &self.chunks[count..] {
            self.prefix.update(&chunk.id.0);
        }
        if cut > 0 {
            self.hash
                .append_block(&block[..cut], self.prefix.finalize());
        }
        block.drain(..cut);
        self.boundary += cut as u64;
        self.covered = end;
        Ok(())
    }
}
