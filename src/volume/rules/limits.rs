//! Enforces a volume's quota and protection on this node's own changes. Commits of other nodes always merge.
//!
//! A change in a folder is checked under the lock of the inode table, before the change reaches the journal. A client's
//! commit is checked on the worker. `usage` counts the bytes, and `protection` has the other rules.
//!
//! Lock order: `counted`, the inode table, `meter`. Threads: any that may block.

mod protection;
mod usage;

use std::sync::{Arc, Mutex, OnceLock};

use cellfs_base::sync::lock;
use cellfs_base::volume_limits::{LimitRefusal, VolumeLimits};
use cellfs_commits::chain::PreparedCommit;
use cellfs_commits::store::VolumeStore;
use cellfs_commits::view::View;
use cellfs_commits::writer::CommitWriter;
use cellfs_storage::git::objects::MemoryStore;

use self::usage::{CountedView, QuotaMeter};
use crate::inodes::inode::InodeNumber;
use crate::inodes::shared_table::SharedInodeTable;
use crate::{PartHandles, VolumeError, VolumeResult, WorkerQueue};

/// Gives a volume the facts that only the node knows. The methods run under locks, and must not block.
pub trait LimitSource: Send + Sync {
    /// Returns the limits of this moment.
    fn limits(&self) -> VolumeLimits;

    /// Returns the total length of the volume's objects.
    fn object_bytes(&self) -> u64;
}

/// Keeps room free for some content until the content counts by itself.
#[derive(Debug)]
pub struct QuotaReservation(Arc<Mutex<QuotaMeter>>, u64);

impl QuotaReservation {
    /// Returns the room that is kept free.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.1
    }

    /// Takes over the room of another reservation in the same volume.
    pub fn absorb(&mut self, mut other: Self) {
        self.1 += std::mem::take(&mut other.1);
    }
}

impl Drop for QuotaReservation {
    fn drop(&mut self) {
        if self.1 > 0 {
            lock(&self.0).release(self.1);
        }
    }
}

/// The limits of a volume, and its count of bytes.
pub struct LimitEnforcer {
    store: Arc<VolumeStore>,
    table: Arc<SharedInodeTable>,
    worker: Arc<WorkerQueue>,
    source: OnceLock<Box<dyn LimitSource>>,
    counted: Mutex<Option<CountedView>>,
    meter: Arc<Mutex<QuotaMeter>>,
}

impl std::fmt::Debug for LimitEnforcer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LimitEnforcer").finish_non_exhaustive()
    }
}

/// The quota of a volume and its unused part.
#[derive(Clone, Copy, Debug)]
pub struct QuotaRoom {
    /// The quota in bytes.
    pub quota: u64,
    /// The bytes that still fit.
    pub free: u64,
}

impl LimitEnforcer {
    pub(crate) fn new(handles: PartHandles) -> Self {
        Self {
            store: handles.store,
            table: handles.table,
            worker: handles.worker,
            source: OnceLock::new(),
            counted: Mutex::default(),
            meter: Arc::default(),
        }
    }

    /// Sets where the limits come from. Only the first call has an effect.
    pub fn set_source(&self, source: Box<dyn LimitSource>) {
        self.source.get_or_init(|| source);
    }

    /// Returns the limits of this moment.
    #[must_use]
    pub fn current(&self) -> VolumeLimits {
        self.source
            .get()
            .map(|source| source.limits())
            .unwrap_or_default()
    }

    fn object_bytes(&self) -> u64 {
        self.source.get().map_or(0, |source| source.object_bytes())
    }

    /// Returns the bytes that count for the quota, including uncommitted writes.
    ///
    /// # Errors
    /// Fails if the view cannot be read.
    pub fn count_usage(&self) -> VolumeResult<u64> {
        usage::recount(self)?;
        let objects = self.object_bytes();
        Ok(lock(&self.meter).used(objects))
    }

    /// Returns the quota and the bytes that still fit, if there is a quota.
    ///
    /// # Errors
    /// See [`Self::count_usage`].
    pub fn measure_room(&self) -> VolumeResult<Option<QuotaRoom>> {
        let measure = |quota: u64| {
            let free = quota.saturating_sub(self.count_usage()?);
            Ok(QuotaRoom { quota, free })
        };
        self.current().quota.map(measure).transpose()
    }

    /// Notes that the view has changed by more than the charged bytes.
    pub(crate) fn note_foreign_change(&self) {
        lock(&self.meter).is_stale = true;
    }

    /// Counts the growth of a file in a folder. The caller holds the table's lock, within [`Self::with_room`].
    pub(crate) fn charge(
        &self,
        ino: InodeNumber,
        growth: impl FnOnce() -> u64,
    ) -> Result<(), LimitRefusal> {
        let quota = self.current().quota;
        let (bytes, objects) = quota.map_or((0, 0), |_| (growth(), self.object_bytes()));
        lock(&self.meter).charge(ino, bytes, quota, objects)
    }

    /// Notes a truncation, so that saving a file that is no longer than before works in a full volume.
    pub(crate) fn credit(&self, ino: InodeNumber, bytes: u64) {
        if bytes > 0 && self.current().quota.is_some() {
            lock(&self.meter).credit(ino, bytes);
        }
    }

    /// Like [`Self::charge`], but only checks.
    pub(crate) fn require_room(&self, bytes: u64) -> Result<(), LimitRefusal> {
        let quota = self.current().quota;
        let objects = self.object_bytes();
        lock(&self.meter).check(bytes, quota, objects)
    }

    /// Runs an operation that needs room. Charges err on the high side, so a refusal is checked by an
    /// exact count, which includes the latest deletions. Not for the worker.
    pub(crate) fn with_room<T>(&self, operation: impl Fn() -> VolumeResult<T>) -> VolumeResult<T> {
        if self.current().quota.is_some() && lock(&self.meter).is_stale {
            usage::recount(self)?;
        }
        match operation() {
            Err(VolumeError::Limit(LimitRefusal::OverQuota(_))) => {
                let _the_count_is_only_higher_without =
                    self.worker.run(|worker| worker.commit_removals());
                usage::recount(self)?;
                operation()
            }
            done => done,
        }
    }

    fn try_reserve(&self, bytes: u64) -> VolumeResult<QuotaReservation> {
        let quota = self.current().quota;
        let objects = self.object_bytes();
        lock(&self.meter).reserve(bytes, quota, objects)?;
        Ok(QuotaReservation(self.meter.clone(), bytes))
    }

    /// Sets room aside for content that does not come through a folder. Not for the worker.
    ///
    /// # Errors
    /// Fails if the content does not fit.
    pub fn reserve(&self, bytes: u64) -> VolumeResult<QuotaReservation> {
        self.with_room(|| self.try_reserve(bytes))
    }

    /// Like [`Self::reserve`], for content that is on the disk already, even if it does not fit.
    #[must_use]
    pub fn reserve_anyway(&self, bytes: u64) -> QuotaReservation {
        let is_reserved = lock(&self.meter).reserve(bytes, None, 0).is_ok();
        debug_assert!(is_reserved, "everything fits without a quota");
        QuotaReservation(self.meter.clone(), bytes)
    }

    /// Fails for a protected volume. `name` says what would be deleted or changed.
    ///
    /// # Errors
    /// See above.
    pub fn require_unprotected(&self, name: impl ToString) -> Result<(), LimitRefusal> {
        if self.current().is_protected {
            Err(LimitRefusal::Protected(name.to_string()))
        } else {
            Ok(())
        }
    }

    /// Refuses a client's commit that breaks a limit. The result must live until the commit is in the view.
    pub(crate) fn check_commit(
        &self,
        base: &View,
        stage: &MemoryStore,
        new: &PreparedCommit,
    ) -> VolumeResult<QuotaReservation> {
        let limits = self.current();
        let states = [&base.state, &new.state];
        let src = self.store.source_of(stage);
        if limits.is_protected {
            protection::check_states(&self.store, src, states)?;
        }
        let mut growth = 0;
        if limits.quota.is_some() {
            growth = usage::measure_growth(&self.store, src, states.map(|state| state.ids))?.max(0);
            usage::recount(self)?;
        }
        self.try_reserve(u64::try_from(growth).unwrap_or(u64::MAX))
    }
}
