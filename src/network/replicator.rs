//! Replication of commits, without I/O.
//!
//! [`machine`] is the state machine that announces, fetches and covers heads. [`exchange`] builds
//! and verifies the responses to fetches. The daemon and the simulator run the same code.
//!
//! Invariants: a head is admitted only after its closure is fetched. An unreachable or lying peer
//! can delay a fetch but never stop the retries.

pub mod cover;
pub mod exchange;
pub mod machine;
pub mod slicing;
pub mod stream;
mod volume_heads;

use cellfs_base::id::{BranchId, NodeId, Oid, VolumeName};
use cellfs_model::record::model::oid_bytes;
use serde::{Deserialize, Serialize};

/// Announces a head to peers. Signed by the author over [`HeadAnnouncement::signed_bytes`].
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HeadAnnouncement {
    /// The head's volume.
    pub volume: VolumeName,
    /// The author.
    pub node: NodeId,
    /// The head's branch.
    pub branch: BranchId,
    /// The sequence number within the branch.
    pub seq: u64,
    /// The record commit.
    #[serde(with = "oid_bytes")]
    pub id: Oid,
    /// The author's signature, 64 bytes.
    pub signature: Vec<u8>,
}

impl HeadAnnouncement {
    /// Returns the bytes covered by the signature.
    #[must_use]
    pub fn signed_bytes(&self, cell: &NodeId) -> Vec<u8> {
        let mut b = b"cellfs head 1\0".to_vec();
        b.extend_from_slice(&cell.0);
        b.extend_from_slice(self.volume.as_str().as_bytes());
        b.push(0);
        b.extend_from_slice(&self.branch.0.to_le_bytes());
        b.extend_from_slice(&self.seq.to_le_bytes());
        b.extend_from_slice(self.id.as_slice());
        b
    }
}

/// Maximum number of gossiped heads per volume.
pub const GOSSIPED_HEADS_MAX: usize = 12;
