//! Messages about the number of copies, the layout, and the objects and volumes placed by them.

use serde::{Deserialize, Serialize};

use super::{ObjectQuery, PathRequest};
use crate::base::cid::Cid;
use crate::base::consistency::ConsistencyDemand;
use crate::base::copy_number::CopyNumber;
use crate::base::id::VolumeName;

/// A request about the number or the place of copies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "kebab-case")]
pub enum PlacementRequest {
    /// Applies a change, which may be empty. Returns a [`LayoutReport`].
    Layout {
        /// The change.
        change: LayoutChange,
        /// Only report the layout that the change would give.
        plan: bool,
    },
    /// Returns the [`super::HandoverProgress`] of a node that goes, or null if it cannot be asked.
    HandoverProgress {
        /// The node's name or id. Defaults to this node.
        node: Option<String>,
    },
    /// Returns once other members have promised to keep everything that a draining node holds.
    AwaitDrain {
        /// The node's name or id.
        node: String,
    },
    /// Returns the [`super::LossReport`] of a node.
    Losses {
        /// The node's name or id. Defaults to this node.
        node: Option<String>,
    },
    /// Returns the [`SlotReport`] of a large file.
    SlotOfPath(PathRequest),
    /// Returns the [`SlotReport`] of an object, or of a large file by its content.
    SlotOfId(ObjectQuery),
    /// Returns an [`ObjectPage`].
    ListObjects {
        /// The volume. Defaults to the node's volume.
        volume: Option<VolumeName>,
        /// The last id of the previous page.
        after: Option<Cid>,
    },
    /// Returns a [`super::ReplicaReport`].
    ChangeObject {
        /// The object.
        object: ObjectQuery,
        /// The change.
        change: ObjectChange,
        /// The nodes to wait for.
        demand: ConsistencyDemand,
    },
    /// Returns a [`VolumeHostsReport`].
    CreateVolume {
        /// The volume.
        name: VolumeName,
        /// Names, ids, `tag:TAG` or `all`. An empty list changes nothing.
        nodes: Vec<String>,
        /// Whether other nodes may not mount the volume.
        private: bool,
    },
}

/// A change of an object in the catalog.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ObjectChange {
    /// The nodes that keep objects are to fetch the object.
    Spread,
    /// The object is deleted.
    Delete,
    /// No change; waits for the latest one.
    Await,
}

/// A change of the layout. Absent fields stay as they are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LayoutChange {
    /// The cell's number of copies.
    pub copies: Option<CopyNumber>,
    /// The seconds of absence after which a node's copies are made anew.
    pub heal_after: Option<u64>,
    /// The node that the following fields change, by name or id. Defaults to the answering node.
    pub node: Option<String>,
    /// The node's weight in bytes.
    pub weight: Option<u64>,
    /// The node's zone.
    pub zone: Option<String>,
    /// Return to the weight and zone that the node has by its own options.
    pub reset: bool,
    /// Whether the node drains.
    pub draining: Option<bool>,
    /// Nodes that a plan is to assume.
    pub add: Vec<PlannedNode>,
}

/// A node that has not joined yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedNode {
    /// The weight in bytes.
    pub weight: u64,
    /// The zone.
    pub zone: Option<String>,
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
    #[serde(default)]
    pub old_versions: FileTotal,
    /// The old versions with fewer copies on connected nodes than their number.
    #[serde(default)]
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

/// The answer of `cellfs layout`, `replicas` and `drain`.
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

/// One node of the layout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayoutEntry {
    /// The node's id.
    pub node: String,
    /// The node's name.
    pub name: String,
    /// The node's `--keep`, or an empty string while that is unknown.
    pub keeps: String,
    /// `active`, `draining`, `full`, `away`, `lost`, `read-only` or `old`.
    pub state: String,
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

/// A part of the list of objects, sorted by id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectPage {
    /// The objects.
    pub objects: Vec<CatalogObject>,
    /// Whether another page follows.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub more: bool,
    /// On the first page, the members that could not be asked for their latest changes.
    pub silent: Vec<String>,
}

/// An object in the catalog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogObject {
    /// The content id.
    pub id: Cid,
    /// The length in bytes.
    pub length: u64,
    /// The time of the latest addition, in Unix seconds.
    pub time: i64,
}

/// The answer of `cellfs volume create`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeHostsReport {
    /// The volume.
    pub name: VolumeName,
    /// The names of the nodes that store the volume.
    pub nodes: Vec<String>,
    /// Whether other nodes may not mount the volume.
    pub private: bool,
}
