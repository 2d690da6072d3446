//! The catalog of objects: which ids were added to a volume, and which were deleted.
//!
//! For each id the latest entry wins. A deletion stays as an entry, so an absent node cannot bring
//! the object back. Members copy each other's entries in the order of arrival (`super::spread`).
//!
//! The entries stay in the file. Memory has only an `index`.
//!
//! Invariant: an entry is durable before any lookup returns the entry. Threads: any that may block.
//!
//! The file `objects` holds `cellfsO1`, then 69-byte records: 16 bytes of the BLAKE3 of the volume's
//! name, the SHA-256, the length and the time (u64, little-endian), the fate, and a CRC-32.
//! In a deletion, the upper 20 bits of the length stand for the deleting node.

mod entry;
mod index;
mod void_deletions;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Mutex, OnceLock, RwLock};

use cellfs_base::cid::Cid;
use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::listing::ListingQuery;
use cellfs_base::record_file::{RecordFile, read_records};
use cellfs_base::sync::{lock, read_lock, write_lock};
use cellfs_base::{clock, format};
use cellfs_network::feed::{FeedCursor, FeedPage};

pub use self::entry::{CatalogEntry, ObjectFate};
use self::entry::{RECORD_BYTES, RemoverTag, VolumeKey, volume_key};
use self::index::{CatalogIndex, CatalogSlot, POSITIONS_MAX, first_key_from, key_of};
pub(crate) use self::void_deletions::VoidDeletions;
use self::void_deletions::{select_latest, undo_deletion};

const MAGIC: &[u8; 8] = b"cellfsO1";
const _: () = assert!(MAGIC[7] == b'0' + format::OBJECTS);
/// The most entries in a page for a member.
const PAGE_ENTRIES_MAX: usize = 8192;
/// The most entries in a batch, which also fit one line of the control socket.
const BATCH_ENTRIES_MAX: usize = 2048;
/// The most ids in the catalog, including deleted ids.
const IDS_MAX: usize = 10_000_000;

/// An entry, and its place in the index.
type IndexedEntry = (CatalogSlot, CatalogEntry);

#[derive(Debug, Default)]
struct CatalogTable {
    volumes: BTreeMap<VolumeKey, CatalogIndex>,
    /// The records in the file, including replaced ones. They are the feed.
    records: usize,
    /// The time of each node's latest deletion.
    last_deletions: BTreeMap<RemoverTag, u64>,
}

impl CatalogTable {
    fn note_deletion(&mut self, entry: &CatalogEntry) {
        if let Some(remover) = entry.remover {
            let last_ms = self.last_deletions.entry(remover).or_default();
            *last_ms = entry.time_ms.max(*last_ms);
        }
    }
}

/// A page of a volume's objects, ordered by id.
#[derive(Debug, Default, PartialEq)]
pub struct CatalogListing {
    /// The entries of this page.
    pub entries: Vec<CatalogEntry>,
    /// Whether another page follows.
    pub has_more: bool,
}

/// See the module documentation.
#[derive(Debug)]
pub struct ObjectCatalog {
    /// Held for the whole of a change, before `table`.
    file: Mutex<RecordFile<RECORD_BYTES>>,
    path: PathBuf,
    /// Opened by the first read. From its first record on, the file is never replaced.
    reader: OnceLock<File>,
    run: u64,
    table: RwLock<CatalogTable>,
}

impl ObjectCatalog {
    pub(crate) fn open(path: PathBuf) -> io::Result<Self> {
        let run = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
        let mut found = BTreeMap::<VolumeKey, (Vec<CatalogSlot>, u128)>::new();
        let mut position = 0;
        let mut table = CatalogTable::default();
        let file =
            RecordFile::open_and_repair(path.clone(), *MAGIC, "the list of objects", |record| {
                let entry = CatalogEntry::decode(record).filter(|_| position < POSITIONS_MAX)?;
                let (slots, bytes) = found.entry(entry.volume).or_default();
                slots.push(entry.slot_at(position));
                *bytes += entry.live_bytes();
                table.note_deletion(&entry);
                position += 1;
                Some(())
            })?;
        table.records = usize::try_from(position).map_err(io::Error::other)?;
        let file = Mutex::new(file);
        let reader = OnceLock::new();
        let catalog = Self {
            file,
            path,
            reader,
            run,
            table: RwLock::default(),
        };
        for (volume, (slots, bytes)) in found {
            table
                .volumes
                .insert(volume, catalog.build_index(slots, bytes)?);
        }
        *write_lock(&catalog.table) = table;
        Ok(catalog)
    }

    /// Leaves out the replaced ones among the records of a volume, whose lengths add up to `bytes`.
    fn build_index(
        &self,
        mut slots: Vec<CatalogSlot>,
        mut bytes: u128,
    ) -> io::Result<CatalogIndex> {
        slots.sort_unstable();
        let mut replaced = Vec::new();
        for alike in slots
            .chunk_by(|a, b| a.key() == b.key())
            .filter(|group| group.len() > 1)
        {
            let mut latest = BTreeMap::<[u8; 32], IndexedEntry>::new();
            for slot in alike {
                let mut loser = (*slot, self.read_slot(*slot)?);
                let Some(known) = latest.get_mut(&loser.1.sha256) else {
                    latest.insert(loser.1.sha256, loser);
                    continue;
                };
                if !known.1.supersedes_or_equals(&loser.1) {
                    std::mem::swap(known, &mut loser);
                }
                bytes -= loser.1.live_bytes();
                replaced.push(loser.0);
            }
        }
        replaced.sort_unstable();
        slots.retain(|slot| replaced.binary_search(slot).is_err());
        Ok(CatalogIndex {
            slots: slots.into_iter().collect(),
            bytes,
        })
    }

    fn read(&self, position: u64, count: usize) -> io::Result<Vec<CatalogEntry>> {
        let read = || {
            let file = match self.reader.get() {
                Some(file) => file,
                None => File::open(&self.path).map(|file| self.reader.get_or_init(|| file))?,
            };
            let entries = read_records(file, position, count)?
                .iter()
                .map(CatalogEntry::decode)
                .collect::<Option<_>>();
            entries.ok_or_else(|| io::Error::other("a record is invalid"))
        };
        match count {
            0 => Ok(Vec::new()),
            _ => read().map_err(|error: io::Error| {
                io::Error::other(format!("cannot read {}: {error}", self.path.display()))
            }),
        }
    }

    fn read_slot(&self, slot: CatalogSlot) -> io::Result<CatalogEntry> {
        self.read(slot.position(), 1)?
            .pop()
            .ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }

    fn find(&self, volume: &VolumeKey, sha256: &[u8; 32]) -> io::Result<Option<IndexedEntry>> {
        let key = key_of(sha256);
        let table = read_lock(&self.table);
        let later = table
            .volumes
            .get(volume)
            .into_iter()
            .flat_map(|index| index.slots_from(key));
        for slot in later.take_while(|slot| slot.key() == key) {
            let entry = self.read_slot(slot)?;
            if entry.sha256 == *sha256 {
                return Ok(Some((slot, entry)));
            }
        }
        Ok(None)
    }

    /// Returns the latest entry of an object, which may be its deletion.
    pub fn entry(
        &self,
        volume: &VolumeName,
        sha256: &[u8; 32],
    ) -> io::Result<Option<CatalogEntry>> {
        Ok(self
            .find(&volume_key(volume), sha256)?
            .map(|(_, entry)| entry))
    }

    /// Returns the total length of a volume's objects. Reads nothing from the disk.
    pub(crate) fn total_bytes(&self, volume: &VolumeName) -> u64 {
        let bytes = read_lock(&self.table)
            .volumes
            .get(&volume_key(volume))
            .map_or(0, |index| index.bytes);
        u64::try_from(bytes).unwrap_or(u64::MAX)
    }

    /// Returns whether the catalog has an object of the volume.
    pub fn has_objects(&self, volume: &VolumeName) -> bool {
        let table = read_lock(&self.table);
        table
            .volumes
            .get(&volume_key(volume))
            .is_some_and(|index| index.slots.iter().any(|slot| !slot.is_deleted()))
    }

    /// Returns the time of the latest known deletion by a node, or 0.
    pub fn last_deletion_ms(&self, node: NodeId) -> u64 {
        let table = read_lock(&self.table);
        table
            .last_deletions
            .get(&RemoverTag::of(node))
            .copied()
            .unwrap_or(0)
    }

    /// Records a change made on this node. The change outranks every entry known here. A deletion names `author`, and is
    /// later than the author's other deletions, whatever the clock says.
    pub(crate) fn record(
        &self,
        volume: &VolumeName,
        sha256: [u8; 32],
        len: u64,
        fate: ObjectFate,
        author: Option<NodeId>,
    ) -> io::Result<CatalogEntry> {
        let mut file = lock(&self.file);
        let known_ms = self
            .entry(volume, &sha256)?
            .map_or(0, |entry| entry.time_ms);
        let remover = author.filter(|_| fate == ObjectFate::Deleted);
        let earlier_ms = known_ms.max(remover.map_or(0, |node| self.last_deletion_ms(node)));

        let entry = CatalogEntry {
            volume: volume_key(volume),
            sha256,
            len,
            time_ms: clock::now_ms().max(earlier_ms.saturating_add(1)),
            fate,
            remover: remover.map(RemoverTag::of),
        };
        self.append(&mut file, vec![entry])?;
        Ok(entry)
    }

    /// Adds those of a member's entries that are newer than the known ones. A void deletion removes no object.
    pub(crate) fn merge(&self, entries: Vec<CatalogEntry>, void: &VoidDeletions) -> io::Result<()> {
        let mut file = lock(&self.file);
        let (mut void_deletions, valid) = entries
            .into_iter()
            .partition::<Vec<_>, _>(|entry| void.contains(entry));

        // This node may have stored a deletion before it heard of the revocation.
        let mut answers = Vec::new();
        if self.has_void_deletions(void) {
            for entry in select_latest(&valid) {
                let known = self.find(&entry.volume, &entry.sha256)?;
                let deletion = known.filter(|(_, known)| void.contains(known));
                answers.extend(deletion.and_then(|(_, deletion)| undo_deletion(&deletion, entry)));
            }
        }
        answers.extend(valid);
        self.append(&mut file, answers)?;

        for entry in &mut void_deletions {
            // Without the object, this node stores the deletion and passes it on to a member that has the object.
            if let Some((_, known)) = self.find(&entry.volume, &entry.sha256)?
                && known.fate != ObjectFate::Deleted
            {
                *entry = undo_deletion(entry, &known).unwrap_or(known);
            }
        }
        self.append(&mut file, void_deletions)
    }

    /// Returns whether the file has a deletion that is void.
    pub(crate) fn has_void_deletions(&self, void: &VoidDeletions) -> bool {
        let table = read_lock(&self.table);
        table
            .last_deletions
            .iter()
            .any(|(remover, time_ms)| void.is_void(*remover, *time_ms))
    }

    fn append(
        &self,
        file: &mut RecordFile<RECORD_BYTES>,
        entries: Vec<CatalogEntry>,
    ) -> io::Result<()> {
        // Each id with its new entry, and with the entry that this replaces.
        let mut news = BTreeMap::<_, (CatalogEntry, Option<IndexedEntry>)>::new();
        for entry in entries {
            let known = self.find(&entry.volume, &entry.sha256)?;
            if known.is_none_or(|(_, known)| !known.supersedes_or_equals(&entry)) {
                let (latest, _) = news
                    .entry((entry.volume, entry.sha256))
                    .or_insert((entry, known));
                if entry.supersedes_or_equals(latest) {
                    *latest = entry;
                }
            }
        }
        if news.is_empty() {
            return Ok(());
        }

        let ids: usize = read_lock(&self.table)
            .volumes
            .values()
            .map(|index| index.slots.len())
            .sum();
        let first = file.records();
        let new_ids = news
            .values()
            .filter(|(_, replaced)| replaced.is_none())
            .count();
        if ids + new_ids > IDS_MAX || first + news.len() as u64 > POSITIONS_MAX {
            return Err(io::Error::other(format!(
                "the cell has reached the limit of {IDS_MAX} objects"
            )));
        }
        file.append(&Vec::from_iter(
            news.values().map(|(entry, _)| entry.encode()),
        ))?;
        let mut table = write_lock(&self.table);
        table.records += news.len();
        for (position, (entry, replaced)) in (first..).zip(news.into_values()) {
            let index = table.volumes.entry(entry.volume).or_default();
            if let Some((slot, old)) = replaced {
                index.slots.remove(&slot);
                index.bytes -= old.live_bytes();
            }
            index.slots.insert(entry.slot_at(position));
            index.bytes += entry.live_bytes();
            table.note_deletion(&entry);
        }
        Ok(())
    }

    /// Returns the position after the last entry.
    pub fn end(&self) -> FeedCursor {
        FeedCursor::new(self.run, read_lock(&self.table).records)
    }

    /// Returns where the page after a cursor ends. A cursor of another run starts at the beginning.
    pub fn end_of_page(&self, cursor: FeedCursor) -> FeedCursor {
        let end = cursor
            .position_in(self.run)
            .saturating_add(PAGE_ENTRIES_MAX);
        FeedCursor::new(self.run, end.min(read_lock(&self.table).records))
    }

    /// Returns the entries from a cursor to its [`Self::end_of_page`].
    pub fn read_page(&self, page: Range<FeedCursor>) -> io::Result<Vec<CatalogEntry>> {
        let [start, end] = [page.start, page.end].map(|cursor| cursor.position_in(self.run));
        self.read(start as u64, end.saturating_sub(start))
    }

    /// Returns the entries after a cursor.
    pub fn page_after(&self, cursor: FeedCursor) -> io::Result<FeedPage<CatalogEntry>> {
        let next = self.end_of_page(cursor);
        Ok(FeedPage {
            entries: self.read_page(cursor..next)?,
            next,
            has_more: next != self.end(),
        })
    }

    /// Returns the next objects of a volume by id. The batch is empty after the last object.
    pub fn batch_after(
        &self,
        volume: &VolumeName,
        after: Option<[u8; 32]>,
    ) -> io::Result<Vec<CatalogEntry>> {
        let after = after.map(|sha256| Cid::File(sha256).to_string().into_bytes());
        let query = ListingQuery {
            after: after.unwrap_or_default(),
            limit: BATCH_ENTRIES_MAX,
            ..ListingQuery::default()
        };
        Ok(self.list(volume, &query)?.entries)
    }

    /// Returns a page of a volume's objects by id, and whether more follow.
    pub fn list(&self, volume: &VolumeName, query: &ListingQuery) -> io::Result<CatalogListing> {
        let table = read_lock(&self.table);
        let mut page = BTreeMap::new();
        let Some(index) = table.volumes.get(&volume_key(volume)) else {
            return Ok(CatalogListing::default());
        };
        let start = first_key_from(std::cmp::max(&query.prefix, &query.after));
        let mut last_key = None;
        let mut is_past_prefix = false;
        for slot in index.slots_from(start).filter(|slot| !slot.is_deleted()) {
            // Ids with one key come in any order, so the page can end only between two keys.
            if last_key.replace(slot.key()) != Some(slot.key())
                && (is_past_prefix || page.len() > query.limit)
            {
                break;
            }
            let entry = self.read_slot(slot)?;
            let id = Cid::File(entry.sha256).to_string().into_bytes();
            if !id.starts_with(&query.prefix) {
                is_past_prefix |= id > query.prefix;
            } else if id > query.after {
                page.insert(id, entry);
            }
        }
        let has_more = page.len() > query.limit;
        let entries = page.into_values().take(query.limit).collect();
        Ok(CatalogListing { entries, has_more })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_with_a_common_start_are_found_listed_and_counted() {
        let dir = tempfile::tempdir().unwrap();
        let mut random = fastrand::Rng::with_seed(1);
        let volume = "cell".parse().unwrap();
        let open = || ObjectCatalog::open(dir.path().join("objects")).unwrap();
        let mut catalog = open();
        let mut model = BTreeMap::<String, CatalogEntry>::new();
        for round in 0..40 {
            let draw = |_| {
                let mut sha256 = [random.u8(..4) << 6; 32];
                sha256[6] = random.u8(..16) << 4;
                let fate = [ObjectFate::Replicated, ObjectFate::Deleted][random.usize(..2)];
                CatalogEntry {
                    volume: volume_key(&volume),
                    sha256,
                    len: random.u64(..100),
                    time_ms: random.u64(..=round),
                    fate,
                    remover: None,
                }
            };
            let entries = Vec::from_iter((0..10).map(draw));
            for entry in &entries {
                let known = model
                    .entry(Cid::File(entry.sha256).to_string())
                    .or_insert(*entry);
                if entry.supersedes_or_equals(known) {
                    *known = *entry;
                }
            }
            catalog.merge(entries, &VoidDeletions::default()).unwrap();
            if round % 3 == 0 {
                catalog = open();
            }
            for entry in model.values() {
                assert_eq!(catalog.entry(&volume, &entry.sha256).unwrap(), Some(*entry));
            }
            assert_eq!(
                u128::from(catalog.total_bytes(&volume)),
                model.values().map(CatalogEntry::live_bytes).sum::<u128>()
            );
            let mut start = || {
                model.keys().nth(random.usize(..model.len())).unwrap()[..random.usize(..20)]
                    .to_owned()
            };
            let prefix = start();
            let after = start();
            let live = model.iter().filter(|(id, entry)| {
                id.starts_with(&prefix) && **id > after && entry.fate != ObjectFate::Deleted
            });
            let live = Vec::from_iter(live.map(|entry| *entry.1));
            let query = ListingQuery {
                prefix: prefix.into(),
                after: after.into(),
                limit: 3,
                ..ListingQuery::default()
            };
            assert_eq!(
                catalog.list(&volume, &query).unwrap(),
                CatalogListing {
                    entries: live.iter().take(3).copied().collect(),
                    has_more: live.len() > 3
                }
            );
        }
    }

    #[test]
    fn a_record_that_rots_is_an_error_and_no_absence() {
        let dir = tempfile::tempdir().unwrap();
        let volume = "cell".parse().unwrap();
        let path = dir.path().join("objects");
        let catalog = ObjectCatalog::open(path.clone()).unwrap();
        catalog
            .record(&volume, [1; 32], 1, ObjectFate::Replicated, None)
            .unwrap();
        std::fs::write(path, [0; 100]).unwrap();
        assert!(catalog.entry(&volume, &[1; 32]).is_err());
    }

    #[test]
    fn deletion_outlasts_a_restart_and_a_stale_member() {
        let dir = tempfile::tempdir().unwrap();
        let open = |name| ObjectCatalog::open(dir.path().join(name)).unwrap();
        let copy = |from: &ObjectCatalog, to: &ObjectCatalog| {
            to.merge(
                from.page_after(FeedCursor::default()).unwrap().entries,
                &VoidDeletions::default(),
            )
            .unwrap();
        };
        let volume: VolumeName = "cell".parse().unwrap();
        let query = ListingQuery {
            limit: 10,
            ..ListingQuery::default()
        };
        let lengths = |catalog: &ObjectCatalog| -> Vec<u64> {
            catalog
                .list(&volume, &query)
                .unwrap()
                .entries
                .iter()
                .map(|entry| entry.len)
                .collect()
        };
        let a = open("a");
        let stale = open("b");
        for n in [1, 2] {
            a.record(&volume, [n; 32], n.into(), ObjectFate::Stored, None)
                .unwrap();
        }
        a.record(
            &"other".parse().unwrap(),
            [3; 32],
            3,
            ObjectFate::Stored,
            None,
        )
        .unwrap();
        copy(&a, &stale);
        a.record(&volume, [1; 32], 1, ObjectFate::Deleted, None)
            .unwrap();
        let before_restart = a.end();
        let a = open("a");
        copy(&stale, &a);
        assert_eq!((lengths(&a), lengths(&stale)), (vec![2], vec![1, 2]));
        stale
            .merge(
                a.page_after(before_restart).unwrap().entries,
                &VoidDeletions::default(),
            )
            .unwrap();
        assert_eq!(lengths(&stale), [2]);
        stale
            .record(&volume, [1; 32], 1, ObjectFate::Stored, None)
            .unwrap();
        copy(&stale, &a);
        assert_eq!(lengths(&a), [1, 2]);
    }
}
