//! The requests about ordered directories, and the types that openraft runs on.

use std::fmt;
use std::time::Duration;

use cellfs_base::id::{LeaseId, NodeId, VolumeName};
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::Dot;
use cellfs_base::timeouts;
use cellfs_model::lease::OrderedHead;
use cellfs_model::lease::deadlock::LeaseWait;
use cellfs_model::lease::registers::{
    FencedLease, LeaseCommand, LeaseOutcome, LeaseState, PathLock, StoredAnswer,
};
use cellfs_network::request::{LIST_BYTES_MAX, PeerRequest, RequestKind};
use openraft::raft::{AppendEntriesRequest, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::type_config::alias::{LogIdOf, VoteOf};
use serde::{Deserialize, Serialize};

use super::config::VoterSets;
use super::snapshot_parts::SnapshotPart;

/// Enough for the answers of the largest batches, and for all git-lfs locks.
pub(super) const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// A node id with the traits that openraft asks for.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub(super) struct VoterId(pub(super) [u8; 32]);

impl fmt::Display for VoterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&NodeId(self.0).short())
    }
}

openraft::declare_raft_types!(
    /// The types of the voters' log.
    pub(super) LogTypes: D = LeaseCommand, R = LeaseOutcome, NodeId = VoterId, Node = openraft::EmptyNode
);

/// A message between two voters.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum VoterMessage {
    Append(AppendEntriesRequest<LogTypes>),
    Vote(VoteRequest<LogTypes>),
    Snapshot(SnapshotPart),
}

/// The answer to a [`VoterMessage`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum VoterAnswer {
    /// The voter's log agrees with the leader's up to this entry.
    Appended(Option<LogIdOf<LogTypes>>),
    /// The voter lacks this entry, which the sent entries follow.
    Conflict(LogIdOf<LogTypes>),
    /// The voter has this later vote, and follows the sender no longer.
    HigherVote(VoteOf<LogTypes>),
    Vote(VoteResponse<LogTypes>),
    /// `None` until the last part has arrived.
    Snapshot(Option<SnapshotResponse<LogTypes>>),
}

/// A message for a voter of the group with the given id.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct VoterRequest(pub(super) u64, pub(super) VoterMessage);

impl PeerRequest for VoterRequest {
    type Answer = VoterAnswer;
    const KIND: RequestKind = RequestKind::Voter;
    const BYTES_MAX: usize = MESSAGE_BYTES_MAX;
    const TIMEOUT: Duration = timeouts::REQUEST;
}

/// A member's call to the voters' leader. Every answer is linearizable.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum GroupCall {
    Write(LeaseCommand),
    Read(Vec<LeaseId>),
    FindAnswer(LeaseId, [u8; 16]),
    ListPathLocks(Vec<LeaseId>),
    /// Begins a change from the first set of voters to the second, unless a change is running. The answers show the
    /// progress.
    SetVoters(VoterSets, Vec<NodeId>),
}

/// A git-lfs lock in an ordered directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedPathLock {
    /// The lease of the directory.
    pub lease: LeaseId,
    /// The id by which clients name the lock.
    pub id: u64,
    /// The locked path and its owner.
    pub lock: PathLock,
}

/// The result of a [`GroupCall`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum GroupReply {
    Written(LeaseOutcome),
    /// The state of each lease, with a lower bound on the time since the last renewal. `None` for a missing lease.
    States(Vec<Option<(LeaseState, Duration)>>),
    Answer(Option<StoredAnswer>),
    PathLocks(Vec<ListedPathLock>),
    /// The reason, if the last change of the voters has failed.
    Changing(Option<String>),
    /// No change is running, and the log has the wanted voters.
    Changed,
}

/// A voter's answer to a [`GroupCall`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum GroupAnswer {
    Served(GroupReply, VoterSets),
    /// The voter does not lead, or has no majority. Names the leader, if known.
    Elsewhere(Option<NodeId>),
}

/// A call to the group with the given id.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct GroupRequest(pub(super) u64, pub(super) GroupCall);

impl PeerRequest for GroupRequest {
    type Answer = GroupAnswer;
    const KIND: RequestKind = RequestKind::VoterGroup;
    const BYTES_MAX: usize = MESSAGE_BYTES_MAX;
    const TIMEOUT: Duration = timeouts::CONFIRMATION;
    const ANSWER_BYTES_MAX: usize = MESSAGE_BYTES_MAX;
    const SERVED_MAX: usize = 1024;
}

/// Asks the holder to pass a lease on. Under another fencing number the request has no effect.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RecallRequest {
    pub(super) lease: FencedLease,
    /// For how long the member has been asking. The longest wait is served first.
    pub(super) waited: Duration,
}

/// The answer to a [`RecallRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum RecallAnswer {
    /// The lease has gone to the holder that the state names.
    Passed(LeaseState),
    /// Programs hold locks.
    InUse,
    /// The member has to ask again, because the holder is busy or has changed.
    Later,
}

impl PeerRequest for RecallRequest {
    type Answer = RecallAnswer;
    const KIND: RequestKind = RequestKind::Recall;
    const BYTES_MAX: usize = 64;
    const TIMEOUT: Duration = timeouts::PROMPT_ANSWER;
    const ANSWER_BYTES_MAX: usize = LIST_BYTES_MAX;
}

/// Asks a holder which other directories the programs with locks have been waiting for.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct LockWaitsRequest;

impl PeerRequest for LockWaitsRequest {
    type Answer = Vec<LeaseWait>;
    const KIND: RequestKind = RequestKind::LockWaits;
    const BYTES_MAX: usize = 0;
    const TIMEOUT: Duration = timeouts::PROMPT_ANSWER;
    const ANSWER_BYTES_MAX: usize = LIST_BYTES_MAX;
}

/// Asks a voter to store a commit and everything that the commit needs, without admitting the commit.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StoreRequest {
    pub(super) volume: VolumeName,
    /// The shared commits that the voter must have first.
    pub(super) base: Vec<Dot>,
    pub(super) heads: Vec<OrderedHead>,
    /// Commits with their objects, oldest first. The voter fetches the objects that the packs lack.
    pub(super) packs: Vec<(OrderedHead, bytes::Bytes)>,
    /// The manifests of large files whose content the voter must have.
    pub(super) large: Vec<[u8; 20]>,
}

impl PeerRequest for StoreRequest {
    type Answer = Result<(), String>;
    const KIND: RequestKind = RequestKind::StoreProposal;
    const BYTES_MAX: usize = 8 * LIST_BYTES_MAX;
    const TIMEOUT: Duration = timeouts::REQUEST;
    const SERVED_MAX: usize = 64;
}

/// Asks a member whether a directory can become ordered, and for the heads that contain the member's changes there.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct BeginRequest {
    pub(super) volume: VolumeName,
    pub(super) path: Vec<u8>,
    /// The group and the lease that the member's setting must name. With `None`, the request only asks.
    pub(super) expected: Option<(u64, LeaseId)>,
}

impl BeginRequest {
    /// Returns a request that only asks.
    pub(super) fn question(volume: &VolumeName, path: &VolumePath) -> Self {
        Self {
            volume: volume.clone(),
            path: path.as_bytes().to_vec(),
            expected: None,
        }
    }
}

impl PeerRequest for BeginRequest {
    type Answer = Result<Vec<OrderedHead>, String>;
    const KIND: RequestKind = RequestKind::BeginOrdering;
    const BYTES_MAX: usize = 8 << 10;
    const TIMEOUT: Duration = timeouts::REQUEST;
    const ANSWER_BYTES_MAX: usize = LIST_BYTES_MAX;
}

#[cfg(test)]
mod tests {
    use cellfs_network::request::assert_request_bytes;

    use super::*;

    #[test]
    fn the_bytes_of_requests_are_pinned() {
        let lease = LeaseId(std::num::NonZeroU64::MIN);
        let volume: VolumeName = "v".parse().unwrap();
        let vote = VoteRequest::new(openraft::Vote::new(2, VoterId([0; 32])), None);

        assert_request_bytes(
            &VoterRequest(7, VoterMessage::Vote(vote)),
            &[&[38, 7, 1, 2], &[0; 32], &[0, 0, 0]],
        );
        let hand_over = LeaseCommand::HandOver((lease, 3), None);
        assert_request_bytes(
            &GroupRequest(7, GroupCall::Write(hand_over)),
            &[&[39, 7, 0, 3, 1, 3, 0]],
        );
        let waited = Duration::from_secs(2);
        assert_request_bytes(
            &RecallRequest {
                lease: (lease, 3),
                waited,
            },
            &[&[40, 1, 3, 2, 0]],
        );
        assert_request_bytes(&LockWaitsRequest, &[&[30, 9]]);
        let (base, heads, packs, large) = Default::default();
        let store = StoreRequest {
            volume: volume.clone(),
            base,
            heads,
            packs,
            large,
        };
        assert_request_bytes(&store, &[&[30, 7, 1], b"v", &[0; 4]]);
        let begin = BeginRequest {
            volume,
            path: b"d".to_vec(),
            expected: Some((7, lease)),
        };
        assert_request_bytes(&begin, &[&[30, 8, 1], b"v", &[1], b"d", &[1, 7, 1]]);
    }
}
