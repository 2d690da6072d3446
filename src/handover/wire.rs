//! The questions about content that members ask each other.
//!
//! An answer can take long, so the answering member sends heartbeats meanwhile.

use std::time::Duration;

use cellfs_base::id::{NodeId, Oid, VolumeName};
use cellfs_base::stamp::Dot;
use cellfs_base::timeouts;
use cellfs_cell::inventory::InventoryItem;
use cellfs_cell::inventory::kinds::CopyHolding;
use cellfs_network::replicator::exchange::oid_to_bytes;
use cellfs_network::request::{JsonText, LIST_BYTES_MAX, NAME_BYTES_MAX, PeerRequest, RequestKind};
use serde::{Deserialize, Serialize};

use super::reports::{HandoverStatus, LossReport};

/// The most bytes of an encoded [`ContentName`].
const CONTENT_BYTES_MAX: usize = 32 + 1 + 20;
/// The limit of an answer with text for people.
const REPORT_BYTES_MAX: usize = 4 << 20;
/// The requests of one kind that are answered at once.
const ANSWERED_MAX: usize = 128;
/// The most pieces of content in one question.
pub(crate) const BATCH_MAX: usize = 1024;

/// Identifies content to a member that may lack the manifest, or the entry for the SHA-256.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ContentName {
    pub(crate) sha256: [u8; 32],
    head: Option<[u8; 20]>,
}

impl ContentName {
    /// Names an item of the inventory.
    pub fn of(item: &InventoryItem) -> Self {
        Self {
            sha256: item.sha256.0,
            head: item.head.as_ref().map(oid_to_bytes),
        }
    }

    /// Returns the head of the content's manifest, if the sender knows it.
    pub fn head(&self) -> Option<Oid> {
        self.head.map(Oid::from)
    }
}

/// Asks how the member holds each piece of content.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct HoldingsRequest {
    pub(super) volume: VolumeName,
    pub(super) contents: Vec<ContentName>,
    /// Whether the member is to read its copies first, and to retain the intact copies.
    pub(super) verifies: bool,
}

impl PeerRequest for HoldingsRequest {
    type Answer = Vec<CopyHolding>;
    const KIND: RequestKind = RequestKind::Holdings;
    const BYTES_MAX: usize = NAME_BYTES_MAX + 3 + BATCH_MAX * CONTENT_BYTES_MAX;
    const TIMEOUT: Duration = timeouts::TRANSFER;
    const SERVED_MAX: usize = ANSWERED_MAX;
}

impl PeerRequest for TakeOffer {
    type Answer = TakeAnswer;
    const KIND: RequestKind = RequestKind::Take;
    const BYTES_MAX: usize = NAME_BYTES_MAX + CONTENT_BYTES_MAX + 23;
    const TIMEOUT: Duration = timeouts::TRANSFER;
    const ANSWER_BYTES_MAX: usize = REPORT_BYTES_MAX;
    const SERVED_MAX: usize = ANSWERED_MAX;
}

/// Asks the member to copy the catalog of objects, and to report whether it has these heads.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct CommitsRequest {
    pub(super) volume: VolumeName,
    pub(super) heads: Vec<Dot>,
    /// Whether the member is to verify, repair and complete its repository first.
    pub(super) verifies: bool,
}

impl PeerRequest for CommitsRequest {
    type Answer = CommitHolding;
    const KIND: RequestKind = RequestKind::Commits;
    const BYTES_MAX: usize = LIST_BYTES_MAX;
    const TIMEOUT: Duration = timeouts::TRANSFER;
    const SERVED_MAX: usize = ANSWERED_MAX;
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct HandoverRequest;

impl PeerRequest for HandoverRequest {
    type Answer = JsonText<HandoverStatus>;
    const KIND: RequestKind = RequestKind::Handover;
    const BYTES_MAX: usize = 0;
    const TIMEOUT: Duration = timeouts::TRANSFER;
    const ANSWER_BYTES_MAX: usize = REPORT_BYTES_MAX;
    const SERVED_MAX: usize = ANSWERED_MAX;
}

/// Asks for the content that only the given node has: in one volume, or in all volumes of the member.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct LossesRequest(pub(super) NodeId, pub(super) Option<VolumeName>);

impl PeerRequest for LossesRequest {
    type Answer = JsonText<LossReport>;
    const KIND: RequestKind = RequestKind::Losses;
    const BYTES_MAX: usize = 32 + 1 + NAME_BYTES_MAX;
    const TIMEOUT: Duration = timeouts::TRANSFER;
    const ANSWER_BYTES_MAX: usize = REPORT_BYTES_MAX;
    const SERVED_MAX: usize = ANSWERED_MAX;
}

/// Asks for the count of a volume's current content that the member cannot reach, and an example.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct UnavailableRequest(pub(super) VolumeName);

impl PeerRequest for UnavailableRequest {
    type Answer = Option<(u64, String)>;
    const KIND: RequestKind = RequestKind::Unavailable;
    const BYTES_MAX: usize = NAME_BYTES_MAX;
    const TIMEOUT: Duration = timeouts::INQUIRY;
    const ANSWER_BYTES_MAX: usize = REPORT_BYTES_MAX;
    const SERVED_MAX: usize = ANSWERED_MAX;
}

/// A request to fetch and keep content.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct TakeOffer {
    pub(crate) volume: VolumeName,
    pub(crate) content: ContentName,
    /// A later version of the same file, which shares chunks with the content.
    pub(crate) base: Option<[u8; 20]>,
    pub(crate) is_current: bool,
    /// Whether no commit names the content yet.
    pub(crate) is_upload: bool,
}

/// The answer to a [`TakeOffer`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum TakeAnswer {
    /// The content is complete and retained.
    Kept,
    /// The download runs. The number changes whenever the node receives content.
    Fetching(u64),
    /// The node does not take the content, for this reason.
    Refused(String),
}

/// A member's progress with the commits of a departing node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CommitHolding {
    /// The commits and the catalog of objects are on the member's disk.
    Durable,
    /// The number changes whenever the member receives commits.
    Fetching(u64),
    /// The member does not store the volume.
    NotStored,
    /// The member has packs that it cannot repair.
    Damaged,
    /// The member is going itself.
    Going,
}

#[cfg(test)]
mod tests {
    use cellfs_base::id::BranchId;
    use cellfs_network::request::{assert_answer_bytes, assert_request_bytes};

    use super::*;

    #[test]
    fn released_requests_keep_their_bytes() {
        let volume = || "cell".parse::<VolumeName>().unwrap();
        let content = ContentName {
            sha256: [8; 32],
            head: Some([7; 20]),
        };
        let name = [&[8; 32][..], &[1], &[7; 20]].concat();
        let holdings = HoldingsRequest {
            volume: volume(),
            contents: vec![content],
            verifies: true,
        };
        assert_request_bytes(&holdings, &[b"\x1e\0\x04cell\x01", &name, &[1]]);
        assert_answer_bytes::<HoldingsRequest>(vec![CopyHolding::Retained], &[&[1, 2]]);
        let offer = TakeOffer {
            volume: volume(),
            content,
            base: None,
            is_current: true,
            is_upload: false,
        };
        assert_request_bytes(&offer, &[b"\x1e\x01\x04cell", &name, &[0, 1, 0]]);
        assert_answer_bytes::<TakeOffer>(TakeAnswer::Fetching(5), &[&[1, 5]]);
        let commits = CommitsRequest {
            volume: volume(),
            heads: vec![Dot {
                branch: BranchId(5),
                seq: 6,
            }],
            verifies: false,
        };
        assert_request_bytes(&commits, &[b"\x1e\x02\x04cell\x01\x05\x06\0"]);
        assert_answer_bytes::<CommitsRequest>(CommitHolding::Going, &[&[4]]);
        assert_request_bytes(&HandoverRequest, &[b"\x1e\x03"]);
        assert_request_bytes(
            &LossesRequest(NodeId([9; 32]), Some(volume())),
            &[b"\x1e\x04", &[9; 32], b"\x01\x04cell"],
        );
        assert_request_bytes(&UnavailableRequest(volume()), &[b"\x1e\x05\x04cell"]);
        assert_answer_bytes::<UnavailableRequest>(Some((2, "x".to_owned())), &[b"\x01\x02\x01x"]);
    }

    #[test]
    fn longest_requests_fit_exactly() {
        let volume: VolumeName = "v".repeat(NAME_BYTES_MAX - 1).parse().unwrap();
        let content = ContentName {
            sha256: [8; 32],
            head: Some([7; 20]),
        };
        let holdings = HoldingsRequest {
            volume: volume.clone(),
            contents: vec![content; BATCH_MAX],
            verifies: true,
        };
        assert_eq!(
            postcard::to_vec(&holdings).unwrap().len(),
            HoldingsRequest::BYTES_MAX
        );
        let offer = TakeOffer {
            volume,
            content,
            base: Some([7; 20]),
            is_current: true,
            is_upload: true,
        };
        assert_eq!(
            postcard::to_vec(&offer).unwrap().len(),
            TakeOffer::BYTES_MAX
        );
    }
}
