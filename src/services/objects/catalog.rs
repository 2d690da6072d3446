//! The catalog of objects: which ids were added to a volume, and which were deleted.
//!
//! For each id the latest entry wins. A deletion stays as an entry, so an absent node cannot bring
//! the object back. Members copy each other's entries in the order of arrival ([`super::spread`]).
//!
//! Invariant: an entry is durable before any lookup returns the entry. Threads: any that may block.
//!
//! The file `objects` holds `cellfsO1`, then 69-byte records: 16 bytes of the BLAKE3 of the volume's
//! name, the SHA-256, the length and the time (u64, little-endian), the fate, and a CRC-32.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::{Mutex, RwLock};

use serde::{Deserialize, Serialize};

use crate::base::cid::Cid;
use crate::base::id::VolumeName;
use crate::base::listing::ListingQuery;
use crate::base::record_file::RecordFile;
use crate::base::sync::{lock, read_lock, write_lock};
use crate::base::{clock, format};
use crate::network::feed::{FeedCursor, FeedLog, FeedPage};

const MAGIC: &[u8; 8] = b"cellfsO1";
const _: () = assert!(MAGIC[7] == b'0' + format::OBJECTS);
const RECORD_BYTES: usize = 65;
/// The most entries in a page for a member.
const PAGE_ENTRIES_MAX: usize = 8192;
/// The most entries in a batch, which also fit one line of the control socket.
const BATCH_ENTRIES_MAX: usize = 2048;
/// The most ids in the catalog, including deleted ids.
const IDS_MAX: usize = 10_000_000;

/// Stands for a volume's name, which would more than double the size of an entry.
type VolumeKey = [u8; 16];

/// What is to become of an object. At equal times the later variant wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum ObjectFate {
    /// Written by release 0.1.0, whose nodes do not fetch such content without a number of copies.
    /// Later releases treat it like `Replicated`.
    Stored,
    /// Without a number of copies, every node that keeps everything fetches the content.
    Replicated,
    Deleted,
}

/// The latest change of one object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CatalogEntry {
    volume: VolumeKey,
    pub(crate) sha256: [u8; 32],
    pub(crate) len: u64,
    pub(crate) time_ms: u64,
    pub(crate) fate: ObjectFate,
}

fn volume_key(name: &VolumeName) -> VolumeKey {
    let mut key = [0; 16];
    let mut hasher = blake3::Hasher::new();
    let hasher = hasher.update(name.as_str().as_bytes());
    hasher.finalize_xof().fill(&mut key);
    key
}

impl CatalogEntry {
    pub(crate) fn supersedes_or_equals(&self, other: &Self) -> bool {
        (self.time_ms, self.fate, self.len) >= (other.time_ms, other.fate, other.len)
    }

    pub(crate) fn is_in(&self, volume: &VolumeName) -> bool {
        self.volume == volume_key(volume)
    }

    /// Ids are sorted as text, which is not the order of their bytes.
    fn key(&self) -> (VolumeKey, String) {
        (self.volume, Cid::File(self.sha256).to_string())
    }

    fn encode(&self) -> [u8; RECORD_BYTES] {
        let (len, time) = (self.len.to_le_bytes(), self.time_ms.to_le_bytes());
        let parts: [&[u8]; 5] = [&self.volume, &self.sha256, &len, &time, &[self.fate as u8]];
        parts.concat().try_into().expect("the parts fill a record")
    }

    fn decode(record: &[u8; RECORD_BYTES]) -> Option<Self> {
        let (volume, rest) = record.split_first_chunk()?;
        let (sha256, rest) = rest.split_first_chunk()?;
        let (len, rest) = rest.split_first_chunk()?;
        let (time, fate) = rest.split_first_chunk()?;
        let fates = [
            ObjectFate::Stored,
            ObjectFate::Replicated,
            ObjectFate::Deleted,
        ];
        Some(Self {
            volume: *volume,
            sha256: *sha256,
            len: u64::from_le_bytes(*len),
            time_ms: u64::from_le_bytes(*time),
            fate: *fates.get(usize::from(*fate.first()?))?,
        })
    }
}

#[derive(Debug)]
struct CatalogTable {
    /// The entries in the order of arrival, including those replaced during this run.
    log: FeedLog<CatalogEntry>,
    latest: BTreeMap<(VolumeKey, String), usize>,
}

impl CatalogTable {
    fn get(&self, key: &(VolumeKey, String)) -> Option<CatalogEntry> {
        self.log.entries().get(*self.latest.get(key)?).copied()
    }

    fn is_news(&self, entry: &CatalogEntry) -> bool {
        let known = self.get(&entry.key());
        known.is_none_or(|known| !known.supersedes_or_equals(entry))
    }

    fn insert(&mut self, entry: CatalogEntry) {
        if self.is_news(&entry) {
            self.latest.insert(entry.key(), self.log.entries().len());
            self.log.append([entry]);
        }
    }
}

/// See the module documentation.
#[derive(Debug)]
pub(crate) struct ObjectCatalog {
    /// Held for the whole of a change, before `table`.
    file: Mutex<RecordFile<RECORD_BYTES>>,
    table: RwLock<CatalogTable>,
}

impl ObjectCatalog {
    pub(crate) fn open(path: PathBuf) -> io::Result<Self> {
        let run = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
        let (log, latest) = (FeedLog::new(run), BTreeMap::new());
        let mut table = CatalogTable { log, latest };
        let load = |record: &_| CatalogEntry::decode(record).map(|entry| table.insert(entry));
        Ok(Self {
            file: Mutex::new(RecordFile::open(path, *MAGIC, load)?),
            table: RwLock::new(table),
        })
    }

    /// Returns the latest entry of an object, which may be its deletion.
    pub(crate) fn entry(&self, volume: &VolumeName, sha256: &[u8; 32]) -> Option<CatalogEntry> {
        read_lock(&self.table).get(&(volume_key(volume), Cid::File(*sha256).to_string()))
    }

    /// Records a change made on this node. The change outranks every entry known here.
    pub(crate) fn record(
        &self,
        volume: &VolumeName,
        (sha256, len): ([u8; 32], u64),
        fate: ObjectFate,
    ) -> io::Result<CatalogEntry> {
        let mut file = lock(&self.file);
        let known = self.entry(volume, &sha256);

        let entry = CatalogEntry {
            volume: volume_key(volume),
            sha256,
            len,
            time_ms: clock::now_ms().max(known.map_or(0, |it| it.time_ms.saturating_add(1))),
            fate,
        };
        self.append(&mut file, vec![entry])?;
        Ok(entry)
    }

    /// Adds those of a member's entries that are newer than the known ones.
    pub(crate) fn merge(&self, entries: Vec<CatalogEntry>) -> io::Result<()> {
        self.append(&mut lock(&self.file), entries)
    }

    fn append(
        &self,
        file: &mut RecordFile<RECORD_BYTES>,
        mut entries: Vec<CatalogEntry>,
    ) -> io::Result<()> {
        {
            let table = read_lock(&self.table);
            entries.retain(|entry| table.is_news(entry));
            let new_ids = entries.iter().filter(|it| table.get(&it.key()).is_none());
            if table.latest.len() + new_ids.count() > IDS_MAX {
                let why = format!("the cell has reached the limit of {IDS_MAX} objects");
                return Err(io::Error::other(why));
            }
        }
        if !entries.is_empty() {
            file.append(&entries.iter().map(CatalogEntry::encode).collect::<Vec<_>>())?;
            let mut table = write_lock(&self.table);
            entries.into_iter().for_each(|entry| table.insert(entry));
        }
        Ok(())
    }

    /// Returns the position after the last entry.
    pub(crate) fn end(&self) -> FeedCursor {
        read_lock(&self.table).log.end()
    }

    /// Returns the entries after a cursor. A cursor of another run starts at the beginning.
    pub(crate) fn page_after(&self, cursor: FeedCursor) -> FeedPage<CatalogEntry> {
        let table = read_lock(&self.table);
        table.log.page_after(cursor, PAGE_ENTRIES_MAX)
    }

    /// Returns the next objects of a volume by id. The batch is empty after the last object.
    pub(crate) fn batch_after(
        &self,
        volume: &VolumeName,
        after: Option<[u8; 32]>,
    ) -> Vec<CatalogEntry> {
        let after = after.map(|it| Cid::File(it).to_string().into_bytes());
        let query = ListingQuery {
            after: after.unwrap_or_default(),
            limit: BATCH_ENTRIES_MAX,
            ..ListingQuery::default()
        };
        self.list(volume, &query).0
    }

    /// Returns a page of a volume's objects by id, and whether more follow.
    pub(crate) fn list(
        &self,
        volume: &VolumeName,
        query: &ListingQuery,
    ) -> (Vec<CatalogEntry>, bool) {
        let (table, volume) = (read_lock(&self.table), volume_key(volume));
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        let (prefix, after) = (text(&query.prefix), text(&query.after));
        let start = match after >= prefix {
            true => Bound::Excluded((volume, after)),
            false => Bound::Included((volume, prefix.clone())),
        };
        let mut entries = (table.latest.range((start, Bound::Unbounded)))
            .take_while(|((key, id), _)| *key == volume && id.starts_with(&prefix))
            .filter_map(|(_, position)| table.log.entries().get(*position).copied())
            .filter(|entry| entry.fate != ObjectFate::Deleted);
        let page = entries.by_ref().take(query.limit).collect();
        (page, entries.next().is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletion_outlasts_a_restart_and_a_stale_member() {
        let dir = tempfile::tempdir().unwrap();
        let open = |name| ObjectCatalog::open(dir.path().join(name)).unwrap();
        let copy = |from: &ObjectCatalog, to: &ObjectCatalog| {
            to.merge(from.page_after(FeedCursor::default()).entries)
                .unwrap();
        };
        let volume: VolumeName = "cell".parse().unwrap();
        let query = ListingQuery {
            limit: 10,
            ..ListingQuery::default()
        };
        let lengths = |it: &ObjectCatalog| -> Vec<u64> {
            it.list(&volume, &query)
                .0
                .iter()
                .map(|entry| entry.len)
                .collect()
        };
        let (a, stale) = (open("a"), open("b"));
        for n in [1, 2] {
            a.record(&volume, ([n; 32], n.into()), ObjectFate::Stored)
                .unwrap();
        }
        a.record(&"other".parse().unwrap(), ([3; 32], 3), ObjectFate::Stored)
            .unwrap();
        copy(&a, &stale);
        a.record(&volume, ([1; 32], 1), ObjectFate::Deleted)
            .unwrap();
        let (before_restart, a) = (a.end(), open("a"));
        copy(&stale, &a);
        assert_eq!((lengths(&a), lengths(&stale)), (vec![2], vec![1, 2]));
        stale.merge(a.page_after(before_restart).entries).unwrap();
        assert_eq!(lengths(&stale), [2]);
        stale
            .record(&volume, ([1; 32], 1), ObjectFate::Stored)
            .unwrap();
        copy(&stale, &a);
        assert_eq!(lengths(&a), [1, 2]);
    }
}
