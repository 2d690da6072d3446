//! Copies the object catalog between members.
//!
//! Each node gossips the end of its catalog. A node that sees a new end asks for the entries that
//! follow its cursor. Threads: the runtime.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use futures::StreamExt;
use tokio::sync::Notify;

use super::ObjectService;
use super::catalog::{CatalogCursor, CatalogEntry, CatalogPage};
use crate::base::id::NodeId;
use crate::base::sync::lock;
use crate::base::timeouts;
use crate::control::failure::CommandResult;
use crate::network::peers::{PeerEvent, limit_silence};
use crate::services::blocking::Blocking;
use crate::services::levels::wire::ReplicaQuery;
use crate::services::members::query::QueryFailure;

/// The gossip key with the end of a node's catalog.
pub(crate) const GOSSIP_KEY: &str = "objects";
/// The members that are asked at once, and the objects that are looked up at once.
pub(crate) const CONCURRENCY: usize = 8;

/// How far this node has copied each member's catalog.
#[derive(Debug, Default)]
pub(crate) struct CatalogSync {
    cursors: Mutex<BTreeMap<NodeId, CatalogCursor>>,
    /// Signalled when this catalog or a member's catalog may have changed.
    pub(crate) changed: Notify,
}

impl CatalogSync {
    /// Wakes the task if an event may mean that a member has new entries.
    pub(crate) fn observe(&self, event: &PeerEvent) {
        match event {
            PeerEvent::State { key, .. } if key.starts_with(GOSSIP_KEY) => {
                self.changed.notify_one();
            }
            PeerEvent::Up { .. } | PeerEvent::Lagged { .. } => self.changed.notify_one(),
            _ => {}
        }
    }
}

impl ObjectService {
    /// Returns whether every connected member with a changed catalog has answered.
    pub(crate) async fn copy_changed_catalogs(self: &Arc<Self>) -> bool {
        let Some(peers) = self.members.peers() else {
            return false;
        };
        let gossip = peers.states();
        let mut changed: Vec<NodeId> = peers.connected().iter().map(|(node, _)| *node).collect();
        changed.retain(|node| {
            let end = gossip.get(node).and_then(|state| state.get(GOSSIP_KEY));
            let cursor = lock(&self.sync.cursors).get(node).copied();
            end.is_some() && end != cursor.and_then(CatalogCursor::to_gossip).as_ref()
        });
        let copies = futures::stream::iter(changed).map(|node| self.copy_catalog(node));
        let results: Vec<_> = copies.buffer_unordered(CONCURRENCY).collect().await;
        results.iter().all(Result::is_ok)
    }

    /// Merges the entries of a member's catalog that this node has not seen.
    pub(crate) async fn copy_catalog(self: &Arc<Self>, peer: NodeId) -> Result<(), QueryFailure> {
        // A read-only member has only entries that it got from others.
        while self.members.may_write(peer) {
            let cursor = lock(&self.sync.cursors).get(&peer).copied();
            let query = ReplicaQuery::Catalog(cursor.unwrap_or_default());
            let page = limit_silence(
                timeouts::REQUEST,
                self.members.query::<CatalogPage>(peer, &query),
            );
            let page = page.await.map_err(|_| QueryFailure::Unreachable)??;
            if let Err(error) = self.merge_catalog(page.entries).await {
                tracing::warn!(%error, "cannot store a member's objects");
                return Err(QueryFailure::Unreachable);
            }
            lock(&self.sync.cursors).insert(peer, page.next);
            if !page.has_more {
                break;
            }
        }
        Ok(())
    }

    pub(crate) async fn merge_catalog(
        self: &Arc<Self>,
        entries: Vec<CatalogEntry>,
    ) -> CommandResult<()> {
        let before = self.catalog.end();
        let merged = self.blocking(|this| this.catalog.merge(entries).map_err(super::while_adding));
        merged.await?;
        if self.catalog.end() != before {
            self.sync.changed.notify_one();
        }
        Ok(())
    }
}
