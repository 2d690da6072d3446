//! Messages for storing and reading content by id.

use serde::{Deserialize, Serialize};

use crate::base::cid::Cid;
use crate::base::id::VolumeName;

/// Stores the content following the request, framed by [`crate::control::byte_stream`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddRequest {
    /// The volume. Defaults to the node's volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeName>,
}

/// Identifies content by volume and id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectQuery {
    /// The volume. Defaults to the node's volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeName>,
    /// The content id.
    pub id: Cid,
}

/// Confirms durably stored content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddResponse {
    /// The content id.
    pub id: Cid,
    /// The length in bytes.
    pub length: u64,
}

/// The metadata of a file or git object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectStat {
    /// The content id.
    pub id: Cid,
    /// `file`, or a git object type: `blob`, `tree`, `commit` or `tag`.
    pub kind: String,
    /// The length in bytes.
    pub length: u64,
    /// The bytes stored on the node.
    pub length_here: u64,
    /// A file's chunk count. Null for a git object.
    pub pieces: Option<u64>,
    /// Number of chunks stored on the node.
    pub pieces_here: Option<u64>,
}
