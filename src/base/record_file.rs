//! An append-only file of fixed-size records: 8 bytes of magic, then each record and its CRC-32.
//!
//! Invariants: records are durable when a write returns, except in a cache.
//! Reading stops at the first damaged record,
//! and the next append cuts off everything from there. Threads: the owner locks.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use crate::io_error::ignore_not_found;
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

impl<const N: usize> RecordFile<N> {
    /// Passes each record to `load`, which returns `None` for a record that it cannot parse.
    ///
    /// # Errors
    /// If the file cannot be read or starts with another magic.
    pub fn open(
        path: PathBuf,
        magic: [u8; MAGIC_BYTES],
        mut load: impl FnMut(&[u8; N]) -> Option<()>,
    ) -> io::Result<Self> {
        let mut records = 0;
        let mut ignored = 0;
        if let Some(file) = ignore_not_found(File::open(&path).map(Some))? {
            let len = file.metadata()?.len();
            let mut frame = vec![0; N + CHECKSUM_BYTES];
            let mut reader = BufReader::with_capacity(64 << 10, file);
            let mut start = Vec::new();
            reader
                .by_ref()
                .take(MAGIC_BYTES as u64)
                .read_to_end(&mut start)?;
            if len == 0 {
                // Every write leaves at least the magic.
                tracing::warn!(path = %path.display(), "the file is empty, so its records are lost");
            } else if start != magic {
                let why = format!("{} is damaged or from another version", path.display());
                return Err(io::Error::other(why));
            }
            while offset_of::<N>(records + 1) <= len {
                reader.read_exact(&mut frame)?;
                if crc::verify_record(&frame)
                    .and_then(|body| load(body.try_into().ok()?))
                    .is_none()
                {
                    break;
                }
                records += 1;
            }
            ignored = len.saturating_sub(offset_of::<N>(records));
        }
        if ignored > 0 {
            tracing::warn!(path = %path.display(), bytes = ignored, "ignoring the damaged end of a file");
        }
        Ok(Self {
            path,
            magic,
            records,
            is_torn: ignored > 0,
            syncs_appends: true,
        })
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
