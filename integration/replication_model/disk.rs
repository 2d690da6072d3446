//! An in-memory disk. Packs are durable, but a crash may drop unsynced journal entries. The disk
//! can fail at the n-th operation, roll back to an older image, or be cloned.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use cellfs_base::id::Oid;
use cellfs_commits::chain::CommitStorage;
use cellfs_commits::journal::JournalEntry;
use cellfs_network::replicator::HeadAnnouncement;
use cellfs_storage::git::batch::ObjectBatch;
use cellfs_storage::git::incoming;
use cellfs_storage::git::objects::{GitObject, ObjectError, ObjectKind, ObjectStore};
use cellfs_volume::VolumeResult;
use testkit::SeededRng;

/// Objects shared across the simulated disks, to save memory.
pub(super) type SharedObjectPool = Arc<Mutex<HashMap<Oid, GitObject>>>;

#[derive(Debug, Clone, Default)]
struct SimDiskState {
    packs: HashMap<Oid, GitObject>,
    /// Objects stored only in the journal.
    tail: HashMap<Oid, GitObject>,
    journal: BTreeMap<u64, JournalEntry>,
    last: u64,
    synced: u64,
    /// Signed head announcements. Not synced, as in the daemon.
    announcements: Vec<HeadAnnouncement>,
    /// Number of operations left until the disk fails.
    fails_after: Option<u32>,
    dead: bool,
}

/// A simulated journal and object store.
pub(super) struct SimDisk {
    inner: Mutex<SimDiskState>,
    pool: SharedObjectPool,
    /// Total number of head records written.
    commits: AtomicU64,
}

/// The durable state of a disk.
#[derive(Debug, Clone)]
pub(super) struct SimDiskImage(SimDiskState);

impl SimDisk {
    pub(super) fn new(pool: SharedObjectPool) -> Self {
        Self {
            inner: Mutex::default(),
            pool,
            commits: AtomicU64::new(0),
        }
    }

    pub(super) fn of(image: &SimDiskImage, pool: SharedObjectPool) -> Self {
        Self {
            inner: Mutex::new(image.0.clone()),
            pool,
            commits: AtomicU64::new(0),
        }
    }

    fn lock(&self) -> MutexGuard<'_, SimDiskState> {
        self.inner.lock().expect("no panic under the lock")
    }

    /// Makes the disk fail after `n` further operations.
    pub(super) fn die_at(&self, n: u32) {
        self.lock().fails_after = Some(n);
    }

    pub(super) fn commits(&self) -> u64 {
        self.commits.load(Ordering::Relaxed)
    }

    pub(super) fn is_dead(&self) -> bool {
        self.lock().dead
    }

    /// Returns the state guaranteed to survive a crash.
    pub(super) fn image(&self) -> SimDiskImage {
        let d = self.lock();
        let mut image = SimDiskState {
            packs: d.packs.clone(),
            last: d.last,
            synced: d.synced,
            announcements: d.announcements.clone(),
            ..SimDiskState::default()
        };
        let lasting = d.journal.range(..=d.synced);
        image.journal = lasting.map(|(n, e)| (*n, e.clone())).collect();
        image.restore();
        SimDiskImage(image)
    }

    /// Simulates a power loss, keeping a random prefix of the unsynced entries.
    pub(super) fn crash(&self, rng: &mut SeededRng) {
        let mut d = self.lock();
        let unsynced = d.last.saturating_sub(d.synced);
        let kept = d.synced + rng.below(unsynced + 1);
        d.journal.retain(|n, _| *n <= kept);
        d.synced = kept;
        if rng.permille(500) {
            d.announcements.clear();
        }
        d.restore();
    }

    /// Resets the disk to an earlier image.
    pub(super) fn roll_back(&self, to: &SimDiskImage) {
        *self.lock() = to.0.clone();
    }

    pub(super) fn entries(&self) -> Vec<(u64, JournalEntry)> {
        let d = self.lock();
        d.journal.iter().map(|(n, e)| (*n, e.clone())).collect()
    }

    pub(super) fn announcements(&self) -> Vec<HeadAnnouncement> {
        self.lock().announcements.clone()
    }

    pub(super) fn store_announcements(&self, announcements: &[HeadAnnouncement]) {
        self.lock().announcements = announcements.to_vec();
    }

    /// Returns whether a head would survive a crash now.
    pub(super) fn outlives_a_crash(&self, head: &Oid) -> bool {
        let d = self.lock();
        let mut lasting = d.journal.range(..=d.synced);
        lasting.any(|(_, e)| match e {
            JournalEntry::Committed(c) => c.head == *head,
            JournalEntry::Admitted(id) => id == head,
            _ => false,
        })
    }

    /// Makes everything durable. With a `preamble`, also replaces the journal's entries.
    pub(super) fn flush_held(&self, preamble: Option<Vec<JournalEntry>>) {
        let mut d = self.lock();
        if d.dead {
            return;
        }
        let tail = std::mem::take(&mut d.tail);
        d.packs.extend(tail);
        if let Some(preamble) = preamble {
            d.journal.clear();
            for e in preamble {
                d.last += 1;
                let n = d.last;
                d.journal.insert(n, e);
            }
        }
        d.synced = d.last;
    }

    pub(super) fn needs_flush(&self) -> bool {
        let d = self.lock();
        d.synced < d.last || !d.tail.is_empty()
    }

    fn pooled(&self, objects: Vec<(Oid, GitObject)>) -> Vec<(Oid, GitObject)> {
        let mut pool = self.pool.lock().expect("no panic under the lock");
        let one = |(id, o): (Oid, GitObject)| (id, pool.entry(id).or_insert(o).clone());
        objects.into_iter().map(one).collect()
    }
}

impl SimDiskState {
    /// Moves journal-only objects into packs, like a restart.
    fn restore(&mut self) {
        self.tail.clear();
        self.fails_after = None;
        self.dead = false;
        self.last = self.journal.last_key_value().map_or(0, |(n, _)| *n);
        self.synced = self.last;
        for e in self.journal.values() {
            if let JournalEntry::Objects(pack) = e {
                let came = incoming::parse(pack).expect("we wrote it");
                self.packs.extend(came.into_objects());
            }
        }
    }

    fn used(&mut self) -> VolumeResult<()> {
        if let Some(n) = &mut self.fails_after {
            if *n == 0 {
                self.dead = true;
            }
            *n = n.saturating_sub(1);
        }
        if self.dead {
            return Err(std::io::Error::other("the disk is dead").into());
        }
        Ok(())
    }

    fn append(&mut self, entry: JournalEntry) -> u64 {
        self.last += 1;
        self.journal.insert(self.last, entry);
        self.last
    }
}

impl CommitStorage for SimDisk {
    fn hold(&self, pack: Vec<u8>, objects: ObjectBatch) -> VolumeResult<()> {
        let objects = self.pooled(objects.into_objects());
        let mut d = self.lock();
        d.used()?;
        d.append(JournalEntry::Objects(pack));
        d.tail.extend(objects);
        Ok(())
    }

    fn flush(&self, objects: Vec<(Oid, GitObject)>) -> VolumeResult<()> {
        let objects = self.pooled(objects);
        let mut d = self.lock();
        d.used()?;
        d.packs.extend(objects);
        Ok(())
    }

    fn append(&self, entry: &JournalEntry) -> VolumeResult<u64> {
        let mut d = self.lock();
        d.used()?;
        if matches!(entry, JournalEntry::Committed(_)) {
            self.commits.fetch_add(1, Ordering::Relaxed);
        }
        Ok(d.append(entry.clone()))
    }

    fn last(&self) -> u64 {
        self.lock().last
    }

    fn sync(&self, number: u64) -> VolumeResult<()> {
        let mut d = self.lock();
        d.used()?;
        d.synced = d.synced.max(number);
        Ok(())
    }
}

impl ObjectStore for SimDisk {
    fn find(&self, id: &Oid) -> Result<Option<GitObject>, ObjectError> {
        let d = self.lock();
        Ok(d.tail.get(id).or_else(|| d.packs.get(id)).cloned())
    }

    fn put(&self, _: ObjectKind, _: Vec<u8>) -> Result<Oid, ObjectError> {
        Err(ObjectError::Store {
            at: "a simulated disk",
            why: "objects come by packs".to_owned(),
        })
    }

    fn has(&self, id: &Oid) -> Result<bool, ObjectError> {
        let d = self.lock();
        Ok(d.tail.contains_key(id) || d.packs.contains_key(id))
    }
}
