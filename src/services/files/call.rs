//! Who calls the service, for which volume and at which level, and who has answered.

use std::time::Duration;

use super::link::LeaderStream;
use super::upload::ReceivedBody;
use crate::base::access::AccessGrant;
use crate::base::consistency::ConsistencyDemand;
use crate::base::consistency::ConsistencyLevel;
use crate::base::id::{NodeId, VolumeName};
use crate::services::levels::reports::ReplicaReport;

/// What a client has shown to a gateway.
#[derive(Clone)]
pub(crate) enum ClientCredentials {
    /// Nothing.
    Missing,
    /// The secret of a token.
    Token(String),
    /// The word of the member that has forwarded the call. Not every token is valid on every node.
    Forwarded(VouchedGrant),
}

/// A grant that another member has verified. Only the service can make one.
#[derive(Clone)]
pub(crate) struct VouchedGrant(pub(super) AccessGrant);

/// One call of an operation. The gateway fills the first five fields, and the service the others,
/// also when the operation fails.
pub(crate) struct FilesCall {
    pub(crate) credentials: ClientCredentials,
    pub(crate) volume: VolumeName,
    pub(crate) demand: ConsistencyDemand,
    /// Makes a write in an ordered directory take effect at most once.
    pub(crate) request_id: Option<String>,
    /// The client accepts an outdated answer from an ordered directory.
    pub(crate) is_plain_read: bool,
    /// The leader that has answered in place of this node.
    pub(crate) leader: Option<NodeId>,
    /// The members whose versions a read at a level has seen.
    pub(crate) consulted: Option<ReplicaReport>,
    /// The leader behind [`super::FilesError::LeaderTooOld`].
    pub(crate) old_leader: Option<OldLeader>,
}

/// A leader of release 0.1.0, which has accepted a call but takes it only as an HTTP request.
///
/// The call has passed steps 1 to 6, and the leader repeats them with the grant that the service
/// has sent. The HTTP gateway can thus finish the call by passing on its client's request.
pub(crate) struct OldLeader {
    pub(crate) stream: Box<dyn LeaderStream>,
    /// The content of the first change.
    pub(crate) body: ReceivedBody,
    /// How long to wait for the answer.
    pub(crate) timeout: Duration,
}

impl FilesCall {
    /// Drops the level `leader` in an ordered directory, which promises more.
    pub(super) fn forgo_leader(&mut self) {
        if self.demand.level == ConsistencyLevel::Leader {
            self.demand.level = ConsistencyLevel::Lazy;
        }
    }

    pub(crate) fn new(
        credentials: ClientCredentials,
        volume: VolumeName,
        demand: ConsistencyDemand,
    ) -> Self {
        Self {
            credentials,
            volume,
            demand,
            request_id: None,
            is_plain_read: false,
            leader: None,
            consulted: None,
            old_leader: None,
        }
    }
}
