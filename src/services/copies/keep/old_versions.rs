//! Describes the old versions that the retention policy keeps as content to place.
//!
//! An old version has the slot and the number of its file, so the versions of a file meet on the
//! same nodes and share their chunks there. Content that no file ever had, such as git-lfs content
//! of another branch, is placed like an object. All functions block.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use super::KeepService;
use super::contents::{ItemKind, StoredItem, StoredItems};
use super::state::{FileRule, KeepBasis};
use crate::base::config::KeepPolicy;
use crate::base::copy_number::CopyNumber;
use crate::base::id::Oid;
use crate::base::sync::lock;
use crate::services::copies::rules::claims::KeepStance;
use crate::services::copies::rules::{object_slot, slot_of};
use crate::services::inventory::kept_versions::KeptVersion;
use crate::volume::paths::ViewPathResolver;
use crate::volume::{Volume, VolumeResult};

/// The old versions of a volume that have a number of copies.
#[derive(Debug, Default)]
pub(crate) struct OldVersions {
    /// By file, and latest first. Each has its successor as `previous`, and counts with the bytes
    /// that the successor lacks.
    pub(crate) items: Vec<StoredItem>,
    positions: HashMap<Oid, usize>,
    /// The same by SHA-256, for content whose manifest is not here.
    content_positions: HashMap<[u8; 32], usize>,
}

impl OldVersions {
    pub(crate) fn find(&self, head: &Oid) -> Option<&StoredItem> {
        self.positions.get(head).map(|at| &self.items[*at])
    }

    pub(crate) fn find_content(&self, sha256: &[u8; 32]) -> Option<&StoredItem> {
        self.content_positions
            .get(sha256)
            .map(|at| &self.items[*at])
    }

    /// Returns the bytes that a version adds to its successor. Reuses the figure of this list.
    fn measure(&self, volume: &Volume, head: Oid, successor: Option<Oid>) -> VolumeResult<u64> {
        match (self.find(&head), successor) {
            (Some(known), _) if known.previous == successor => Ok(known.len),
            (_, Some(successor)) => volume.bytes_lacking_in(&head, &successor),
            (_, None) => Ok(volume.manifest_head(&head)?.len),
        }
    }
}

/// Returns what a node's own rules say about an old version, given what they say about its file.
fn stance_on_old_version(basis: KeepBasis, of_file: KeepStance) -> KeepStance {
    match basis.keep {
        KeepPolicy::All | KeepPolicy::Share => of_file,
        // The layout would otherwise count on the node for all content with its tags.
        KeepPolicy::Tagged => KeepStance::Declines,
        KeepPolicy::Pinned | KeepPolicy::None => KeepStance::Neutral,
    }
}

impl KeepService {
    /// Returns the old versions as of the last pass.
    pub(crate) fn known_old_versions(&self, volume: &Volume) -> Arc<OldVersions> {
        let all = lock(&self.state.old_versions);
        all.get(volume.name()).cloned().unwrap_or_default()
    }

    /// Lists the old versions for a pass. An unreadable history leaves the list as it was, because
    /// it must not keep current files from healing.
    pub(crate) fn update_old_versions(
        &self,
        volume: &Arc<Volume>,
        scanned: (&StoredItems, KeepBasis),
    ) -> Arc<OldVersions> {
        match self.list_old_versions(volume, scanned) {
            Ok(list) => {
                lock(&self.state.old_versions).insert(volume.name().clone(), list);
            }
            Err(error) => {
                tracing::warn!(volume = %volume.name(), %error, "cannot list the old versions");
            }
        }
        self.known_old_versions(volume)
    }

    /// Lists the old versions beside the current `files`.
    pub(crate) fn list_old_versions(
        &self,
        volume: &Arc<Volume>,
        (files, basis): (&StoredItems, KeepBasis),
    ) -> VolumeResult<Arc<OldVersions>> {
        let known = self.known_old_versions(volume);
        // Until its recovery is stored, a volume has a view whose commits are not on the disk.
        if volume.is_waiting_for_space() {
            return Ok(known);
        }
        let mut kept = self
            .inventory
            .kept_versions(volume, |head| files.contains_key(head))?;
        kept.sort_unstable_by_key(|it| (it.file, Reverse(it.removed), it.sha256));
        let (view, mut list) = (volume.view(), OldVersions::default());
        let mut paths = ViewPathResolver::new(volume, &view);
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
                let is_object = self.live_object(volume, &version.sha256.0).is_some();
                if is_object && basis.number != CopyNumber::All
                    || head.is_some_and(|head| files.contains_key(&head))
                {
                    continue;
                }
                // A faulty member may have written an invalid manifest, which nobody can fetch.
                let Ok(len) = head.map_or(Ok(0), |head| known.measure(volume, head, successor))
                else {
                    continue;
                };
                list.positions.extend(head.zip(Some(list.items.len())));
                list.content_positions
                    .insert(version.sha256.0, list.items.len());
                list.items.push(StoredItem {
                    sha256: version.sha256.0,
                    len,
                    slot: slot_of_version(version),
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

fn slot_of_version(version: &KeptVersion) -> u16 {
    match version.file {
        Some(id) => slot_of(id.branch, id.n),
        None => object_slot(&version.sha256.0),
    }
}
