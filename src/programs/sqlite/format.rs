//! Reads the header of a database and the end of a journal, according to SQLite's file format. Pure.

use bstr::ByteSlice;

use super::DATABASE_MAGIC;
use super::open::CachedVersions;

/// The bytes after the path: its length, its checksum, and the magic number.
const TRAILER_BYTES: usize = 16;
/// The path follows a page number that no page has.
const PAGE_NUMBER_BYTES: usize = 4;
/// The name of a super-journal is that of the main database, this mark, and random digits.
const SUPER_JOURNAL_MARK: &str = "-mj";
/// Every database consists of pages of a multiple of this size.
const PAGE_BYTES_MIN: u64 = 512;
const HEADER_BYTES: u32 = 40;

/// The start of a file that may be a database, according to SQLite's file format.
#[derive(Debug)]
pub struct DatabaseHeader(Vec<u8>);

impl DatabaseHeader {
    /// Gets the header of a file of `len` bytes from `read`. Content that has no whole pages gets an empty header.
    pub fn read<E>(len: u64, read: impl FnOnce(u32) -> Result<Vec<u8>, E>) -> Result<Self, E> {
        if len == 0 || !len.is_multiple_of(PAGE_BYTES_MIN) {
            return Ok(Self(Vec::new()));
        }
        read(HEADER_BYTES).map(Self)
    }

    /// Returns false for other files, and for an encrypted database.
    pub fn has_magic(&self) -> bool {
        self.0.starts_with(DATABASE_MAGIC)
    }

    /// Returns whether the database is in WAL mode, in which a connection keeps its lock between transactions.
    pub fn keeps_lock(&self) -> bool {
        self.has_magic() && self.0.get(18) == Some(&2)
    }

    /// Returns whether programs may read the header with a [`CounterMask`](crate::CounterMask). An extension that
    /// reserves bytes of each page may keep a checksum there, and a write-ahead log has headers of its own.
    pub fn can_be_masked(&self) -> bool {
        self.has_magic() && !self.keeps_lock() && self.0.get(20) == Some(&0)
    }

    /// Returns the bytes that SQLite compares before it trusts its cache. They start with the change counter.
    fn file_version(&self) -> &[u8] {
        self.0.get(24..).unwrap_or_default()
    }

    /// Returns the change counter.
    pub fn counter(&self) -> u32 {
        let bytes = self.file_version().first_chunk().copied();
        u32::from_be_bytes(bytes.unwrap_or_default())
    }

    /// Returns whether every connection notices the change from `old`. A writer that keeps its lock counts only its first
    /// transaction, and concurrent writers count alike. A connection that mixed their pages would damage the database.
    pub fn is_noticed_after(&self, old: &Self, cached: CachedVersions) -> bool {
        if self.has_magic() {
            !cached.may_include(self.counter())
        } else {
            !self.0.is_empty() && self.file_version() != old.file_version()
        }
    }
}

/// Splits a journal into its pages and the path of its super-journal.
pub fn split_journal(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (rest, trailer) = bytes.split_last_chunk::<TRAILER_BYTES>()?;
    let path_len = usize::try_from(u32::from_be_bytes(*trailer.first_chunk()?)).ok()?;
    let (rest, path) = rest.split_at(rest.len().checked_sub(path_len)?);
    Some((rest.split_last_chunk::<PAGE_NUMBER_BYTES>()?.0, path))
}

/// Returns the path of the database beside which the super-journal at `path` lies.
pub fn main_database_of(path: &[u8]) -> &[u8] {
    let parts = path.rsplit_once_str(SUPER_JOURNAL_MARK);
    parts.map_or(path, |(database, _)| database)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::JOURNAL_MAGIC;

    #[test]
    fn a_journal_is_split_only_if_the_length_of_its_path_fits() {
        let journal = |len: u32| {
            [
                &b"pagesPGNO/a-mj"[..],
                &len.to_be_bytes(),
                b"csum",
                &JOURNAL_MAGIC,
            ]
            .concat()
        };
        assert_eq!(
            split_journal(&journal(5)),
            Some((&b"pages"[..], &b"/a-mj"[..]))
        );
        assert_eq!(split_journal(&journal(11)), None);
        assert_eq!(split_journal(&journal(u32::MAX)), None);
        assert_eq!(split_journal(&JOURNAL_MAGIC), None);
    }
}
