//! Carries claims between members.
//!
//! The claims of a node are a feed. A release without layouts has no such feed,
//! so it is asked about each file instead.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::PlacementService;
use crate::base::id::NodeId;
use crate::base::sync::lock;
use crate::base::{jobs, timeouts};
use crate::control::failure::{CommandError, CommandResult};
use crate::network::feed::{FeedCursor, FeedReader};
use crate::network::request::{PeerRequest, RequestKind, RequestTable};
use crate::services::blocking::Blocking;
use crate::services::copies::keep::contents::ItemKind;
use crate::services::copies::pass_trigger::CLAIMS_KEY;
use crate::services::copies::rules::claims::ContentKey;
use crate::services::copies::rules::claims::{
    ClaimMap, ClaimPage, CopyClaim, KeepStance, MemberClaims,
};
use crate::services::roles::{FACTS_KEY, tags};

/// The pause before a failed request is repeated, and the least pause between two surveys.
const RETRY_PAUSE: Duration = Duration::from_secs(3);
/// The pause is this many times as long as the last survey.
const PAUSE_PER_SURVEY: u32 = 20;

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
        known
            .get(&peer)
            .map(MemberClaims::cursor)
            .unwrap_or_default()
    }

    async fn request_page(&self, peer: NodeId, cursor: FeedCursor) -> CommandResult<ClaimPage> {
        let (members, waits) = (&self.service.members, self.waits);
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

/// Reads the claims of members whenever they change.
pub(crate) async fn follow_members(service: Arc<PlacementService>) {
    let mut has_failed = false;
    loop {
        tokio::select! {
            () = service.passes.claims_changed.notified() => {}
            () = sleep(RETRY_PAUSE), if has_failed => {}
        }
        has_failed = !jobs::round(service.read_member_claims(false)).await;
    }
}

/// Asks the members of a release without layouts what they hold, again and again.
pub(crate) async fn survey_old_members(service: Arc<PlacementService>) {
    let mut changes = service.settings.watch();
    // A node that places copies stores its facts, which changes the settings.
    while !service.passes.is_active() && changes.changed().await.is_ok() {}
    loop {
        let began = Instant::now();
        for peer in service.members.connected() {
            if service.members.may_write(peer)
                && service.roles.predates_layouts(peer)
                && let Err(error) = service.survey_member(peer).await
            {
                tracing::debug!(peer = %peer.short(), %error, "cannot survey a member's copies");
            }
        }
        jobs::note_run();
        sleep(RETRY_PAUSE.max(began.elapsed() * PAUSE_PER_SURVEY)).await;
    }
}

impl PlacementService {
    pub(crate) fn serve_requests(self: &Arc<Self>, table: &mut RequestTable) {
        table.serve(self, |this, _, ClaimRequest { cursor, waits }| async move {
            if waits {
                this.passes.await_pass().await;
            }
            let read = move |it: &Arc<Self>| {
                Ok(lock(&it.state.own_claims)
                    .as_ref()
                    .map(|log| log.page_after(cursor)))
            };
            this.blocking(read).await
        });
    }

    /// Catches up with the connected members whose gossip shows news, or with all that have claims.
    /// Returns whether all of them have answered.
    pub(crate) async fn read_member_claims(self: &Arc<Self>, asks_all: bool) -> bool {
        let Some(peers) = self.members.peers() else {
            return false;
        };
        lock(&self.state.member_claims).retain(|node, _| peers.is_member(*node));
        let reader = ClaimReader {
            service: self,
            waits: asks_all,
        };
        if !asks_all {
            return reader
                .follow(peers.values_of_connected_writers(CLAIMS_KEY))
                .await;
        }
        let placing = peers.values_of_connected_writers(FACTS_KEY).into_iter();
        reader
            .catch_up_with_all(placing.map(|it| it.0).collect())
            .await
    }

    async fn survey_member(self: &Arc<Self>, peer: NodeId) -> CommandResult<()> {
        let (peers, cell) = (self.members.require_peers()?, self.cell_snapshot()?);
        let policy = peers.state_value(peer, tags::KEY_KEEPS).unwrap_or_default();
        let own_tags = tags::parse(&peers.state_value(peer, tags::KEY).unwrap_or_default());
        let mut claims = ClaimMap::new();
        for volume in self.volumes.all() {
            let (name, placement) = (
                volume.name().clone(),
                self.volume_placement(&cell, volume.name()),
            );
            let old = self.keep.known_old_versions(&volume);
            let (files, _) = self
                .blocking(move |this| {
                    this.keep
                        .scanned_items(&volume)
                        .map_err(CommandError::failed)
                })
                .await?;
            for item in files.values().chain(&old.items) {
                let Some(head) = item.head.filter(|_| item.copies.is_some()) else {
                    continue;
                };
                let status = self
                    .promises
                    .peer_copy_status(peer, &(name.clone(), head))
                    .await;
                let status =
                    status.ok_or_else(|| CommandError::failed("the member does not answer"))?;
                let is_tagged = policy == "tagged"
                    && item.kind == ItemKind::File
                    && item.tags.iter().any(|tag| own_tags.contains(tag));
                let stance = match policy == "all" || is_tagged {
                    true => KeepStance::Keeps,
                    false => KeepStance::Neutral,
                };
                if status.retained {
                    claims.insert(
                        placement.key_of(item),
                        CopyClaim {
                            is_held: true,
                            stance,
                        },
                    );
                }
            }
        }
        let mut known = lock(&self.state.member_claims);
        if known.get(&peer).and_then(MemberClaims::current).as_deref() != Some(&claims) {
            known.insert(peer, MemberClaims::from_survey(claims));
            self.passes.request_pass();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::request::{assert_answer_bytes, assert_request_bytes};
    use crate::services::copies::rules::claims::ClaimLog;

    #[test]
    fn released_requests_keep_their_bytes() {
        let (mut log, key) = (ClaimLog::new(9), ContentKey::new(&[0; 32], &[0; 32]));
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
        let (cursor, waits) = (log.end(), true);
        assert_request_bytes(&ClaimRequest { cursor, waits }, &[b"\x0c\x09\x01\x01"]);
        let page = log.page_after(FeedCursor::default());
        assert_answer_bytes::<ClaimRequest>(
            Some(page),
            &[b"\x08\0\0\0\x01\x01\0\x01\x02\x09\x01\0"],
        );
        assert_answer_bytes::<ClaimRequest>(None, &[b"\x01\0\0\0\0"]);
    }
}
