//! Handlers for control commands and HTTP status pages.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use serde::Serialize;
use tokio::net::TcpStream;
use tokio_rustls::server::StartHandshake;

use super::NodeInner;
use crate::base::access::AccessGrant;
use crate::base::id::VolumeName;
use crate::control::byte_stream::ByteStream;
use crate::control::failure::{CommandError, CommandResult};
use crate::control::node::{ControlApi, SyncObserver};
use crate::control::readiness::ReadyInfo;
use crate::control::wire::{
    AddMirrorRequest, AddRequest, AddResponse, AttachRequest, ChangeReport, ConflictCheckout,
    ConflictPage, ConflictsRequest, DefaultBranchRequest, DiffExport, DiffRequest, EventPage,
    EventQuery, GossipRequest, HealthReport, IgnoreReport, IgnoreRequest, InviteRequest,
    LocateReport, LogEntry, LogRequest, MemberEntry, MemberTags, MergesRequest, MergesResponse,
    MirrorChange, NodeStatus, ObjectQuery, ObjectStat, PathRequest, PinReport, PinRequest,
    PlacementReport, PlacementRequest, PurgeReport, PurgeRequest, ReadOnlyTicket, ReplicaReport,
    ResolveRequest, RestoreRequest, RetentionReport, RetentionRequest, SecretText, SyncRequest,
    TagsRequest, TokenRequest, TokenResponse, TrafficReport, TrafficRequest, UrlRequest,
    VolumeGcReport, VolumeScrubReport, VolumeSummary,
};
use crate::interfaces::http::{BulkConnectionHandler, NodeEndpoints};
use crate::network::peers::PeerNetwork;
use crate::services::blocking::Blocking;
use crate::services::handover;
use crate::services::handover::losses;
use crate::services::handover::rules::HandoverGoal;
use crate::services::history::restore;
use crate::services::members::commands::member_info;
use crate::services::members::find_member;

/// Lifetime of the ticket printed when a folder is mounted.
const DAY: Duration = Duration::from_secs(24 * 3600);

/// Serves control commands, HTTP pages and incoming bulk connections for the node.
#[derive(Debug, Clone)]
pub(super) struct NodeHandlers(pub(super) Arc<NodeInner>);

impl NodeInner {
    /// Collects the details printed when a folder is mounted.
    pub(super) async fn ready_info(&self, dir: Option<PathBuf>, volume: &VolumeName) -> ReadyInfo {
        let ticket = match self.members.peers() {
            Some(p) => p.default_invite(DAY, DAY / 2).await.ok(),
            None => None,
        };
        ReadyInfo {
            node: self.members.id().to_string(),
            join: ticket.map(|t| t.to_string()),
            url: self.tokens.url(volume, false, None).ok(),
            dir,
        }
    }

    /// See [`crate::control::node::ControlApi::placement`].
    pub(crate) async fn answer_placement(
        self: &Arc<Self>,
        request: PlacementRequest,
    ) -> CommandResult<serde_json::Value> {
        let find = |name: Option<String>| match name {
            Some(name) => find_member(self.members.require_peers()?, &name),
            None => Ok(self.members.id()),
        };
        match request {
            PlacementRequest::HandoverProgress { node } => {
                to_json(handover::progress_of(&self.handover, find(node)?).await)
            }
            PlacementRequest::AwaitDrain { node } => {
                let subject = find(Some(node))?;
                to_json(handover::wait(&self.handover, subject, HandoverGoal::ContentSoFar).await.map_err(|why| {
                    let name = self.members.name_of(subject);
                    CommandError::failed(format!("{name} cannot finish draining now: {why}")).hint(
                        format!("the drain goes on when it can; to stop it: cellfs drain {name} --cancel"),
                    )
                })?)
            }
            PlacementRequest::Losses { node } => {
                to_json(losses::list(&self.handover, find(node)?).await?)
            }
            PlacementRequest::Layout { change, plan } => {
                to_json(self.placement.change_layout(change, plan).await?)
            }
            PlacementRequest::SlotOfPath(request) => {
                self.placement.refresh_claims().await;
                to_json(
                    self.blocking(move |n| n.placement.slot_of_path(&request))
                        .await?,
                )
            }
            PlacementRequest::SlotOfId(query) => {
                self.placement.refresh_claims().await;
                to_json(
                    self.blocking(move |n| n.placement.slot_of_id(&query))
                        .await?,
                )
            }
            PlacementRequest::ListObjects { volume, after } => {
                to_json(self.objects.page_of_objects(volume, after).await?)
            }
            PlacementRequest::ChangeObject {
                object,
                change,
                demand,
            } => to_json(self.levels.change_object(object, change, demand).await?),
            PlacementRequest::CreateVolume {
                name,
                nodes,
                private,
            } => to_json(self.volumes.create_volume(name, &nodes, private).await?),
        }
    }
}

#[async_trait]
impl ControlApi for NodeHandlers {
    async fn status(&self) -> CommandResult<NodeStatus> {
        self.0.blocking(|n| Ok(n.health.current_status())).await
    }

    async fn attach(&self, what: AttachRequest) -> CommandResult<ReadyInfo> {
        let volume = what.volume.unwrap_or_else(|| self.0.options.volume.clone());
        let (dir, name) = (what.dir.clone(), volume.clone());
        let mut options = what.options;
        options.read_only |= what.read_only;
        options.level = what.level;
        self.0
            .blocking(move |n| n.mount(&dir, &name, options))
            .await?;
        Ok(self.0.ready_info(Some(what.dir), &volume).await)
    }

    async fn detach(&self, dir: PathBuf) -> CommandResult<()> {
        self.0.blocking(move |n| n.folders.unmount(&dir)).await
    }

    async fn invite(&self, what: InviteRequest) -> CommandResult<String> {
        let expires = Duration::from_secs(what.expires_s);
        let t = self
            .0
            .members
            .require_peers()?
            .invite(what.uses, expires, &[])
            .await?;
        Ok(if what.only_token {
            t.token.to_string()
        } else {
            t.to_string()
        })
    }

    async fn invite_read_only(&self, what: InviteRequest) -> CommandResult<ReadOnlyTicket> {
        self.0.members.invite_read_only(what).await
    }

    async fn token(&self, request: TokenRequest) -> CommandResult<TokenResponse> {
        self.0.tokens.handle_token_request(request).await
    }

    async fn url(&self, what: UrlRequest) -> CommandResult<String> {
        let name = what.volume.unwrap_or_else(|| self.0.options.volume.clone());
        if what.write {
            self.0.members.refuse_if_read_only()?;
        }
        self.0.tokens.url(&name, what.write, what.host.as_deref())
    }

    async fn members(&self) -> CommandResult<Vec<MemberEntry>> {
        Ok(self
            .0
            .members
            .require_peers()?
            .members()
            .into_iter()
            .map(member_info)
            .collect())
    }

    async fn admit(&self, code: String) -> CommandResult<MemberEntry> {
        let p = self.0.members.require_peers()?;
        let node = p.admit(&code).await?;
        let found = p.members().into_iter().find(|m| m.node == node);
        Ok(found.map(member_info).unwrap_or_default())
    }

    async fn reconnect(&self, join: Vec<String>) -> CommandResult<Vec<String>> {
        self.0.members.reconnect(&join).await
    }

    async fn leave(&self, force: bool) -> CommandResult<()> {
        handover::leave::leave(&self.0.handover, force).await
    }

    async fn forget(&self, node: String) -> CommandResult<MemberEntry> {
        self.0.handover.forget(&node).await
    }

    async fn log(&self, what: LogRequest) -> CommandResult<Vec<LogEntry>> {
        self.0.history.list_commits(what).await
    }

    async fn conflicts(&self, what: ConflictsRequest) -> CommandResult<ConflictPage> {
        self.0.blocking(move |n| n.history.conflicts(&what)).await
    }

    async fn resolve(&self, what: ResolveRequest) -> CommandResult<ChangeReport> {
        self.0.members.refuse_if_read_only()?;
        self.0.blocking(move |n| n.history.resolve(what)).await
    }

    async fn checkout(&self, what: PathRequest) -> CommandResult<ConflictCheckout> {
        self.0.blocking(move |n| n.history.checkout(&what)).await
    }

    async fn merges(&self, what: MergesRequest) -> CommandResult<MergesResponse> {
        self.0.blocking(move |n| n.history.merges(&what)).await
    }

    async fn diff(&self, what: DiffRequest) -> CommandResult<DiffExport> {
        self.0.blocking(move |n| n.history.diff(&what)).await
    }

    async fn restore(&self, what: RestoreRequest) -> CommandResult<ChangeReport> {
        self.0.members.refuse_if_read_only()?;
        self.0
            .blocking(move |n| restore::restore(&n.history, &what))
            .await
    }

    async fn add(
        &self,
        what: AddRequest,
        bytes: &mut dyn ByteStream,
    ) -> CommandResult<AddResponse> {
        self.0.members.refuse_if_read_only()?;
        self.0.objects.add(what, bytes).await
    }

    async fn get(&self, what: ObjectQuery) -> CommandResult<(u64, Box<dyn ByteStream>)> {
        self.0.objects.get(what).await
    }

    async fn chunk(&self, what: crate::control::wire::ChunkReadRequest) -> CommandResult<String> {
        self.0
            .blocking(|n| crate::services::objects::chunk_reads::read(&n.objects, what))
            .await
    }

    async fn object(&self, what: ObjectQuery) -> CommandResult<ObjectStat> {
        self.0.objects.object(what).await
    }

    async fn whereabouts(&self, what: PathRequest) -> CommandResult<PlacementReport> {
        self.0.placement.whereabouts(what).await
    }

    async fn sync(
        &self,
        what: SyncRequest,
        observer: &SyncObserver,
    ) -> CommandResult<ReplicaReport> {
        crate::services::levels::sync::run(&self.0.levels, what, observer).await
    }

    async fn locate(&self, what: PathRequest) -> CommandResult<LocateReport> {
        let volume = self.0.volumes.require(what.volume)?;
        self.0.levels.locate(volume.name(), &what.path).await
    }

    async fn pin(&self, what: PinRequest) -> CommandResult<PinReport> {
        self.0.placement.pin(what).await
    }

    async fn tags(&self, what: TagsRequest) -> CommandResult<Vec<MemberTags>> {
        self.0.placement.tags(what).await
    }

    async fn gc(&self) -> CommandResult<Vec<VolumeGcReport>> {
        self.0.retention.collect_garbage().await
    }

    async fn ignored(&self, request: IgnoreRequest) -> CommandResult<IgnoreReport> {
        self.0.blocking(move |n| n.volumes.ignored(request)).await
    }

    async fn retention(&self, request: RetentionRequest) -> CommandResult<RetentionReport> {
        self.0.retention.retention(request).await
    }

    async fn purge(&self, request: PurgeRequest) -> CommandResult<PurgeReport> {
        self.0.retention.purge(request).await
    }

    async fn volumes(&self) -> CommandResult<Vec<VolumeSummary>> {
        self.0.blocking(|n| n.volumes.list_volumes()).await
    }

    async fn default_branch(&self, request: DefaultBranchRequest) -> CommandResult<VolumeSummary> {
        self.0
            .blocking(move |n| n.volumes.default_branch(request))
            .await
    }

    async fn events(&self, query: EventQuery) -> CommandResult<EventPage> {
        self.0.events.watch_events(query).await
    }

    async fn gossip(&self, request: GossipRequest) -> CommandResult<serde_json::Value> {
        self.0.messages.answer_gossip(request).await
    }

    async fn placement(&self, request: PlacementRequest) -> CommandResult<serde_json::Value> {
        self.0.answer_placement(request).await
    }

    async fn health(&self) -> CommandResult<HealthReport> {
        self.0.health.health().await
    }

    async fn add_mirror(&self, request: AddMirrorRequest) -> CommandResult<MirrorChange> {
        self.0.mirrors.add_mirror(request).await
    }

    async fn remove_mirror(&self, mirror: SecretText) -> CommandResult<MirrorChange> {
        self.0.mirrors.remove_mirror(mirror).await
    }

    async fn traffic(&self, request: TrafficRequest) -> CommandResult<TrafficReport> {
        crate::services::health::traffic::handle(&self.0.health, request).await
    }

    async fn scrub(&self) -> CommandResult<Vec<VolumeScrubReport>> {
        self.0.blocking(|n| n.scrub.scrub_all()).await
    }

    async fn restart(&self, program: PathBuf) -> CommandResult<()> {
        self.0.blocking(move |n| n.prepare_restart(program)).await
    }

    async fn shutdown(&self) -> CommandResult<()> {
        self.0.stop.cancel();
        Ok(())
    }
}

#[async_trait]
impl NodeEndpoints for NodeHandlers {
    fn node(&self) -> serde_json::Value {
        self.0
            .members
            .peers()
            .and_then(|p| serde_json::to_value(p.node_info()).ok())
            .unwrap_or_default()
    }

    async fn status(&self) -> serde_json::Value {
        let s = self.0.blocking(|n| Ok(n.health.current_status())).await;
        s.ok()
            .and_then(|s| serde_json::to_value(s).ok())
            .unwrap_or_default()
    }

    fn access(&self, token: &str) -> Option<AccessGrant> {
        self.0.tokens.authorize(token)
    }
}

#[async_trait]
impl BulkConnectionHandler for NodeHandlers {
    fn alpn(&self) -> &[u8] {
        PeerNetwork::BULK_ALPN
    }

    async fn accept_bulk(&self, begun: StartHandshake<TcpStream>) {
        if let Some(peers) = self.0.members.peers() {
            peers.accept_bulk(begun).await;
        }
    }
}

fn to_json(value: impl Serialize) -> CommandResult<serde_json::Value> {
    serde_json::to_value(value).map_err(CommandError::bug)
}
