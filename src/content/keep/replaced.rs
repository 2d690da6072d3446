//! Ends the downloads of versions of files, once the versions have left the view and have no source.
//!
//! Such a download goes on while a member has the version, because the successor may need its chunks. A cancelled
//! version is fetched like any other old version when a source appears. All functions block.

use std::collections::HashSet;
use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_base::sync::lock;
use cellfs_model::record::model::FileKind;
use cellfs_volume::{Volume, VolumeResult};

use super::KeepService;
use super::downloads::is_running;

impl KeepService {
    /// Starts the downloads of versions of files, each with the previous version if there is one.
    pub fn request_versions(
        &self,
        volume: &Volume,
        versions: Vec<(Oid, Option<Oid>)>,
    ) -> VolumeResult<()> {
        let heads = versions.iter().map(|(head, _)| *head);
        lock(&*self.keep_state(volume)?).requested.extend(heads);
        self.transfers.keep(volume.name(), versions);
        Ok(())
    }

    /// Lists the requested versions that have not arrived, and that neither a file nor an object has any more.
    pub(crate) fn list_replaced_downloads(&self, volume: &Volume) -> VolumeResult<HashSet<Oid>> {
        let state = self.keep_state(volume)?;
        let mut replaced = lock(&state).requested.clone();
        // A scan, a purge or an expiry cancels the downloads that it makes needless.
        let has_ended = |head: &Oid| {
            volume.large.is_retained(head)
                || volume.large.is_cached_only(head)
                || volume.check_readable(FileKind::Large, *head).is_err()
        };
        let ended: HashSet<Oid> = replaced.extract_if(has_ended).collect();
        lock(&state).end_requests(&ended);
        if replaced.is_empty() {
            return Ok(replaced);
        }

        let large = &volume.large;
        large.with_file_list(|list| replaced.retain(|head| !list.has(head)))?;
        for head in replaced.clone() {
            if let Ok(manifest) = volume.large.manifest_head(&head)
                && self.live_object(volume, &manifest.sha256.0)?.is_some()
            {
                replaced.remove(&head);
            }
        }
        Ok(replaced)
    }

    /// Cancels the downloads of those `lost` versions that are still replaced, and that receive nothing.
    pub(crate) fn cancel_replaced_downloads(
        &self,
        volume: &Arc<Volume>,
        lost: &HashSet<Oid>,
    ) -> VolumeResult<()> {
        // A restore may bring a version back, whose scan must come before the list or after the cancellation.
        let _scan_guard = self.scans.exclude_scans();
        let mut lost = &self.list_replaced_downloads(volume)? & lost;
        for download in self.transfers.status().downloads {
            if is_running(&download) {
                lost.remove(&download.head);
            }
        }
        let state = self.keep_state(volume)?;
        lock(&state).end_requests(&lost);

        let mut lost = Vec::from_iter(lost);
        lost.sort_unstable();
        self.transfers.unkeep(volume.name(), lost.clone());
        // A prune may have taken the manifest.
        lost.retain(|head| volume.large.manifest_head(head).is_ok());
        self.mark_incomplete_as_cached(volume, &lost)
    }
}
