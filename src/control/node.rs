//! The control API, implemented by the daemon and called by the control server.

use super::wire::PlacementRequest;
use std::path::PathBuf;

use async_trait::async_trait;

use super::byte_stream::ByteStream;
use super::failure::CommandResult;
use super::readiness::ReadyInfo;
use super::wire::{
    AddMirrorRequest, AddRequest, AddResponse, AttachRequest, ChangeReport, ConflictCheckout,
    ConflictPage, ConflictsRequest, DefaultBranchRequest, DiffExport, DiffRequest, EventPage,
    EventQuery, GossipRequest, HealthReport, IgnoreReport, IgnoreRequest, InviteRequest,
    LocateReport, LogEntry, LogRequest, MemberEntry, MemberTags, MergesRequest, MergesResponse,
    MirrorChange, NodeStatus, ObjectQuery, ObjectStat, PathRequest, PinReport, PinRequest,
    PlacementReport, PurgeReport, PurgeRequest, ReadOnlyTicket, ReplicaReport, ResolveRequest,
    RestoreRequest, RetentionReport, RetentionRequest, SecretText, SyncRequest, TagsRequest,
    TokenRequest, TokenResponse, TrafficReport, TrafficRequest, UrlRequest, VolumeGcReport,
    VolumeScrubReport, VolumeSummary,
};

/// Receives the state of a wait for other nodes.
pub type SyncObserver = tokio::sync::watch::Sender<Option<ReplicaReport>>;

/// The operations offered to commands. Calls from several connections may run concurrently.
#[async_trait]
pub trait ControlApi: Send + Sync + 'static {
    /// Returns the node's status without waiting for running work.
    async fn status(&self) -> CommandResult<NodeStatus>;
    /// Mounts an additional folder and waits until the mount responds.
    async fn attach(&self, what: AttachRequest) -> CommandResult<ReadyInfo>;
    /// Unmounts a folder and waits for completion.
    async fn detach(&self, dir: PathBuf) -> CommandResult<()>;
    /// Issues a ticket. Returns the ticket line, or only the token.
    async fn invite(&self, what: InviteRequest) -> CommandResult<String>;
    /// Issues a ticket for read-only members.
    async fn invite_read_only(&self, what: InviteRequest) -> CommandResult<ReadOnlyTicket>;
    /// Creates, lists or revokes tokens.
    async fn token(&self, request: TokenRequest) -> CommandResult<TokenResponse>;
    /// Returns a git URL containing a token.
    async fn url(&self, what: UrlRequest) -> CommandResult<String>;
    /// Lists members and pending joiners.
    async fn members(&self) -> CommandResult<Vec<MemberEntry>>;
    /// Admits and returns the pending node with the pairing code.
    async fn admit(&self, code: String) -> CommandResult<MemberEntry>;
    /// Connects to the members that these `--join` values name; returns notes for the user.
    async fn reconnect(&self, join: Vec<String>) -> CommandResult<Vec<String>>;
    /// Leaves the cell once peers hold the local data. `force` skips the wait.
    async fn leave(&self, force: bool) -> CommandResult<()>;
    /// Removes a node from the cell and returns the node's entry.
    async fn forget(&self, node: String) -> CommandResult<MemberEntry>;
    /// Lists commits, newest first.
    async fn log(&self, what: LogRequest) -> CommandResult<Vec<LogEntry>>;
    /// Lists conflict copies.
    async fn conflicts(&self, what: ConflictsRequest) -> CommandResult<ConflictPage>;
    /// Resolves a conflict.
    async fn resolve(&self, what: ResolveRequest) -> CommandResult<ChangeReport>;
    /// Writes the versions of a conflict to files.
    async fn checkout(&self, what: PathRequest) -> CommandResult<ConflictCheckout>;
    /// Lists automatic merges, newest first.
    async fn merges(&self, what: MergesRequest) -> CommandResult<MergesResponse>;
    /// Exports the files differing between two states of a path.
    async fn diff(&self, what: DiffRequest) -> CommandResult<DiffExport>;
    /// Restores an earlier state of a path.
    async fn restore(&self, what: RestoreRequest) -> CommandResult<ChangeReport>;
    /// Stores content and waits until the content is durable.
    async fn add(&self, what: AddRequest, bytes: &mut dyn ByteStream)
    -> CommandResult<AddResponse>;
    /// Looks up content by id. Returns the length and a stream.
    async fn get(&self, what: ObjectQuery) -> CommandResult<(u64, Box<dyn ByteStream>)>;
    /// Returns a part of a chunk in base64, and fetches the chunk if necessary.
    async fn chunk(&self, what: super::wire::ChunkReadRequest) -> CommandResult<String>;
    /// Returns the metadata of stored content.
    async fn object(&self, what: ObjectQuery) -> CommandResult<ObjectStat>;
    /// Lists the large files at a path and the nodes holding the files.
    async fn whereabouts(&self, what: PathRequest) -> CommandResult<PlacementReport>;
    /// Commits all writes, and waits until enough nodes have them or the time is over.
    async fn sync(
        &self,
        what: SyncRequest,
        observer: &SyncObserver,
    ) -> CommandResult<ReplicaReport>;
    /// Returns the owner of a path and the version on each member.
    async fn locate(&self, what: PathRequest) -> CommandResult<LocateReport>;
    /// Sets or removes a path's pin rule, and drops the copies of excluded files.
    async fn pin(&self, what: PinRequest) -> CommandResult<PinReport>;
    /// Optionally sets the node's tags, and lists the members' tags.
    async fn tags(&self, what: TagsRequest) -> CommandResult<Vec<MemberTags>>;
    /// Returns the next events, waiting for the first one. The call may be dropped at any time.
    async fn events(&self, query: EventQuery) -> CommandResult<EventPage>;
    /// Serves `cellfs kv`, `send` and `receive`.
    async fn gossip(&self, request: GossipRequest) -> CommandResult<serde_json::Value>;
    /// Serves `cellfs replicas`, `layout`, `drain`, `slot`, `object list|rm` and `volume create`.
    async fn placement(&self, request: PlacementRequest) -> CommandResult<serde_json::Value>;
    /// Judges the node's health.
    async fn health(&self) -> CommandResult<HealthReport>;
    /// Adds or replaces a mirror.
    async fn add_mirror(&self, request: AddMirrorRequest) -> CommandResult<MirrorChange>;
    /// Removes the mirror with an id or URL.
    async fn remove_mirror(&self, mirror: SecretText) -> CommandResult<MirrorChange>;
    /// Lists the paths that stay on this node, or suggests such paths.
    async fn ignored(&self, request: IgnoreRequest) -> CommandResult<IgnoreReport>;
    /// Shows or changes the retention policy of a volume.
    async fn retention(&self, request: RetentionRequest) -> CommandResult<RetentionReport>;
    /// Removes content from the whole history on all nodes, or lists the purges.
    async fn purge(&self, request: PurgeRequest) -> CommandResult<PurgeReport>;
    /// Deletes expired content, compacts the volumes' repositories and waits for completion.
    async fn gc(&self) -> CommandResult<Vec<VolumeGcReport>>;
    /// Lists the volumes.
    async fn volumes(&self) -> CommandResult<Vec<VolumeSummary>>;
    /// Shows or changes the default branch of a volume.
    async fn default_branch(&self, request: DefaultBranchRequest) -> CommandResult<VolumeSummary>;
    /// Verifies the stored large-file content and refetches damaged chunks.
    async fn scrub(&self) -> CommandResult<Vec<VolumeScrubReport>>;
    /// Pauses, limits or describes the traffic with other nodes.
    async fn traffic(&self, request: TrafficRequest) -> CommandResult<TrafficReport>;
    /// Starts a restart as `program`, keeping the mounts. Returns before the `exec`.
    async fn restart(&self, program: PathBuf) -> CommandResult<()>;
    /// Starts a clean shutdown and returns immediately.
    async fn shutdown(&self) -> CommandResult<()>;
}
