//! Carries claims between members.
//!
//! The claims of a node are a feed.

use std::sync::Arc;
use std::time::Duration;

use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_base::{jobs, timeouts};
use cellfs_cell::blocking::Blocking;
use cellfs_cell::roles::FACTS_KEY;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_network::feed::{FeedCursor, FeedReader};
use cellfs_network::peers::limit_silence;
use cellfs_network::request::{PeerRequest, RequestKind, RequestTable};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::PlacementService;
use crate::pass_trigger::CLAIMS_KEY;
use crate::rules::claims::{ClaimPage, ContentKey, CopyClaim, MemberClaims};

/// The pause before a failed request is repeated.
const RETRY_PAUSE: Duration = Duration::from_secs(3);

/// Asks for a member's claims after a cursor. The answer is `None` while the member starts.
#[derive(Debug, Serialize, Deserialize)]
struct ClaimRequest {
    cursor: FeedCursor,
    /// Whether the member is to finish a pass that is due first.
    waits: bool,
}

impl PeerRequest for ClaimRequest {
    type Answer = Option<ClaimPage>;
    const KIND: RequestKind = RequestKind::Claims;
    const BYTES_MAX: usize = FeedCursor::BYTES_MAX + 1;
    const TIMEOUT: Duration = timeouts::REQUEST;
    const ANSWER_BYTES_MAX: usize = 1 << 20;
}

struct ClaimReader<'a> {
    service: &'a Arc<PlacementService>,
    waits: bool,
}

impl FeedReader for ClaimReader<'_> {
    type Entry = (ContentKey, CopyClaim);
    type Error = CommandError;

    fn cursor(&self, peer: NodeId) -> FeedCursor {
        let known = lock(&self.service.state.member_claims);
        let cursor = known.get(&peer).map(MemberClaims::cursor);
        cursor.unwrap_or_default()
    }

    async fn request_page(&self, peer: NodeId, cursor: FeedCursor) -> CommandResult<ClaimPage> {
        let members = &self.service.members;
        let waits = self.waits;
        let page = members.call(peer, &ClaimRequest { cursor, waits }).await;
        page.map_err(CommandError::failed)?
            .ok_or_else(|| CommandError::failed("the member is starting"))
    }

    async fn store_page(
        &self,
        peer: NodeId,
        cursor: FeedCursor,
        page: ClaimPage,
    ) -> CommandResult<bool> {
        let store = self.service.blocking(move |service| {
            let mut known = lock(&service.state.member_claims);
            let claims = known.entry(peer).or_default();
            // An outdated page would undo later changes.
            if claims.cursor() != cursor {
                return Ok(false);
            }
            claims.apply(page);
            if claims.cursor() != cursor {
                service.passes.request_pass();
            }
            Ok(true)
        });
        store.await
    }
}

/// Which connected members to ask for their claims.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClaimSources {
    /// The members whose gossip shows news.
    WithNews,
    /// All members that have claims.
    All,
}

impl PlacementService {
    /// Reads the claims of members whenever they change.
    pub(super) async fn follow_members(self: Arc<Self>) {
        let mut has_failed = false;
        loop {
            tokio::select! {
                () = self.passes.claims_changed.notified() => {}
                () = sleep(RETRY_PAUSE), if has_failed => {}
            }
            has_failed = !jobs::round(self.read_member_claims(ClaimSources::WithNews)).await;
        }
    }

    /// Reads the members' latest claims without waiting for gossip.
    pub async fn refresh_claims(self: &Arc<Self>) {
        if self.passes.is_active() {
            let both = futures::future::join(
                self.read_member_claims(ClaimSources::All),
                self.passes.await_pass(),
            );
            let _stale_otherwise = limit_silence(timeouts::PROMPT_ANSWER, both).await;
        }
    }

    pub(crate) fn serve_requests(self: &Arc<Self>, table: &mut RequestTable) {
        table.serve(self, |this, _, ClaimRequest { cursor, waits }| async move {
            if waits {
                this.passes.await_pass().await;
            }
            let read = move |service: &Arc<Self>| {
                let log = lock(&service.state.own_claims);
                Ok(log.as_ref().map(|log| log.page_after(cursor)))
            };
            this.blocking(read).await
        });
    }

    /// Catches up with the connected members whose gossip shows news, or with all that have claims.
    /// Returns whether all of them have answered.
    async fn read_member_claims(self: &Arc<Self>, sources: ClaimSources) -> bool {
        let Some(peers) = self.members.peers() else {
            return false;
        };
        lock(&self.state.member_claims).retain(|node, _| peers.is_member(*node));
        let service = self;
        let waits = sources == ClaimSources::All;
        let reader = ClaimReader { service, waits };
        if sources == ClaimSources::All {
            let placing = peers.values_of_connected_writers(FACTS_KEY).into_iter();
            let placing = placing.map(|(member, _)| member).collect();
            return reader.catch_up_with_all(placing).await;
        }
        let ends = peers.values_of_connected_writers(CLAIMS_KEY);
        reader.follow(ends).await
    }
}

#[cfg(test)]
mod tests {
    use cellfs_network::request::{assert_answer_bytes, assert_request_bytes};

    use super::*;
    use crate::rules::claims::{ClaimLog, KeepStance};

    #[test]
    fn released_requests_keep_their_bytes() {
        let mut log = ClaimLog::new(9);
        let key = ContentKey::new(&[0; 32], &[0; 32]);
        log.replace(
            [(
                key,
                CopyClaim {
                    is_held: true,
                    stance: KeepStance::Keeps,
                },
            )]
            .into(),
        );
        let cursor = log.end();
        let waits = true;
        assert_request_bytes(&ClaimRequest { cursor, waits }, &[b"\x0c\x09\x01\x01"]);
        let page = log.page_after(FeedCursor::default());
        assert_answer_bytes::<ClaimRequest>(Some(page), &[b"\x01\x01\0\x01\x02\x09\x01\0"]);
        assert_answer_bytes::<ClaimRequest>(None, &[b"\0"]);
    }
}
