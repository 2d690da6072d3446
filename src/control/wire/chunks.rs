//! The request with which `cellfs export` reads content that the state directory lacks.

use serde::{Deserialize, Serialize};

use crate::base::id::VolumeName;

/// Asks for the bytes of a large file from an offset on. The answer is base64, and ends at the end
/// of the chunk or earlier.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkReadRequest {
    /// The volume.
    pub volume: VolumeName,
    /// The id of the file's manifest head.
    pub manifest: String,
    /// The offset in the file.
    pub offset: u64,
    /// Whether a node without connections first waits for one.
    pub waits_for_peers: bool,
}
