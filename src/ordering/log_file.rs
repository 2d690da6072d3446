//! The file of a voter's log: a version byte, the file's own time of creation, then records with a length and two
//! checksums. No program can set a file's time of creation, so a mismatch shows that the file is a copy.
//!
//! Invariant: a record is durable before the next record is written, so only the last record can be torn. If that
//! record is damaged instead, the file counts as a copy. Any other damage is an error: a voter that forgets a vote or an
//! entry could undo an accepted commit. Threads: one at a time, which may block.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use cellfs_base::{crc, durable, format};

const HEADER_BYTES: usize = 12;

/// When a file was created, or zero if the time is unknown.
type CreationTime = [u8; 8];
const UNKNOWN: CreationTime = [0; 8];
/// Matches no file.
const NEVER: CreationTime = [0xff; 8];

#[derive(Debug)]
pub(super) struct LogFile {
    path: PathBuf,
    file: File,
    /// The time in the file's header, as long as the file counts as a copy.
    original: Option<CreationTime>,
}

fn creation_time(path: &Path) -> io::Result<CreationTime> {
    let created = std::fs::metadata(path)?.created().ok();
    let age = created.and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok());
    Ok(age
        .and_then(|age| u64::try_from(age.as_nanos()).ok())
        .map_or(UNKNOWN, u64::to_le_bytes))
}

fn frame(record: &[u8]) -> io::Result<Vec<u8>> {
    let len = u32::try_from(record.len()).map_err(io::Error::other)?;
    let header = [len, crc32fast::hash(record)]
        .map(u32::to_le_bytes)
        .concat();
    Ok([&header[..], &crc32fast::hash(&header).to_le_bytes(), record].concat())
}

/// Returns the record at the start of `bytes`, if the record is intact.
fn unframe(bytes: &[u8]) -> Option<&[u8]> {
    let (header, rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
    let [len, sum, header_sum] =
        std::array::from_fn(|at| u32::from_le_bytes(header.as_chunks().0[at]));
    let record = rest
        .get(..len as usize)
        .filter(|_| crc32fast::hash(&header[..8]) == header_sum)?;
    (crc32fast::hash(record) == sum).then_some(record)
}

/// Makes the voter's log at `path` count as a copy, because the log may have lost entries.
///
/// # Errors
/// Fails on I/O errors.
pub fn distrust_log(path: &Path) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(path)?;
    file.write_all_at(&NEVER, 1)?;
    file.sync_data()
}

/// Creates an empty log in place of one that is lost, or has lost its snapshot. The new file counts as a copy.
///
/// # Errors
/// Fails on I/O errors.
pub fn replace_lost_log(path: &Path) -> io::Result<()> {
    if let Some(dir) = path.parent() {
        durable::create_dirs_with_mode(dir, 0o700)?;
    }
    durable::replace(path, &[&[format::ORDERING][..], &NEVER].concat(), 0o600)
}

/// Returns whether a crash can explain the invalid bytes that end the file from `offset` on.
fn is_torn(offset: usize, end: &[u8]) -> bool {
    let Some((header, record)) = end.split_first_chunk::<HEADER_BYTES>() else {
        return true;
    };
    let len = u32::from_le_bytes(header.as_chunks().0[0]);
    let is_cut_short = crc::verify_record(header).is_some() && record.len() < len as usize;
    is_cut_short || crc::may_be_torn(offset as u64, end)
}

impl LogFile {
    /// Opens or creates the file, and returns its records.
    pub(super) fn open(path: &Path) -> io::Result<(Self, Vec<Vec<u8>>)> {
        if !path.try_exists()? {
            durable::replace(path, &[&[format::ORDERING][..], &UNKNOWN].concat(), 0o600)?;
        }
        let invalid = |why| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("{} {why}", path.display()),
            )
        };
        let bytes = std::fs::read(path)?;
        let (noted, mut rest) = bytes
            .strip_prefix(&[format::ORDERING])
            .and_then(<[u8]>::split_first_chunk)
            .ok_or_else(|| invalid("has an unknown format"))?;
        let mut records = Vec::new();
        while let Some(record) = unframe(rest) {
            records.push(record.to_vec());
            rest = &rest[HEADER_BYTES + record.len()..];
        }
        if (1..rest.len()).any(|at| unframe(&rest[at..]).is_some()) {
            return Err(invalid("is damaged"));
        }

        let created = creation_time(path)?;
        let mut original = Some(*noted).filter(|birth| ![UNKNOWN, created].contains(birth));
        if !is_torn(bytes.len() - rest.len(), rest) {
            tracing::error!(path = %path.display(), "the last record of a voter's log is damaged");
            // The mark must be durable before the record goes.
            distrust_log(path)?;
            original = Some(NEVER);
        }
        let file = OpenOptions::new().append(true).open(path)?;
        file.set_len((bytes.len() - rest.len()) as u64)?;
        // After a failed sync of an earlier run, the records may be in the page cache alone.
        let mut log = Self {
            path: path.to_owned(),
            file,
            original,
        };
        log.replace(&records)?;
        Ok((log, records))
    }

    /// Adds a record durably. After an error, the file must be opened again.
    pub(super) fn append(&mut self, record: &[u8]) -> io::Result<()> {
        self.file.write_all(&frame(record)?)?;
        self.file.sync_data()
    }

    /// Replaces all records at once.
    pub(super) fn replace(&mut self, records: &[Vec<u8>]) -> io::Result<()> {
        let mut bytes = [&[format::ORDERING][..], &self.original.unwrap_or(UNKNOWN)].concat();
        for record in records {
            bytes.extend(frame(record)?);
        }
        durable::replace(&self.path, &bytes, 0o600)?;
        self.file = OpenOptions::new().append(true).open(&self.path)?;
        if self.is_copy() {
            Ok(())
        } else {
            self.mark_original()
        }
    }

    /// Returns whether the file was restored or moved, and so may have lost records.
    pub(super) fn is_copy(&self) -> bool {
        self.original.is_some()
    }

    /// Makes the file count as complete.
    pub(super) fn mark_original(&mut self) -> io::Result<()> {
        let file = OpenOptions::new().write(true).open(&self.path)?;
        file.write_all_at(&creation_time(&self.path)?, 1)?;
        file.sync_data()?;
        self.original = None;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_torn_end_is_dropped_and_other_damage_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let records = [b"first".to_vec(), b"second".to_vec()];
        let (mut log, _) = LogFile::open(&path).unwrap();
        records
            .iter()
            .for_each(|record| log.append(record).unwrap());
        let whole = std::fs::read(&path).unwrap();
        let first = 1 + UNKNOWN.len();
        let second = first + HEADER_BYTES + records[0].len();
        let open = |bytes: &[u8]| {
            std::fs::write(&path, bytes).unwrap();
            LogFile::open(&path).map(|opened| opened.1)
        };
        for len in second..whole.len() {
            assert_eq!(open(&whole[..len]).unwrap(), records[..1]);
        }
        assert_eq!(open(&[&whole[..], &[0; 40]].concat()).unwrap(), records);
        for at in [0].into_iter().chain(first..second) {
            let mut damaged = whole.clone();
            damaged[at] ^= 4;
            assert!(open(&damaged).is_err(), "byte {at}");
        }
        assert!(open(&[]).is_err());
    }

    #[test]
    fn a_damaged_last_record_makes_a_copy_and_a_torn_one_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let start = [&[format::ORDERING][..], &UNKNOWN].concat();
        let whole = [start.clone(), frame(b"a vote").unwrap()].concat();
        let is_copy = |bytes: &[u8]| {
            std::fs::write(&path, bytes).unwrap();
            LogFile::open(&path).unwrap().0.is_copy()
        };
        for at in start.len()..whole.len() {
            assert!(!is_copy(&whole[..at]), "cut at {at}");
            let mut damaged = whole.clone();
            damaged[at] ^= 4;
            assert!(is_copy(&damaged), "byte {at}");
        }
    }

    #[test]
    fn a_copy_stays_one_until_it_is_marked() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let copy = dir.path().join("copy");
        let is_copy = |path| LogFile::open(path).unwrap().0.is_copy();
        assert!(!is_copy(&path) && !is_copy(&path));
        // The times of files advance with the kernel's ticks.
        std::thread::sleep(std::time::Duration::from_millis(30));
        std::fs::copy(&path, &copy).unwrap();
        assert!(is_copy(&copy) && is_copy(&copy));
        LogFile::open(&copy).unwrap().0.mark_original().unwrap();
        assert!(!is_copy(&copy));
        distrust_log(&copy).unwrap();
        assert!(is_copy(&copy));
    }
}
