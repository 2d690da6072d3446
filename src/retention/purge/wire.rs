//! Questions to connected members: how far their purges are, and whether they store a volume.

use std::time::Duration;

use cellfs_base::id::VolumeName;
use cellfs_base::timeouts;
use cellfs_network::request::{NAME_BYTES_MAX, PeerRequest, RequestKind};
use cellfs_removal::PurgeProgress;
use serde::{Deserialize, Serialize};

/// A node's progress with one purge.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KnownPurge {
    pub(crate) volume: VolumeName,
    /// The id of the purge's note.
    pub(crate) note: [u8; 20],
    pub(crate) progress: PurgeProgress,
}

/// The purges that a node knows.
pub(crate) type PurgeList = Vec<KnownPurge>;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PurgesRequest;

impl PeerRequest for PurgesRequest {
    type Answer = PurgeList;
    const KIND: RequestKind = RequestKind::Purges;
    const BYTES_MAX: usize = 0;
    const TIMEOUT: Duration = timeouts::INQUIRY;
    const ANSWER_BYTES_MAX: usize = 4 << 20;
}

/// Asks whether the member has a volume, or is to get it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StoresRequest(pub(crate) VolumeName);

impl PeerRequest for StoresRequest {
    type Answer = bool;
    const KIND: RequestKind = RequestKind::StoresVolume;
    const BYTES_MAX: usize = NAME_BYTES_MAX;
    const TIMEOUT: Duration = timeouts::INQUIRY;
}

#[cfg(test)]
mod tests {
    use cellfs_network::request::{assert_answer_bytes, assert_request_bytes};

    use super::*;

    #[test]
    fn released_requests_keep_their_bytes() {
        let volume = || "cell".parse::<VolumeName>().unwrap();
        assert_request_bytes(&PurgesRequest, &[b"\x12\0"]);
        let purges = vec![KnownPurge {
            volume: volume(),
            note: [7; 20],
            progress: PurgeProgress::Pruned,
        }];
        assert_answer_bytes::<PurgesRequest>(purges, &[b"\x01\x04cell", &[7; 20], &[1]]);
        assert_request_bytes(&StoresRequest(volume()), &[b"\x12\x02\x04cell"]);
        assert_answer_bytes::<StoresRequest>(false, &[&[0]]);
    }
}
