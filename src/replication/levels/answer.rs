//! Answers queries about replicas, from members and from this node.
//!
//! Invariant: an item is called durable only after the journal, and the chunk store if needed, have
//! been synced with the item in them.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::copy_number::CopyNumber;
use cellfs_base::id::{Oid, VolumeName};
use cellfs_base::path::VolumePath;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::objects::catalog::{CatalogEntry, ObjectFate};
use cellfs_content::keep::contents::StoredItem;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_model::record::model::FileKind;
use cellfs_network::request::RequestTable;
use cellfs_storage::chunk::Sha256;
use cellfs_volume::fs::by_path::{PathReader, PathResult, PathVisibility};
use cellfs_volume::history::paths::ViewPathResolver;
use cellfs_volume::{Volume, VolumeResult};
use tokio::time::Instant;

use super::LevelService;
use super::counting::ReplicaState;
use super::wire::{ITEMS_MAX, PathVersion, ReplicaClaim, ReplicaItem, VersionRequest};

/// How long a query waits for pending items. The asking node repeats the query.
const LONG_POLL: Duration = Duration::from_secs(1);

impl LevelService {
    pub(crate) fn serve_requests(self: &Arc<Self>, table: &mut RequestTable) {
        table.serve(self, |this, peer, claim: ReplicaClaim| async move {
            let changes_objects = claim
                .items
                .iter()
                .any(|item| matches!(item, ReplicaItem::Object(_)));
            if claim.items.len() > ITEMS_MAX || changes_objects && !this.members.may_write(peer) {
                return Err("the member may not ask this");
            }
            Ok(this.replica_states(&Arc::new(claim)).await)
        });
        table.serve(self, |this, _, request: VersionRequest| async move {
            let path = VolumePath::new(&request.path).map_err(CommandError::failed)?;
            this.path_version(request.volume, path).await
        });
    }

    /// Returns this node's state of each item, once no item is pending or a second has passed.
    pub(crate) async fn replica_states(
        self: &Arc<Self>,
        claim: &Arc<ReplicaClaim>,
    ) -> Vec<ReplicaState> {
        let end = Instant::now() + LONG_POLL;
        for item in &claim.items {
            if let ReplicaItem::Object(entry) = item
                && let Err(error) = self.adopt_object(&claim.volume, *entry).await
            {
                tracing::debug!(%error, "cannot take over an object yet");
            }
            if let ReplicaItem::LfsFile(sha256) = item
                && let Some(volume) = self.volumes.get(&claim.volume)
                && let Err(error) = self.objects.learn_manifest(&volume, Sha256(*sha256)).await
            {
                tracing::debug!(%error, "cannot get the manifest of a git-lfs file yet");
            }
        }
        let is_summary = claim
            .items
            .iter()
            .any(|item| matches!(item, ReplicaItem::AllLargeFiles));
        loop {
            let check = async {
                let shared = claim.clone();
                let may_wait = Instant::now() < end;
                let states = self.blocking(move |this| Ok(this.check_claim(&shared, may_wait)?));
                let states = states.await.unwrap_or_else(|error| {
                    // Only the last check of a query logs, because every change of the volume starts one.
                    if !may_wait {
                        tracing::warn!(volume = %claim.volume, %error, "cannot confirm a write");
                    }
                    vec![ReplicaState::Pending; claim.items.len()]
                });
                // A summary needs one check that begins after the end, because only that one can be unsure.
                let is_late = !may_wait || !is_summary && Instant::now() >= end;
                let is_final = !states.contains(&ReplicaState::Pending) || is_late;
                is_final.then_some(states)
            };
            if let Some(states) = self.volumes.check_or_wait(check).await {
                return states;
            }
        }
    }

    /// Takes an entry that a member wants confirmed, and requests its content if needed.
    async fn adopt_object(
        self: &Arc<Self>,
        name: &VolumeName,
        entry: CatalogEntry,
    ) -> CommandResult<()> {
        if !entry.is_in(name) {
            return Err(CommandError::failed("the object is in another volume"));
        }
        if !self.volumes.stores(name) {
            return Err(CommandError::failed("the volume is for other nodes"));
        }

        let name = name.clone();
        let volume = self.blocking(move |this| this.volumes.open(&name)).await?;
        self.objects.merge_catalog(vec![entry]).await?;
        let v = volume.clone();
        let sha256 = Sha256(entry.sha256);
        let is_kept = self.blocking(move |this| Ok(this.keeps_object(&v, &entry)?));
        if entry.fate != ObjectFate::Deleted && is_kept.await? {
            self.objects.learn_manifest(&volume, sha256).await?;
        }
        Ok(())
    }

    /// Returns whether this node is to keep the content of an object. Blocking.
    fn keeps_object(&self, volume: &Arc<Volume>, entry: &CatalogEntry) -> VolumeResult<bool> {
        let item = self.keep.item_by_sha256(volume, entry.sha256)?;
        let owns = self.placement.owns_item(volume, item.as_ref());
        Ok(owns.unwrap_or_else(|| self.keep.keeps_all_objects(volume)))
    }

    /// With `may_wait`, a pending item is checked again before the answer. Blocks on the disk.
    fn check_claim(&self, claim: &ReplicaClaim, may_wait: bool) -> VolumeResult<Vec<ReplicaState>> {
        let found = self.volumes.get(&claim.volume).map(|v| (v.view(), v));
        // The creator of a volume asks without heads, and waits until clients can use the volume here.
        let found =
            found.filter(|_| !claim.heads.is_empty() || !self.volumes.is_awaited(&claim.volume));
        let Some((view, volume)) = found.filter(|(view, _)| view.contains(&claim.heads)) else {
            return Ok(vec![ReplicaState::Pending; claim.items.len()]);
        };
        // Admitted heads are otherwise synced later, outside the path to a reader.
        volume.journal.sync(volume.journal.last())?;
        if claim.items.iter().any(|item| {
            matches!(
                item,
                ReplicaItem::LargeFile { .. } | ReplicaItem::AllLargeFiles
            )
        }) {
            // The scan starts downloads with the previous version as their base.
            self.keep.scan_now(&volume)?;
        }

        let is_pathless = |item: &ReplicaItem| matches!(item, ReplicaItem::LfsFile(_));
        let mut unwanted = HashSet::new();
        if claim.items.iter().any(is_pathless) && self.keep.keeps_all_objects(&volume) {
            unwanted = self.keep.list_unwanted_old_versions(&volume)?;
        }

        let mut paths = ViewPathResolver::new(&volume.store, &view);
        let mut complete = Vec::new();
        let state = |item: &ReplicaItem| match item {
            ReplicaItem::Commits => Ok(ReplicaState::Durable),
            ReplicaItem::LargeFile { path, head } => {
                let item = self.item_of_version(&volume, path, head)?;
                let is_kept = match self.placement.owns_item(&volume, item.as_ref()) {
                    Some(owns) => owns,
                    None => self
                        .keep
                        .evaluate_keep_rules(&volume, path, &mut paths)?
                        .is_kept(),
                };
                self.content_state(&volume, Some(*head), is_kept, &mut complete)
            }
            ReplicaItem::AllLargeFiles => self.state_of_all_files(&volume, &claim.heads, may_wait),
            ReplicaItem::Object(entry) => self.object_state(&volume, entry, &mut complete),
            ReplicaItem::LfsFile(sha256) => {
                let item = self.keep.item_by_sha256(&volume, *sha256)?;
                let is_kept = match self.placement.owns_item(&volume, item.as_ref()) {
                    Some(owns) => owns,
                    // The next pass of the placement lists the content.
                    None if item.is_none() && self.roles.cell_copies() != CopyNumber::All => {
                        return Ok(ReplicaState::Pending);
                    }
                    None => self.keep.keeps_all_objects(&volume) && !unwanted.contains(sha256),
                };
                let head = self.objects.object_head(&volume, *sha256)?;
                self.content_state(&volume, head, is_kept, &mut complete)
            }
        };
        let states = claim.items.iter().map(state).collect();
        // The files of one claim share their syncs.
        for head in &complete {
            volume.large.make_durable(head)?;
            // A flush that has failed on another thread takes its chunks along.
            if !volume.large.is_complete(head)? {
                return Ok(vec![ReplicaState::Pending; claim.items.len()]);
            }
        }
        volume.large.mark_retained_unless_cached(&complete)?;

        // The writer may rely on this node's folders showing what the node has confirmed.
        if volume.holds.are_shown() {
            self.holds.review(&volume)?;
        }
        states
    }

    /// Returns the item of a version. A replaced version has the owners of its successor. The
    /// volume must have been scanned since the version arrived. Blocking.
    pub(crate) fn item_of_version(
        &self,
        volume: &Arc<Volume>,
        path: &[u8],
        head: &Oid,
    ) -> VolumeResult<Option<StoredItem>> {
        if !self.passes.is_active() {
            return Ok(None);
        }
        let mut version = *head;
        loop {
            if let Some(item) = self.keep.item_by_head(volume, &version)? {
                return Ok(Some(item));
            }
            let path = VolumePath::new(path).ok();
            let successor = path.and_then(|path| self.placement.large_file_at(volume, &path));
            match successor.filter(|successor| *successor != version) {
                Some(successor) => version = successor,
                None => return Ok(None),
            }
            // An unlisted successor would seem to have no number, and so to be for every node.
            self.keep.scan_now(volume)?;
        }
    }

    fn object_state(
        &self,
        volume: &Arc<Volume>,
        entry: &CatalogEntry,
        complete: &mut Vec<Oid>,
    ) -> VolumeResult<ReplicaState> {
        let known = self.objects.catalog.entry(volume.name(), &entry.sha256)?;
        match known.filter(|known| known.supersedes_or_equals(entry)) {
            None => Ok(ReplicaState::Pending),
            Some(known) if known.fate == ObjectFate::Deleted => Ok(ReplicaState::Durable),
            Some(_) => {
                let head = self.objects.object_head(volume, entry.sha256)?;
                self.content_state(volume, head, self.keeps_object(volume, entry)?, complete)
            }
        }
    }

    /// Returns the state of large content, and requests content that is to be kept. Adds complete content to `complete`,
    /// which the caller must make durable and retain before it reports the state.
    fn content_state(
        &self,
        volume: &Volume,
        head: Option<Oid>,
        is_kept: bool,
        complete: &mut Vec<Oid>,
    ) -> VolumeResult<ReplicaState> {
        let Some(head) = head.filter(|head| is_kept || volume.large.is_retained(head)) else {
            return Ok(if is_kept {
                ReplicaState::Pending
            } else {
                ReplicaState::NotKept
            });
        };
        if is_kept {
            volume.large.unmark_cached(&[head])?;
        }

        let is_complete = volume.large.missing_chunks(&head, 1)?.is_empty();
        if is_complete {
            complete.push(head);
        } else if is_kept {
            // No scan asks for a version that a newer one has already replaced.
            self.keep.request_versions(volume, vec![(head, None)])?;
        }
        Ok(match (is_kept, is_complete) {
            (true, true) => ReplicaState::Durable,
            (true, false) => ReplicaState::Pending,
            (false, true) => ReplicaState::Surplus,
            (false, false) => ReplicaState::NotKept,
        })
    }

    /// Returns this node's state of a path, with the writes that programs have finished.
    pub(crate) async fn path_version(
        self: &Arc<Self>,
        volume: VolumeName,
        path: VolumePath,
    ) -> CommandResult<PathVersion> {
        self.blocking(move |this| {
            // The mark goes after the heads have come, so it must be read before them.
            let is_awaited = path.is_root() && this.volumes.lacks_first_state(&volume);
            // An answer without heads would say that the volume is empty.
            if let Some(failure) = this.volumes.open_failures().get(&volume) {
                return Err(CommandError::failed(failure));
            }
            // A new member would conclude that no node has more than itself.
            if is_awaited && this.volumes.awaited.is_lost(&volume) {
                return Err(CommandError::failed(format!(
                    "this node has lost volume {volume}"
                )));
            }
            let volume = this.volumes.get(&volume);
            let found = volume.map(|v| this.read_version(&v, &path));
            let found = found.transpose().map_err(CommandError::failed)?;
            let version = PathVersion {
                takes_writes: this.members.takes_writes(),
                ..found.unwrap_or_default()
            };
            Ok(if is_awaited {
                version.into_awaited()
            } else {
                version
            })
        })
        .await
    }

    fn read_version(&self, volume: &Volume, path: &VolumePath) -> PathResult<PathVersion> {
        let history = self.volumes.history(volume);
        let reader = PathReader::open(volume, history, path, None, PathVisibility::Folder)?;
        let entry = reader.find(path)?;
        let is_complete = match &entry {
            Some(entry) if entry.kind == FileKind::Large => {
                volume.large.missing_chunks(&entry.blob, 1)?.is_empty()
            }
            other => other.is_some(),
        };
        Ok(PathVersion {
            heads: reader.view.head_dots(),
            is_directory: entry.as_ref().is_some_and(|entry| entry.dir.is_some()),
            tag: entry.map(|entry| entry.tag()),
            is_complete,
            takes_writes: false,
        })
    }
}
