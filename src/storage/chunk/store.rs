//! On-disk chunk storage, in packs and in containers. A container is a verbatim copy of a whole
//! large file.
//!
//! A large file in active use is stored once, as a container that programs can read directly. The
//! container's chunks are also readable by id. Evicting a container moves the still wanted chunks
//! into packs, unless stored elsewhere.
//!
//! Invariants: data read by id hashes to the id. A damaged chunk is removed and reported once. Data
//! stored before a successful [`ChunkStore::flush`] survives a power loss. The store stays
//! consistent after any error. Clients read a container through [`ChunkStore::read_container`], or
//! directly while [`ChunkStore::is_verified`] holds.
//!
//! Memory: 48 bytes per chunk in a hash table with a load of 1/2 to 7/8, plus 48 bytes per
//! container chunk: about 350 MB per TB. Opening reads only the indexes: 44 bytes per packed chunk
//! and 36 per container chunk.
//!
//! Threads: any. Container I/O and pack reads hold no lock. A pack append holds the table lock
//! during the write. The maintenance lock serializes `flush`, `adopt`, `create_container`, `evict`,
//! `remove` and `reclaim`; `scrub` has a separate lock. Lock order: maintenance, filling, table. The caller
//! must ensure a single process per directory.
//!
//! Descriptors: packs and containers with unflushed data stay open, up to 64. Exceeding the limit
//! triggers a flush. Reads open and close the file.

mod absorb;
mod backup;
mod container;
mod disk;
mod flush;
mod holes;
mod loans;
mod lost_files;
mod maintenance;
mod mend;
mod pack;
pub mod partial;
mod read;
mod salvage;
mod succession;
mod verified;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock};

use container::ChunkContainer;
pub use flush::AdoptOutcome;
pub use maintenance::ContainerEviction;
use pack::{ChunkIndexRecord, ChunkPack};
pub use read::OpenedContainer;
pub use salvage::ChunkSalvager;
pub use verified::CHECK_LIFETIME;

use cellfs_base::descriptors::cache_capacity;
use cellfs_base::durable;
use cellfs_base::io_error::is_disk_full;
use cellfs_base::readable::format_bytes;
use cellfs_base::sync::lock;

use super::{CHUNK_BYTES_MAX, ChunkId, Sha256};

/// Maximum number of files kept open because of unflushed data.
const OPEN_FILES_MAX: usize = 64;

/// Error from the chunk store. The store remains consistent after any error.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ChunkError {
    /// The disk is full.
    #[error("no space left on the disk that holds the chunks")]
    Full,
    /// The live chunks of a pack do not fit on the disk a second time. Holds the missing bytes.
    #[error("rewriting a pack of chunks needs {} more free space on the disk", format_bytes(*.0))]
    CompactionLacksRoom(u64),
    /// An I/O error. Chunks stored since the last flush may be lost; check with
    /// [`ChunkStore::has`].
    #[error("could not {0}")]
    Io(&'static str, #[source] io::Error),
    /// The bytes do not hash to the given id, or have an invalid length.
    #[error("data does not match the hash of chunk {0}")]
    Mismatch(ChunkId),
    /// The stored chunk was corrupt and has been removed.
    #[error("chunk {0} was damaged on disk and was removed")]
    Damaged(ChunkId),
    /// A file or container does not match the chunk list.
    #[error("{0} does not match its manifest")]
    ManifestMismatch(Sha256),
    /// The container or the chunk index does not exist.
    #[error("there is no container {0} with chunk {1}")]
    NoSuchContainer(Sha256, u32),
    /// A required chunk is not in the store.
    #[error("chunk {0} is not stored locally")]
    Missing(ChunkId),
}

fn io_error(what: &'static str) -> impl Fn(io::Error) -> ChunkError {
    move |e| {
        if is_disk_full(&e) {
            ChunkError::Full
        } else {
            ChunkError::Io(what, e)
        }
    }
}

/// The location used for reading a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ChunkLocation {
    Pack { pack: u32, at: u32, len: u32 },
    Container { slot: u32, index: u32 },
}

#[derive(Debug, Default)]
struct ChunkTable {
    chunks: HashMap<ChunkId, ChunkLocation>,
    packs: BTreeMap<u32, ChunkPack>,
    /// The pack receiving new chunks.
    active: Option<u32>,
    /// The next unused pack number. Numbers are not reused.
    next_pack: u32,
    /// Containers by slot number. Slots are not reused while the store is open.
    containers: BTreeMap<u32, ChunkContainer>,
    slots: HashMap<Sha256, u32>,
    next_slot: u32,
    /// The slots of the containers that are or were [lent](loans).
    lent: BTreeSet<u32>,
    /// The latest files whose container another file has [taken over](succession), each with that file.
    successions: VecDeque<(Sha256, Sha256)>,
}

impl ChunkTable {
    /// Returns the slot and the container of a file, even during an eviction.
    fn container_of(&self, sha256: &Sha256) -> Option<(u32, &ChunkContainer)> {
        let slot = *self.slots.get(sha256)?;
        Some((slot, self.containers.get(&slot)?))
    }

    /// Returns whether reads of a chunk use the copy at `location`.
    fn is_at(&self, id: &ChunkId, location: ChunkLocation) -> bool {
        self.chunks.get(id) == Some(&location)
    }

    /// Sets or clears the location of a chunk and updates the packs' live byte counts.
    fn set_location(&mut self, id: ChunkId, to: Option<ChunkLocation>) {
        let from = match to {
            Some(location) => self.chunks.insert(id, location),
            None => self.chunks.remove(&id),
        };
        if let Some((pack, bytes)) = self.frame_at(from) {
            pack.live -= bytes;
        }
        if let Some((pack, bytes)) = self.frame_at(to) {
            pack.live += bytes;
        }
    }

    /// Returns the pack and the size of the frame at a location in a pack.
    fn frame_at(&mut self, location: Option<ChunkLocation>) -> Option<(&mut ChunkPack, u64)> {
        let ChunkLocation::Pack { pack, len, .. } = location? else {
            return None;
        };
        Some((self.packs.get_mut(&pack)?, pack::frame_bytes(len)))
    }

    /// Removes a packed chunk from the table and queues a tombstone. Copies in containers are
    /// untouched.
    fn remove_from_pack(&mut self, id: ChunkId) {
        let Some(ChunkLocation::Pack { pack, at, len }) = self.chunks.get(&id).copied() else {
            return;
        };
        self.set_location(id, None);
        if let Some(p) = self.packs.get_mut(&pack) {
            p.pending.push(ChunkIndexRecord {
                id,
                at,
                len,
                removed: true,
            });
        }
    }

    /// Returns whether a chunk is stored outside any container under eviction.
    fn holds(&self, id: &ChunkId) -> bool {
        match self.chunks.get(id) {
            Some(ChunkLocation::Pack { .. }) => true,
            Some(ChunkLocation::Container { slot, .. }) => {
                self.containers.get(slot).is_some_and(|c| !c.evicting)
            }
            None => false,
        }
    }

    /// Points the chunks in `ids` at copies in containers and removes the found chunks from `ids`.
    /// Scans every container.
    fn relocate_to_containers(&mut self, ids: &mut HashSet<ChunkId>) {
        let mut found = Vec::new();
        for (slot, c) in &self.containers {
            if ids.is_empty() || c.evicting {
                continue;
            }
            for (index, id) in c.present() {
                if ids.remove(&id) {
                    found.push((id, ChunkLocation::Container { slot: *slot, index }));
                }
            }
        }
        for (id, location) in found {
            self.set_location(id, Some(location));
        }
    }

    /// Marks a container chunk as present or absent.
    fn set_present(&mut self, slot: u32, index: u32, is_present: bool) {
        if let Some(c) = self.containers.get_mut(&slot) {
            c.set(index, is_present);
            c.pending.push((index, is_present));
        }
    }

    /// Marks a container chunk as present. Reads use it unless the store has another copy.
    fn mark_filled(&mut self, slot: u32, index: u32, id: ChunkId) {
        self.set_present(slot, index, true);
        if !self.holds(&id) {
            self.set_location(id, Some(ChunkLocation::Container { slot, index }));
        }
    }

    /// Forgets the copies that a failed sync has lost, and falls back to copies in containers.
    fn drop_copies(&mut self, lost: impl IntoIterator<Item = (ChunkId, ChunkLocation)>) {
        let mut ids = HashSet::new();
        for (id, location) in lost {
            if self.is_at(&id, location) {
                self.set_location(id, None);
                ids.insert(id);
            }
        }
        self.relocate_to_containers(&mut ids);
    }

    /// Counts the open packs and containers.
    fn open_files(&self) -> usize {
        let packs = self.packs.values().filter(|p| p.file.is_some()).count();
        let all = self.containers.values();
        packs + all.filter(|c| c.file.is_some()).count()
    }

    /// Returns whether appending `frame` bytes requires opening a pack.
    fn opens_pack(&self, frame: u64, pack_bytes_max: u64) -> bool {
        let active = self.active.and_then(|n| self.packs.get(&n));
        active.is_none_or(|p| p.file.is_none() || p.end + frame > pack_bytes_max)
    }

    fn add_container(&mut self, c: ChunkContainer) -> u32 {
        let slot = self.next_slot;
        self.next_slot += 1;
        self.slots.insert(c.sha256, slot);
        self.lent.extend(c.is_lent.then_some(slot));
        self.containers.insert(slot, c);
        slot
    }

    /// Registers the chunks of a container. For a complete container, also drops the copies in
    /// packs so the file is stored only once.
    fn prefer_container(&mut self, slot: u32) {
        let Some(c) = self.containers.get(&slot).filter(|c| !c.evicting) else {
            return;
        };
        let is_complete = c.is_complete();
        let present: Vec<_> = c.present().collect();
        for (index, id) in present {
            let location = ChunkLocation::Container { slot, index };
            match self.chunks.get(&id) {
                Some(ChunkLocation::Pack { .. }) if is_complete => {
                    self.remove_from_pack(id);
                    self.set_location(id, Some(location));
                }
                Some(_) => {}
                None => self.set_location(id, Some(location)),
            }
        }
    }
}

/// Usage statistics of a chunk store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ChunkStoreStats {
    /// Number of readable chunks.
    pub chunks: u64,
    /// Number of packs.
    pub packs: u64,
    /// Pack bytes in use, including frame headers.
    pub live_bytes: u64,
    /// Pack bytes no longer in use.
    pub dead_bytes: u64,
    /// Containers, complete or not.
    pub containers: u64,
    /// Total size of the chunks present in containers.
    pub container_bytes: u64,
}

/// The chunk store of a volume. See [`crate::chunk::store`].
#[derive(Debug)]
pub struct ChunkStore {
    dir: PathBuf,
    /// The chunks that have begun to arrive.
    pub partial: partial::PartialChunks,
    table: Mutex<ChunkTable>,
    maintenance: Mutex<()>,
    /// Read-locked while a chunk is written into a container.
    filling: RwLock<()>,
    scrub: Mutex<Option<maintenance::ScrubCursor>>,
    damage: AtomicU64,
    block_sums: verified::BlockSumCache,
    pack_bytes_max: u64,
    /// Set while backups link the packs.
    uses_only_packs: AtomicBool,
}

impl ChunkStore {
    /// Opens or creates the store in `dir`.
    ///
    /// # Errors
    /// Fails on I/O errors. Damaged data counts as absent instead of causing an error.
    pub fn open(dir: &Path) -> Result<Self, ChunkError> {
        Self::open_with(
            dir,
            cellfs_base::thresholds::Thresholds::current().chunk_pack_bytes,
        )
    }

    fn open_with(dir: &Path, pack_bytes_max: u64) -> Result<Self, ChunkError> {
        let read = || {
            for sub in ["packs", "containers", "lost"] {
                durable::create_dirs(&dir.join(sub))?;
            }
            read_table(dir, pack_bytes_max)
        };
        let store = Self {
            dir: dir.to_owned(),
            partial: partial::PartialChunks::open(dir.join("partial")),
            table: Mutex::new(read().map_err(io_error("open the chunk store"))?),
            maintenance: Mutex::default(),
            filling: RwLock::default(),
            scrub: Mutex::default(),
            damage: AtomicU64::new(0),
            block_sums: verified::BlockSumCache::default(),
            uses_only_packs: AtomicBool::new(false),
            pack_bytes_max,
        };
        store.restore_returned_containers();
        Ok(store)
    }

    /// Locks the table. Poisoning is ignored because every update step leaves the table consistent.
    fn table(&self) -> MutexGuard<'_, ChunkTable> {
        lock(&self.table)
    }

    fn lock_maintenance(&self) -> MutexGuard<'_, ()> {
        lock(&self.maintenance)
    }

    /// Returns whether a chunk is stored, without verifying the data. The maximum-size zero chunk
    /// is always present.
    #[must_use]
    pub fn has(&self, id: &ChunkId) -> bool {
        read::is_zero_chunk(id) || self.table().holds(id)
    }

    /// Like [`ChunkStore::has`], but false for the zero chunk, which needs no space.
    #[must_use]
    pub fn takes_space(&self, id: &ChunkId) -> bool {
        !read::is_zero_chunk(id) && self.table().holds(id)
    }

    /// Returns the number of damaged chunks detected since opening the store.
    #[must_use]
    pub fn damaged_count(&self) -> u64 {
        self.damage.load(Ordering::Relaxed)
    }

    /// Returns usage statistics.
    #[must_use]
    pub fn stats(&self) -> ChunkStoreStats {
        let t = self.table();
        let live = t.packs.values().map(|p| p.live).sum();
        let all: u64 = t.packs.values().map(|p| p.end).sum();
        ChunkStoreStats {
            chunks: t.chunks.len() as u64,
            packs: t.packs.len() as u64,
            live_bytes: live,
            dead_bytes: all - live,
            containers: t.containers.len() as u64,
            container_bytes: t.containers.values().map(|c| c.bytes).sum(),
        }
    }

    /// Stores a chunk in a pack unless already present. Returns whether the chunk was new.
    ///
    /// A new chunk survives a process crash immediately, and a power loss after
    /// [`ChunkStore::flush`]. A chunk already in a partially filled container needs the flush in
    /// either case.
    ///
    /// # Errors
    /// Fails on I/O errors or if `bytes` does not match `id`.
    pub fn put(&self, id: &ChunkId, bytes: &[u8]) -> Result<bool, ChunkError> {
        let fits = (1..=CHUNK_BYTES_MAX as usize).contains(&bytes.len());
        if self.has(id) {
            return Ok(false);
        }
        if !fits || ChunkId::of(bytes) != *id {
            return Err(ChunkError::Mismatch(*id));
        }

        let frame = pack::FRAME_HEADER_BYTES + bytes.len() as u64;
        let mut t = self.table();
        if t.opens_pack(frame, self.pack_bytes_max)
            && t.open_files() >= cache_capacity(OPEN_FILES_MAX)
        {
            drop(t);
            self.flush()?;
            t = self.table();
        }

        // A concurrent call may have stored the chunk while the table was unlocked.
        if t.holds(id) {
            return Ok(false);
        }
        self.append(&mut t, id, bytes)?;
        Ok(true)
    }

    /// Appends verified bytes to the active pack and updates the chunk's location.
    fn append(&self, t: &mut ChunkTable, id: &ChunkId, bytes: &[u8]) -> Result<(), ChunkError> {
        let len = u32::try_from(bytes.len()).map_err(|_| ChunkError::Mismatch(*id))?;
        let frame = pack::frame_bytes(len);
        let has_space = |p: &ChunkPack| p.end + frame <= self.pack_bytes_max;
        let active = t.active.filter(|n| t.packs.get(n).is_some_and(has_space));
        let n = match active {
            Some(n) => n,
            None => {
                let n = t.next_pack;
                let made = pack::create(&self.dir, n).map_err(io_error("create a chunk pack"))?;
                t.next_pack += 1;
                t.packs.insert(n, made);
                n
            }
        };
        t.active = Some(n);
        let path = pack::pack_path(&self.dir, n);
        let p = t.packs.entry(n).or_default();
        let write = || -> io::Result<Arc<File>> {
            let file = match &p.file {
                Some(file) => file.clone(),
                None => Arc::new(disk::open(&path)?),
            };
            let head = pack::encode_frame_header(id, len);
            let done = disk::write(&path, &file, bytes, p.end + pack::FRAME_HEADER_BYTES)
                .and_then(|()| disk::write(&path, &file, &head, p.end));
            if done.is_err() {
                // If truncation fails too, the next frame overwrites the partial frame.
                let _cleanup = disk::set_len(&path, &file, p.end);
            }
            done.map(|()| file)
        };
        let file = write().map_err(io_error("write a chunk"))?;
        let at = u32::try_from(p.end).expect("a pack offset fits in u32");
        p.file = Some(file);
        p.pending.push(ChunkIndexRecord {
            id: *id,
            at,
            len,
            removed: false,
        });
        p.end += frame;
        t.set_location(*id, Some(ChunkLocation::Pack { pack: n, at, len }));
        Ok(())
    }

    /// Reads and verifies a chunk. Returns `None` if the chunk is absent.
    ///
    /// # Errors
    /// Fails on I/O errors or if the chunk is damaged.
    pub fn read(&self, id: &ChunkId) -> Result<Option<Vec<u8>>, ChunkError> {
        if read::is_zero_chunk(id) {
            return Ok(Some(vec![0; CHUNK_BYTES_MAX as usize]));
        }
        loop {
            let Some((location, read)) = self.read_unverified(id) else {
                return Ok(None);
            };
            match read {
                Ok(bytes) if ChunkId::of(&bytes) == *id => return Ok(Some(bytes)),
                // Maintenance moves chunks before it deletes files, so retry after a move.
                _ if !self.table().is_at(id, location) => {}
                Err(e) if !is_damage(&e) => return Err(io_error("read a chunk")(e)),
                _ => {
                    self.discard_damaged(id, location);
                    self.record_damage();
                    return Err(ChunkError::Damaged(*id));
                }
            }
        }
    }

    /// Returns the location and the unverified bytes of a chunk.
    fn read_unverified(&self, id: &ChunkId) -> Option<(ChunkLocation, io::Result<Vec<u8>>)> {
        let t = self.table();
        let location = *t.chunks.get(id)?;
        Some(match location {
            ChunkLocation::Pack { pack, at, len } => {
                drop(t);
                (location, pack::read(&self.dir, pack, at, len))
            }
            ChunkLocation::Container { slot, index } => {
                let c = t.containers.get(&slot)?;
                let (chunk, at) = *c.chunks.get(index as usize)?;
                let sha256 = c.sha256;
                drop(t);
                (location, container::read(&self.dir, &sha256, at, chunk.len))
            }
        })
    }

    /// Makes the removal of damaged chunks durable. After a restart they would otherwise count as
    /// intact. The cause may be a lost file, into which no chunk could be fetched again.
    fn record_damage(&self) {
        if let Err(error) = self.mend_lost_files().and_then(|()| self.flush()) {
            tracing::warn!(%error, "cannot record that chunks are damaged");
        }
    }

    /// Drops a damaged copy of a chunk and falls back to a copy in a container, if any.
    fn discard_damaged(&self, id: &ChunkId, location: ChunkLocation) {
        tracing::error!(chunk = %id, ?location, "damaged on disk");
        self.damage.fetch_add(1, Ordering::Relaxed);
        let mut t = self.table();
        if let ChunkLocation::Container { slot, index } = location {
            match t.containers.get_mut(&slot) {
                // A durable mark would tell a recovery that the writer has changed the chunk.
                Some(container) if container.is_lent => container.set(index, false),
                _ => t.set_present(slot, index, false),
            }
        }
        if !t.is_at(id, location) {
            return;
        }
        t.remove_from_pack(*id);
        t.set_location(*id, None);
        t.relocate_to_containers(&mut HashSet::from([*id]));
    }
}

/// Returns whether a read error indicates missing data rather than a disk failure.
fn is_damage(e: &io::Error) -> bool {
    matches!(
        e.kind(),
        io::ErrorKind::UnexpectedEof | io::ErrorKind::NotFound
    )
}

fn read_table(dir: &Path, pack_bytes_max: u64) -> io::Result<ChunkTable> {
    let mut t = ChunkTable::default();
    for n in pack::list_packs(dir)? {
        let Some((p, records)) = pack::open(dir, n)? else {
            tracing::error!(pack = n, "invalid chunk pack; moving it to lost/");
            disk::move_to_lost(dir, &pack::pack_path(dir, n))?;
            disk::remove(&pack::index_path(dir, n))?;
            continue;
        };
        t.next_pack = n + 1;
        t.active = (p.end < pack_bytes_max).then_some(n);
        t.packs.insert(n, p);
        for r in records {
            let location = r.location(n);
            // The latest record wins: the chunk may have been moved, or stored again after damage.
            if !r.removed {
                t.set_location(r.id, Some(location));
            } else if t.is_at(&r.id, location) {
                t.set_location(r.id, None);
            }
        }
    }

    let containers = container::open_all(dir)?;
    // A killed process may also have left directory entries unsynced.
    for sub in ["packs", "containers"] {
        disk::sync_dir(&dir.join(sub))?;
    }
    for c in containers {
        let slot = t.add_container(c);
        t.prefer_container(slot);
    }
    Ok(t)
}

#[cfg(test)]
mod tests;
