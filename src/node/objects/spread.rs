//! Copies the object catalog between members, and fetches the content of replicated objects.
//!
//! Each node gossips the end of its catalog. A node that sees a new end asks for the entries that
//! follow its cursor. Tasks: one, which sleeps while nothing changes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::catalog::{CatalogCursor, CatalogEntry, CatalogPage, ObjectFate};
use crate::base::config::KeepPolicy;
use crate::base::copy_number::CopyNumber;
use crate::base::id::{NodeId, Oid, VolumeName};
use crate::base::sync::lock;
use crate::base::timeouts;
use crate::control::failure::{CommandError, CommandResult};
use crate::network::peers::PeerEvent;
use crate::network::peers::limit_silence;
use crate::node::NodeInner;
use crate::node::inventory::handover::is_going;
use crate::node::large_file_index::head_id;
use crate::node::replicas::QueryFailure;
use crate::node::replicas::wire::ReplicaQuery;
use crate::storage::chunk::Sha256;
use crate::volume::{Volume, VolumeResult};

/// The gossip key with the end of a node's catalog.
const GOSSIP_KEY: &str = "objects";
/// Prefix of a gossip key for each volume with objects. A volume without commits is not announced
/// in any other way.
const VOLUME_KEY_PREFIX: &str = "objects/";
/// Pause before failed work is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The members that are asked at once, and the objects that are looked up at once.
const CONCURRENCY: usize = 8;

/// How far this node has copied each member's catalog.
#[derive(Debug, Default)]
pub(in crate::node) struct CatalogSync {
    cursors: Mutex<BTreeMap<NodeId, CatalogCursor>>,
    /// Signalled when this catalog or a member's catalog may have changed.
    pub(in crate::node) changed: Notify,
}

impl CatalogSync {
    /// Wakes the task if an event may mean that a member has new entries.
    pub(in crate::node) fn observe(&self, event: &PeerEvent) {
        match event {
            PeerEvent::State { key, .. } if key.starts_with(GOSSIP_KEY) => {
                self.changed.notify_one();
            }
            PeerEvent::Up { .. } | PeerEvent::Lagged { .. } => self.changed.notify_one(),
            _ => {}
        }
    }
}

/// Runs until the node stops.
pub(in crate::node) async fn run(node: Arc<NodeInner>) {
    let work = async {
        let (mut examined, mut wanted) = (CatalogCursor::default(), Vec::new());
        let fetches_objects = || node.cell_copies() == CopyNumber::All && !is_going(&node);
        let mut is_fetching = fetches_objects();
        loop {
            let is_complete = node.copy_changed_catalogs().await & share_volume_names(&node).await;
            // Without a number of copies, this task fetches the objects. With one, the placement does.
            if !std::mem::replace(&mut is_fetching, fetches_objects()) && is_fetching {
                examined = CatalogCursor::default();
            }
            while examined != node.objects.end() {
                node.placement.request_pass();
                let page = node.objects.page_after(examined);
                examined = page.next;
                let is_wanted = |it: &CatalogEntry| {
                    it.fate != ObjectFate::Deleted
                        && is_fetching
                        && node.shown_keep_policy() == KeepPolicy::All
                };
                wanted.extend(page.entries.into_iter().filter(is_wanted));
            }
            if let (Some(peers), Some(end)) = (node.peers(), examined.to_gossip())
                && let Err(error) = peers.set_state(GOSSIP_KEY, &end)
            {
                tracing::warn!(%error, "cannot gossip the object catalog");
            }
            wanted = node.request_objects(wanted).await;
            tokio::select! {
                () = node.object_sync.changed.notified() => {}
                () = sleep(RETRY_INTERVAL), if !is_complete || !wanted.is_empty() => {}
            }
        }
    };
    node.stop.run_until_cancelled(work).await;
}

/// Gossips the names of the volumes that have only objects, and opens those of other members.
/// Returns false if a volume has to be tried again.
async fn share_volume_names(node: &NodeInner) -> bool {
    let Some(peers) = node.peers() else {
        return false;
    };
    let mut is_complete = true;
    for volume in node
        .all_volumes()
        .iter()
        .filter(|it| it.view().heads.is_empty())
    {
        let key = format!("{VOLUME_KEY_PREFIX}{}", volume.name());
        if peers.own_state(&key).is_none()
            && !node.objects.batch_after(volume.name(), None).is_empty()
        {
            is_complete &= peers.set_state(&key, "").is_ok();
        }
    }
    for (peer, state) in peers.states() {
        let names = state
            .keys()
            .filter_map(|key| key.strip_prefix(VOLUME_KEY_PREFIX));
        let names: Vec<VolumeName> = names.filter_map(|name| name.parse().ok()).collect();
        for name in names {
            if node.volume(&name).is_none()
                && node.member_may_write(peer)
                && node.hosts_volume(node.id(), &name)
            {
                is_complete &= node.follows_volume(&name, peer)
                    && node.blocking(move |n| n.open_volume(&name)).await.is_ok();
                node.placement.request_pass();
            }
        }
    }
    is_complete
}

impl NodeInner {
    /// Returns whether every connected member with a changed catalog has answered.
    async fn copy_changed_catalogs(&self) -> bool {
        let Some(peers) = self.peers() else {
            return false;
        };
        let gossip = peers.states();
        let mut changed: Vec<NodeId> = peers.connected().iter().map(|(node, _)| *node).collect();
        changed.retain(|node| {
            let end = gossip.get(node).and_then(|state| state.get(GOSSIP_KEY));
            let cursor = lock(&self.object_sync.cursors).get(node).copied();
            end.is_some() && end != cursor.and_then(CatalogCursor::to_gossip).as_ref()
        });
        let copies = futures::stream::iter(changed).map(|node| self.copy_catalog(node));
        let results: Vec<_> = copies.buffer_unordered(CONCURRENCY).collect().await;
        results.iter().all(Result::is_ok)
    }

    /// Merges the entries of a member's catalog that this node has not seen.
    pub(in crate::node) async fn copy_catalog(&self, peer: NodeId) -> Result<(), QueryFailure> {
        // A read-only member has only entries that it got from others.
        while self.member_may_write(peer) {
            let cursor = lock(&self.object_sync.cursors).get(&peer).copied();
            let query = ReplicaQuery::Catalog(cursor.unwrap_or_default());
            let page = limit_silence(
                timeouts::REQUEST,
                self.query_member::<CatalogPage>(peer, &query),
            );
            let page = page.await.map_err(|_| QueryFailure::Unreachable)??;
            if let Err(error) = self.merge_catalog(page.entries).await {
                tracing::warn!(%error, "cannot store a member's objects");
                return Err(QueryFailure::Unreachable);
            }
            lock(&self.object_sync.cursors).insert(peer, page.next);
            if !page.has_more {
                break;
            }
        }
        Ok(())
    }

    async fn merge_catalog(&self, entries: Vec<CatalogEntry>) -> CommandResult<()> {
        let before = self.objects.end();
        let merged = self.blocking(|n| n.objects.merge(entries).map_err(super::while_adding));
        merged.await?;
        if self.objects.end() != before {
            self.object_sync.changed.notify_one();
        }
        Ok(())
    }

    /// Takes an entry that a member wants confirmed, and requests its content if needed.
    pub(in crate::node) async fn adopt_object(
        &self,
        name: &VolumeName,
        entry: CatalogEntry,
    ) -> CommandResult<()> {
        if !entry.is_in(name) {
            return Err(CommandError::failed("the object is in another volume"));
        }
        let owned = name.clone();
        let volume = self.blocking(move |n| n.open_volume(&owned)).await?;
        self.merge_catalog(vec![entry]).await?;
        let v = volume.clone();
        let is_kept =
            self.blocking(move |n| n.keeps_object(&v, &entry).map_err(CommandError::failed));
        match entry.fate != ObjectFate::Deleted && is_kept.await? {
            true => self.learn_manifest(&volume, Sha256(entry.sha256)).await,
            false => Ok(()),
        }
    }

    /// Starts the downloads of objects. Returns the objects that no connected member knows.
    async fn request_objects(&self, entries: Vec<CatalogEntry>) -> Vec<CatalogEntry> {
        let volumes = &self.all_volumes();
        let request = |entry: CatalogEntry| async move {
            let volume = volumes.iter().find(|it| entry.is_in(it.name()))?.clone();
            if self.objects.entry(volume.name(), &entry.sha256) != Some(entry)
                || !self.keeps_all_objects(&volume)
            {
                return Some(());
            }
            self.learn_manifest(&volume, Sha256(entry.sha256))
                .await
                .ok()?;
            let start = move |n: &Self| -> VolumeResult<()> {
                let head = n.object_head(&volume, entry.sha256)?;
                if let Some(head) = head.filter(|head| !volume.is_retained(head)) {
                    // An earlier deletion of the object has left the mark.
                    volume.unmark_cached(&[head])?;
                    n.transfers.keep(volume.name(), vec![(head, None)]);
                }
                Ok(())
            };
            self.blocking(move |n| Ok(start(n))).await.ok()?.ok()
        };
        let attempt = |entry| async move { request(entry).await.is_none().then_some(entry) };
        let attempts = futures::stream::iter(entries).map(attempt);
        let failed: Vec<_> = attempts.buffer_unordered(CONCURRENCY).collect().await;
        failed.into_iter().flatten().collect()
    }

    /// Returns whether this node is to keep the content of an object. Blocking.
    pub(in crate::node) fn keeps_object(
        &self,
        volume: &Arc<Volume>,
        entry: &CatalogEntry,
    ) -> VolumeResult<bool> {
        let item = self.item_by_sha256(volume, entry.sha256)?;
        Ok(self
            .owns_item(volume, item.as_ref())
            .unwrap_or_else(|| self.keeps_all_objects(volume)))
    }

    /// Returns the manifest head of an object, if this node knows one. Blocking.
    pub(in crate::node) fn object_head(
        &self,
        volume: &Arc<Volume>,
        sha256: [u8; 32],
    ) -> VolumeResult<Option<Oid>> {
        let index = self
            .large_file_index(volume)
            .map_err(std::io::Error::other)?;
        Ok(index.head(&Sha256(sha256)).map(|head| head_id(&head)))
    }
}
