//! Content-addressed storage: adds files without a path, and reads content by id from disk or from
//! members.
//!
//! Files are looked up by SHA-256 in the large-file index, git objects in the repository. Missing
//! content is requested from every connected member (`find`). A fetched file is stored locally. A
//! fetched git object is not stored, because the objects it references would be missing. The
//! `catalog` lists the added and the deleted ids.
//!
//! Invariants: an id is returned only after the content is durable. Content from a member is
//! indexed only after being hashed completely. Threads: the runtime, with disk access on blocking
//! threads.

pub mod catalog;
mod chunk_reads;
pub mod commands;
mod find;
mod spread;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};

use cellfs_base::cid::Cid;
use cellfs_base::id::{NodeId, Oid};
use cellfs_base::tasks;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_network::feed::FeedCursor;
use cellfs_network::peers::PeerEvent;
use cellfs_storage::chunk::Sha256;
use cellfs_volume::rules::limits::QuotaReservation;
use cellfs_volume::{Volume, VolumeResult};
use tokio::sync::Notify;

use self::catalog::{CatalogEntry, ObjectCatalog, ObjectFate, VoidDeletions};
use crate::blocking::Blocking;
use crate::members::MemberService;
use crate::members::known_acts::KnownActs;
use crate::volumes::VolumeService;
use crate::volumes::large_file_index::{LargeFileIndex, LargeFileIndexError, head_id};

/// The gossip key of the time at which a node has last got git-lfs content from outside the cell.
pub const UPLOAD_KEY: &str = "lfs-upload";

/// The gossip key with the end of a node's catalog.
pub const GOSSIP_KEY: &str = "objects";

/// Stores and finds content by id.
#[derive(Debug)]
pub struct ObjectService {
    pub(crate) members: Arc<MemberService>,
    pub(crate) volumes: Arc<VolumeService>,
    /// The ids that were added and deleted, on any node.
    pub catalog: ObjectCatalog,
    /// The state of copying the catalogs of other members.
    pub sync: CatalogSync,
}

/// How far this node has copied each member's catalog.
#[derive(Debug, Default)]
pub struct CatalogSync {
    cursors: Mutex<BTreeMap<NodeId, FeedCursor>>,
    /// The deletions that were void when the catalogs were last copied.
    void: Mutex<VoidDeletions>,
    /// Signalled when this catalog or a member's catalog may have changed.
    pub changed: Notify,
}

impl CatalogSync {
    /// Wakes the task if an event may mean that a member has new entries.
    pub fn observe(&self, event: &PeerEvent) {
        match event {
            PeerEvent::State { key, .. } if !key.starts_with(GOSSIP_KEY) => {}
            PeerEvent::State { .. }
            | PeerEvent::Up { .. }
            | PeerEvent::MembershipChanged
            | PeerEvent::Lagged { .. } => {
                self.changed.notify_one();
            }
            _ => {}
        }
    }
}

impl From<LargeFileIndexError> for CommandError {
    fn from(e: LargeFileIndexError) -> Self {
        if e.is_full() {
            return Self::failed("the disk of the node is full")
                .hint("free space on the node's disk: cellfs status --check names it");
        }
        Self::failed(e)
    }
}

fn while_adding(e: io::Error) -> CommandError {
    LargeFileIndexError::Io("store the incoming file", e).into()
}

impl ObjectService {
    /// Returns the index of a volume's large files.
    pub async fn open_large_file_index(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
    ) -> CommandResult<Arc<LargeFileIndex>> {
        let v = volume.clone();
        self.blocking(move |this| Ok(this.volumes.large_file_index(&v)?))
            .await
    }

    /// Sets room aside in the volume's quota until an object is in the catalog.
    pub async fn reserve_room(
        &self,
        volume: &Arc<Volume>,
        bytes: u64,
    ) -> VolumeResult<QuotaReservation> {
        let volume = volume.clone();
        let reserved = tasks::spawn_blocking(move || volume.limits.reserve(bytes));
        reserved.await.map_err(io::Error::other)?
    }

    /// Durably enters the addition or deletion of an object into the catalog.
    pub async fn record_object(
        self: &Arc<Self>,
        volume: &Volume,
        sha256: Sha256,
        len: u64,
        fate: ObjectFate,
    ) -> CommandResult<CatalogEntry> {
        let name = volume.name().clone();
        let author = Some(self.members.id());
        let entry =
            self.blocking(move |this| Ok(this.catalog.record(&name, sha256.0, len, fate, author)));
        let entry = entry.await?.map_err(while_adding)?;
        self.sync.changed.notify_one();
        Ok(entry)
    }

    /// Returns which deletions do not count.
    fn find_void_deletions(&self) -> VoidDeletions {
        let standings = self
            .members
            .peers()
            .map(|peers| peers.standings())
            .unwrap_or_default();
        let forgotten = standings.into_iter().filter_map(|(node, standing)| {
            Some((node, KnownActs::of(&standing)?.object_deletion_ms))
        });
        VoidDeletions::new(forgotten)
    }

    /// Fails while a deletion among the entries must wait for a backup. A backup that is made afterwards would list the
    /// object as deleted. Blocking.
    fn require_backup_of_deleted(
        &self,
        entries: &[CatalogEntry],
        void: &VoidDeletions,
    ) -> CommandResult<()> {
        let deletions = Vec::from_iter(
            entries
                .iter()
                .filter(|entry| entry.fate == ObjectFate::Deleted && !void.contains(entry)),
        );
        let mut volumes = self.volumes.all();
        volumes.retain(|volume| volume.store.waits_for_backups());

        let mut must_wait = false;
        for volume in volumes {
            let mut heads = Vec::new();
            for deletion in deletions.iter().filter(|entry| entry.is_in(volume.name())) {
                let known = self.catalog.entry(volume.name(), &deletion.sha256)?;
                if known.is_some_and(|known| {
                    known.fate != ObjectFate::Deleted && !known.supersedes_or_equals(deletion)
                }) {
                    heads.extend(self.object_head(&volume, deletion.sha256)?);
                }
            }
            must_wait |= volume.large.needs_backup(&heads);
        }
        if must_wait {
            return Err(CommandError::failed(
                "the deletion of an object waits for the next backup",
            )
            .hint("cellfs node backups"));
        }
        Ok(())
    }

    /// Fails if the object was deleted.
    fn check_not_deleted(&self, volume: &Volume, sha256: Sha256) -> CommandResult<()> {
        let entry = self.catalog.entry(volume.name(), &sha256.0)?;
        if entry.is_some_and(|entry| entry.fate == ObjectFate::Deleted) {
            let id = Cid::File(sha256.0);
            let what = format!("{id} was deleted from volume {}", volume.name());
            return Err(
                CommandError::failed(what).hint("store the content again: cellfs object add FILE")
            );
        }
        Ok(())
    }

    /// Returns the manifest head of an object, if this node knows one. Blocking.
    pub fn object_head(&self, volume: &Arc<Volume>, sha256: [u8; 32]) -> VolumeResult<Option<Oid>> {
        let index = self.volumes.large_file_index(volume);
        let head = index.map_err(io::Error::other)?.head(&Sha256(sha256));
        Ok(head.map(|head| head_id(&head)))
    }

    /// Makes stored manifests known by their SHA-256, unless that has one already. Blocking.
    pub(crate) fn index_manifests(
        &self,
        volume: &Arc<Volume>,
        heads: impl Iterator<Item = (Sha256, Oid)>,
    ) -> io::Result<()> {
        let index = self
            .volumes
            .large_file_index(volume)
            .map_err(io::Error::other)?;
        let unknown = heads.filter(|(sha256, _)| index.head(sha256).is_none());
        index
            .insert_heads(unknown.map(|(_, head)| head))
            .map_err(io::Error::other)
    }

    /// Tells the members that this node has got git-lfs content, whose pointer they may have long had.
    pub fn announce_upload(&self) {
        if let Some(peers) = self.members.peers() {
            let now_ms = cellfs_base::clock::now_ms();
            let _else_the_members_ask_again_later =
                peers.set_state(UPLOAD_KEY, &now_ms.to_string());
        }
    }

    /// Visits a volume's objects with their manifest heads, in batches that need little memory. Blocking.
    pub fn visit_objects(
        &self,
        volume: &Arc<Volume>,
        mut visit: impl FnMut(CatalogEntry, Option<Oid>),
    ) -> VolumeResult<()> {
        let mut batch = self.catalog.batch_after(volume.name(), None)?;
        while let Some(last) = batch.last().map(|entry| entry.sha256) {
            let index = self.volumes.large_file_index(volume);
            let index = index.map_err(io::Error::other)?;
            for entry in batch {
                visit(
                    entry,
                    index.head(&Sha256(entry.sha256)).map(|head| head_id(&head)),
                );
            }
            batch = self.catalog.batch_after(volume.name(), Some(last))?;
        }
        Ok(())
    }
}

/// Adapts a shared buffer for `Bytes::from_owner`.
#[derive(Debug)]
pub struct SharedObjectBytes(pub Arc<Vec<u8>>);

impl AsRef<[u8]> for SharedObjectBytes {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}
