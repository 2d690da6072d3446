//! Reading the content of a file or object, wherever it is stored.

use std::io;

use bytes::Bytes;

/// A blocking reader for the content of a file or object.
pub trait ContentReader: Send {
    /// Returns the size in bytes.
    fn len(&self) -> u64;

    /// Returns whether the content is empty.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Reads 1 to `max_len` bytes at offset `at`. The offset must be below the length.
    ///
    /// # Errors
    /// Fails on I/O errors. Earlier reads remain valid.
    fn read(&mut self, at: u64, max_len: usize) -> io::Result<Bytes>;
}
