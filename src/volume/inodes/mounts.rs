//! The mounts of a volume: what their kernels must forget, and which closes they have yet to report.
//!
//! Invariant: a restart in place loses no invalidation, because the kernel would keep the outdated entry for ever.
//! Threads: any, without the lock of the inode table.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, RwLock, Weak};
use std::time::{Duration, Instant};

use cellfs_base::path::VolumePath;
use cellfs_base::sync::{lock, read_lock, write_lock};

use super::inode::InodeNumber;
use super::inode_table::CacheInvalidation;
use crate::MountId;

/// The longest wait for the mounts to report closes. Afterwards, open files count as closed.
const CLOSES_TIMEOUT: Duration = Duration::from_secs(1);

/// Invalidates names and attributes that the kernel caches for a mount. The calling thread holds no
/// lock.
pub trait CacheInvalidator: Send + Sync {
    /// Asks the kernel to drop the given cache entries.
    fn invalidate(&self, stale: &[CacheInvalidation]);

    /// Lists the invalidations that the kernel may not have processed yet.
    fn list_unsent(&self) -> Vec<CacheInvalidation> {
        Vec::new()
    }

    /// Asks the kernel to forget those of the inodes that nothing uses. Must not be called while holding a lock.
    fn release_inodes(&self, _inodes: &[InodeNumber]) {}

    /// Waits until the kernel has processed earlier invalidations, with a short timeout. Must not
    /// be called while serving a kernel request or holding a lock. Returns false after the timeout.
    fn wait_until_applied(&self) -> bool {
        true
    }
}

/// A mount, which learns of a `close` only after the call has returned to the program.
pub trait CloseSource: Send + Sync {
    /// Blocks until the volume knows of every earlier `close`.
    ///
    /// # Errors
    /// Fails if that is still uncertain at the deadline.
    fn await_closes(&self, deadline: Instant) -> io::Result<()>;

    /// Lists the files for which the kernel may keep the stores to a mapping until the close.
    fn list_mappable_files(&self) -> Vec<InodeNumber> {
        Vec::new()
    }

    /// Makes the kernel send those stores, and drop its pages.
    fn collect_stores(&self, _ino: InodeNumber) {}
}

/// Returns an invalidation that has the same effect on the cache, and depends on nothing in this process.
fn to_plain(notice: &CacheInvalidation) -> Option<CacheInvalidation> {
    match notice {
        CacheInvalidation::Changed(_) => None,
        CacheInvalidation::Grown { ino, .. } => Some(CacheInvalidation::Content { ino: *ino }),
        plain => Some(plain.clone()),
    }
}

/// See the module documentation.
#[derive(Default)]
pub struct MountRegistry {
    invalidators: RwLock<BTreeMap<MountId, Arc<dyn CacheInvalidator>>>,
    /// During a restart in place, the invalidations for the mounts that this process has yet to take over.
    backlog: Mutex<Option<Vec<CacheInvalidation>>>,
    close_sources: Mutex<Vec<Weak<dyn CloseSource>>>,
    /// The mapped files whose stores the node has refused, until a flush reports them.
    pub(crate) lost_stores: Mutex<BTreeSet<VolumePath>>,
}

impl std::fmt::Debug for MountRegistry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MountRegistry").finish_non_exhaustive()
    }
}

impl MountRegistry {
    /// Registers a mount for cache invalidations.
    pub fn add(&self, mount: MountId, invalidator: Arc<dyn CacheInvalidator>) {
        write_lock(&self.invalidators).insert(mount, invalidator.clone());
        let missed = lock(&self.backlog).clone();
        if let Some(missed) = missed {
            invalidator.invalidate(&missed);
        }
    }

    /// Lists the invalidations that the next process must repeat.
    pub(crate) fn list_unsent(&self) -> Vec<CacheInvalidation> {
        let mounts = self.list().into_values();
        let unsent = Vec::from_iter(mounts.flat_map(|mount| mount.list_unsent()));
        unsent.iter().filter_map(to_plain).collect()
    }

    /// Keeps `unsent` and all further invalidations for each mount that is added before [`Self::end_backlog`].
    pub(crate) fn begin_backlog(&self, unsent: Vec<CacheInvalidation>) {
        *lock(&self.backlog) = Some(unsent);
    }

    pub(crate) fn end_backlog(&self) {
        *lock(&self.backlog) = None;
    }

    /// Unregisters a mount.
    pub fn remove(&self, mount: MountId) {
        write_lock(&self.invalidators).remove(&mount);
    }

    /// Returns the number of folders that show the volume on this node.
    pub fn count(&self) -> usize {
        read_lock(&self.invalidators).len()
    }

    /// Returns a copy, because the kernel may block a caller for a while.
    fn list(&self) -> BTreeMap<MountId, Arc<dyn CacheInvalidator>> {
        read_lock(&self.invalidators).clone()
    }

    /// Sends invalidations to every mount apart from `except`.
    pub(crate) fn invalidate(&self, except: Option<MountId>, stale: &[CacheInvalidation]) {
        if stale.is_empty() {
            return;
        }
        if let Some(backlog) = &mut *lock(&self.backlog) {
            backlog.extend(stale.iter().filter_map(to_plain));
        }
        for (id, mount) in self.list() {
            if Some(id) != except {
                mount.invalidate(stale);
            }
        }
    }

    /// See [`CacheInvalidator::wait_until_applied`].
    pub(crate) fn wait_until_applied(&self) -> bool {
        let late = self
            .list()
            .into_values()
            .filter(|mount| !mount.wait_until_applied());
        late.count() == 0
    }

    /// See [`CacheInvalidator::release_inodes`].
    pub(crate) fn release_inodes(&self, inodes: &[InodeNumber]) {
        for mount in self.list().values() {
            mount.release_inodes(inodes);
        }
    }

    /// Registers a mount for as long as it exists. A detached mount can still have open files.
    pub fn add_close_source(&self, source: Weak<dyn CloseSource>) {
        let mut sources = lock(&self.close_sources);
        sources.retain(|source| source.strong_count() > 0);
        sources.push(source);
    }

    pub(crate) fn list_close_sources(&self) -> Vec<Arc<dyn CloseSource>> {
        let sources = lock(&self.close_sources);
        sources.iter().filter_map(Weak::upgrade).collect()
    }

    /// Waits until the volume knows of every earlier `close`. Returns false if that stays uncertain.
    pub(crate) fn await_closes(&self) -> bool {
        let deadline = Instant::now() + CLOSES_TIMEOUT;
        let mut mounts = self.list_close_sources().into_iter();
        let done = mounts.try_for_each(|mount| mount.await_closes(deadline));
        done.inspect_err(|error| tracing::debug!(%error, "cannot tell which files are closed"))
            .is_ok()
    }
}
