//! The encoding of one file of the event log.
//!
//! A file is a magic number and frames of length, CRC-32 and postcard. The first frame is the
//! header. Each further frame is a batch of entries, which a crash keeps or drops as a whole.

use std::io;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::entry::{EventCursor, EventLogEntry, LogSummary};
use super::runs::EventRuns;

const MAGIC: &[u8; 8] = b"cellfsE1";

#[derive(Serialize, Deserialize)]
struct EventSegmentHeader {
    log: u32,
    first: u64,
    summary: LogSummary,
}

/// Seconds since 1970, and the entries appended then.
type EventBatch = (u64, Vec<EventLogEntry>);

/// An entry with its place in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NumberedEntry {
    /// The id in the cursor after this entry.
    pub run: u32,
    /// The number of entries before this one.
    pub position: u64,
    /// When the entry was appended, in seconds since 1970.
    pub time: u64,
    /// The entry.
    pub entry: EventLogEntry,
}

impl NumberedEntry {
    /// Returns the cursor after the entry.
    #[must_use]
    pub fn cursor(&self) -> EventCursor {
        EventCursor {
            run: self.run,
            position: self.position + 1,
        }
    }
}

/// The valid bytes of a file, with an index.
#[derive(Debug)]
pub(super) struct EventSegment {
    pub(super) log: u32,
    /// The position of the first entry.
    pub(super) first: u64,
    /// The position after the last entry.
    pub(super) end: u64,
    /// The summary of all entries before `end`.
    pub(super) summary: LogSummary,
    pub(super) bytes: Vec<u8>,
    /// The first position and the offset of each batch.
    batches: Vec<(u64, usize)>,
}

impl EventSegment {
    pub(super) fn new(log: u32, first: u64, summary: LogSummary) -> io::Result<Self> {
        let header = EventSegmentHeader {
            log,
            first,
            summary,
        };
        let mut bytes = MAGIC.to_vec();
        push_frame(&mut bytes, &header)?;
        Ok(Self::with_header(header, bytes))
    }

    fn with_header(header: EventSegmentHeader, bytes: Vec<u8>) -> Self {
        Self {
            log: header.log,
            first: header.first,
            end: header.first,
            summary: header.summary,
            bytes,
            batches: Vec::new(),
        }
    }

    /// Decodes a file up to the first damaged batch. Returns `None` if the header is damaged.
    pub(super) fn decode(bytes: Vec<u8>) -> Option<Self> {
        let (header, mut offset) = read_frame(&bytes, MAGIC.len())?;
        let mut segment = bytes
            .starts_with(MAGIC)
            .then(|| Self::with_header(header, bytes))?;
        while let Some(((_, entries), next)) = read_frame::<EventBatch>(&segment.bytes, offset) {
            segment.index_batch(offset, &entries);
            offset = next;
        }
        segment.bytes.truncate(offset);
        Some(segment)
    }

    pub(super) fn push(&mut self, time: u64, entries: &[EventLogEntry]) -> io::Result<()> {
        let offset = self.bytes.len();
        push_frame(&mut self.bytes, &(time, entries))?;
        self.index_batch(offset, entries);
        Ok(())
    }

    fn index_batch(&mut self, offset: usize, entries: &[EventLogEntry]) {
        self.batches.push((self.end, offset));
        self.end += entries.len() as u64;
        entries.iter().for_each(|entry| self.summary.apply(entry));
    }

    /// Returns the size of the batches, without the header.
    pub(super) fn batch_bytes(&self) -> usize {
        let first = self.batches.first();
        first.map_or(0, |(_, offset)| self.bytes.len() - offset)
    }

    /// Iterates over the entries from position `from` on.
    pub(super) fn entries_from(
        &self,
        from: u64,
        runs: &EventRuns,
    ) -> impl Iterator<Item = NumberedEntry> {
        let later = self.batches.partition_point(|(first, _)| *first <= from);
        let batches = self.batches.iter().skip(later.saturating_sub(1));
        let all = batches.flat_map(move |(first, offset)| {
            let batch = read_frame::<EventBatch>(&self.bytes, *offset);
            let ((time, entries), _) = batch.unwrap_or_default();
            let numbered = (*first..).zip(entries);
            numbered.map(move |(position, entry)| NumberedEntry {
                run: runs.cursor_at(position + 1).run,
                position,
                time,
                entry,
            })
        });
        all.skip_while(move |entry| entry.position < from)
    }
}

pub(super) fn push_frame(bytes: &mut Vec<u8>, value: &impl Serialize) -> io::Result<()> {
    let body = postcard::to_vec(value).map_err(io::Error::other)?;
    let length = u32::try_from(body.len()).map_err(io::Error::other)?;
    bytes.extend(length.to_le_bytes());
    bytes.extend(crc32fast::hash(&body).to_le_bytes());
    bytes.extend(body);
    Ok(())
}

/// Returns the value of the frame at `offset`, and the offset of the next frame.
pub(super) fn read_frame<T: DeserializeOwned>(bytes: &[u8], offset: usize) -> Option<(T, usize)> {
    let (length, rest) = bytes.get(offset..)?.split_first_chunk()?;
    let (checksum, rest) = rest.split_first_chunk()?;
    let body = rest.get(..u32::from_le_bytes(*length) as usize)?;
    if crc32fast::hash(body) != u32::from_le_bytes(*checksum) {
        return None;
    }
    Some((postcard::from_bytes(body).ok()?, offset + 8 + body.len()))
}
