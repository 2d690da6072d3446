//! The commands that had no type of their own.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::*;
use crate::base::cid::Cid;
use crate::base::consistency::ConsistencyDemand;
use crate::control::readiness::ReadyInfo;
use crate::control::{Command, WithDownload, WithProgress, WithUpload, command};

pub use super::AddMirrorRequest as AddMirrorCommand;
pub use super::AddRequest as AddCommand;
pub use super::AttachRequest as AttachCommand;
pub use super::ChunkReadRequest as ChunkReadCommand;
pub use super::ConflictsRequest as ConflictsCommand;
pub use super::DefaultBranchRequest as DefaultBranchCommand;
pub use super::DiffRequest as DiffCommand;
pub use super::IgnoreRequest as IgnoreCommand;
pub use super::InviteRequest as InviteCommand;
pub use super::LogRequest as LogCommand;
pub use super::MergesRequest as MergesCommand;
pub use super::NewTokenRequest as NewTokenCommand;
pub use super::PinRequest as PinCommand;
pub use super::PurgeRequest as PurgeCommand;
pub use super::ResolveRequest as ResolveCommand;
pub use super::RestoreRequest as RestoreCommand;
pub use super::RetentionRequest as RetentionCommand;
pub use super::SendRequest as SendCommand;
pub use super::SyncRequest as SyncCommand;
pub use super::TagsRequest as TagsCommand;
pub use super::TrafficRequest as TrafficCommand;
pub use super::UrlRequest as UrlCommand;

/// Returns the node's status without waiting for running work.
#[derive(Debug, Serialize, Deserialize)]
pub struct StatusCommand;
command!(StatusCommand, "status" => NodeStatus);

/// Judges the node's health.
#[derive(Debug, Serialize, Deserialize)]
pub struct HealthCommand;
command!(HealthCommand, "health" => HealthReport);
command!(AttachCommand, "attach" => ReadyInfo);

/// Unmounts a folder and waits for completion.
#[derive(Debug, Serialize, Deserialize)]
pub struct DetachCommand {
    /// The folder.
    pub dir: PathBuf,
}
command!(DetachCommand, "detach" => ());

/// Starts a restart that keeps open files open. The node answers before its `exec`.
#[derive(Debug, Serialize, Deserialize)]
pub struct RestartCommand {
    /// The absolute path of the new program.
    pub program: PathBuf,
}
command!(RestartCommand, "restart" => ());

/// Unmounts every folder and stops the node. The node answers at once.
#[derive(Debug, Serialize, Deserialize)]
pub struct ShutdownCommand;
command!(ShutdownCommand, "shutdown" => ());
command!(InviteCommand, "invite" => String);

/// Issues a ticket for read-only members. An older node would ignore a field of
/// [`InviteCommand`], and would issue a ticket with full rights.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReadOnlyInviteCommand(pub InviteCommand);
command!(ReadOnlyInviteCommand, "invite-read-only" => ReadOnlyTicket);

/// Lists the members and the pending joiners.
#[derive(Debug, Serialize, Deserialize)]
pub struct MembersCommand;
command!(MembersCommand, "members" => Vec<MemberEntry>);

/// Admits a pending node.
#[derive(Debug, Serialize, Deserialize)]
pub struct AdmitCommand {
    /// The node's pairing code.
    pub code: String,
}
command!(AdmitCommand, "admit" => MemberEntry);

/// Connects to members at new addresses. The answer is a list of notes for the user.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReconnectCommand {
    /// The values of `--join`.
    pub join: Vec<String>,
}
command!(ReconnectCommand, "reconnect" => Vec<String>);

/// Leaves the cell once other members hold the local data.
#[derive(Debug, Serialize, Deserialize)]
pub struct LeaveCommand {
    /// Whether to leave without waiting for that.
    #[serde(default)]
    pub force: bool,
}
command!(LeaveCommand, "leave" => (), NO_TIMEOUT, ENDS_WITH_CLIENT);

/// Removes a node from the cell.
#[derive(Debug, Serialize, Deserialize)]
pub struct ForgetCommand {
    /// The node's id, id prefix or name.
    pub node: String,
}
command!(ForgetCommand, "forget" => MemberEntry);
command!(NewTokenCommand, "token create" => TokenResponse);

/// Lists the tokens.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListTokensCommand;
command!(ListTokensCommand, "token list" => TokenResponse);

/// Revokes a token.
#[derive(Debug, Serialize, Deserialize)]
pub struct RevokeTokenCommand {
    /// The token's name.
    pub name: String,
}
command!(RevokeTokenCommand, "token revoke" => TokenResponse);
command!(UrlCommand, "url" => String);
command!(LogCommand, "log" => Vec<LogEntry>);
command!(ConflictsCommand, "conflicts" => ConflictPage);
command!(ResolveCommand, "resolve" => ChangeReport);

/// Writes the versions of a conflict to files.
#[derive(Debug, Serialize, Deserialize)]
pub struct CheckoutCommand(pub PathRequest);
command!(CheckoutCommand, "checkout" => ConflictCheckout);
command!(MergesCommand, "merges" => MergesResponse);
command!(DiffCommand, "diff" => DiffExport);
command!(RestoreCommand, "restore" => ChangeReport, NO_TIMEOUT);

/// Downloads content by its id.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetCommand(pub ObjectQuery);
command!(ChunkReadCommand, "chunk" => String);

/// Returns the metadata of content, which the node may have to fetch or hash first.
#[derive(Debug, Serialize, Deserialize)]
pub struct StatObjectCommand(pub ObjectQuery);
command!(StatObjectCommand, "object" => ObjectStat, NO_TIMEOUT);

/// Returns a page of the list of objects.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListObjectsCommand {
    /// The volume. Defaults to the node's volume.
    pub volume: Option<VolumeName>,
    /// The last id of the previous page.
    pub after: Option<Cid>,
}
command!(ListObjectsCommand, "placement list-objects" => ObjectPage, NO_TIMEOUT);

/// Spreads or deletes an object, and waits for other nodes.
#[derive(Debug, Serialize, Deserialize)]
pub struct ChangeObjectCommand {
    /// The object.
    pub object: ObjectQuery,
    /// The change.
    pub change: ObjectChange,
    /// The nodes to wait for.
    pub demand: ConsistencyDemand,
}
command!(ChangeObjectCommand, "placement change-object" => ReplicaReport, NO_TIMEOUT);

/// Lists the large files at a path, and the nodes that hold them.
#[derive(Debug, Serialize, Deserialize)]
pub struct WhereCommand(pub PathRequest);
command!(WhereCommand, "where" => PlacementReport);

/// Returns the owner of a path, and the version on each member.
#[derive(Debug, Serialize, Deserialize)]
pub struct LocateCommand(pub PathRequest);
command!(LocateCommand, "locate" => LocateReport);
command!(PinCommand, "pin" => PinReport, NO_TIMEOUT);
command!(TagsCommand, "tags" => Vec<MemberTags>);

/// Changes the layout, and reports on it. The report visits every large file.
#[derive(Debug, Serialize, Deserialize)]
pub struct LayoutCommand {
    /// The change, which may be empty.
    pub change: LayoutChange,
    /// Whether to only report the layout that the change would give.
    pub plan: bool,
}
command!(LayoutCommand, "placement layout" => LayoutReport, NO_TIMEOUT);

/// Returns the owners of a large file.
#[derive(Debug, Serialize, Deserialize)]
pub struct PathSlotCommand(pub PathRequest);
command!(PathSlotCommand, "placement slot-of-path" => SlotReport, NO_TIMEOUT);

/// Returns the owners of an object, or of a large file by its content.
#[derive(Debug, Serialize, Deserialize)]
pub struct ContentSlotCommand(pub ObjectQuery);
command!(ContentSlotCommand, "placement slot-of-id" => SlotReport, NO_TIMEOUT);

/// Returns the progress of a node that goes, or null if that node cannot be asked.
#[derive(Debug, Serialize, Deserialize)]
pub struct HandoverCommand {
    /// The node's id, id prefix or name. Defaults to this node.
    pub node: Option<String>,
}
command!(HandoverCommand, "placement handover-progress" => Option<HandoverProgress>, NO_TIMEOUT);

/// Returns once other members have promised to keep everything that a draining node holds.
#[derive(Debug, Serialize, Deserialize)]
pub struct AwaitDrainCommand {
    /// The node's id, id prefix or name.
    pub node: String,
}
command!(AwaitDrainCommand, "placement await-drain" => (), NO_TIMEOUT, ENDS_WITH_CLIENT);

/// Lists what the cell loses if a node goes.
#[derive(Debug, Serialize, Deserialize)]
pub struct LossesCommand {
    /// The node's id, id prefix or name. Defaults to this node.
    pub node: Option<String>,
}
command!(LossesCommand, "placement losses" => LossReport, NO_TIMEOUT);

/// Creates a volume, or changes which nodes store it.
#[derive(Debug, Serialize, Deserialize)]
pub struct CreateVolumeCommand {
    /// The volume.
    pub name: VolumeName,
    /// Names, ids, `tag:TAG` or `all`. An empty list changes nothing.
    pub nodes: Vec<String>,
    /// Whether other nodes may not mount the volume.
    pub private: bool,
}
command!(CreateVolumeCommand, "placement create-volume" => VolumeHostsReport, NO_TIMEOUT);
command!(EventQuery, "events" => EventPage, ENDS_WITH_CLIENT);

/// Sets or deletes an entry of the local node. The answer is whether the entry changed.
#[derive(Debug, Serialize, Deserialize)]
pub struct WriteEntryCommand {
    /// The key.
    pub key: String,
    /// The new value, or none to delete the entry.
    pub value: Option<String>,
}
command!(WriteEntryCommand, "gossip write" => bool);

/// Returns the ids of all members, sorted by name. Only the entries of one member fit a line.
#[derive(Debug, Serialize, Deserialize)]
pub struct EntryOwnersCommand;
command!(EntryOwnersCommand, "gossip members" => Vec<String>);

/// Returns the entries of one member.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReadEntriesCommand {
    /// The node's id, id prefix or name. Defaults to this node.
    pub node: Option<String>,
}
command!(ReadEntriesCommand, "gossip read" => MemberEntries);
command!(SendCommand, "gossip send" => SendReport);

/// Returns the next messages, and waits for the first one.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReceiveCommand {
    /// Selects the messages with this tag.
    pub tag: Option<String>,
    /// Where the last page ended. Without a cursor, the answer is the current end.
    pub since: Option<MessageCursor>,
}
command!(ReceiveCommand, "gossip receive" => MessagePage);
command!(AddMirrorCommand, "add-mirror" => MirrorChange);

/// Removes a mirror.
#[derive(Debug, Serialize, Deserialize)]
pub struct RemoveMirrorCommand {
    /// The mirror's id or URL.
    pub mirror: SecretText,
}
command!(RemoveMirrorCommand, "remove-mirror" => MirrorChange);
command!(IgnoreCommand, "ignored" => IgnoreReport, NO_TIMEOUT);
command!(RetentionCommand, "retention" => RetentionReport, NO_TIMEOUT);
command!(PurgeCommand, "purge" => PurgeReport, NO_TIMEOUT);

/// Deletes expired content and compacts the volumes' repositories.
#[derive(Debug, Serialize, Deserialize)]
pub struct GcCommand;
command!(GcCommand, "gc" => Vec<VolumeGcReport>, NO_TIMEOUT);

/// Verifies the stored content, and fetches damaged parts again.
#[derive(Debug, Serialize, Deserialize)]
pub struct ScrubCommand;
command!(ScrubCommand, "scrub" => Vec<VolumeScrubReport>, NO_TIMEOUT);
command!(TrafficCommand, "traffic" => TrafficReport);

/// Lists the volumes.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListVolumesCommand;
command!(ListVolumesCommand, "volumes" => Vec<VolumeSummary>);
command!(DefaultBranchCommand, "default-branch" => VolumeSummary, NO_TIMEOUT);

impl Command for AddCommand {
    const NAME: &'static str = "add";
    const NO_TIMEOUT: bool = true;
    type Answer = AddResponse;
    type Stream = WithUpload;
}

impl Command for GetCommand {
    const NAME: &'static str = "get";
    const NO_TIMEOUT: bool = true;
    type Answer = u64;
    type Stream = WithDownload;
}

impl Command for SyncCommand {
    const NAME: &'static str = "sync";
    type Answer = ReplicaReport;
    type Stream = WithProgress<ReplicaReport>;
}
