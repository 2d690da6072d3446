//! Lets a node that keeps backups hold up a deletion until a backup has what is to go.

use std::fmt::Debug;

use cellfs_base::id::Oid;

use super::store::VolumeStore;
use crate::VolumeResult;
use crate::error::VolumeError;

/// Knows what the latest backup has of one volume. A call that returns false also asks for a new backup.
/// No call blocks.
pub trait DeletionGuard: Debug + Send + Sync {
    /// Returns whether the backup has the view with these heads.
    fn has_view(&self, heads: &[Oid]) -> bool;

    /// Returns whether the backup has the large files with these manifests.
    fn has_files(&self, manifests: &[Oid]) -> bool;
}

impl VolumeStore {
    /// Sets the guard. Only the first call has an effect.
    pub fn set_deletion_guard(&self, guard: Box<dyn DeletionGuard>) {
        self.deletion_guard.get_or_init(|| guard);
    }

    /// Returns whether deletions wait for backups.
    #[must_use]
    pub fn waits_for_backups(&self) -> bool {
        self.deletion_guard.get().is_some()
    }

    /// Fails while a cut or a purge must wait for a backup of the view.
    pub fn require_backup_of_view(&self) -> VolumeResult<()> {
        let guard = self.deletion_guard.get();
        if guard.is_some_and(|guard| !guard.has_view(&self.view().head_ids())) {
            return Err(VolumeError::Busy(
                "a pruning or a purge waits for the next backup; see: cellfs node backups",
            ));
        }
        Ok(())
    }
}
