//! The git-lfs locks of ordered paths. The voters keep the locks, so every node sees the same locks.

use std::fmt;
use std::sync::Arc;

use cellfs_base::id::{LeaseId, VolumeName};
use cellfs_base::path::VolumePath;
use cellfs_model::lease::registers::PathLock;
use cellfs_ordering::clients::PathLockOutcome;
use cellfs_ordering::{ListedPathLock, OrderingService};

use super::locks::{LfsLock, LfsLockError};

/// The locks in the ordered directories of a volume.
pub struct OrderedLfsLocks {
    ordering: Arc<OrderingService>,
    volume: VolumeName,
}

impl fmt::Debug for OrderedLfsLocks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OrderedLfsLocks").finish_non_exhaustive()
    }
}

impl From<PathLock> for LfsLock {
    fn from(
        PathLock {
            path, owner, since, ..
        }: PathLock,
    ) -> Self {
        Self { path, since, owner }
    }
}

impl OrderedLfsLocks {
    /// Returns `None` if the volume has no ordered directory.
    pub(super) fn of(ordering: &Arc<OrderingService>, volume: &VolumeName) -> Option<Self> {
        ordering.has_directories(volume).then(|| Self {
            ordering: ordering.clone(),
            volume: volume.clone(),
        })
    }

    fn lease_at(&self, path: &str) -> Option<LeaseId> {
        self.ordering
            .lease_at(&self.volume, &VolumePath::new(path.as_bytes()).ok()?)
    }

    pub(super) fn covers(&self, path: &str) -> bool {
        self.lease_at(path).is_some()
    }

    pub(super) async fn lock(
        &self,
        LfsLock { path, since, owner }: LfsLock,
    ) -> Result<(u64, LfsLock), LfsLockError> {
        let lease = self
            .lease_at(&path)
            .ok_or_else(|| LfsLockError::Path(path.clone()))?;
        let lock = PathLock {
            path,
            owner,
            since,
            nonce: 0,
        };
        match self.ordering.lock_path(lease, lock).await? {
            PathLockOutcome::Taken(id, lock) => Ok((id, lock.into())),
            PathLockOutcome::HeldBy(id, lock) => Err(LfsLockError::AlreadyLocked(id, lock.into())),
            PathLockOutcome::TooMany => Err(LfsLockError::TooMany),
        }
    }

    /// Releases a lock. Releasing the lock of a different owner requires `force`.
    pub(super) async fn unlock(
        &self,
        id: u64,
        owner: &str,
        force: bool,
    ) -> Result<LfsLock, LfsLockError> {
        let all = self.ordering.list_path_locks(&self.volume).await?;
        let ListedPathLock { lease, lock, .. } = all
            .into_iter()
            .find(|listed| listed.id == id)
            .ok_or(LfsLockError::Absent(id))?;
        if lock.owner != owner && !force {
            return Err(LfsLockError::NotOwner(lock.owner));
        }
        self.ordering.unlock_path(lease, id).await?;
        Ok(lock.into())
    }

    /// Lists the locks by id.
    pub(super) async fn list(&self) -> Result<Vec<(u64, LfsLock)>, LfsLockError> {
        let mut all = self.ordering.list_path_locks(&self.volume).await?;
        all.sort_by_key(|listed| listed.id);
        Ok(all
            .into_iter()
            .map(|listed| (listed.id, listed.lock.into()))
            .collect())
    }
}
