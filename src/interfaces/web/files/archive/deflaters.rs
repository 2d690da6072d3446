//! Compresses all entries of an archive with the same two encoders.
//!
//! With glibc before 2.38, a new encoder for each of many files grows the heap until a small node ends.

use std::io::{self, Write};

use flate2::Compression;
use flate2::write::DeflateEncoder;

/// The encoders of one archive.
pub(super) struct ArchiveDeflaters {
    compressing: DeflateEncoder<Vec<u8>>,
    storing: DeflateEncoder<Vec<u8>>,
}

impl ArchiveDeflaters {
    pub(super) fn new() -> Self {
        Self {
            compressing: DeflateEncoder::new(Vec::new(), Compression::fast()),
            storing: DeflateEncoder::new(Vec::new(), Compression::none()),
        }
    }

    /// Begins the stream of an entry. The stream before it must be finished.
    pub(super) fn begin<W: Write>(&mut self, entry: W, compresses: bool) -> EntryDeflater<'_, W> {
        let encoder = if compresses {
            &mut self.compressing
        } else {
            &mut self.storing
        };
        EntryDeflater { encoder, entry }
    }
}

/// Writes the deflate stream of one entry.
pub(super) struct EntryDeflater<'a, W> {
    encoder: &'a mut DeflateEncoder<Vec<u8>>,
    entry: W,
}

impl<W: Write> EntryDeflater<'_, W> {
    fn pass_on(&mut self) -> io::Result<()> {
        self.entry.write_all(self.encoder.get_ref())?;
        self.encoder.get_mut().clear();
        Ok(())
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        self.entry.write_all(&self.encoder.reset(Vec::new())?)
    }
}

impl<W: Write> Write for EntryDeflater<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.encoder.write(bytes)?;
        self.pass_on()?;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.encoder.flush()?;
        self.pass_on()?;
        self.entry.flush()
    }
}
