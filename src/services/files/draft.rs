//! A file that a client reads and writes at any offsets, before it becomes one write of the service.
//!
//! Writes go to a [`DraftSpool`]. Old content is copied there only when the draft is finished, and only
//! where nothing was written, so a client that overwrites everything fetches none of it.
//!
//! Invariant: dropping a draft leaves nothing behind. All methods block.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::ops::Range;

use bytes::Bytes;
use tempfile::NamedTempFile;

use super::error::{CONTENT_BYTES_MAX, FilesError, FilesResult};
use super::operation::StoredContent;
use super::spool::DraftSpool;
use super::upload::ReceivedBody;

/// Bytes per read of the old content.
const BLOCK_BYTES: usize = 256 << 10;
/// With more separate ranges, the old content is copied at once, which ends their tracking.
const RANGES_MAX: usize = 1 << 16;

/// Disjoint ranges of bytes, from start to end.
#[derive(Debug, Default)]
struct WrittenRanges(BTreeMap<u64, u64>);

/// Consecutive bytes of a draft that are all written, or all unwritten.
struct DraftRun {
    is_written: bool,
    end: u64,
}

impl WrittenRanges {
    fn insert(&mut self, Range { mut start, mut end }: Range<u64>) {
        while let Some((&from, &to)) = self
            .0
            .range(..=end)
            .next_back()
            .filter(|(_, to)| **to >= start)
        {
            self.0.remove(&from);
            start = start.min(from);
            end = end.max(to);
        }
        self.0.insert(start, end);
    }

    /// Returns whether the byte `at` is written, and where that stops being so.
    fn find_run(&self, at: u64) -> DraftRun {
        match self.0.range(..=at).next_back() {
            Some((_, &end)) if end > at => DraftRun {
                is_written: true,
                end,
            },
            _ => DraftRun {
                is_written: false,
                end: self
                    .0
                    .range(at..)
                    .next()
                    .map_or(u64::MAX, |(start, _)| *start),
            },
        }
    }
}

/// The content of an open file.
#[derive(Default)]
pub struct FileDraft {
    old: StoredContent,
    /// How much of the old content no truncation has removed.
    old_len: u64,
    len: u64,
    /// Has the written ranges, and all content from `old_len` on.
    spool: DraftSpool,
    /// Tracked only below `old_len`; above, the spool has all content.
    written: WrittenRanges,
}

impl fmt::Debug for FileDraft {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileDraft").finish_non_exhaustive()
    }
}

impl FileDraft {
    /// Begins a draft with the file's `old` content.
    pub fn new(old: StoredContent) -> Self {
        Self {
            old_len: old.size(),
            len: old.size(),
            old,
            ..Self::default()
        }
    }

    /// Returns the length of the content in bytes.
    pub fn size(&self) -> u64 {
        self.len
    }

    /// Returns whether the draft needs [`Self::use_file`] before it changes or grows to `len`.
    pub fn needs_file(&self, len: u64) -> bool {
        self.spool.needs_file(len.max(self.len))
    }

    /// Takes the file of [`super::Files::create_spool`].
    pub fn use_file(&mut self, file: NamedTempFile) -> FilesResult<()> {
        Ok(self.spool.move_to(file)?)
    }

    /// Reads `max_len` bytes, or fewer at the end of the file.
    pub fn read(&mut self, start: u64, max_len: usize) -> FilesResult<Bytes> {
        let end = self.len.min(start.saturating_add(max_len as u64));
        let mut at = start;
        let mut pieces = Vec::new();
        while at < end {
            let run = self.written.find_run(at);
            let piece = if at < self.old_len && !run.is_written {
                self.read_old(at..end.min(run.end).min(self.old_len))?
            } else {
                let stop = if at < self.old_len {
                    end.min(run.end)
                } else {
                    end
                };
                self.spool.read(at, to_usize(stop - at))?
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

    /// Writes bytes at an offset, and extends the draft if necessary.
    pub fn write(&mut self, at: u64, bytes: &[u8]) -> FilesResult<()> {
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
        self.spool.write(at, bytes)?;
        if at < self.old_len {
            self.written.insert(at..end);
        }
        self.len = self.len.max(end);
        Ok(())
    }

    /// Truncates or extends the draft to `len` bytes.
    pub fn set_size(&mut self, len: u64) -> FilesResult<()> {
        if len > CONTENT_BYTES_MAX {
            return Err(FilesError::ContentTooLong);
        }
        self.spool.set_size(len)?;
        self.len = len;
        self.old_len = self.old_len.min(len);
        Ok(())
    }

    fn copy_old_content(&mut self) -> FilesResult<()> {
        let mut at = 0;
        while at < self.old_len {
            let run = self.written.find_run(at);
            at = if run.is_written {
                run.end
            } else {
                let piece = self.read_old(at..run.end.min(self.old_len))?;
                self.spool.write(at, &piece)?;
                at + piece.len() as u64
            };
        }
        self.old_len = 0;
        self.written = WrittenRanges::default();
        Ok(())
    }

    /// Returns the content from `start` on, which must lie behind the old content. The result
    /// outlives the draft.
    pub fn share_tail(&self, start: u64) -> FilesResult<StoredContent> {
        Ok(self.spool.share(start..self.len)?)
    }

    /// Appends content.
    pub fn append(&mut self, content: StoredContent) -> FilesResult<()> {
        let mut source = Self::new(content);
        let start = self.len;
        while self.len - start < source.len {
            let piece = source.read(self.len - start, BLOCK_BYTES)?;
            self.write(self.len, &piece)?;
        }
        Ok(())
    }

    /// Returns the whole content for [`super::Files::write`], and leaves the draft empty.
    pub fn finish(&mut self) -> FilesResult<ReceivedBody> {
        self.copy_old_content()?;
        Ok(std::mem::take(self).spool.finish()?)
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
            let moves_at = rng.usize(..30);
            for step in 0..rng.usize(..20) {
                if step == moves_at {
                    draft.use_file(NamedTempFile::new().unwrap()).unwrap();
                }
                let at = rng.usize(..250);
                let len = rng.usize(1..40);
                if rng.u8(..6) == 0 {
                    model.resize(at, 0);
                    draft.set_size(at as u64).unwrap();
                } else {
                    let bytes = vec![rng.u8(1..); len];
                    model.resize(model.len().max(at + len), 0);
                    model[at..at + len].copy_from_slice(&bytes);
                    draft.write(at as u64, &bytes).unwrap();
                }
                let at = rng.usize(..300);
                let len = rng.usize(..100);
                let expected = &model[at.min(model.len())..(at + len).min(model.len())];
                assert_eq!(draft.read(at as u64, len).unwrap(), expected, "seed {seed}");
            }
            let body = draft.finish().unwrap();
            assert_eq!(body.size(), model.len() as u64);
            assert_eq!(content_of(body), model, "seed {seed}");
        }
    }

    /// Also checks the chunks that a body comes with.
    fn content_of(body: ReceivedBody) -> Vec<u8> {
        match body {
            ReceivedBody::Buffered(bytes) => bytes,
            ReceivedBody::Spooled(path, _) => std::fs::read(path).unwrap(),
            ReceivedBody::Chunked(path, chunks) => {
                let file = std::fs::File::open(&path).unwrap();
                assert_eq!(
                    chunks,
                    cellfs_storage::chunk::cut::chunk_file(&file).unwrap()
                );
                std::fs::read(path).unwrap()
            }
        }
    }

    #[test]
    fn only_a_file_that_was_written_in_order_comes_with_chunks() {
        type LastStep = fn(&mut FileDraft) -> FilesResult<()>;
        let steps: [(bool, LastStep); 5] = [
            (true, |draft| draft.write(draft.size(), b"end")),
            (true, |draft| draft.set_size(draft.size())),
            (false, |draft| draft.write(5, b"again")),
            (false, |draft| {
                draft.write(draft.size() + 1, b"after a hole")
            }),
            (false, |draft| draft.set_size(1000)),
        ];
        for (has_chunks, step) in steps {
            let mut draft = FileDraft::default();
            draft.write(0, b"in memory").unwrap();
            draft.use_file(NamedTempFile::new().unwrap()).unwrap();
            draft.write(9, &testkit::noise(1, 5 << 20)).unwrap();
            step(&mut draft).unwrap();
            let expected = draft.read(0, 6 << 20).unwrap();
            let body = draft.finish().unwrap();
            assert_eq!(matches!(body, ReceivedBody::Chunked(..)), has_chunks);
            assert!(content_of(body) == expected);
        }
    }

    #[test]
    fn offsets_beyond_the_limit_are_refused() {
        let mut draft = FileDraft::default();
        assert_eq!(draft.write(u64::MAX, b"x"), Err(FilesError::ContentTooLong));
        assert_eq!(draft.set_size(u64::MAX), Err(FilesError::ContentTooLong));
        assert_eq!(draft.read(u64::MAX, 10), Ok(Bytes::new()));
    }
}
