//! Where a draft keeps the bytes that a client has written: in memory at first, then in a temporary file.
//!
//! Invariant: the chunks of a finished file are known only if every byte was written once, in order.
//! All methods block.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use cellfs_base::content::ContentReader;
use cellfs_base::sys::start_writeback;
use cellfs_storage::chunk::cut::GrowingFileChunker;
use tempfile::NamedTempFile;

use super::operation::StoredContent;
use super::upload::{ReceivedBody, WRITEBACK_BYTES};

/// The most bytes of one draft in memory.
const MEMORY_BYTES_MAX: u64 = 64 << 10;

/// Bytes at any offsets, with zeros between them.
pub(super) enum DraftSpool {
    Memory(Vec<u8>),
    File(Box<SpoolFile>),
}

/// The temporary file of a long draft.
pub(super) struct SpoolFile {
    file: NamedTempFile,
    len: u64,
    unflushed_bytes: u64,
    /// Present while every write has begun at the end.
    chunker: Option<GrowingFileChunker>,
}

/// A part of a temporary file, which stays readable after the file has lost its name.
struct SpoolRange(File, Range<u64>);

impl ContentReader for SpoolRange {
    fn len(&self) -> u64 {
        self.1.end - self.1.start
    }

    fn read(&mut self, at: u64, max_len: usize) -> io::Result<Bytes> {
        let rest = usize::try_from(self.len() - at).unwrap_or(usize::MAX);
        read_file(&self.0, self.1.start + at, rest.min(max_len))
    }
}

fn read_file(file: &File, at: u64, len: usize) -> io::Result<Bytes> {
    let mut bytes = vec![0; len];
    file.read_exact_at(&mut bytes, at)?;
    Ok(bytes.into())
}

/// Converts an offset in a draft that has no file.
fn to_index(at: u64) -> io::Result<usize> {
    let index = usize::try_from(at).ok().filter(|_| at <= MEMORY_BYTES_MAX);
    index.ok_or_else(|| io::Error::other("a long draft has no temporary file"))
}

impl Default for DraftSpool {
    fn default() -> Self {
        Self::Memory(Vec::new())
    }
}

impl DraftSpool {
    pub(super) fn needs_file(&self, len: u64) -> bool {
        matches!(self, Self::Memory(_)) && len > MEMORY_BYTES_MAX
    }

    pub(super) fn move_to(&mut self, file: NamedTempFile) -> io::Result<()> {
        if let Self::Memory(bytes) = self {
            file.as_file().write_all_at(bytes, 0)?;
            *self = Self::File(Box::new(SpoolFile {
                file,
                len: bytes.len() as u64,
                unflushed_bytes: 0,
                chunker: Some(GrowingFileChunker::default()),
            }));
        }
        Ok(())
    }

    /// Reads bytes below the end of the last write or the last size.
    pub(super) fn read(&self, at: u64, len: usize) -> io::Result<Bytes> {
        match self {
            Self::Memory(bytes) => {
                let rest = bytes.get(to_index(at)?..).and_then(|rest| rest.get(..len));
                Ok(Bytes::copy_from_slice(
                    rest.ok_or(io::ErrorKind::UnexpectedEof)?,
                ))
            }
            Self::File(spool) => read_file(spool.file.as_file(), at, len),
        }
    }

    /// Returns a range as content that outlives the spool.
    pub(super) fn share(&self, range: Range<u64>) -> io::Result<StoredContent> {
        Ok(match self {
            _ if range.is_empty() => StoredContent::default(),
            Self::Memory(_) => {
                StoredContent::Buffered(self.read(range.start, to_index(range.end - range.start)?)?)
            }
            Self::File(spool) => StoredContent::Streamed(Box::new(SpoolRange(
                spool.file.as_file().try_clone()?,
                range,
            ))),
        })
    }

    pub(super) fn write(&mut self, at: u64, new: &[u8]) -> io::Result<()> {
        match self {
            Self::Memory(bytes) => {
                let end = to_index(at + new.len() as u64)?;
                bytes.resize(bytes.len().max(end), 0);
                bytes[end - new.len()..end].copy_from_slice(new);
                Ok(())
            }
            Self::File(spool) => spool.write(at, new),
        }
    }

    pub(super) fn set_size(&mut self, len: u64) -> io::Result<()> {
        match self {
            Self::Memory(bytes) => bytes.resize(to_index(len)?, 0),
            Self::File(spool) if spool.len == len => {}
            Self::File(spool) => {
                spool.file.as_file().set_len(len)?;
                spool.len = len;
                spool.chunker = None;
            }
        }
        Ok(())
    }

    pub(super) fn finish(self) -> io::Result<ReceivedBody> {
        let SpoolFile {
            file, len, chunker, ..
        } = match self {
            Self::Memory(bytes) => return Ok(ReceivedBody::Buffered(bytes)),
            Self::File(spool) => *spool,
        };
        let chunks = chunker.map(|chunker| chunker.finish(file.as_file(), len));
        Ok(match chunks.transpose()? {
            Some(chunks) => ReceivedBody::Chunked(file.into_temp_path(), chunks),
            None => ReceivedBody::Spooled(file.into_temp_path(), len),
        })
    }
}

impl SpoolFile {
    fn write(&mut self, at: u64, bytes: &[u8]) -> io::Result<()> {
        let file = self.file.as_file();
        let end = at + bytes.len() as u64;
        self.chunker.take_if(|_| at != self.len);
        file.write_all_at(bytes, at)?;
        self.len = self.len.max(end);
        self.unflushed_bytes += bytes.len() as u64;
        if self.unflushed_bytes >= WRITEBACK_BYTES {
            let start = end.saturating_sub(std::mem::take(&mut self.unflushed_bytes));
            start_writeback(file, start..end);
        }
        self.chunker
            .as_mut()
            .map_or(Ok(()), |chunker| chunker.advance(file, end))
    }
}
