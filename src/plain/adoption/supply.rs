//! Stores the large content that this node lacks from the originals, so that it is not downloaded.
//!
//! The content decides, not the path, so an original also serves a file that was moved, and an old version.
//!
//! Invariant: the store takes a copy only if the copy has the wanted SHA-256. A failure only leaves the content to a download.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use cellfs_base::disk_reserve::RoomUse;
use cellfs_base::id::Oid;
use cellfs_base::path::VolumePath;
use cellfs_cell::blocking::Blocking;
use cellfs_control::failure::CommandResult;
use cellfs_control::table::ProgressSender;
use cellfs_model::record::model::FileKind;
use cellfs_storage::chunk::{Sha256, cut};
use cellfs_volume::Volume;
use cellfs_volume::committing::holds::ContentOutlook;
use rustix::fs::FileType;

use super::AdoptionService;
use super::commands::{OriginalsPlace, SupplyProgress};
use super::originals::{
    OriginalStat, copy_ranges, open_callers_directory, open_file, open_parent, visit_files,
};

/// The content that a volume lacks, and the originals that may have it.
struct SupplyPlan {
    volume: Arc<Volume>,
    originals: OwnedFd,
    missing: HashMap<Sha256, Oid>,
    /// The originals with the length of some missing content, each with that length.
    candidates: Vec<(VolumePath, u64)>,
}

impl AdoptionService {
    /// Serves [`super::commands::SupplyCommand`].
    pub(super) async fn supply(
        self: Arc<Self>,
        place: OriginalsPlace,
        progress: ProgressSender<SupplyProgress>,
    ) -> CommandResult<u64> {
        let plan = Arc::new(self.blocking(move |this| this.plan_supply(&place)).await?);
        let mut done = SupplyProgress {
            files: 0,
            bytes: 0,
            files_total: plan.candidates.len() as u64,
            bytes_total: plan.candidates.iter().map(|(_, len)| len).sum(),
        };
        let mut supplied = 0;
        // The work ends after the current file if the command has gone.
        for (path, len) in &plan.candidates {
            progress.send_replace(Some(done));
            let original = path.clone();
            let supply =
                self.blocking_with(&plan, move |this, plan| this.supply_file(plan, &original));
            match supply.await {
                Ok(true) => supplied += len,
                Ok(false) => {}
                Err(error) => tracing::info!(%path, error = error.what, "cannot use an original"),
            }
            done.files += 1;
            done.bytes += len;
        }

        // The folder withholds a repository or a database until its content is here, and the comparison must see them.
        self.blocking_with(&plan.volume, |_, volume| {
            Ok(volume.holds.review(&ContentOutlook::default())?)
        })
        .await?;
        Ok(supplied)
    }

    fn plan_supply(&self, place: &OriginalsPlace) -> CommandResult<SupplyPlan> {
        let volume = self.volume_of(&place.folder)?;
        let originals = open_callers_directory(place.pid, place.descriptor)?;
        let mut missing = HashMap::new();
        let mut lens = HashSet::new();
        for head in self.keep.list_missing_content(&volume)? {
            let manifest = volume.large.manifest_head(&head)?;
            missing.insert(manifest.sha256, head);
            lens.insert(manifest.len);
        }

        let mut candidates = Vec::new();
        if !missing.is_empty() {
            visit_files(&originals, VolumePath::ROOT, &mut |path, stat| {
                let stat = stat.filter(|stat| stat.kind() == FileType::RegularFile);
                let len = stat.map(|stat| stat.0.stx_size);
                candidates.extend(len.filter(|len| lens.contains(len)).map(|len| (path, len)));
            });
        }
        Ok(SupplyPlan {
            volume,
            originals,
            missing,
            candidates,
        })
    }

    /// Returns whether the original at `path` had missing content, which the store has now.
    fn supply_file(&self, plan: &SupplyPlan, path: &VolumePath) -> CommandResult<bool> {
        let (dir, name) = open_parent(&plan.originals, path)?;
        let original = open_file(dir, &name)?;
        let sha256 = cut::sha256(&original)?;
        let Some(head) = plan.missing.get(&sha256) else {
            return Ok(false);
        };
        // Another original, or a purge, may have come since the plan.
        if plan.volume.large.is_complete(head)? {
            return Ok(false);
        }
        plan.volume.check_readable(FileKind::Large, *head)?;
        self.store_copy(&plan.volume, &original, sha256)
    }

    /// Returns false if the disk has no room for the copy.
    fn store_copy(
        &self,
        volume: &Arc<Volume>,
        original: &File,
        sha256: Sha256,
    ) -> CommandResult<bool> {
        let stat = OriginalStat::read(original, b"")?;
        let reserve = &self.volumes.reserve;
        if !reserve.claim(RoomUse::Download, stat.stored_bytes()) {
            return Ok(false);
        }

        let index = self.volumes.large_file_index(volume)?;
        let copy = index.create_temp_file()?;
        let len = stat.0.stx_size;
        copy_ranges(original, copy.as_file(), len, &AtomicU64::default())?;
        let is_upload = volume.expiry.recent_uploads().contains_key(&sha256);
        index.add_expecting(copy.into_temp_path(), Some(sha256))?;
        // The history names this content, which therefore needs no time for a push to follow.
        if !is_upload {
            volume.expiry.forget_upload(&sha256);
        }
        self.keep.note_local_copy();
        Ok(true)
    }
}
