//! Handlers for control commands and HTTP status pages.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use tokio::net::TcpStream;
use tokio_rustls::server::StartHandshake;

use super::inventory::{handover, restore};
use super::member_state::{VERSION_KEY, gossiped_disk};
use super::{NodeInner, address};
use crate::base::access::AccessGrant;
use crate::base::id::{NodeId, VolumeName};
use crate::base::sync::lock;
use crate::control::byte_stream::ByteStream;
use crate::control::failure::{CommandError, CommandResult};
use crate::control::node::{ControlApi, SyncObserver};
use crate::control::readiness::ReadyInfo;
use crate::control::wire::PlacementRequest;
use crate::control::wire::{
    AddMirrorRequest, AddRequest, AddResponse, AttachRequest, ChangeReport, ConflictCheckout,
    ConflictPage, ConflictsRequest, DefaultBranchRequest, DiffExport, DiffRequest, EventPage,
    EventQuery, ExpiryReport, GossipRequest, HeadStatus, HealthReport, IgnoreReport, IgnoreRequest,
    InviteRequest, LocateReport, LogEntry, LogRequest, MemberEntry, MemberTags, MergesRequest,
    MergesResponse, MirrorChange, MountStatus, NodeStatus, ObjectQuery, ObjectStat, PathRequest,
    PeerStatus, PinReport, PinRequest, PlacementReport, PurgeReport, PurgeRequest, ReadOnlyTicket,
    ReplicaReport, RepoSizeReport, ResolveRequest, RestoreRequest, RetentionReport,
    RetentionRequest, SecretText, SyncRequest, TagsRequest, TokenRequest, TokenResponse,
    TrafficReport, TrafficRequest, TransferSource, TransferStatus, UrlRequest, VolumeGcReport,
    VolumeScrubReport, VolumeStatus, VolumeSummary,
};
use crate::interfaces::http::{BulkConnectionHandler, NodeEndpoints};
use crate::network::peers;
use crate::network::peers::{MemberState, PeerNetwork, PeersError};
use crate::storage::git::gc;
use crate::storage::git::gc::RepoSize;
use crate::volume::Volume;

/// Lifetime of the ticket printed when a folder is mounted.
const DAY: Duration = Duration::from_secs(24 * 3600);

/// Serves control commands, HTTP pages and incoming bulk connections for the node.
#[derive(Debug, Clone)]
pub(super) struct NodeHandlers(pub(super) Arc<NodeInner>);

impl From<PeersError> for CommandError {
    fn from(e: PeersError) -> Self {
        match e {
            PeersError::Refused(r) => Self::refused(r),
            PeersError::CellEnded(_) | PeersError::ReadOnlyMember => Self::refused(e),
            e => Self::failed(e),
        }
    }
}

/// Returns whether the volume's root has an entry hidden by the virtual `.cellfs` directory.
fn has_shadowed_entry(v: &Volume) -> bool {
    let view = v.view();
    let name = crate::base::name::SNAPSHOT_DIR_NAME;
    let found = crate::model::record::git_tree::find(&*view.stage, &view.tree, name);
    found.is_ok_and(|e| e.is_some())
}

fn state_name(m: &peers::MemberInfo) -> &'static str {
    match &m.state {
        MemberState::Us => "us",
        MemberState::Alive if m.connected => "connected",
        MemberState::Alive => "alive",
        MemberState::Unreachable => "unreachable",
        MemberState::Left => "left",
        MemberState::Forgotten => "forgotten",
        MemberState::Pending { .. } => "pending",
    }
}

fn member_info(m: peers::MemberInfo) -> MemberEntry {
    let state = match &m.state {
        MemberState::Us | MemberState::Alive | MemberState::Unreachable => "member",
        _ => state_name(&m),
    };
    let code = match &m.state {
        MemberState::Pending { code, .. } => Some(code.clone()),
        _ => None,
    };
    MemberEntry {
        node: m.node.to_string(),
        state: state.to_owned(),
        name: m.name,
        code,
        addr: m.addr.map(|a| a.to_string()),
        surplus: m.surplus,
        read_only: m.read_only,
        since: i64::try_from(m.since_ms / 1000).unwrap_or(0),
    }
}

fn peer_status(
    m: peers::MemberInfo,
    lags: &BTreeMap<NodeId, u64>,
    state: Option<&BTreeMap<String, String>>,
) -> PeerStatus {
    PeerStatus {
        free_bytes: state.and_then(gossiped_disk).map(|disk| disk.free_bytes),
        version: m
            .version
            .clone()
            .or_else(|| state?.get(VERSION_KEY).cloned()),
        lag: lags.get(&m.node).copied(),
        node: m.node.to_string(),
        state: state_name(&m).to_owned(),
        name: m.name,
        addr: m.addr.map(|a| a.to_string()),
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "a round trip in whole milliseconds"
        )]
        rtt_ms: m.rtt_ms.map(|r| r.round() as u64),
    }
}

impl NodeInner {
    pub(super) fn require_peers(&self) -> CommandResult<&Arc<PeerNetwork>> {
        self.peers()
            .ok_or_else(|| CommandError::failed("the node is still starting"))
    }

    fn volume_status(&self, v: &Volume, warnings: &mut Vec<String>) -> VolumeStatus {
        let (local, local_warnings) = super::local_paths::summarize(v);
        warnings.extend(local_warnings);
        let view = v.view();
        let behind = lock(&self.behind);
        let behind = behind.get(v.name()).copied().unwrap_or(0) as u64;
        VolumeStatus {
            name: v.name().to_string(),
            view: view.commit.map(|c| c.to_string()),
            heads: view
                .heads
                .iter()
                .map(|h| HeadStatus {
                    node: h.node.to_string(),
                    branch: h.stamp.branch.to_string(),
                    seq: h.stamp.seq,
                    id: h.id.to_string(),
                    content: h.content.map(|c| c.to_string()).unwrap_or_default(),
                })
                .collect(),
            dirty: v.dirty() as u64,
            behind,
            local,
            journal: match v.journal().poisoned() {
                None => "ok".to_owned(),
                Some(why) => format!("poisoned: {why}"),
            },
            sync: self.fetches().get(v.name()).map(|f| f.progress()),
        }
    }

    fn warnings(&self) -> Vec<String> {
        let clocks = super::retention::clocks::warnings(self).into_iter();
        let volumes = self.all_volumes();
        let full = volumes.iter().filter(|v| v.is_waiting_for_space()).map(|v| {
            format!(
                "volume {}: the disk was full when the node started: reads work, but nothing is \
                 written until there is room",
                v.name()
            )
        });
        let troubles = volumes.iter().filter_map(|v| {
            let why = v.commit_error()?;
            Some(format!(
                "volume {}: commits fail, so writes stay in the journal: {why}",
                v.name()
            ))
        });
        let damaged = volumes.iter().filter_map(|v| {
            let what = v.journal_damage()?;
            Some(format!(
                "volume {}: the most recent writes may be lost: {what}",
                v.name()
            ))
        });
        let hidden = volumes.iter().filter(|v| has_shadowed_entry(v)).map(|v| {
            format!(
                "volume {}: the top-level entry .cellfs is not shown in folders; rename it in a \
                 clone: git mv .cellfs NAME",
                v.name()
            )
        });
        let aside = volumes.iter().filter_map(|v| {
            let (dir, n) = v.kept_aside()?;
            let what = if n == 1 {
                "file that is"
            } else {
                "files that are"
            };
            Some(format!(
                "volume {}: {n} {what} in no commit: copy the files you need from {}, then \
                 remove that directory",
                v.name(),
                dir.display()
            ))
        });
        let all = clocks.chain(full).chain(troubles).chain(damaged);
        let all = all.chain(volumes.iter().flat_map(|v| v.warnings()));
        let unopened = self.open_failures().clone();
        let all = all.chain(unopened.into_values());
        all.chain(hidden).chain(aside).collect()
    }

    pub(super) fn current_status(&self) -> NodeStatus {
        let all = self.peers().map(|p| p.members()).unwrap_or_default();
        let lags = self.peer_lags();
        let states = self.peers().map(|p| p.states()).unwrap_or_default();
        let free_bytes = self.report_disk_space().map(|disk| disk.free_bytes);
        let mut warnings = self.warnings();
        warnings.extend(self.refusal_warnings());
        warnings.extend(self.read_only_warnings());
        warnings.extend(self.events.failure());
        warnings.extend(handover::describe_drain(self));
        let is_paused = self.peers().is_some_and(|it| it.is_paused());
        warnings.extend(is_paused.then(|| super::traffic::PAUSE_WARNING.to_owned()));
        let mut volumes = Vec::new();
        for volume in self.all_volumes() {
            warnings.extend(self.attribute_warnings(&volume));
            volumes.push(self.volume_status(&volume, &mut warnings));
        }
        let mounts = lock(&self.mounts);
        NodeStatus {
            node: self.id().to_string(),
            pid: std::process::id(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            name: self.options.name.clone(),
            listen: self.options.listen.to_string(),
            cell: self
                .peers()
                .map(|p| p.cell().to_string())
                .unwrap_or_default(),
            state: self.options.state.clone(),
            free_bytes,
            mirrors: self.mirror_statuses(),
            warnings,
            peers: all
                .into_iter()
                .filter(|m| !matches!(m.state, MemberState::Us | MemberState::Pending { .. }))
                .map(|m| (states.get(&m.node), m))
                .map(|(state, m)| peer_status(m, &lags, state))
                .collect(),
            mounts: mounts
                .iter()
                .map(|m| MountStatus {
                    dir: m.dir().to_owned(),
                    volume: m.volume().name().to_string(),
                    read_only: m.is_read_only(),
                })
                .collect(),
            volumes,
            transfer: self.transfer_status(),
            copies: self.copies_status(),
            repairs: self.describe_repairs(),
        }
    }

    fn transfer_status(&self) -> Option<TransferStatus> {
        let s = self.transfers.status();
        let source = |(node, bytes_done, rate): &(NodeId, u64, u64)| TransferSource {
            node: node.to_string(),
            bytes_done: *bytes_done,
            rate: *rate,
        };
        (s.files + s.waiting + s.bytes_done > 0).then(|| TransferStatus {
            files: s.files,
            waiting: s.waiting,
            bytes_done: s.bytes_done,
            bytes_left: s.bytes_left,
            rate: s.rate,
            seconds_left: s.seconds_left(),
            from: s.from.iter().map(source).collect(),
            stuck: s.stuck,
        })
    }

    /// Collects the details printed when a folder is mounted.
    pub(super) async fn ready_info(&self, dir: Option<PathBuf>, volume: &VolumeName) -> ReadyInfo {
        let ticket = match self.peers() {
            Some(p) => p.default_invite(DAY, DAY / 2).await.ok(),
            None => None,
        };
        ReadyInfo {
            node: self.id().to_string(),
            join: ticket.map(|t| t.to_string()),
            url: self.url(volume, false, None).ok(),
            dir,
        }
    }

    fn url(&self, volume: &VolumeName, write: bool, host: Option<&str>) -> CommandResult<String> {
        let token = if write {
            &self.tokens.write
        } else {
            &self.tokens.read
        };
        let scheme = if self.options.tls.is_some() {
            "https"
        } else {
            "http"
        };
        let listen = self.options.listen;
        let at = match host {
            Some(host) => address::parse_host(host, listen.port())?,
            None => {
                let open = self.options.tls.is_some() || self.options.plain_http;
                let own = self.peers().map(|p| p.node_info().addresses);
                address::authority(listen, open, &own.unwrap_or_default())
            }
        };
        Ok(format!("{scheme}://cell:{token}@{at}/{volume}.git"))
    }

    pub(super) fn require_volume(&self, name: Option<VolumeName>) -> CommandResult<Arc<Volume>> {
        let name = name.unwrap_or_else(|| self.options.volume.clone());
        if let Some(why) = self.open_failures().get(&name) {
            return Err(CommandError::failed(why));
        }
        self.volume(&name).ok_or_else(|| {
            if !self.hosts_volume(self.id(), &name) {
                return CommandError::failed(format!(
                    "volume {name} is not on this node; `cellfs volume list` names the nodes that store it"
                ))
                .hint(format!("mount it first: cellfs mount DIR --volume {name}"));
            }
            CommandError::failed(format!("there is no volume {name} here")).hint("cellfs status")
        })
    }
}

#[async_trait]
impl ControlApi for NodeHandlers {
    async fn status(&self) -> CommandResult<NodeStatus> {
        self.0.blocking(|n| Ok(n.current_status())).await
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
        self.0.blocking(move |n| n.unmount(&dir)).await
    }

    async fn invite(&self, what: InviteRequest) -> CommandResult<String> {
        let expires = Duration::from_secs(what.expires_s);
        let t = self
            .0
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
        self.0.invite_read_only(what).await
    }

    async fn token(&self, request: TokenRequest) -> CommandResult<TokenResponse> {
        self.0.handle_token_request(request).await
    }

    async fn url(&self, what: UrlRequest) -> CommandResult<String> {
        let name = what.volume.unwrap_or_else(|| self.0.options.volume.clone());
        if what.write {
            self.0.refuse_if_read_only()?;
        }
        self.0.url(&name, what.write, what.host.as_deref())
    }

    async fn members(&self) -> CommandResult<Vec<MemberEntry>> {
        Ok(self
            .0
            .require_peers()?
            .members()
            .into_iter()
            .map(member_info)
            .collect())
    }

    async fn admit(&self, code: String) -> CommandResult<MemberEntry> {
        let p = self.0.require_peers()?;
        let node = p.admit(&code).await?;
        let found = p.members().into_iter().find(|m| m.node == node);
        Ok(found.map(member_info).unwrap_or_default())
    }

    async fn reconnect(&self, join: Vec<String>) -> CommandResult<Vec<String>> {
        self.0.reconnect(&join).await
    }

    async fn leave(&self, force: bool) -> CommandResult<()> {
        super::leave::leave(&self.0, force).await
    }

    async fn forget(&self, node: String) -> CommandResult<MemberEntry> {
        let p = self.0.require_peers()?;
        let id = find_member(p, &node)?;
        let heads = self.0.heads_of(id);
        p.forget(id, heads).await?;
        let found = p.members().into_iter().find(|m| m.node == id);
        Ok(found.map(member_info).unwrap_or_default())
    }

    async fn log(&self, what: LogRequest) -> CommandResult<Vec<LogEntry>> {
        let v = self.0.require_volume(what.volume.clone())?;
        let of = what.clone();
        match self.0.blocking(move |n| n.file_log(&of)).await? {
            Some(entries) => Ok(entries),
            None => {
                let w = v.clone();
                let settled = move |_: &_| w.flush_held().map_err(CommandError::failed);
                self.0.blocking(settled).await?;
                let mut entries = super::history::log(&v, what.path.clone(), what.limit).await?;
                let limit = usize::try_from(what.limit).unwrap_or(usize::MAX);
                let extend = move |n: &NodeInner| {
                    let path = what.path.unwrap_or_default();
                    super::volume_log::complete(&n.history(&v), &v, &path, &mut entries, limit)
                        .map(|()| entries)
                };
                self.0.blocking(extend).await
            }
        }
    }

    async fn conflicts(&self, what: ConflictsRequest) -> CommandResult<ConflictPage> {
        self.0.blocking(move |n| n.conflicts(&what)).await
    }

    async fn resolve(&self, what: ResolveRequest) -> CommandResult<ChangeReport> {
        self.0.refuse_if_read_only()?;
        self.0.blocking(move |n| n.resolve(what)).await
    }

    async fn checkout(&self, what: PathRequest) -> CommandResult<ConflictCheckout> {
        self.0.blocking(move |n| n.checkout(&what)).await
    }

    async fn merges(&self, what: MergesRequest) -> CommandResult<MergesResponse> {
        self.0.blocking(move |n| n.merges(&what)).await
    }

    async fn diff(&self, what: DiffRequest) -> CommandResult<DiffExport> {
        self.0.blocking(move |n| n.diff(&what)).await
    }

    async fn restore(&self, what: RestoreRequest) -> CommandResult<ChangeReport> {
        self.0.refuse_if_read_only()?;
        self.0.blocking(move |n| restore::restore(n, &what)).await
    }

    async fn add(
        &self,
        what: AddRequest,
        bytes: &mut dyn ByteStream,
    ) -> CommandResult<AddResponse> {
        self.0.refuse_if_read_only()?;
        self.0.add(what, bytes).await
    }

    async fn get(&self, what: ObjectQuery) -> CommandResult<(u64, Box<dyn ByteStream>)> {
        self.0.get(what).await
    }

    async fn chunk(&self, what: crate::control::wire::ChunkReadRequest) -> CommandResult<String> {
        self.0.blocking(|n| super::chunk_reads::read(n, what)).await
    }

    async fn object(&self, what: ObjectQuery) -> CommandResult<ObjectStat> {
        self.0.object(what).await
    }

    async fn whereabouts(&self, what: PathRequest) -> CommandResult<PlacementReport> {
        self.0.whereabouts(what).await
    }

    async fn sync(
        &self,
        what: SyncRequest,
        observer: &SyncObserver,
    ) -> CommandResult<ReplicaReport> {
        super::replicas::sync::run(&self.0, what, observer).await
    }

    async fn locate(&self, what: PathRequest) -> CommandResult<LocateReport> {
        let volume = self.0.require_volume(what.volume)?;
        self.0.locate(volume.name(), &what.path).await
    }

    async fn pin(&self, what: PinRequest) -> CommandResult<PinReport> {
        self.0.pin(what).await
    }

    async fn tags(&self, what: TagsRequest) -> CommandResult<Vec<MemberTags>> {
        self.0.tags(what).await
    }

    async fn gc(&self) -> CommandResult<Vec<VolumeGcReport>> {
        let mut out = Vec::new();
        for v in self.0.all_volumes() {
            let begin = Instant::now();
            // Deleting comes first, because compacting needs free space.
            let mut expiry = self.0.delete_expired(&v).await?;
            let before = gc::size(v.repo().path()).map_err(CommandError::failed)?;
            let refusal = self.0.cut_history(&v).await?;
            expiry.blocked = expiry.blocked.or(refusal);
            self.0.remove_objects(&v).await?;
            let pruned_from =
                (!v.gaps().map_err(CommandError::failed)?.is_empty()).then_some(before);
            let compact = move |_: &NodeInner| compact_repository(&v, begin, pruned_from, expiry);
            out.push(self.0.blocking(compact).await?);
        }
        Ok(out)
    }

    async fn ignored(&self, request: IgnoreRequest) -> CommandResult<IgnoreReport> {
        self.0.blocking(move |n| n.ignored(request)).await
    }

    async fn retention(&self, request: RetentionRequest) -> CommandResult<RetentionReport> {
        self.0.retention(request).await
    }

    async fn purge(&self, request: PurgeRequest) -> CommandResult<PurgeReport> {
        self.0.purge(request).await
    }

    async fn volumes(&self) -> CommandResult<Vec<VolumeSummary>> {
        self.0.blocking(NodeInner::list_volumes).await
    }

    async fn default_branch(&self, request: DefaultBranchRequest) -> CommandResult<VolumeSummary> {
        self.0.blocking(move |n| n.default_branch(request)).await
    }

    async fn events(&self, query: EventQuery) -> CommandResult<EventPage> {
        self.0.watch_events(query).await
    }

    async fn gossip(&self, request: GossipRequest) -> CommandResult<serde_json::Value> {
        self.0.answer_gossip(request).await
    }

    async fn placement(&self, request: PlacementRequest) -> CommandResult<serde_json::Value> {
        self.0.answer_placement(request).await
    }

    async fn health(&self) -> CommandResult<HealthReport> {
        self.0.health().await
    }

    async fn add_mirror(&self, request: AddMirrorRequest) -> CommandResult<MirrorChange> {
        self.0.add_mirror(request).await
    }

    async fn remove_mirror(&self, mirror: SecretText) -> CommandResult<MirrorChange> {
        self.0.remove_mirror(mirror).await
    }

    async fn traffic(&self, request: TrafficRequest) -> CommandResult<TrafficReport> {
        super::traffic::handle(&self.0, request).await
    }

    async fn scrub(&self) -> CommandResult<Vec<VolumeScrubReport>> {
        self.0.blocking(NodeInner::scrub_all).await
    }

    async fn restart(&self, program: PathBuf) -> CommandResult<()> {
        self.0.blocking(move |n| n.prepare_restart(program)).await
    }

    async fn shutdown(&self) -> CommandResult<()> {
        self.0.stop.cancel();
        Ok(())
    }
}

fn compact_repository(
    v: &Volume,
    begin: Instant,
    pruned_from: Option<RepoSize>,
    expiry: ExpiryReport,
) -> CommandResult<VolumeGcReport> {
    let done = v
        .gc()
        .map_err(|e| CommandError::failed(format!("volume {}: {e}", v.name())))?;
    let [before, after] = [pruned_from.unwrap_or(done.0), done.1].map(|s| RepoSizeReport {
        packs: s.packs,
        objects: s.objects,
        bytes: s.bytes,
    });
    Ok(VolumeGcReport {
        volume: v.name().to_string(),
        before,
        after,
        seconds: begin.elapsed().as_secs_f64(),
        expiry,
    })
}

/// Finds a member by id, id prefix or name.
pub(super) fn find_member(p: &PeerNetwork, text: &str) -> CommandResult<NodeId> {
    let mut all = p.members();
    // A machine that rejoined with a new key shares its name with its former entry.
    let is_former = |m: &peers::MemberInfo| m.state == MemberState::Forgotten;
    if all.iter().any(|m| m.name == text && !is_former(m)) {
        all.retain(|m| !is_former(m));
    }
    let hits: Vec<NodeId> = all
        .iter()
        .filter(|m| m.name == text || (text.len() >= 4 && m.node.to_string().starts_with(text)))
        .map(|m| m.node)
        .collect();
    match hits.as_slice() {
        [one] => Ok(*one),
        [] => {
            Err(CommandError::failed(format!("no member is called {text}")).hint("cellfs members"))
        }
        _ => Err(
            CommandError::failed(format!("several members match {text}"))
                .hint("give more of the node's id: cellfs members"),
        ),
    }
}

impl NodeInner {
    /// Encodes the latest locally accepted heads of a node, as an opaque note for the membership
    /// log.
    fn heads_of(&self, id: NodeId) -> Vec<u8> {
        let mut heads = Vec::new();
        for v in self.all_volumes() {
            for h in v.view().heads.iter().filter(|h| h.node == id) {
                heads.push((v.name().clone(), h.id.to_string()));
            }
        }
        postcard::to_stdvec(&heads).unwrap_or_default()
    }
}

#[async_trait]
impl NodeEndpoints for NodeHandlers {
    fn node(&self) -> serde_json::Value {
        self.0
            .peers()
            .and_then(|p| serde_json::to_value(p.node_info()).ok())
            .unwrap_or_default()
    }

    async fn status(&self) -> serde_json::Value {
        let s = self.0.blocking(|n| Ok(n.current_status())).await;
        s.ok()
            .and_then(|s| serde_json::to_value(s).ok())
            .unwrap_or_default()
    }

    fn access(&self, token: &str) -> Option<AccessGrant> {
        self.0.authorize(token)
    }
}

#[async_trait]
impl BulkConnectionHandler for NodeHandlers {
    fn alpn(&self) -> &[u8] {
        PeerNetwork::BULK_ALPN
    }

    async fn accept_bulk(&self, begun: StartHandshake<TcpStream>) {
        if let Some(peers) = self.0.peers() {
            peers.accept_bulk(begun).await;
        }
    }
}
