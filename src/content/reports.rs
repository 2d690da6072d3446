//! The reports on the number and the place of copies.

use cellfs_base::cid::Cid;
use cellfs_base::copy_number::CopyNumber;
use cellfs_base::path::VolumePath;
use serde::{Deserialize, Serialize};

/// The result of `pin`, `unpin` or `drop`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinReport {
    /// Number of large files at or below the path.
    pub files: u64,
    /// The files' total size.
    pub bytes: u64,
    /// The bytes stored on the node.
    pub bytes_here: u64,
    /// The first files that could not be dropped yet.
    pub stays: Vec<DeferredDrop>,
    /// Number of further such files.
    pub stays_more: u64,
    /// After a drop, the bytes of the volume's history on the node, if converted files may take much of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history_bytes: Option<u64>,
}

/// A file that could not be dropped yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeferredDrop {
    /// The file's path.
    pub path: VolumePath,
    /// The reason.
    pub why: String,
}

/// Large files and the nodes holding the files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementReport {
    /// The first files, sorted by path.
    pub files: Vec<FilePlacement>,
    /// Number of omitted files.
    pub more: u64,
    /// The names of unreachable members.
    pub silent: Vec<String>,
    /// If the path stays on this node: the topmost local path that contains the path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local: Option<VolumePath>,
}

/// The placement of a large file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilePlacement {
    /// The path in the volume.
    pub path: VolumePath,
    /// The content id.
    pub id: Cid,
    /// The length in bytes.
    pub length: u64,
    /// Whether the node is to retain the file.
    pub kept: bool,
    /// The reason for `kept`.
    pub because: String,
    /// The download state. Null if the local copy is complete.
    pub coming: Option<String>,
    /// The nodes storing any part of the file, local node first.
    pub nodes: Vec<FileHolder>,
    /// The owners of the content. Absent without a number of copies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement: Option<SlotReport>,
}

/// A node storing at least part of a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileHolder {
    /// The node's id.
    pub node: String,
    /// The node's name.
    pub name: String,
    /// The bytes stored.
    pub bytes: u64,
    /// Whether the copy is retained. Cached content may be evicted at any time.
    pub keeps: bool,
}

/// A node's tags.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberTags {
    /// The node's id.
    pub node: String,
    /// The node's name.
    pub name: String,
    /// Whether the node is the local node.
    pub us: bool,
    /// The `--keep` policy: `share` shows as `all` until the cell has a number of copies. Empty while unknown.
    pub keeps: String,
    /// The node's tags.
    pub tags: Vec<String>,
}

/// The result of verifying a volume's content.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct VolumeScrubReport {
    /// The volume's name.
    pub volume: String,
    /// Bytes read.
    pub bytes: u64,
    /// Number of damaged chunks, now marked as missing.
    pub damaged: u64,
    /// Number of damaged git packs.
    pub damaged_packs: u64,
    /// Number of those packs that were replaced with intact ones.
    pub repaired_packs: u64,
    /// Number of lost objects of small files and history that were fetched again.
    pub fetched_objects: u64,
    /// Number of such objects that are known to be still lost.
    pub missing_objects: u64,
    /// Number of large files that this node keeps, and that still lack chunks.
    pub incomplete_files: u64,
    /// The duration.
    pub seconds: f64,
}

/// A number of large files and objects, with their total length.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileTotal {
    /// The files and objects.
    pub files: u64,
    /// Their length.
    pub bytes: u64,
}

/// The state of the content that has a number of copies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiesStatus {
    /// The cell's number of copies.
    pub number: CopyNumber,
    /// The current files and the objects that have a number.
    pub content: FileTotal,
    /// Content with fewer copies on connected nodes than its number.
    pub under: FileTotal,
    /// Content without a copy on a connected node.
    pub unavailable: FileTotal,
    /// Content for which too few nodes can take a copy.
    pub unplaceable: FileTotal,
    /// The old versions with a number, each with the bytes that its successor lacks.
    pub old_versions: FileTotal,
    /// The old versions with fewer copies on connected nodes than their number.
    pub old_under: FileTotal,
    /// The copies that their owners have yet to fetch.
    pub moving: FileTotal,
    /// The copies on nodes that are not to keep them.
    pub surplus: FileTotal,
    /// The estimated time until the answering node has fetched its part of `moving`.
    pub seconds_left: Option<u64>,
    /// The state in sentences.
    pub notes: Vec<String>,
}

/// The answer of `cellfs copies`, `replicas` and `drain`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayoutReport {
    /// The state of the content.
    #[serde(flatten)]
    pub status: CopiesStatus,
    /// The seconds of absence after which a node's copies are made anew.
    pub heal_after: u64,
    /// The members, by name.
    pub nodes: Vec<LayoutEntry>,
    /// The id of the node that the request named, or of the answering node.
    pub subject: String,
    /// What the change would move. Null unless the request asked for a plan.
    pub plan: Option<LayoutPlan>,
    /// The members that get the change when they connect.
    pub unreached: Vec<String>,
}

/// The cost of a change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayoutPlan {
    /// The bytes that nodes would fetch.
    pub bytes: u64,
    /// The time of the slowest node, at its `--rebalance-rate` or else at `assumed_rate`.
    pub seconds: u64,
    /// Bytes per second.
    pub assumed_rate: u64,
}

cellfs_base::state_enum! {
    /// The part that a node takes in the layout.
    #[derive(Default)]
    pub enum LayoutNodeState {
        /// Nothing keeps the node from storing its share.
        Active = "active",
        /// The node hands its copies to other nodes.
        Draining = "draining",
        /// The node is under its disk reserve.
        Full = "full",
        /// The node is unreachable, but keeps its share.
        #[default]
        Away = "away",
        /// The node has been away for so long that other nodes have taken over its share.
        Lost = "lost",
        /// The node is a read-only member, which has no share.
        ReadOnly = "read-only",
    }
}

/// One node of the layout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayoutEntry {
    /// The node's id.
    pub node: String,
    /// The node's name.
    pub name: String,
    /// The node's `--keep`, or an empty string while that is unknown.
    pub keeps: String,
    /// The part that the node takes in the layout.
    pub state: LayoutNodeState,
    /// Whether the answering node has a connection to the node, or is the node.
    pub connected: bool,
    /// The node's zone.
    pub zone: Option<String>,
    /// The node's tags.
    pub tags: Vec<String>,
    /// The weight in bytes. Null unless the node keeps a share.
    pub weight: Option<u64>,
    /// The copies that the node holds. Null until the node has told them.
    pub held: Option<FileTotal>,
    /// The copies that the node is to keep.
    pub share: FileTotal,
    /// The part of `share` that the node lacks.
    pub incoming: FileTotal,
    /// The part of `held` that is not in `share`.
    pub surplus: FileTotal,
}

/// The owners of a large file or an object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotReport {
    /// From 0 to 4095.
    pub slot: u16,
    /// The content's number of copies.
    pub copies: CopyNumber,
    /// The nodes that are to keep the content, in the order of their rank.
    pub owners: Vec<SlotOwner>,
    /// The state of the copies in a sentence.
    pub summary: String,
}

/// A node that is to keep some content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotOwner {
    /// The node's id.
    pub node: String,
    /// The node's name.
    pub name: String,
    /// The node's zone.
    pub zone: Option<String>,
    /// Whether the node has told that it holds a copy. Null for content without a number.
    pub holds: Option<bool>,
}
