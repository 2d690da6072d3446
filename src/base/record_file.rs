//! An append-only file of fixed-size records: 8 bytes of magic, then each record and its CRC-32.
//!
//! Invariants: records are durable when a write returns, except in a cache.
//! Reading stops at the first damaged record,
//! and the next append cuts off everything from there. Threads: the owner locks.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use super::io_error::ignore_not_found;
use super::{crc, durable};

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
        let bytes = ignore_not_found(std::fs::read(&path))?;
        if !bytes.is_empty() && !bytes.starts_with(&magic) {
            let why = format!("{} is damaged or from another version", path.display());
            return Err(io::Error::other(why));
        }
        // Every write leaves at least the magic.
        if bytes.is_empty() && path.exists() {
            tracing::warn!(path = %path.display(), "the file is empty, so its records are lost");
        }
        let body = bytes.get(MAGIC_BYTES..).unwrap_or_default();
        let frames = body.chunks(N + CHECKSUM_BYTES);
        let valid = frames.map_while(|frame| load(crc::verify_record(frame)?.try_into().ok()?));
        let records = valid.count();
        let ignored = body.len() - records * (N + CHECKSUM_BYTES);
        if ignored > 0 {
            tracing::warn!(path = %path.display(), bytes = ignored, "ignoring the damaged end of a file");
        }
        Ok(Self {
            path,
            magic,
            records: records as u64,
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
        let end = MAGIC_BYTES as u64 + self.records * (N + CHECKSUM_BYTES) as u64;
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

fn encode<const N: usize>(prefix: &[u8], records: &[[u8; N]]) -> Vec<u8> {
    let mut bytes = prefix.to_vec();
    for record in records {
        crc::append_record(&mut bytes, &[record]);
    }
    bytes
}
