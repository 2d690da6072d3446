//! Chunks and hashes a file while it is written from start to end.
//!
//! Invariant: the result equals that of [`super::chunk_file`], unless bytes change that a call has
//! already covered. No buffer is kept between calls, so many open files cost little memory.

use std::fs::File;
use std::io;

use super::{FilePass, KnownChunks};
use crate::chunk::ChunkedFile;

/// A pass cuts the last chunk again, and copies the list of chunks. Fewer new bytes are not worth that.
const STEP_BYTES_MIN: u64 = 8 << 20;
const STEPS_PER_DOUBLING: u64 = 256;

impl KnownChunks {
    /// Returns the length from which a growing file is worth another pass.
    #[must_use]
    pub fn next_step_end(&self) -> u64 {
        self.end() + STEP_BYTES_MIN.max(self.end() / STEPS_PER_DOUBLING)
    }
}

/// The chunks of as much of a file as has been read.
#[derive(Debug, Default)]
pub struct GrowingFileChunker(KnownChunks);

impl GrowingFileChunker {
    /// Takes note that the first `len` bytes of the file are final.
    pub fn advance(&mut self, file: &File, len: u64) -> io::Result<()> {
        if len >= self.0.next_step_end() {
            self.0 = KnownChunks::new(&self.finish(file, len)?.chunks);
        }
        Ok(())
    }

    /// Returns the result for the complete file, which has `len` bytes.
    pub fn finish(&self, file: &File, len: u64) -> io::Result<ChunkedFile> {
        let pass = FilePass {
            file,
            len,
            known: self.0.clone(),
            on_read: &|_, _| (),
            on_chunk: &mut |_, _| Ok(()),
            on_mismatch: &mut |_, _| Ok(false),
            should_continue: &|| true,
        };
        pass.run()
    }
}
