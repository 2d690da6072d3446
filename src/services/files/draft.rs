//! A file that a client reads and writes at any offsets, before it becomes one write of the service.
//!
//! Writes go to a temporary file. Old content is copied there only when the draft is finished, and only
//! where nothing was written, so a client that overwrites everything fetches none of it.
//!
//! Invariant: dropping a draft leaves nothing behind. All methods block.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use tempfile::NamedTempFile;

use super::error::{CONTENT_BYTES_MAX, FilesError, FilesResult};
use super::operation::StoredContent;
use super::upload::{ReceivedBody, WRITEBACK_BYTES};
use crate::base::sys::start_writeback;

/// Bytes per read of the old content.
const BLOCK_BYTES: usize = 256 << 10;
/// With more separate ranges, the old content is copied at once, which ends their tracking.
const RANGES_MAX: usize = 1 << 16;

/// Disjoint ranges of bytes, from start to end.
#[derive(Debug, Default)]
struct WrittenRanges(BTreeMap<u64, u64>);

impl WrittenRanges {
    fn insert(&mut self, Range { mut start, mut end }: Range<u64>) {
        while let Some((&from, &to)) = self.0.range(..=end).next_back().filter(|it| *it.1 >= start)
        {
            self.0.remove(&from);
            (start, end) = (start.min(from), end.max(to));
        }
        self.0.insert(start, end);
    }

    /// Returns whether the byte `at` is written, and where that stops being so.
    fn find_run(&self, at: u64) -> (bool, u64) {
        match self.0.range(..=at).next_back() {
            Some((_, &end)) if end > at => (true, end),
            _ => (
                false,
                self.0.range(at..).next().map_or(u64::MAX, |it| *it.0),
            ),
        }
    }
}

/// The content of an open file.
#[derive(Default)]
pub(crate) struct FileDraft {
    old: StoredContent,
    /// How much of the old content no truncation has removed.
    old_len: u64,
    len: u64,
    /// Once present, it has the draft's length.
    spool: Option<NamedTempFile>,
    /// Tracked only below `old_len`; above, the spool has all content.
    written: WrittenRanges,
    unflushed_bytes: u64,
}

impl FileDraft {
    pub(crate) fn new(old: StoredContent) -> Self {
        Self {
            old_len: old.size(),
            len: old.size(),
            old,
            ..Self::default()
        }
    }

    pub(crate) fn size(&self) -> u64 {
        self.len
    }

    pub(crate) fn is_writable(&self) -> bool {
        self.spool.is_some()
    }

    /// Takes the file of [`super::Files::begin_draft`].
    pub(crate) fn make_writable(&mut self, spool: NamedTempFile) -> FilesResult<()> {
        spool.as_file().set_len(self.len)?;
        self.spool = Some(spool);
        Ok(())
    }

    fn spool(&self) -> FilesResult<&std::fs::File> {
        let spool = self.spool.as_ref().map(NamedTempFile::as_file);
        spool.ok_or_else(|| FilesError::failed("the file is not open for writing"))
    }

    /// Reads `max_len` bytes, or fewer at the end of the file.
    pub(crate) fn read(&mut self, start: u64, max_len: usize) -> FilesResult<Bytes> {
        let end = self.len.min(start.saturating_add(max_len as u64));
        let (mut at, mut pieces) = (start, Vec::new());
        while at < end {
            let (is_written, run_end) = self.written.find_run(at);
            let piece = if at < self.old_len && !is_written {
                self.read_old(at..end.min(run_end).min(self.old_len))?
            } else {
                let stop = if at < self.old_len {
                    end.min(run_end)
                } else {
                    end
                };
                let mut piece = vec![0; to_usize(stop - at)];
                self.spool()?.read_exact_at(&mut piece, at)?;
                piece.into()
            };
            at += piece.len() as u64;
            pieces.push(piece);
        }
        Ok(match &pieces[..] {
            [only] => only.clone(),
            all => all.concat().into(),
        })
    }

    /// Returns a start of the range that is not empty.
    fn read_old(&mut self, range: Range<u64>) -> FilesResult<Bytes> {
        let len = to_usize(range.end - range.start).min(BLOCK_BYTES);
        match &mut self.old {
            StoredContent::Buffered(bytes) => Ok(bytes.slice(to_usize(range.start)..).slice(..len)),
            StoredContent::Streamed(reader) => match reader.read(range.start, len) {
                Ok(piece) if (1..=len).contains(&piece.len()) => Ok(piece),
                Ok(_) => Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
                Err(error) => Err(FilesError::failed(error)),
            },
        }
    }

    pub(crate) fn write(&mut self, at: u64, bytes: &[u8]) -> FilesResult<()> {
        let end = at.saturating_add(bytes.len() as u64);
        if end > CONTENT_BYTES_MAX {
            return Err(FilesError::ContentTooLong);
        }
        if self.written.0.len() >= RANGES_MAX {
            self.copy_old_content()?;
        }
        if bytes.is_empty() {
            return Ok(());
        }
        self.spool()?.write_all_at(bytes, at)?;
        if at < self.old_len {
            self.written.insert(at..end);
        }
        self.len = self.len.max(end);
        self.unflushed_bytes += bytes.len() as u64;
        if self.unflushed_bytes >= WRITEBACK_BYTES {
            let start = end.saturating_sub(std::mem::take(&mut self.unflushed_bytes));
            start_writeback(self.spool()?, start..end);
        }
        Ok(())
    }

    pub(crate) fn set_size(&mut self, len: u64) -> FilesResult<()> {
        if len > CONTENT_BYTES_MAX {
            return Err(FilesError::ContentTooLong);
        }
        self.spool()?.set_len(len)?;
        (self.len, self.old_len) = (len, self.old_len.min(len));
        Ok(())
    }

    fn copy_old_content(&mut self) -> FilesResult<()> {
        let mut at = 0;
        while at < self.old_len {
            at = match self.written.find_run(at) {
                (true, run_end) => run_end,
                (false, run_end) => {
                    let piece = self.read_old(at..run_end.min(self.old_len))?;
                    self.spool()?.write_all_at(&piece, at)?;
                    at + piece.len() as u64
                }
            };
        }
        (self.old_len, self.written) = (0, WrittenRanges::default());
        Ok(())
    }

    /// Returns the whole content for [`super::Files::write`], and leaves the draft empty.
    pub(crate) fn finish(&mut self) -> FilesResult<ReceivedBody> {
        self.copy_old_content()?;
        let Self { spool, len, .. } = std::mem::take(self);
        let body = spool.map(|spool| ReceivedBody::Spooled(spool.into_temp_path(), len));
        body.ok_or_else(|| FilesError::failed("the file is not open for writing"))
    }
}

fn to_usize(len: u64) -> usize {
    usize::try_from(len).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_draft_behaves_like_a_plain_file() {
        for seed in 0..300 {
            let rng = &mut fastrand::Rng::with_seed(seed);
            let mut model: Vec<u8> = (0..rng.usize(..200)).map(|_| rng.u8(1..)).collect();
            let mut draft = FileDraft::new(StoredContent::Buffered(model.clone().into()));
            draft.make_writable(NamedTempFile::new().unwrap()).unwrap();
            for _ in 0..rng.usize(..20) {
                let (at, len) = (rng.usize(..250), rng.usize(1..40));
                if rng.u8(..6) == 0 {
                    model.resize(at, 0);
                    draft.set_size(at as u64).unwrap();
                } else {
                    let bytes = vec![rng.u8(1..); len];
                    model.resize(model.len().max(at + len), 0);
                    model[at..at + len].copy_from_slice(&bytes);
                    draft.write(at as u64, &bytes).unwrap();
                }
                let (at, len) = (rng.usize(..300), rng.usize(..100));
                let expected = &model[at.min(model.len())..(at + len).min(model.len())];
                assert_eq!(draft.read(at as u64, len).unwrap(), expected, "seed {seed}");
            }
            let Ok(ReceivedBody::Spooled(path, len)) = draft.finish() else {
                panic!("no file");
            };
            assert_eq!(len, model.len() as u64);
            assert_eq!(std::fs::read(path).unwrap(), model, "seed {seed}");
        }
    }

    #[test]
    fn offsets_beyond_the_limit_are_refused() {
        let mut draft = FileDraft::default();
        draft.make_writable(NamedTempFile::new().unwrap()).unwrap();
        assert_eq!(draft.write(u64::MAX, b"x"), Err(FilesError::ContentTooLong));
        assert_eq!(draft.set_size(u64::MAX), Err(FilesError::ContentTooLong));
        assert_eq!(draft.read(u64::MAX, 10), Ok(Bytes::new()));
    }
}
