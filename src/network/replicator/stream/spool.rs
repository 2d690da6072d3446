//! Keeps the received records of a fetch, so that neither a broken connection nor a restart loses the records.
//!
//! A spool is a file in the repository's `unfinished` directory: a version byte, the length of the [`SpooledFetch`] as
//! `u32`, the value itself in postcard, and the records. A fetch that ends within a moment writes no file. Spools are
//! not synced: after a power loss, a damaged spool fails the checks and is removed.
//!
//! The spool of a long history has the records of one slice. A directory beside the file has the earlier slices.
//!
//! Invariant: the user of a spool holds a lease of the repository, and a lock on the file.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cellfs_base::format;
use cellfs_base::id::NodeId;
use cellfs_base::io_error::ignore_not_found;
use cellfs_storage::git::incoming::{PackProgress, QuarantinedSlices};
use serde::{Deserialize, Serialize};

use super::{ResumePoint, StreamHeader, StreamPosition, record};
use crate::replicator::HeadAnnouncement;
use crate::replicator::exchange::HaveSet;

/// Received records are written after this time, or at this size.
const SAVE_INTERVAL: Duration = Duration::from_millis(300);
const UNSAVED_BYTES_MAX: usize = 8 << 20;
/// The spools of a volume. Members with different commits make different plans.
const SPOOLS_MAX: usize = 4;
const FETCH_BYTES_MAX: u32 = 4 << 20;
const SLICES_EXTENSION: &str = "slices";

/// The request that a spool belongs to. A repetition of the request gives the same plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpooledFetch {
    /// The member that began to send.
    pub peer: NodeId,
    /// The heads that the member offered.
    pub heads: Vec<HeadAnnouncement>,
    /// The history that this node claimed to have.
    pub have: HaveSet,
    /// Whether deltas may rely on objects that this node has.
    pub uses_held_bases: bool,
    /// See [`StreamHeader::plan`].
    pub plan: [u8; 16],
}

/// The received records of one fetch.
#[derive(Debug)]
pub struct FetchSpool {
    /// The request.
    pub fetch: SpooledFetch,
    path: PathBuf,
    /// `None` until the first save.
    file: Option<File>,
    /// Where the first record begins, where the unfinished record begins, and where the file ends.
    records_start: u64,
    partial_start: u64,
    end: u64,
    position: StreamPosition,
    unsaved: Vec<u8>,
    saved_at: Instant,
}

/// Lists the spools in a directory: first those with slices, and otherwise the largest first.
#[must_use]
pub fn list(dir: &Path) -> Vec<PathBuf> {
    // Slices whose spool is gone are listed too, so that the attempt to open the spool removes them.
    let mut sizes = BTreeMap::<PathBuf, u64>::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let Ok(metadata) = entry.metadata() else {
            continue;
        };
        let len = if metadata.is_dir() {
            u64::MAX
        } else {
            metadata.len()
        };
        let size = sizes.entry(entry.path().with_extension("")).or_default();
        *size = len.max(*size);
    }
    let mut all = Vec::from_iter(sizes.into_iter().map(|(path, size)| (size, path)));
    all.sort_unstable();
    all.into_iter().rev().map(|(_, path)| path).collect()
}

fn remove(path: &Path) {
    let slices = ignore_not_found(fs::remove_dir_all(path.with_extension(SLICES_EXTENSION)));
    let file = ignore_not_found(fs::remove_file(path));
    if let Err(error) = slices.and(file) {
        tracing::warn!(path = %path.display(), %error, "cannot remove an unfinished fetch");
    }
}

impl FetchSpool {
    /// Begins an empty spool in `dir`.
    #[must_use]
    pub fn new(dir: &Path, fetch: SpooledFetch) -> Self {
        let name = format!("{:016x}", getrandom::u64().unwrap_or_default());
        Self {
            fetch,
            path: dir.join(name),
            file: None,
            records_start: 0,
            partial_start: 0,
            end: 0,
            position: StreamPosition::default(),
            unsaved: Vec::new(),
            saved_at: Instant::now(),
        }
    }

    /// Opens a spool, once no other fetch uses the spool. Removes a spool that cannot be read.
    #[must_use]
    pub fn open(path: &Path) -> Option<Self> {
        let opened = Self::read(path).inspect_err(|error| {
            tracing::debug!(path = %path.display(), %error, "cannot resume a fetch");
            remove(path);
        });
        opened.ok()
    }

    fn read(path: &Path) -> io::Result<Self> {
        let file = File::options().read(true).write(true).open(path)?;
        file.lock()?;
        let metadata = file.metadata()?;
        let mut reader = BufReader::new(&file);
        let mut head = [0; 5];
        reader.read_exact(&mut head)?;
        let [version, len @ ..] = head;
        let len = u32::from_le_bytes(len);
        if metadata.nlink() == 0 || version != format::UNFINISHED || len > FETCH_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }

        let mut bytes = vec![0; len as usize];
        reader.read_exact(&mut bytes)?;
        let fetch = postcard::from_bytes(&bytes).map_err(io::Error::other)?;
        let records_start = u64::from(len) + 5;
        let end = metadata.len();
        let mut partial_start = records_start;
        let mut records = 0u32;
        loop {
            let mut counted = (&mut reader).take(u64::MAX);
            let Ok(len) = record::read_number(&mut counted) else {
                break;
            };
            let next = partial_start + (u64::MAX - counted.limit()) + len;
            if next > end || len == 0 || records == u32::MAX {
                break;
            }
            reader.seek_relative(i64::try_from(len).map_err(io::Error::other)?)?;
            partial_start = next;
            records += 1;
        }

        let bytes = end - partial_start;
        Ok(Self {
            path: path.to_owned(),
            file: Some(file),
            records_start,
            partial_start,
            end,
            position: StreamPosition { records, bytes },
            ..Self::new(path, fetch)
        })
    }

    fn read_range(&self, start: u64) -> io::Result<impl Read + use<>> {
        let Some(file) = &self.file else {
            return Ok(Box::new(io::empty()) as Box<dyn Read>);
        };
        // Writes name their offsets, so this reader is the only user of the shared position.
        let mut file = file.try_clone()?;
        file.seek(SeekFrom::Start(start))?;
        Ok(Box::new(file.take(self.end - start)))
    }

    /// Returns where a sender is to go on.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn resume_point(&self) -> io::Result<ResumePoint> {
        let mut partial = Vec::new();
        self.read_range(self.partial_start)?
            .read_to_end(&mut partial)?;
        Ok(ResumePoint {
            plan: self.fetch.plan,
            position: self.position,
            checksum: crc32fast::hash(&partial),
        })
    }

    /// Opens the slices that have arrived before the records of this spool.
    ///
    /// # Errors
    /// See [`QuarantinedSlices::open`].
    pub fn open_slices(&self) -> io::Result<QuarantinedSlices> {
        QuarantinedSlices::open(&self.path.with_extension(SLICES_EXTENSION))
    }

    /// Drops the records, and awaits those of another plan. The spool has a file afterwards.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn begin_plan(&mut self, plan: [u8; 16]) -> io::Result<()> {
        self.fetch.plan = plan;
        self.position = StreamPosition::default();
        self.unsaved.clear();
        let file = match self.file.take() {
            Some(file) => file,
            None => self.create_file()?,
        };
        file.set_len(self.records_start)?;
        self.write_head(&file)?;
        self.file = Some(file);
        Ok(())
    }

    /// Prepares for the records that follow `header`. Returns the spooled part of the first such record.
    pub(super) fn continue_at(&mut self, header: &StreamHeader) -> io::Result<impl Read + use<>> {
        let whole_records = StreamPosition {
            bytes: 0,
            ..self.position
        };
        if header.plan != self.fetch.plan || ![self.position, whole_records].contains(&header.start)
        {
            return Err(io::Error::other("the peer goes on at the wrong place"));
        }
        if let Some(file) = self.file.as_ref().filter(|_| header.start != self.position) {
            file.set_len(self.partial_start)?;
            self.end = self.partial_start;
        }
        self.read_range(self.partial_start)
    }

    /// Returns a reader that appends all bytes read to this spool.
    pub(super) fn record<'a, R: Read>(
        &'a mut self,
        from: R,
        progress: &'a PackProgress,
    ) -> SpoolingReader<'a, R> {
        SpoolingReader {
            spool: self,
            from,
            progress,
            has_ended: false,
        }
    }

    /// Reads all records.
    pub(super) fn read_all(&mut self) -> io::Result<impl Read + use<>> {
        self.save()?;
        self.read_range(self.records_start)
    }

    fn create_file(&mut self) -> io::Result<File> {
        let dir = self.path.parent().ok_or(io::ErrorKind::NotFound)?;
        fs::create_dir_all(dir)?;
        for smaller in list(dir).iter().skip(SPOOLS_MAX - 1) {
            remove(smaller);
        }
        let file = File::create_new(&self.path)?;
        file.lock()?;
        self.write_head(&file)?;
        Ok(file)
    }

    fn write_head(&mut self, file: &File) -> io::Result<()> {
        let fetch = postcard::to_vec(&self.fetch).map_err(io::Error::other)?;
        let len = u32::try_from(fetch.len()).map_err(io::Error::other)?;
        let head = [&[format::UNFINISHED][..], &len.to_le_bytes(), &fetch].concat();
        file.write_all_at(&head, 0)?;
        self.records_start = head.len() as u64;
        self.partial_start = head.len() as u64;
        self.end = self.records_start;
        Ok(())
    }

    fn save(&mut self) -> io::Result<()> {
        if self.file.is_none() && !self.unsaved.is_empty() {
            self.file = Some(self.create_file()?);
        }
        if let Some(file) = &self.file {
            file.write_all_at(&self.unsaved, self.end)?;
            self.end += self.unsaved.len() as u64;
        }
        self.unsaved.clear();
        self.saved_at = Instant::now();
        Ok(())
    }

    /// Removes the spool, because the fetch is complete or cannot be completed.
    pub fn discard(self) {
        remove(&self.path);
    }
}

/// See [`FetchSpool::record`].
pub(super) struct SpoolingReader<'a, R> {
    spool: &'a mut FetchSpool,
    from: R,
    progress: &'a PackProgress,
    has_ended: bool,
}

impl<R> SpoolingReader<'_, R> {
    /// Returns whether the source has failed or ended, and the spool has all bytes from the source.
    pub(super) fn has_ended(self) -> bool {
        self.has_ended
    }
}

impl<R: Read> Read for SpoolingReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.from.read(buffer);
        let len = *read.as_ref().unwrap_or(&0);
        let spool = &mut *self.spool;
        self.progress.count_bytes(len);
        spool.unsaved.extend_from_slice(&buffer[..len]);
        let has_ended = len == 0 && !buffer.is_empty();
        if has_ended
            || spool.unsaved.len() >= UNSAVED_BYTES_MAX
            || spool.saved_at.elapsed() >= SAVE_INTERVAL
        {
            spool.save()?;
        }
        self.has_ended |= has_ended;
        read
    }
}
