//! An append-only file of fixed-size records: 8 bytes of magic, then each record and its CRC-32.
//!
//! Invariants: records are durable when a write returns, except in a cache. An end that a crash can
//! have left counts as torn, and the next append cuts it off. Any other invalid record is damage,
//! which only a cache may drop in silence. Threads: the owner locks.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::damage_notes::DamageNotes;
use crate::io_error::ignore_not_found;
use crate::readable::format_count;
use crate::{crc, durable};

const MAGIC_BYTES: usize = 8;
/// Bytes that follow each record.
const CHECKSUM_BYTES: usize = 4;

/// A file of records with `N` bytes each. The first write creates the file.
#[derive(Debug)]
pub struct RecordFile<const N: usize> {
    path: PathBuf,
    magic: [u8; MAGIC_BYTES],
    records: u64,
    /// The file may hold more than `records` valid records.
    is_torn: bool,
    syncs_appends: bool,
}

/// What a scan does at an invalid record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InvalidRecord {
    Stop,
    Skip,
}

/// What a scan has found.
#[derive(Debug, Default)]
struct RecordScan {
    valid: u64,
    /// The positions of the invalid records before the torn end.
    damaged: Vec<u64>,
    /// The bytes after the last record that is valid or damaged.
    torn_bytes: u64,
    /// The file exists without content, although every write leaves at least the magic.
    is_emptied: bool,
}

fn scan<const N: usize>(
    path: &Path,
    magic: [u8; MAGIC_BYTES],
    at_invalid: InvalidRecord,
    mut load: impl FnMut(&[u8; N]) -> Option<()>,
) -> io::Result<RecordScan> {
    let mut found = RecordScan::default();
    let Some(file) = ignore_not_found(File::open(path).map(Some))? else {
        return Ok(found);
    };
    let len = file.metadata()?.len();
    let mut reader = BufReader::with_capacity(64 << 10, file);
    let mut start = Vec::new();
    reader
        .by_ref()
        .take(MAGIC_BYTES as u64)
        .read_to_end(&mut start)?;
    found.is_emptied = len == 0;
    if !found.is_emptied && start != magic {
        let why = format!("{} is damaged or from another version", path.display());
        return Err(io::Error::other(why));
    }

    let mut frame = vec![0; N + CHECKSUM_BYTES];
    let mut valid_end = 0;
    for position in (0..).take_while(|position| offset_of::<N>(position + 1) <= len) {
        reader.read_exact(&mut frame)?;
        let body = crc::verify_record(&frame).and_then(|body| body.try_into().ok());
        if body.and_then(&mut load).is_some() {
            found.damaged.extend(valid_end..position);
            found.valid += 1;
            valid_end = position + 1;
        } else if at_invalid == InvalidRecord::Stop {
            break;
        } else if !crc::may_be_torn(offset_of::<N>(position), &frame) {
            found.damaged.extend(valid_end..=position);
            valid_end = position + 1;
        }
    }
    found.torn_bytes = len.saturating_sub(offset_of::<N>(valid_end));
    if found.torn_bytes > 0 {
        tracing::warn!(path = %path.display(), bytes = found.torn_bytes, "ignoring the torn end of a file");
    }
    Ok(found)
}

impl<const N: usize> RecordFile<N> {
    /// Opens a cache, whose records after the first invalid one are dropped. Passes each record to
    /// `load`, which returns `None` for a record that it cannot use. Changes nothing.
    ///
    /// # Errors
    /// If the file cannot be read or starts with another magic.
    pub fn open(
        path: PathBuf,
        magic: [u8; MAGIC_BYTES],
        load: impl FnMut(&[u8; N]) -> Option<()>,
    ) -> io::Result<Self> {
        let found = scan(&path, magic, InvalidRecord::Stop, load)?;
        Ok(Self::after_scan(path, magic, &found))
    }

    /// Like [`Self::open`], for records that cannot be rebuilt. Loads every intact record, removes the
    /// damaged ones from the file, and leaves a [note](DamageNotes) that names the `content`.
    ///
    /// # Errors
    /// Also fails if a damaged file cannot be rewritten.
    pub fn open_and_repair(
        path: PathBuf,
        magic: [u8; MAGIC_BYTES],
        content: &str,
        load: impl FnMut(&[u8; N]) -> Option<()>,
    ) -> io::Result<Self> {
        let found = scan(&path, magic, InvalidRecord::Skip, load)?;
        let loss = match found.damaged.len() as u64 {
            _ if found.is_emptied => "all records".to_owned(),
            0 => return Ok(Self::after_scan(path, magic, &found)),
            count => format_count(count, "record", "records"),
        };
        let note = format!(
            "{} is damaged, and has lost {loss} of {content}",
            path.display()
        );
        DamageNotes::beside(&path).add(&note)?;

        let bytes = std::fs::read(&path)?;
        let frames = bytes.get(MAGIC_BYTES..).unwrap_or_default();
        let mut repaired = magic.to_vec();
        for (position, frame) in (0..).zip(frames.chunks(N + CHECKSUM_BYTES)) {
            if found.damaged.binary_search(&position).is_err() {
                repaired.extend(frame);
            }
        }
        durable::replace(&path, &repaired, 0o600)?;
        Ok(Self::after_scan(path, magic, &found))
    }

    fn after_scan(path: PathBuf, magic: [u8; MAGIC_BYTES], found: &RecordScan) -> Self {
        Self {
            path,
            magic,
            records: found.valid,
            is_torn: found.torn_bytes > 0,
            syncs_appends: true,
        }
    }

    /// Makes appends faster but not durable, for a file that is only a cache.
    #[must_use]
    pub fn without_sync(mut self) -> Self {
        self.syncs_appends = false;
        self
    }

    /// Returns the number of valid records.
    #[must_use]
    pub fn records(&self) -> u64 {
        self.records
    }

    /// Whether the last write failed or the file has a damaged end.
    #[must_use]
    pub fn is_torn(&self) -> bool {
        self.is_torn
    }

    /// Appends records after the last valid one.
    ///
    /// # Errors
    /// If the disk fails. The next append overwrites any partial result.
    pub fn append(&mut self, records: &[[u8; N]]) -> io::Result<()> {
        if self.records == 0 {
            return self.replace(records);
        }
        let end = offset_of::<N>(self.records);
        let was_torn = std::mem::replace(&mut self.is_torn, true);
        let file = File::options().write(true).open(&self.path)?;
        if was_torn {
            file.set_len(end)?;
        }
        file.write_all_at(&encode(&[], records), end)?;
        if self.syncs_appends {
            file.sync_all()?;
        }
        self.records += records.len() as u64;
        self.is_torn = false;
        Ok(())
    }

    /// Replaces all records atomically.
    ///
    /// # Errors
    /// If the disk fails. Either version may be on disk then: replace again before appending.
    pub fn replace(&mut self, records: &[[u8; N]]) -> io::Result<()> {
        self.is_torn = true;
        durable::replace(&self.path, &encode(&self.magic, records), 0o600)?;
        self.records = records.len() as u64;
        self.is_torn = false;
        Ok(())
    }
}

/// Reads `count` records of an open record file, from the one at `position` on.
///
/// # Errors
/// If the disk fails, or a record has been damaged since the file was opened.
pub fn read_records<const N: usize>(
    file: &File,
    position: u64,
    count: usize,
) -> io::Result<Vec<[u8; N]>> {
    let mut bytes = vec![0; count * (N + CHECKSUM_BYTES)];
    file.read_exact_at(&mut bytes, offset_of::<N>(position))?;
    let records = bytes
        .chunks(N + CHECKSUM_BYTES)
        .map(|frame| crc::verify_record(frame)?.try_into().ok());
    records
        .collect::<Option<_>>()
        .ok_or_else(|| io::Error::other("a record is damaged"))
}

fn offset_of<const N: usize>(position: u64) -> u64 {
    MAGIC_BYTES as u64 + position * (N + CHECKSUM_BYTES) as u64
}

fn encode<const N: usize>(prefix: &[u8], records: &[[u8; N]]) -> Vec<u8> {
    let mut bytes = prefix.to_vec();
    for record in records {
        crc::append_record(&mut bytes, &[record]);
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAGIC: [u8; 8] = *b"cellfsZ1";

    fn open(path: &Path) -> (RecordFile<1>, Vec<u8>) {
        let mut loaded = Vec::new();
        let load = |record: &[u8; 1]| {
            loaded.push(record[0]);
            Some(())
        };
        let file = RecordFile::open_and_repair(path.to_owned(), MAGIC, "numbers", load).unwrap();
        (file, loaded)
    }

    #[test]
    fn damage_costs_one_record_and_leaves_a_note() {
        for damaged in 0..4_u8 {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("numbers");
            let mut bytes = encode(&MAGIC, &[[0], [1], [2], [3]]);
            bytes[MAGIC_BYTES + 5 * usize::from(damaged)] ^= 16;
            std::fs::write(&path, bytes).unwrap();

            let (mut file, loaded) = open(&path);
            let mut expected = Vec::from_iter((0..4).filter(|number| *number != damaged));
            assert_eq!(loaded, expected);
            file.append(&[[9]]).unwrap();
            expected.push(9);
            assert_eq!(open(&path).1, expected);
            let notes = DamageNotes::beside(&path).list_warnings();
            assert_eq!(notes.len(), 1, "{notes:?}");
        }
    }

    #[test]
    fn a_torn_end_leaves_no_note() {
        // The last record has its first four bytes in one sector, and its last byte in the next.
        let whole = encode(&MAGIC, &[[7]; 101]);
        assert_eq!(whole.len(), 513);
        for (len, zeros) in [
            (511, 0..0),
            (513, 508..513),
            (513, 508..512),
            (513, 512..513),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("numbers");
            let mut bytes = whole[..len].to_vec();
            bytes[zeros].fill(0);
            std::fs::write(&path, bytes).unwrap();
            assert_eq!(open(&path).1, [7; 100]);
            assert!(DamageNotes::beside(&path).list_warnings().is_empty());
        }
    }

    #[test]
    fn an_emptied_file_is_noted_once() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("numbers");
        std::fs::write(&path, "").unwrap();
        assert!(open(&path).1.is_empty() && open(&path).1.is_empty());
        let notes = DamageNotes::beside(&path).list_warnings();
        assert!(matches!(&notes[..], [note] if note.contains("lost all records of numbers")));
    }
}
