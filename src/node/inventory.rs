//! Gathers the evidence for [`crate::services::inventory::kinds`], and lists a volume's content for the commands
//! that must not forget any.
//!
//! [`super::retention::survey`] judges all that the history, the refs, the catalog and the uploads name. [`holdings`]
//! asks who has it. [`handover`] gives it away before a node goes, [`losses`] lists what would go
//! with a node, [`availability`] serves the health check, and [`restore`] the command of that name.
//!
//! Threads: the functions of this file block.

pub(super) mod availability;
pub(super) mod handover;
mod holdings;
pub(super) mod last_copies;
pub(super) mod losses;
pub(super) mod restore;
pub(super) mod take;
pub(super) mod wire;

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Mutex};

use super::NodeInner;
use super::objects::catalog::CatalogEntry;
use crate::base::cid::Cid;
use crate::base::clock;
use crate::base::id::{FileId, Oid, VolumeName};
use crate::base::path::VolumePath;
use crate::base::readable::{format_bytes, format_count};
use crate::base::stamp::Stamp;
use crate::base::sync::lock;
use crate::control::failure::{CommandError, CommandResult};
use crate::network::peers::PeerEvent;
use crate::services::inventory::kinds::{ContentKind, CopyHolding};
use crate::storage::chunk::Sha256;
use crate::volume::large_file_list::LargeFileList;
use crate::volume::paths::ViewPathResolver;
use crate::volume::versions::DeletedFile;
use crate::volume::{Volume, VolumeResult};

/// One piece of large content of a volume.
#[derive(Clone, Debug)]
pub(super) struct InventoryItem {
    pub(super) kind: ContentKind,
    pub(super) sha256: Sha256,
    /// `None` if this node has no manifest of the content.
    pub(super) head: Option<Oid>,
    pub(super) len: Option<u64>,
    /// The file that has the content or had it last, and the commit that took the content from it.
    file: Option<(FileId, Option<Stamp>)>,
    deleted: Option<Arc<DeletedFile>>,
    /// The entry in the catalog, if the content is listed for being an object.
    pub(super) object: Option<CatalogEntry>,
}

impl InventoryItem {
    fn new(volume: &Volume, kind: ContentKind, sha256: Sha256, head: Option<Oid>) -> Self {
        let manifest = head.and_then(|head| volume.manifest_head(&head).ok());
        Self {
            kind,
            sha256,
            head: head.filter(|_| manifest.is_some()),
            len: manifest.map(|it| it.len),
            file: None,
            deleted: None,
            object: None,
        }
    }

    /// Returns what this node has of the content.
    pub(super) fn own_holding(&self, volume: &Volume) -> CopyHolding {
        self.head
            .map_or(CopyHolding::Incomplete, |head| own_holding(volume, &head))
    }

    /// Names the content for people, such as `volume cell: old version film.mp4 (5.0 MiB)`.
    fn describe(&self, volume: &Volume) -> String {
        let view = volume.view();
        let path = self.file.and_then(|(id, _)| {
            let current = ViewPathResolver::new(volume, &view).path(id).ok()?;
            VolumePath::new(
                current
                    .as_deref()
                    .or_else(|| self.deleted.as_ref().map(|it| &it.path))?,
            )
            .ok()
        });
        let name = match (path, self.kind) {
            (Some(path), _) => path.to_string(),
            (None, ContentKind::Object) => Cid::File(self.sha256.0).to_string(),
            (None, _) => self.sha256.to_string(),
        };
        let size = self.len.map(|len| format!(" ({})", format_bytes(len)));
        let (volume, noun) = (volume.name(), self.kind.rules().noun);
        format!("volume {volume}: {noun} {name}{}", size.unwrap_or_default())
    }
}

fn own_holding(volume: &Volume, head: &Oid) -> CopyHolding {
    match volume.missing_chunks(head, 1) {
        Ok(missing) if missing.is_empty() && volume.is_cached_only(head) => CopyHolding::Cached,
        Ok(missing) if missing.is_empty() => CopyHolding::Retained,
        _ => CopyHolding::Incomplete,
    }
}

/// Visits the volume's objects, in batches that need little memory.
fn visit_objects(
    node: &NodeInner,
    volume: &Arc<Volume>,
    visit: &mut dyn FnMut(InventoryItem),
) -> VolumeResult<()> {
    let mut after = None;
    loop {
        let batch = node.objects.batch_after(volume.name(), after);
        let Some(last) = batch.last() else {
            return Ok(());
        };
        after = Some(last.sha256);
        for entry in batch {
            let head = node.object_head(volume, entry.sha256)?;
            visit(InventoryItem {
                len: Some(entry.len),
                object: Some(entry),
                ..InventoryItem::new(volume, ContentKind::Object, Sha256(entry.sha256), head)
            });
        }
    }
}

/// Visits the content whose rules say `is_current`. Reads no history.
pub(super) fn visit_current(
    node: &NodeInner,
    volume: &Arc<Volume>,
    visit: &mut dyn FnMut(InventoryItem),
) -> VolumeResult<()> {
    node.scan_now(volume)?;
    let mut pushed = node.with_version_index(volume, |index| index.ref_tip_contents(volume))?;
    for (id, head) in node.inventory.current_files(volume)? {
        // A faulty member may have written an invalid manifest, which nobody can fetch.
        if let Ok(manifest) = volume.manifest_head(&head) {
            pushed.remove(&manifest.sha256);
            visit(InventoryItem {
                file: Some((id, None)),
                ..InventoryItem::new(volume, ContentKind::File, manifest.sha256, Some(head))
            });
        }
    }
    visit_objects(node, volume, &mut |item| {
        pushed.remove(&item.sha256);
        visit(item);
    })?;
    for sha256 in pushed {
        let head = node.object_head(volume, sha256.0)?;
        visit(InventoryItem::new(
            volume,
            ContentKind::LfsFile,
            sha256,
            head,
        ));
    }
    Ok(())
}

/// Lists the content without a path in the folder that this node retains, and whose rules say
/// `is_synced`. Reads no history of the folder.
pub(super) fn list_pathless_writes(
    node: &NodeInner,
    volume: &Arc<Volume>,
) -> VolumeResult<Vec<InventoryItem>> {
    let mut items = Vec::new();
    let mut add = |item: InventoryItem| {
        if item.kind.rules().is_synced && item.head.is_some_and(|it| volume.is_retained(&it)) {
            items.push(item);
        }
    };
    visit_objects(node, volume, &mut add)?;
    let files = node.inventory.current_files(volume)?;
    let files: HashSet<Oid> = files.into_iter().map(|it| it.1).collect();
    for sha256 in node.with_version_index(volume, |index| index.current_ref_contents(volume))? {
        let head = node.object_head(volume, sha256.0)?;
        if !head.is_some_and(|head| files.contains(&head)) {
            add(InventoryItem::new(
                volume,
                ContentKind::LfsFile,
                sha256,
                head,
            ));
        }
    }
    Ok(items)
}

/// Lists all content whose rules say `must_survive`, wherever it is. The versions of a file follow
/// each other, latest first.
fn list_survivors(node: &NodeInner, volume: &Arc<Volume>) -> CommandResult<Vec<InventoryItem>> {
    let mut items = Vec::new();
    let setting = node.stored_policy(volume.name());
    let survey = node.survey(volume, setting, &node.connected_members())?;
    visit_objects(node, volume, &mut |item| {
        let kind = survey.contents.get(&item.sha256).map(|it| it.kind);
        items.extend((kind != Some(ContentKind::File)).then_some(item));
    })
    .map_err(CommandError::failed)?;
    for (sha256, content) in survey.contents {
        if !content.kind.rules().must_survive || content.kind == ContentKind::Object {
            continue;
        }
        let heads = content.heads.iter().copied().map(Some);
        items.extend(
            (heads.chain(content.heads.is_empty().then_some(None))).map(|head| InventoryItem {
                file: content.file,
                deleted: content.deleted.clone(),
                ..InventoryItem::new(volume, content.kind, sha256, head)
            }),
        );
    }
    items.sort_by_key(|it| {
        let (id, removed) = it.file.unzip();
        (
            id.is_none(),
            id,
            it.kind,
            std::cmp::Reverse(removed),
            it.sha256,
        )
    });
    Ok(items)
}

/// Describes the commits before a cut that this node has spared and the policy keeps. No request
/// carries them to another member. Commits that stay only because they arrived late do not count.
fn describe_local_history(node: &NodeInner, volume: &Volume) -> Option<String> {
    let local = volume.local_history();
    let rule = node.stored_history_rule(volume.name());
    let horizon_ms = rule.map(|it| it.policy.horizon_ms(clock::now_ms()));
    let cut = (volume.gaps().ok()).and_then(|gaps| gaps.complete_from(volume.commit_times()));
    let is_cut_early = horizon_ms
        .zip(cut)
        .is_none_or(|(ms, cut)| cut.latest_ms > ms);
    (!local.snapshots.is_empty() || !local.tips.is_empty() && is_cut_early).then(|| {
        let count = local.commits + local.snapshots.len() as u64;
        let commits = format_count(count, "commit", "commits");
        format!(
            "volume {}: {commits} from before a cut that came too early",
            volume.name()
        )
    })
}

/// The node's state for its inventory.
#[derive(Debug, Default)]
pub(super) struct InventoryService {
    pub(super) handover: handover::HandoverState,
    /// Signalled when a member has left, is forgotten, or has joined.
    members_changed: tokio::sync::Notify,
    availability: availability::AvailabilityCache,
    files: Mutex<BTreeMap<VolumeName, LargeFileList>>,
}

impl InventoryService {
    /// Wakes the search for [`last_copies`] if an event may mean that a member has gone or is back.
    pub(super) fn observe(&self, event: &PeerEvent) {
        if matches!(
            event,
            PeerEvent::Left { .. } | PeerEvent::Joined { .. } | PeerEvent::Lagged { .. }
        ) {
            self.members_changed.notify_one();
        }
    }

    /// Returns the manifest heads of the view's large files. Reads only what has changed.
    fn current_files(&self, volume: &Volume) -> VolumeResult<Vec<(FileId, Oid)>> {
        let mut lists = lock(&self.files);
        // After an error the list has gaps, so it returns to the table only on success.
        let mut list = lists.remove(volume.name()).unwrap_or_default();
        list.update(volume)?;
        let files = list.heads().collect();
        lists.insert(volume.name().clone(), list);
        Ok(files)
    }
}
