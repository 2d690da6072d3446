//! Events, as `cellfs volume watch --json` and `GET /v1/events` print them.

use std::collections::BTreeMap;

use cellfs_base::id::{FileId, Oid};
use cellfs_base::path::VolumePath;
use serde::{Deserialize, Serialize};

/// Consecutive events.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventPage {
    /// The selected events, oldest first.
    pub events: Vec<CellEvent>,
    /// Where the next query continues. May lie beyond the last event.
    pub cursor: String,
}

/// Something that happened in the cell, as one node saw it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CellEvent {
    /// The version of this format: 1.
    pub v: u32,
    /// Resumes after this event. Unique on the node.
    pub cursor: String,
    /// Seconds since 1970.
    pub time: u64,
    /// The type and its fields.
    #[serde(flatten)]
    pub detail: EventDetail,
}

/// The types of events.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub enum EventDetail {
    /// A version came into the view.
    Version(VersionEvent),
    /// Conflict copies appeared in the view.
    Conflict(ConflictEvent),
    /// A node became a member.
    MemberJoined(MemberEvent),
    /// A node is no longer a member.
    MemberLeft(MemberEvent),
    /// A member became unreachable.
    MemberLost(MemberEvent),
    /// A lost member is reachable again.
    MemberBack(MemberEvent),
    /// A member's tags, `--keep` policy, release or `cellfs gossip kv` entries changed.
    MemberState(MemberEvent),
    /// A member's disk is nearly full.
    DiskLow(MemberEvent),
    /// A member's disk has room again.
    DiskOk(MemberEvent),
}

impl EventDetail {
    /// Returns the value of the field `type`.
    #[must_use]
    pub fn type_name(&self) -> &'static str {
        match self {
            Self::Version(_) => "version",
            Self::Conflict(_) => "conflict",
            Self::MemberJoined(_) => "member-joined",
            Self::MemberLeft(_) => "member-left",
            Self::MemberLost(_) => "member-lost",
            Self::MemberBack(_) => "member-back",
            Self::MemberState(_) => "member-state",
            Self::DiskLow(_) => "disk-low",
            Self::DiskOk(_) => "disk-ok",
        }
    }
}

/// A version and what it changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionEvent {
    /// The volume's name.
    pub volume: String,
    /// The latest version that the author had. Null for the first version.
    pub old: Option<String>,
    /// The version's id, as in `cellfs log`.
    pub new: String,
    /// The id of the node that made the version.
    pub node: String,
    /// That node's name.
    pub name: String,
    /// The git author: a node, a token or a person who pushed.
    pub author: String,
    /// The changed paths, sorted.
    pub paths: Vec<ChangedPath>,
    /// The tags and other branches that were pushed or deleted.
    pub refs: Vec<String>,
    /// Whether the lists are incomplete.
    pub truncated: bool,
}

/// A path that a version changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedPath {
    /// The path from the volume's root.
    pub path: VolumePath,
    /// `created`, `modified`, `attributes` or `deleted`.
    pub change: String,
    /// `file`, `directory`, `link` or `special`.
    pub kind: String,
    /// The file and its blob, by which `cellfs log` finds renames. Readers of events do not get them.
    #[serde(skip)]
    pub(super) entry: Option<(FileId, Oid)>,
}

/// New conflict copies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConflictEvent {
    /// The volume's name.
    pub volume: String,
    /// One entry for each copy.
    pub conflicts: Vec<NewConflictCopy>,
    /// Whether the list is incomplete.
    pub truncated: bool,
}

/// A conflict copy and the path that it competes for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewConflictCopy {
    /// The contested path.
    pub path: VolumePath,
    /// The path of the copy.
    pub copy: VolumePath,
}

/// The fields of an event about a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberEvent {
    /// The member's id.
    pub node: String,
    /// The member's name.
    pub name: String,
    /// Why the member left.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Everything that the member now says of itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<BTreeMap<String, String>>,
    /// Free space on the member's disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub free_bytes: Option<u64>,
}
