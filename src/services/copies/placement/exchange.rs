//! Carries claims between members.
//!
//! A node gossips the end of its claim log, and a member that sees a new end asks for the rest. A
//! release without layouts has no log, so it is asked about each file instead.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use tokio::time::sleep;

use super::PlacementService;
use crate::base::id::NodeId;
use crate::base::sync::lock;
use crate::base::{jobs, timeouts};
use crate::control::failure::{CommandError, CommandResult};
use crate::network::peers::{RecvStream, SendStream, limit_silence};
use crate::services::blocking::Blocking;
use crate::services::copies::keep::contents::ItemKind;
use crate::services::copies::pass_trigger::CLAIMS_KEY;
use crate::services::copies::rules::claims::{
    ClaimCursor, ClaimMap, ClaimPage, CopyClaim, KeepStance, MemberClaims,
};
use crate::services::request_wire;
use crate::services::roles::{FACTS_KEY, tags};
use crate::services::settings::{read_frame, write_frame};

/// The request kind of a `ClaimCursor` and a flag to wait for a pass that is due. The answer
/// is an optional `ClaimPage`.
pub(crate) const KIND_CLAIMS: u8 = 12;
/// The pause before a failed request is repeated, and the least pause between two surveys.
const RETRY_PAUSE: Duration = Duration::from_secs(3);
/// The pause is this many times as long as the last survey.
const PAUSE_PER_SURVEY: u32 = 20;
/// The requests that run at once.
const CONCURRENCY: usize = 8;

/// Serves a member's request. The caller has already read the length and the kind.
pub(crate) async fn serve(
    service: Arc<PlacementService>,
    len: u32,
    mut request: RecvStream,
    mut reply: SendStream,
) -> io::Result<()> {
    let exchange = async {
        let (cursor, waits): (ClaimCursor, bool) =
            request_wire::read_body(len, &mut request).await?;
        if waits {
            service.passes.await_pass().await;
        }
        let page = service.blocking(move |service| {
            Ok(lock(&service.state.own_claims)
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
        for peer in service.connected_writers() {
            if service.roles.predates_layouts(peer)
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
    fn connected_writers(&self) -> Vec<NodeId> {
        let connected = self
            .members
            .peers()
            .map(|it| it.connected())
            .unwrap_or_default();
        let ids = connected.into_iter().map(|(node, _)| node);
        ids.filter(|node| self.members.may_write(*node)).collect()
    }

    /// Catches up with the connected members whose gossip shows news, or with all that have claims.
    /// Returns whether all of them have answered.
    pub(crate) async fn read_member_claims(self: &Arc<Self>, asks_all: bool) -> bool {
        let Some(peers) = self.members.peers() else {
            return false;
        };
        let mut changed = self.connected_writers();
        {
            let mut known = lock(&self.state.member_claims);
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

    async fn read_claims_of(self: &Arc<Self>, peer: NodeId, waits: bool) -> io::Result<()> {
        let peers = self.members.require_peers().map_err(io::Error::other)?;
        loop {
            let cursor = lock(&self.state.member_claims)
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
            let apply = self.blocking(move |this| {
                let mut known = lock(&this.state.member_claims);
                let claims = known.entry(peer).or_default();
                // Another reader has applied a page meanwhile, so this page may be older.
                let has_more = claims.cursor() != cursor || claims.apply(page);
                if claims.cursor() != cursor {
                    this.passes.request_pass();
                }
                Ok(has_more)
            });
            if !apply.await.map_err(io::Error::other)? {
                return Ok(());
            }
        }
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
