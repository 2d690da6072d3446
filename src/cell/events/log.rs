//! Stores the event log as a directory of segments, each named after its first position.
//!
//! Invariants: a segment is durable before the next one exists. Appending does not sync; reading
//! does. The oldest segments are deleted to keep the size bounded. Threads: the owner locks.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::entry::{CursorError, EventCursor, EventLogEntry, LogSummary};
use super::runs::EventRuns;
use super::segment::EventSegment;
pub use super::segment::NumberedEntry;
use cellfs_base::durable;

/// The size of the whole log. A version takes 50 to 150 bytes.
pub const EVENT_LOG_BYTES_MAX: usize = 16 << 20;
/// A segment is closed when it has this fraction of the whole size.
const SEGMENTS: usize = 64;
/// The file of the [`EventRuns`]. Unlike the name of a segment, its name is no number.
const RUNS_FILE: &str = ".runs";

/// Whether a write of the active segment must reach the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SegmentWrite {
    Cached,
    Synced,
}

/// The log of one node.
#[derive(Debug)]
pub struct EventLog {
    dir: PathBuf,
    bytes_max: usize,
    /// The first position and the size of each closed segment, oldest first.
    closed: VecDeque<(u64, usize)>,
    active: EventSegment,
    runs: EventRuns,
    /// How many bytes of the active segment the file has. `None` if the file is in doubt.
    written: Option<usize>,
    /// The position up to which the log is known to be durable.
    durable_end: Option<u64>,
}

/// Why entries cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum EventLogError {
    /// The cursor is not usable.
    #[error(transparent)]
    Cursor(#[from] CursorError),
    /// The disk failed.
    #[error("the event log cannot be read or written: {0}")]
    Disk(#[from] io::Error),
}

fn segment_path(dir: &Path, first: u64) -> PathBuf {
    dir.join(format!("{first:020}"))
}

fn random_id() -> io::Result<u32> {
    getrandom::u32().map_err(|error| io::Error::other(error.to_string()))
}

/// Durably begins a new run at the end of `active`. `oldest` is the first retained position.
fn begin_run(dir: &Path, active: &EventSegment, oldest: u64) -> io::Result<EventRuns> {
    let path = dir.join(RUNS_FILE);
    let mut runs = match fs::read(&path) {
        Ok(bytes) => EventRuns::decode(&bytes, active.log, random_id()?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => EventRuns::new(active.log),
        Err(error) => return Err(error),
    };
    runs.begin(random_id()?, oldest..active.end);
    durable::replace(&path, &runs.encode()?, 0o600)?;
    Ok(runs)
}

impl EventLog {
    /// Opens the log in `dir`. Starts a log with a new id if there is none or it is damaged.
    ///
    /// # Errors
    /// Fails if the directory cannot be read or written.
    pub fn open(dir: PathBuf, bytes_max: usize) -> io::Result<Self> {
        durable::create_dirs(&dir)?;
        let mut closed = Vec::new();
        for file in fs::read_dir(&dir)? {
            let file = file?;
            if let Some(first) = file.file_name().to_str().and_then(|n| n.parse().ok()) {
                let size = usize::try_from(file.metadata()?.len()).unwrap_or(bytes_max);
                closed.push((first, size));
            }
        }
        closed.sort_unstable();
        let last = closed.last().map(|(first, _)| segment_path(&dir, *first));
        let active = match last
            .map(fs::read)
            .transpose()?
            .and_then(EventSegment::decode)
        {
            Some(active) => {
                closed.pop();
                active
            }
            None => {
                for (first, _) in closed.drain(..) {
                    tracing::warn!(first, "removing a segment of the damaged event log");
                    fs::remove_file(segment_path(&dir, first))?;
                }
                EventSegment::new(random_id()?, 0, LogSummary::default())?
            }
        };
        let oldest = closed.first().map_or(active.first, |(first, _)| *first);
        Ok(Self {
            runs: begin_run(&dir, &active, oldest)?,
            dir,
            bytes_max,
            closed: closed.into(),
            active,
            // The file may have a torn end, or pages whose write-back failed in an earlier run.
            written: None,
            durable_end: None,
        })
    }

    /// Returns the effect of all entries.
    #[must_use]
    pub fn summary(&self) -> &LogSummary {
        &self.active.summary
    }

    /// Appends entries, all or none, without a sync.
    ///
    /// # Errors
    /// Fails if the disk does. [`Self::summary`] then tells whether the entries wait in memory.
    pub fn append(&mut self, time: u64, entries: &[EventLogEntry]) -> io::Result<()> {
        if !entries.is_empty() {
            if self.active.batch_bytes() >= self.bytes_max / SEGMENTS {
                self.start_segment()?;
            }
            self.active.push(time, entries)?;
        }
        self.write(SegmentWrite::Cached)
    }

    fn start_segment(&mut self) -> io::Result<()> {
        self.write(SegmentWrite::Synced)?;
        let old = &self.active;
        debug_assert_eq!(
            self.durable_end,
            Some(old.end),
            "a segment is durable before the next one exists"
        );
        let new = EventSegment::new(old.log, old.end, old.summary.clone())?;
        self.closed.push_back((old.first, old.bytes.len()));
        self.active = new;
        self.written = None;
        // The newest file on disk must never be deleted, because its header has the summary.
        self.write(SegmentWrite::Synced)?;
        while self.closed.iter().map(|(_, size)| size).sum::<usize>() > self.bytes_max
            && let Some((first, _)) = self.closed.pop_front()
        {
            fs::remove_file(segment_path(&self.dir, first))?;
        }
        Ok(())
    }

    fn write(&mut self, mode: SegmentWrite) -> io::Result<()> {
        let must_sync = mode == SegmentWrite::Synced;
        let bytes = &self.active.bytes;
        let end = Some(self.active.end);
        if self.written == Some(bytes.len()) && (!must_sync || self.durable_end == end) {
            return Ok(());
        }

        let path = segment_path(&self.dir, self.active.first);
        // After any failure, the next call replaces the whole file.
        if let Some(offset) = self.written.take() {
            let file = File::options().write(true).open(path)?;
            file.write_all_at(bytes.get(offset..).unwrap_or_default(), offset as u64)?;
            if must_sync {
                file.sync_data()?;
                self.durable_end = end;
            }
        } else {
            durable::replace(&path, bytes, 0o600)?;
            self.durable_end = end;
        }
        self.written = Some(bytes.len());
        Ok(())
    }

    /// Returns the cursor before the oldest retained entry.
    #[must_use]
    pub fn start(&self) -> EventCursor {
        let oldest = self.closed.front();
        self.runs
            .cursor_at(oldest.map_or(self.active.first, |(first, _)| *first))
    }

    /// Makes the log durable and returns the cursor after the last entry.
    ///
    /// # Errors
    /// Fails if the disk does.
    pub fn sync(&mut self) -> io::Result<EventCursor> {
        self.write(SegmentWrite::Synced)?;
        Ok(self.runs.cursor_at(self.active.end))
    }

    /// Makes the log durable and returns up to `count` entries after a cursor.
    ///
    /// # Errors
    /// Fails if the disk does, or if the cursor is not within this log.
    pub fn read(
        &mut self,
        after: EventCursor,
        count: usize,
    ) -> Result<Vec<NumberedEntry>, EventLogError> {
        let end = self.sync()?;
        let from = after.position;
        self.runs
            .check(after, self.start().position..end.position)?;
        if from >= self.active.first {
            return Ok(self
                .active
                .entries_from(from, &self.runs)
                .take(count)
                .collect());
        }

        let holder = self.closed.iter().rfind(|(first, _)| *first <= from);
        let (first, _) = holder.ok_or(CursorError::Expired)?;
        let segment = EventSegment::decode(fs::read(segment_path(&self.dir, *first))?);
        let segment =
            segment.filter(|segment| segment.log == self.active.log && from < segment.end);
        let segment = segment.ok_or(CursorError::Expired)?;
        Ok(segment.entries_from(from, &self.runs).take(count).collect())
    }
}
