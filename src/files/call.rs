//! Who calls the service, for which volume and at which level, and who has answered.

use std::fmt;

use cellfs_base::access::AccessGrant;
use cellfs_base::consistency::ConsistencyDemand;
use cellfs_base::consistency::ConsistencyLevel;
use cellfs_base::id::{NodeId, VolumeName};
use cellfs_replication::levels::reports::ReplicaReport;

/// What a client has shown to a gateway.
#[derive(Clone)]
pub enum ClientCredentials {
    /// Nothing.
    Missing,
    /// The secret of a token.
    Token(String),
    /// The word of the member that has forwarded the call. Not every token is valid on every node.
    Forwarded(VouchedGrant),
    /// The secret of a link, for an upload that has passed the checks of [`super::GuestUploads`].
    Guest(AdmittedGuest),
}

// Not derived, so that no secret reaches a log.
impl fmt::Debug for ClientCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientCredentials").finish_non_exhaustive()
    }
}

/// A grant that another member has verified. Only the service can make one.
#[derive(Clone, Debug)]
pub struct VouchedGrant(pub AccessGrant);

/// A link that may make one write. Only the service can make one.
#[derive(Clone)]
pub struct AdmittedGuest(pub(super) String);

cellfs_base::opaque_debug!(AdmittedGuest);

/// One call of an operation. The gateway fills the first six fields, and the service the others,
/// also when the operation fails.
#[derive(Debug)]
pub struct FilesCall {
    /// What the client has presented.
    pub credentials: ClientCredentials,
    /// The volume that the client has named.
    pub volume: VolumeName,
    /// The consistency that the client asks for.
    pub demand: ConsistencyDemand,
    /// Makes a write in an ordered directory take effect at most once.
    pub request_id: Option<String>,
    /// The client accepts an outdated answer from an ordered directory.
    pub is_plain_read: bool,
    /// A write also waits for the levels that the attribute `level` gives its paths. SFTP waits at an `fsync` instead.
    pub awaits_path_levels: bool,
    /// Cleared for a change that the node itself makes in the client's name, which `--before-accept` does not see.
    pub(crate) needs_approval: bool,
    /// The leader that has answered in place of this node.
    pub leader: Option<NodeId>,
    /// The members whose versions a read at a level has seen.
    pub consulted: Option<ReplicaReport>,
}

impl FilesCall {
    /// Drops the level `leader` in an ordered directory, which promises more.
    pub(super) fn forgo_leader(&mut self) {
        if self.demand.level == ConsistencyLevel::Leader {
            self.demand.level = ConsistencyLevel::Lazy;
        }
    }

    /// Creates a call without a request id.
    pub fn new(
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
            awaits_path_levels: true,
            needs_approval: true,
            leader: None,
            consulted: None,
        }
    }
}
