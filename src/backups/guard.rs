//! Makes deletions wait until the latest backup has what they delete. Threads: any.

use std::sync::{Arc, Weak};

use cellfs_base::id::{Oid, VolumeName};
use cellfs_base::sync::lock;
use cellfs_commits::deletion_guard::DeletionGuard;
use cellfs_volume::Volume;

use super::BackupService;
use super::store::SavedVolume;

/// Holds up the deletions in one volume.
#[derive(Debug)]
struct VolumeGuard(Weak<BackupService>, VolumeName);

impl VolumeGuard {
    fn check(&self, files: &[Oid], has_all: impl Fn(&SavedVolume) -> bool) -> bool {
        self.0
            .upgrade()
            .is_some_and(|service| service.check_or_ask(&self.1, files, has_all))
    }
}

impl DeletionGuard for VolumeGuard {
    fn has_view(&self, heads: &[Oid]) -> bool {
        self.check(&[], |saved| saved.heads == heads)
    }

    fn has_files(&self, manifests: &[Oid]) -> bool {
        manifests.is_empty()
            || self.check(manifests, |saved| {
                manifests.iter().all(|head| saved.files.contains(head))
            })
    }
}

impl BackupService {
    /// Makes a volume's deletions wait for the backups, if this node keeps any.
    pub fn attach(self: &Arc<Self>, volume: &Volume) {
        if self.options.backups.is_some() {
            let guard = VolumeGuard(Arc::downgrade(self), volume.name().clone());
            volume.store.set_deletion_guard(Box::new(guard));
        }
    }

    /// Returns whether the latest backup of a volume has something, and otherwise asks for a backup.
    fn check_or_ask(
        &self,
        name: &VolumeName,
        files: &[Oid],
        has_all: impl Fn(&SavedVolume) -> bool,
    ) -> bool {
        if self
            .latest_intact()
            .is_some_and(|latest| latest.volumes.get(name).is_some_and(has_all))
        {
            return true;
        }
        lock(&self.state.awaited)
            .entry(name.clone())
            .or_default()
            .extend(files);
        self.state.is_awaited.notify_one();
        false
    }

    /// Returns whether a whole volume may go now, and otherwise asks for a backup.
    pub fn may_delete_volume(&self, volume: &Volume) -> bool {
        let heads = volume.view().head_ids();
        let files = volume.large.retained_files();
        self.options.backups.is_none()
            || self.check_or_ask(volume.name(), &[], |saved| {
                saved.heads == heads && files.iter().all(|head| saved.files.contains(head))
            })
    }
}
