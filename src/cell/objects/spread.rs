//! Copies the object catalog between members.
//!
//! Each node offers its catalog as a feed, and merges the feeds of the others. Threads: the runtime.

use std::sync::Arc;
use std::time::Duration;

use cellfs_base::fan_out::FanOut;
use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_base::timeouts;
use cellfs_control::failure::CommandResult;
use cellfs_network::feed::{FeedCursor, FeedPage, FeedReader};
use cellfs_network::peers::limit_silence;
use cellfs_network::request::{PeerRequest, RequestError, RequestKind};
use serde::{Deserialize, Serialize};

use super::catalog::CatalogEntry;
use super::{GOSSIP_KEY, ObjectService};
use crate::blocking::Blocking;

/// Asks for the entries of a member's catalog after a cursor.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct CatalogRequest(FeedCursor);

impl PeerRequest for CatalogRequest {
    type Answer = FeedPage<CatalogEntry>;
    const KIND: RequestKind = RequestKind::Catalog;
    const BYTES_MAX: usize = FeedCursor::BYTES_MAX;
    const TIMEOUT: Duration = timeouts::REQUEST;
    const ANSWER_BYTES_MAX: usize = 1 << 20;
    const SERVED_MAX: usize = 1024;
}

pub(super) async fn serve(
    service: Arc<ObjectService>,
    _: NodeId,
    CatalogRequest(cursor): CatalogRequest,
) -> CommandResult<FeedPage<CatalogEntry>> {
    let page = service.blocking(move |service| Ok(service.catalog.page_after(cursor)?));
    page.await
}

struct CatalogReader<'a> {
    service: &'a Arc<ObjectService>,
}

impl FeedReader for CatalogReader<'_> {
    type Entry = CatalogEntry;
    type Error = RequestError;

    fn cursor(&self, peer: NodeId) -> FeedCursor {
        let cursors = lock(&self.service.sync.cursors);
        cursors.get(&peer).copied().unwrap_or_default()
    }

    async fn request_page(
        &self,
        peer: NodeId,
        cursor: FeedCursor,
    ) -> Result<FeedPage<CatalogEntry>, RequestError> {
        self.service
            .members
            .call(peer, &CatalogRequest(cursor))
            .await
    }

    // The latest entry wins, so an outdated page does no harm.
    async fn store_page(
        &self,
        peer: NodeId,
        cursor: FeedCursor,
        page: FeedPage<CatalogEntry>,
    ) -> Result<bool, RequestError> {
        if let Err(error) = self.service.merge_catalog(page.entries).await {
            tracing::warn!(%error, "cannot store a member's objects");
            return Err(RequestError::Unreachable);
        }
        let mut cursors = lock(&self.service.sync.cursors);
        // A revocation may have sent the reader back to the beginning meanwhile.
        let is_in_order = cursors.contains_key(&peer) || cursor == FeedCursor::default();
        if is_in_order {
            cursors.insert(peer, page.next);
        }
        Ok(is_in_order)
    }
}

impl ObjectService {
    /// Copies the catalogs of the members. Returns the names of the members that did not answer.
    pub async fn catch_up_with_catalogs(self: &Arc<Self>) -> Vec<String> {
        let copies = FanOut::new(self.members.others(), |member| async move {
            let copy = limit_silence(timeouts::INQUIRY, self.copy_catalog(member.node));
            member.connected && matches!(copy.await, Ok(Ok(())))
        });
        let mut silent = copies.all().await;
        silent.retain(|(_, has_answered)| !has_answered);
        silent.into_iter().map(|(member, _)| member.name).collect()
    }

    /// Returns whether every connected member with a changed catalog has answered.
    pub async fn copy_changed_catalogs(self: &Arc<Self>) -> bool {
        let Some(peers) = self.members.peers() else {
            return false;
        };
        self.reread_after_revocation();
        CatalogReader { service: self }
            .follow(peers.values_of_connected_writers(GOSSIP_KEY))
            .await
    }

    /// Makes this node read the catalogs again if it has stored a deletion that has become void since.
    fn reread_after_revocation(&self) {
        let void = self.find_void_deletions();
        let earlier = std::mem::replace(&mut *lock(&self.sync.void), void.clone());
        if void != earlier && self.catalog.has_void_deletions(&void) {
            lock(&self.sync.cursors).clear();
        }
    }

    /// Merges the entries of a member's catalog that this node has not seen.
    pub async fn copy_catalog(self: &Arc<Self>, peer: NodeId) -> Result<(), RequestError> {
        // A read-only member has only entries that it got from others.
        if self.members.may_write(peer) {
            CatalogReader { service: self }.catch_up(peer).await
        } else {
            Ok(())
        }
    }

    /// Merges entries of another member into this node's catalog.
    pub async fn merge_catalog(self: &Arc<Self>, entries: Vec<CatalogEntry>) -> CommandResult<()> {
        let before = self.catalog.end();
        let merged = self.blocking(|this| {
            let void = this.find_void_deletions();
            this.require_backup_of_deleted(&entries, &void)?;
            this.catalog
                .merge(entries, &void)
                .map_err(super::while_adding)
        });
        merged.await?;
        if self.catalog.end() != before {
            self.sync.changed.notify_one();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use cellfs_network::feed::FeedLog;
    use cellfs_network::request::{assert_answer_bytes, assert_request_bytes};

    use super::*;
    use crate::objects::catalog::ObjectFate;

    #[test]
    fn released_requests_keep_their_bytes() {
        let mut log = FeedLog::new(9);
        let entry = [&[7; 16][..], &[8; 32], b"\x05\x06\x02"].concat();
        log.append([postcard::from_bytes::<CatalogEntry>(&entry).unwrap()]);
        let CatalogEntry {
            sha256,
            len,
            time_ms,
            fate,
            ..
        } = log.entries()[0];
        assert_eq!(
            (sha256, len, time_ms, fate),
            ([8; 32], 5, 6, ObjectFate::Deleted)
        );
        assert_request_bytes(&CatalogRequest(log.end()), &[b"\x08\x02\x09\x01"]);
        let page = log.page_after(FeedCursor::default(), 1);
        assert_answer_bytes::<CatalogRequest>(page, &[&[1], &entry, b"\x09\x01\0"]);
    }
}
