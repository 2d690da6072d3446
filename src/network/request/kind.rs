//! The bytes that begin the requests between members.
//!
//! A change of a request or of its answer needs a new `PEER_PROTOCOL`.
//!
//! Invariant: no two kinds have the same bytes. The bytes are the discriminants of an enum, so the
//! compiler refuses a repetition.

/// The kind bytes that several questions share. A second byte tells the questions apart.
const SHARED_BYTES: [u8; 4] = [8, 18, 30, 31];

const fn byte(kind: u8) -> u16 {
    question(kind, 0)
}

/// Every shared byte has a question 0, which collides with any other use of that byte.
const fn question(kind: u8, index: u8) -> u16 {
    u16::from_be_bytes([kind, index])
}

/// What a request asks for. Each kind belongs to one [`super::PeerRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub enum RequestKind {
    /// The stored chunks of some files.
    Availability = byte(3),
    /// A manifest or a git object, by its content id.
    ContentById = byte(5),
    /// A promise to keep a copy, or the status of a copy.
    Copy = byte(6),
    /// An offer of the cell's settings.
    Settings = byte(7),
    /// Whether writes are durable.
    ConfirmWrites = question(8, 0),
    /// The version of a path.
    PathVersion = question(8, 1),
    /// A page of the object catalog.
    Catalog = question(8, 2),
    /// The commit that a read-only member needs for its git clients.
    Publish = byte(10),
    /// Which of some commits the member has served to git clients.
    ServedCommits = byte(48),
    /// Consent to the deletion of expired content.
    Consent = byte(11),
    /// A page of the claims on copies.
    Claims = byte(12),
    /// A message of `cellfs gossip send`.
    Message = byte(13),
    /// The progress of purges.
    Purges = question(18, 0),
    /// Consent to a cut of the history.
    MayCut = question(18, 1),
    /// Whether the member stores a volume.
    StoresVolume = question(18, 2),
    /// Which of some content the member holds.
    Holdings = question(30, 0),
    /// Content to take from a node that goes.
    Take = question(30, 1),
    /// Whether the member holds commits.
    Commits = question(30, 2),
    /// The state of the member's handover.
    Handover = question(30, 3),
    /// What would be lost with a node.
    Losses = question(30, 4),
    /// The content that the member cannot reach.
    Unavailable = question(30, 5),
    /// What the member has yet to download.
    Backlog = question(30, 6),
    /// A commit for a voter to store before it is accepted.
    StoreProposal = question(30, 7),
    /// Whether a directory can become ordered.
    BeginOrdering = question(30, 8),
    /// Which ordered directories the member's programs wait for while they have locks in others.
    LockWaits = question(30, 9),
    /// The member's clock.
    Clock = question(31, 0),
    /// The commits that have expired on the member.
    ExpiredCommits = question(31, 1),
    /// The git objects behind heads, or their next slice, from any position.
    ObjectSlice = byte(41),
    /// The rest of a chunk, which may be compressed.
    ChunkRest = byte(33),
    /// The continuation of a stream of git objects.
    Segment = byte(34),
    /// An operation for the leader of a path.
    ForwardOperation = byte(35),
    /// The state of a path, and the turn to judge it.
    Turn = byte(36),
    /// Chunks of a file that is still being written.
    EarlyChunks = byte(37),
    /// A message between the voters of ordered directories.
    Voter = byte(38),
    /// A call to the voters' leader.
    VoterGroup = byte(39),
    /// The lease of an ordered directory.
    Recall = byte(40),
}

impl RequestKind {
    /// Returns the one or two bytes between the length and the body of a request.
    pub(super) fn prefix(self) -> Vec<u8> {
        let bytes = (self as u16).to_be_bytes();
        bytes[..prefix_len(bytes[0])].to_vec()
    }

    /// Returns whether an answer can take so long that the member sends heartbeats meanwhile.
    pub(super) fn has_heartbeats(self) -> bool {
        (self as u16).to_be_bytes()[0] == 30
    }
}

/// Returns the length of the prefix that begins with a kind byte.
pub(super) fn prefix_len(kind: u8) -> usize {
    1 + usize::from(SHARED_BYTES.contains(&kind))
}
