//! Describes the old versions that the retention policy keeps as content to place.
//!
//! An old version has the slot and the number of its file, so the versions of a file meet on the
//! same nodes and share their chunks there. Content that no file ever had, such as git-lfs content
//! of another branch, is placed like an object. All functions block.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::sync::Arc;

use cellfs_base::config::KeepPolicy;
use cellfs_base::copy_number::CopyNumber;
use cellfs_base::id::{FileId, Oid};
use cellfs_base::sync::lock;
use cellfs_volume::history::paths::ViewPathResolver;
use cellfs_volume::{Volume, VolumeResult};

use super::KeepService;
use super::contents::{ItemKind, OldVersions, StoredItem, StoredItems};
use super::rules::KeepBasis;
use super::state::FileRule;
use crate::copies::rules::claims::KeepStance;
use crate::copies::rules::{object_slot, slot_of};

/// Returns what a node's own rules say about an old version, given what they say about its file.
fn stance_on_old_version(basis: KeepBasis, of_file: KeepStance) -> KeepStance {
    match basis.keep {
        KeepPolicy::All | KeepPolicy::Share => of_file,
        // The layout would otherwise count on the node for all content with its tags.
        KeepPolicy::Tagged => KeepStance::Declines,
        KeepPolicy::Pinned | KeepPolicy::None => KeepStance::Neutral,
    }
}

/// Returns the slot of the file that had some content last, or else that of an object.
fn slot_of_version(file: Option<FileId>, sha256: &[u8; 32]) -> u16 {
    match file {
        Some(id) => slot_of(id.branch, id.n),
        None => object_slot(sha256),
    }
}

impl KeepService {
    /// Returns the old versions as of the last pass.
    pub(crate) fn known_old_versions(&self, volume: &Volume) -> Arc<OldVersions> {
        let all = lock(&self.state.old_versions);
        all.get(volume.name()).cloned().unwrap_or_default()
    }

    /// Reads the history of all volumes ahead of the first list. A failure shows again in that list.
    pub(crate) fn read_histories(&self) {
        for volume in self.volumes.all() {
            let _ = self.inventory.kept_versions(&volume, |_| true);
        }
    }

    /// Lists the old versions for a pass. An unreadable history leaves the list as it was, because
    /// it must not keep current files from healing.
    pub(crate) fn update_old_versions(
        &self,
        volume: &Arc<Volume>,
        files: &StoredItems,
        basis: KeepBasis,
    ) -> Arc<OldVersions> {
        let name = volume.name();
        match self.list_old_versions(volume, files, basis) {
            Ok(list) => drop(lock(&self.state.old_versions).insert(name.clone(), list)),
            Err(error) => tracing::warn!(volume = %name, %error, "cannot list the old versions"),
        }
        self.known_old_versions(volume)
    }

    /// Lists the old versions that have no number of copies, and that this node's own rules keep. The
    /// versions of a file follow each other, latest first. Content that only git-lfs pointers name has no head.
    pub(crate) fn list_wanted_old_versions(
        &self,
        volume: &Volume,
    ) -> VolumeResult<Vec<StoredItem>> {
        let basis = self.keep_basis(volume.name());
        let keeps_old_versions = matches!(basis.keep, KeepPolicy::All | KeepPolicy::Share);
        if !keeps_old_versions || volume.is_waiting_for_space() {
            return Ok(Vec::new());
        }
        let mut kept = self.inventory.kept_versions(volume, |_| false)?;
        kept.sort_unstable_by_key(|version| {
            (version.file, Reverse(version.removed), version.sha256)
        });

        let view = volume.view();
        let mut paths = ViewPathResolver::new(volume, &view);
        let mut wanted = Vec::new();
        for versions in kept.chunk_by(|a, b| a.file == b.file) {
            let mut number = basis.number;
            let mut successor = None;
            if let Some(id) = versions[0].file {
                let deleted = versions[0].deleted.as_deref();
                let (rule, _) = self.rule_of_file(volume, id, deleted, &mut paths)?;
                let path = paths.path(id)?;
                let path = path.as_deref().or_else(|| Some(&deleted?.path));
                let verdict = path.map(|path| self.evaluate_keep_rules(volume, path, &mut paths));
                if verdict.transpose()?.is_some_and(|verdict| !verdict.is_kept) {
                    continue;
                }
                number = rule.number.unwrap_or(number);
                successor = volume
                    .large_files()
                    .with_file_list(|list| list.head_of(id))?;
            }
            if number != CopyNumber::All {
                continue;
            }

            for version in versions {
                wanted.push(StoredItem {
                    sha256: version.sha256.0,
                    len: 0,
                    slot: slot_of_version(version.file, &version.sha256.0),
                    copies: None,
                    tags: Arc::default(),
                    stance: KeepStance::Keeps,
                    written_ms: 0,
                    head: version.head,
                    previous: successor,
                    kind: ItemKind::OldVersion,
                });
                if version.file.is_some() {
                    successor = version.head.or(successor);
                }
            }
        }
        Ok(wanted)
    }

    /// Returns the SHA-256 of the old versions of files that this node's own rules do not keep.
    pub(crate) fn list_unwanted_old_versions(
        &self,
        volume: &Volume,
    ) -> VolumeResult<HashSet<[u8; 32]>> {
        if self.keeps_all(volume.name()) {
            return Ok(HashSet::new());
        }
        let kept = self.inventory.kept_versions(volume, |_| false)?;
        let of_files = kept
            .iter()
            .filter(|version| version.head.is_some() && version.file.is_some());
        let mut unwanted: HashSet<_> = of_files.map(|version| version.sha256.0).collect();
        for item in self.list_wanted_old_versions(volume)? {
            unwanted.remove(&item.sha256);
        }
        Ok(unwanted)
    }

    /// Lists the old versions beside the current `files`.
    pub(crate) fn list_old_versions(
        &self,
        volume: &Arc<Volume>,
        files: &StoredItems,
        basis: KeepBasis,
    ) -> VolumeResult<Arc<OldVersions>> {
        let known = self.known_old_versions(volume);
        // Until its recovery is stored, a volume has a view whose commits are not on the disk.
        if volume.is_waiting_for_space() {
            return Ok(known);
        }

        let mut kept = self
            .inventory
            .kept_versions(volume, |head| files.contains_key(head))?;
        kept.sort_unstable_by_key(|version| {
            (version.file, Reverse(version.removed), version.sha256)
        });
        let view = volume.view();
        let mut list = OldVersions::default();
        let mut paths = ViewPathResolver::new(volume, &view);
        // A version counts with the bytes that it adds to its successor. The last list has most figures.
        let measure = |head: Oid, successor: Option<Oid>| match (known.find(&head), successor) {
            (Some(known), _) if known.previous == successor => Ok(known.len),
            (_, Some(successor)) => volume.large_files().bytes_lacking_in(&head, &successor),
            (_, None) => volume
                .large_files()
                .manifest_head(&head)
                .map(|manifest| manifest.len),
        };
        for versions in kept.chunk_by(|a, b| a.file == b.file) {
            let (rule, mut successor) = match versions[0].file {
                Some(id) => {
                    self.rule_of_file(volume, id, versions[0].deleted.as_deref(), &mut paths)?
                }
                None => (FileRule::without_path(basis), None),
            };
            let number = rule.number.unwrap_or(basis.number);
            for version in versions.iter().filter(|_| number != CopyNumber::All) {
                let head = match version.head {
                    None => self.objects.object_head(volume, version.sha256.0)?,
                    head => head,
                };
                let is_object = self.live_object(volume, &version.sha256.0)?.is_some();
                if is_object && basis.number != CopyNumber::All
                    || head.is_some_and(|head| files.contains_key(&head))
                {
                    continue;
                }
                // A faulty member may have written an invalid manifest, which nobody can fetch.
                let Ok(len) = head.map_or(Ok(0), |head| measure(head, successor)) else {
                    continue;
                };
                list.push(StoredItem {
                    sha256: version.sha256.0,
                    len,
                    slot: slot_of_version(version.file, &version.sha256.0),
                    copies: number.count(),
                    tags: rule.tags.clone(),
                    stance: stance_on_old_version(basis, rule.stance),
                    written_ms: 0,
                    head,
                    previous: successor,
                    kind: ItemKind::OldVersion,
                });
                if version.file.is_some() {
                    successor = head.or(successor);
                }
            }
        }
        Ok(Arc::new(list))
    }
}
