//! The requests about the durability and the version of writes.

use std::time::Duration;

use cellfs_base::id::{Oid, VolumeName};
use cellfs_base::limit::PATH_BYTES_MAX;
use cellfs_base::stamp::Dot;
use cellfs_base::timeouts;
use cellfs_cell::objects::catalog::CatalogEntry;
use cellfs_model::record::model::oid_bytes;
use cellfs_network::request::{LIST_BYTES_MAX, NAME_BYTES_MAX, PeerRequest, RequestKind};
use serde::{Deserialize, Serialize};

use super::counting::ReplicaState;

/// The most items in one query. With the longest paths they fit the size limit of a request.
pub(crate) const ITEMS_MAX: usize = 200;

/// Asks for a member's state of a path.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VersionRequest {
    pub(crate) volume: VolumeName,
    pub(crate) path: Vec<u8>,
}

impl PeerRequest for VersionRequest {
    type Answer = PathVersion;
    const KIND: RequestKind = RequestKind::PathVersion;
    const BYTES_MAX: usize = NAME_BYTES_MAX + 2 + PATH_BYTES_MAX;
    const TIMEOUT: Duration = timeouts::REQUEST;
    const ANSWER_BYTES_MAX: usize = LIST_BYTES_MAX;
    const SERVED_MAX: usize = 1024;
}

/// The writes that members are to confirm. A member answers with the state of each item, as soon as no
/// item is pending or after a second.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReplicaClaim {
    /// The volume of the items.
    pub volume: VolumeName,
    /// The commits that a member needs before any item counts.
    pub heads: Vec<Dot>,
    /// What the member is asked to hold.
    pub items: Vec<ReplicaItem>,
}

impl PeerRequest for ReplicaClaim {
    type Answer = Vec<ReplicaState>;
    const KIND: RequestKind = RequestKind::ConfirmWrites;
    const BYTES_MAX: usize = LIST_BYTES_MAX;
    const TIMEOUT: Duration = timeouts::DURABILITY;
    const SERVED_MAX: usize = 1024;
}

/// Something that a set of members is to keep.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ReplicaItem {
    /// The commits alone, which every member keeps.
    Commits,
    /// The content of a large file.
    LargeFile {
        /// The file's path in the volume.
        path: Vec<u8>,
        /// The manifest of the content.
        #[serde(with = "oid_bytes")]
        head: Oid,
    },
    /// An object with its content, or the deletion of an object.
    Object(CatalogEntry),
    /// The git-lfs content of a branch or tag, by its SHA-256.
    LfsFile([u8; 32]),
    /// Every large file of the view that the claim's heads give.
    AllLargeFiles,
}

/// A member's state of a path.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct PathVersion {
    /// The heads of the member's view.
    pub(crate) heads: Vec<Dot>,
    /// The tag of the entry, if the path exists.
    pub(crate) tag: Option<String>,
    pub(crate) is_directory: bool,
    /// Whether all content of the entry is on the member's disk.
    pub(crate) is_complete: bool,
    /// Whether the member would act as a leader.
    pub(crate) takes_writes: bool,
}

impl PathVersion {
    /// Returns the answer about the root of a volume that the member has yet to receive. No other directory is
    /// incomplete, so the answer needs no further field.
    pub(crate) fn into_awaited(self) -> Self {
        Self {
            is_directory: true,
            is_complete: false,
            ..self
        }
    }

    /// Returns whether the answer comes from [`Self::into_awaited`].
    pub(crate) fn is_awaited(&self) -> bool {
        self.is_directory && !self.is_complete
    }
}

#[cfg(test)]
mod tests {
    use cellfs_base::id::BranchId;
    use cellfs_network::request::{assert_answer_bytes, assert_request_bytes};

    use super::*;

    #[test]
    fn released_requests_keep_their_bytes() {
        let volume = || "cell".parse::<VolumeName>().unwrap();
        let heads = || {
            vec![Dot {
                branch: BranchId(5),
                seq: 6,
            }]
        };
        let file = ReplicaItem::LargeFile {
            path: b"p".to_vec(),
            head: Oid::from([7; 20]),
        };
        let items = vec![ReplicaItem::Commits, file, ReplicaItem::LfsFile([8; 32])];
        let claim = ReplicaClaim {
            volume: volume(),
            heads: heads(),
            items,
        };
        let start = b"\x08\0\x04cell\x01\x05\x06\x03\0\x01\x01p";
        assert_request_bytes(&claim, &[start, &[7; 20], &[3], &[8; 32]]);
        use ReplicaState::{Durable, NotKept, Pending, Surplus};
        assert_answer_bytes::<ReplicaClaim>(
            vec![Pending, Durable, NotKept, Surplus],
            &[&[4, 0, 1, 2, 3]],
        );
        let volume = volume();
        let path = b"p".to_vec();
        assert_request_bytes(
            &VersionRequest { volume, path },
            &[b"\x08\x01\x04cell\x01p"],
        );
        let version = PathVersion {
            heads: heads(),
            tag: Some("t".to_owned()),
            is_directory: false,
            is_complete: true,
            takes_writes: false,
        };
        assert_answer_bytes::<VersionRequest>(version, &[b"\x01\x05\x06\x01\x01t\0\x01\0"]);
    }
}
