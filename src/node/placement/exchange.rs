//! Carries claims between members.
//!
//! A node gossips the end of its claim log, and a member that sees a new end asks for the rest. A
//! release without layouts has no log, so it is asked about each file instead.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use tokio::time::sleep;

use super::contents::ItemKind;
use super::facts::{CLAIMS_KEY, FACTS_KEY};
use crate::base::id::NodeId;
use crate::base::sync::lock;
use crate::base::timeouts;
use crate::control::failure::{CommandError, CommandResult};
use crate::network::peers::limit_silence;
use crate::network::peers::{RecvStream, SendStream};
use crate::node::keep::tags;
use crate::node::settings::{read_frame, write_frame};
use crate::node::{NodeInner, request_wire};
use crate::services::copies::placement::rules::claims::{
    ClaimCursor, ClaimMap, ClaimPage, CopyClaim, KeepStance, MemberClaims,
};

/// The request kind of a `ClaimCursor` and a flag to wait for a pass that is due. The answer
/// is an optional `ClaimPage`.
pub(in crate::node) const KIND_CLAIMS: u8 = 12;
/// The pause before a failed request is repeated, and the least pause between two surveys.
const RETRY_PAUSE: Duration = Duration::from_secs(3);
/// The pause is this many times as long as the last survey.
const PAUSE_PER_SURVEY: u32 = 20;
/// The requests that run at once.
const CONCURRENCY: usize = 8;

/// Serves a member's request. The caller has already read the length and the kind.
pub(in crate::node) async fn serve(
    node: Arc<NodeInner>,
    len: u32,
    mut request: RecvStream,
    mut reply: SendStream,
) -> io::Result<()> {
    let exchange = async {
        let (cursor, waits): (ClaimCursor, bool) =
            request_wire::read_body(len, &mut request).await?;
        if waits {
            node.placement.await_pass().await;
        }
        let page = node.blocking(move |n| {
            Ok(lock(&n.placement.own_claims)
                .as_ref()
                .map(|log| log.page_after(cursor)))
        });
        write_frame(&mut reply, &page.await.map_err(io::Error::other)?).await
    };
    limit_silence(timeouts::REQUEST, exchange).await??;
    reply.finish();
    Ok(())
}

/// Reads the claims of members whenever they change.
pub(super) async fn follow_members(node: &NodeInner) {
    let mut has_failed = false;
    loop {
        tokio::select! {
            () = node.placement.claims_changed.notified() => {}
            () = sleep(RETRY_PAUSE), if has_failed => {}
        }
        has_failed = !node.read_member_claims(false).await;
    }
}

/// Asks the members of a release without layouts what they hold, again and again.
pub(super) async fn survey_old_members(node: &NodeInner) {
    let mut changes = node.watch_settings();
    // A node that places copies stores its facts, which changes the settings.
    while !node.placement.is_active() && changes.changed().await.is_ok() {}
    loop {
        let began = Instant::now();
        for peer in node.connected_writers() {
            if node.predates_layouts(peer)
                && let Err(error) = node.survey_member(peer).await
            {
                tracing::debug!(peer = %peer.short(), %error, "cannot survey a member's copies");
            }
        }
        sleep(RETRY_PAUSE.max(began.elapsed() * PAUSE_PER_SURVEY)).await;
    }
}

impl NodeInner {
    fn connected_writers(&self) -> Vec<NodeId> {
        let connected = self.peers().map(|it| it.connected()).unwrap_or_default();
        let ids = connected.into_iter().map(|(node, _)| node);
        ids.filter(|node| self.member_may_write(*node)).collect()
    }

    /// Returns whether a member is known to run a release without layouts.
    pub(super) fn predates_layouts(&self, node: NodeId) -> bool {
        let has = |key| {
            self.peers()
                .is_some_and(|it| it.state_value(node, key).is_some())
        };
        node != self.id() && has(tags::KEY_KEEPS) && !has(FACTS_KEY)
    }

    /// Catches up with the connected members whose gossip shows news, or with all that have claims.
    /// Returns whether all of them have answered.
    pub(super) async fn read_member_claims(&self, asks_all: bool) -> bool {
        let Some(peers) = self.peers() else {
            return false;
        };
        let mut changed = self.connected_writers();
        {
            let mut known = lock(&self.placement.member_claims);
            known.retain(|node, _| peers.is_member(*node));
            changed.retain(|node| {
                let cursor = known.get(node).map(|it| it.cursor().to_string());
                let end = peers.state_value(*node, CLAIMS_KEY);
                match asks_all {
                    true => peers.state_value(*node, FACTS_KEY).is_some(),
                    false => end.is_some() && end != cursor,
                }
            });
        }
        let reads = futures::stream::iter(changed).map(|peer| self.read_claims_of(peer, asks_all));
        let results: Vec<_> = reads.buffer_unordered(CONCURRENCY).collect().await;
        results.iter().all(Result::is_ok)
    }

    async fn read_claims_of(&self, peer: NodeId, waits: bool) -> io::Result<()> {
        let peers = self.require_peers().map_err(io::Error::other)?;
        loop {
            let cursor = lock(&self.placement.member_claims)
                .entry(peer)
                .or_default()
                .cursor();
            let exchange = async {
                let (mut to, mut from) = peers.request(peer).await.map_err(io::Error::other)?;
                write_frame(&mut to, &(KIND_CLAIMS, cursor, waits)).await?;
                to.finish();
                read_frame::<Option<ClaimPage>>(&mut from).await
            };
            let page = limit_silence(timeouts::REQUEST, exchange).await??;
            let page = page.ok_or_else(|| io::Error::other("the member is starting"))?;
            let apply = self.blocking(move |n| {
                let mut known = lock(&n.placement.member_claims);
                let claims = known.entry(peer).or_default();
                // Another reader has applied a page meanwhile, so this page may be older.
                let has_more = claims.cursor() != cursor || claims.apply(page);
                if claims.cursor() != cursor {
                    n.placement.request_pass();
                }
                Ok(has_more)
            });
            if !apply.await.map_err(io::Error::other)? {
                return Ok(());
            }
        }
    }

    async fn survey_member(&self, peer: NodeId) -> CommandResult<()> {
        let (peers, cell) = (self.require_peers()?, self.cell_snapshot()?);
        let policy = peers.state_value(peer, tags::KEY_KEEPS).unwrap_or_default();
        let own_tags = tags::parse(&peers.state_value(peer, tags::KEY).unwrap_or_default());
        let mut claims = ClaimMap::new();
        for volume in self.all_volumes() {
            let (name, placement) = (
                volume.name().clone(),
                self.volume_placement(&cell, volume.name()),
            );
            let old = self.known_old_versions(&volume);
            let (files, _) = self
                .blocking(move |n| n.scanned_items(&volume).map_err(CommandError::failed))
                .await?;
            for item in files.values().chain(&old.items) {
                let Some(head) = item.head.filter(|_| item.copies.is_some()) else {
                    continue;
                };
                let status = self.peer_copy_status(peer, &(name.clone(), head)).await;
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
        let mut known = lock(&self.placement.member_claims);
        if known.get(&peer).and_then(MemberClaims::current).as_deref() != Some(&claims) {
            known.insert(peer, MemberClaims::from_survey(claims));
            self.placement.request_pass();
        }
        Ok(())
    }
}
