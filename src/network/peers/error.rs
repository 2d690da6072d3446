//! User-facing errors of the peer network.
//!
//! Invariants: a message states the problem and the command for the fix. No error reveals to an
//! unauthenticated node whether a token, a member or a cell exists.

use std::io;
use std::path::PathBuf;

use cellfs_base::id::NodeId;
use cellfs_control::failure::CommandError;
use serde::{Deserialize, Serialize};

/// Why a node was refused. Nodes of all protocols read [`Self::Version`], which must stay the first variant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum PeerRefusal {
    /// The nodes speak different versions of the protocol.
    #[error("{}", describe_mismatch(*theirs, *ours))]
    Version {
        /// The refusing node's version. The fields are named from the refused node's point of view.
        theirs: u16,
        /// The refused node's version.
        ours: u16,
    },
    /// No valid certificate was shown.
    #[error(
        "the other node refuses: no valid certificate of its cell was shown; join it with a ticket (`cellfs invite` there prints one)"
    )]
    NotMember,
    /// The certificate belongs to another cell.
    #[error(
        "the other node belongs to another cell; join that cell with a ticket (`cellfs invite` there prints one)"
    )]
    OtherCell,
    /// The node was forgotten.
    #[error(
        "this node was forgotten by the cell and its key is permanently revoked; to come back \
         as a new node, repeat its start command with `--new-identity --join TICKET` (`cellfs invite` \
         prints a new ticket)"
    )]
    Forgotten,
    /// The node left.
    #[error("this node has left the cell; join again with a ticket (`cellfs invite`)")]
    Left,
    /// The token is unknown or the proof is wrong.
    #[error(
        "the token is wrong; copy the whole line that `cellfs invite` printed, or make a new one"
    )]
    TokenWrong,
    /// The token is valid but expired.
    #[error("the ticket has expired; make a new one with `cellfs invite` on a member")]
    TicketExpired,
    /// The token is valid but has no uses left.
    #[error("the ticket is used up; make a new one with `cellfs invite --uses N` on a member")]
    TicketUsedUp,
    /// The contacted member cannot reach the ticket's issuer.
    #[error(
        "the node that issued the ticket cannot be reached, and the member that answered does not know the ticket; start the issuer, or make a new ticket with `cellfs invite` on a member that is up. The tickets of a forgotten member are void"
    )]
    IssuerUnreachable,
    /// Too many nodes wait for admission.
    #[error(
        "too many nodes wait for admission there; admit them (`cellfs node list`, `cellfs node admit CODE`), wait 15 minutes, or join with a ticket"
    )]
    PendingFull,
    /// The pairing code was not admitted in time.
    #[error(
        "nobody admitted the code in time; join again and run `cellfs node admit CODE` on a member"
    )]
    NotAdmitted,
    /// Too many unauthenticated connections are open.
    #[error("the other node has too many unauthenticated connections; try again")]
    Busy,
    /// The chain of certificates above the issuer is too long.
    #[error(
        "the chain of invitations is too long there; make the ticket on a node nearer to the founder (`cellfs invite`)"
    )]
    ChainTooLong,
    /// The chain includes a certificate from a forgotten node, not kept by the revocation.
    #[error(
        "this node's certificate is void: its ticket was revoked, or a node that the cell has forgotten issued it; start the node with --new-identity and a new ticket (`cellfs invite`)"
    )]
    VoidCertificate,
    /// A message could not be decoded.
    #[error("the other node did not understand this one; check that both run cellfs")]
    Malformed,
    /// The refusing node had an internal error.
    #[error("the other node could not store the admission; look at its log and try again")]
    Internal,
    /// The refusing node has a revocation of the refused node that is contested.
    #[error(
        "the other node has heard that this node was forgotten, from a member that was forgotten itself; run `cellfs status` there, which names the command that settles it"
    )]
    Disputed,
    /// A machine that started later is connected with the same key.
    #[error(
        "another machine runs with this node's identity, as after cloning a disk; repeat the start command of the copy with `--new-identity --join TICKET --name NAME`"
    )]
    Cloned,
    /// The token is valid but revoked.
    #[error("the ticket was revoked; make a new one with `cellfs invite` on a member")]
    TicketRevoked,
}

fn describe_mismatch(theirs: u16, ours: u16) -> String {
    let place = if theirs < ours {
        "there"
    } else {
        "on this machine"
    };
    format!(
        "it speaks peer protocol {theirs}, and this node speaks {ours}; upgrade cellfs {place}. \
         Until then both nodes work alone, and afterwards they merge their changes"
    )
}

/// An error of the peer network.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PeersError {
    /// The cell does not take the secret.
    #[error(
        "the cell does not accept this secret; use the one that `cellfs node secret replace` printed last"
    )]
    WrongSecret,
    /// A file of the state directory could not be read or written.
    #[error("could not {what} {path}: {source}")]
    File {
        /// The failed operation.
        what: &'static str,
        /// The affected file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A file is corrupt.
    #[error(
        "{path} is damaged ({why}); restore it from a backup, or remove `cell/` and join again with --bring-files"
    )]
    Damaged {
        /// The corrupt file.
        path: PathBuf,
        /// A description of the damage.
        why: String,
    },
    /// The key file can be read by others.
    #[error(
        "{0} can be read by other users; run `chmod 600 {0}`, and if they may have read it, forget this node (`cellfs node forget`) and make a new key"
    )]
    KeyExposed(PathBuf),
    /// The state directory holds no membership.
    #[error(
        "this node is in no cell yet; create one (`cellfs mount DIR`) or join one (`cellfs \
         mount DIR --join HOST --token T`)"
    )]
    NoCell,
    /// The state directory holds a membership of a cell already.
    #[error("this node is in cell {0} already; run `cellfs node leave` first")]
    AlreadyMember(NodeId),
    /// This node was the last member and left.
    #[error(
        "the cell ended when this node, its last member, left; to start a new cell with the same files, remove {0} and mount again"
    )]
    CellEnded(PathBuf),
    /// The other node refused.
    #[error("{0}")]
    Refused(#[from] PeerRefusal),
    /// The remote node did not respond.
    #[error(
        "could not reach {what}: {why}; check that the node runs there and that its port is open for UDP and TCP"
    )]
    Unreachable {
        /// The node or host.
        what: String,
        /// The cause.
        why: String,
    },
    /// The text is not a ticket.
    #[error("this is not a ticket ({0}); copy the whole line that `cellfs invite` printed")]
    BadTicket(&'static str),
    /// The text is not a token.
    #[error("this is not a token; copy it from what `cellfs invite` printed")]
    BadToken,
    /// The remote node did not prove knowledge of the token.
    #[error(
        "{0} could not prove that it knows the token: it is not the node that issued it, or the \
         connection is intercepted; check the address"
    )]
    ImpostorOrWrongNode(String),
    /// The joining side did not confirm the code.
    #[error(
        "the code was not confirmed here; join again and compare the code with `cellfs node list` there"
    )]
    NotConfirmed,
    /// No pending node has this code.
    #[error("no node waits with code {0}; `cellfs node list` lists those that do")]
    NoSuchCode(String),
    /// The node is not a member.
    #[error("{0} is not a member of this cell; `cellfs node list` lists them")]
    NoSuchMember(NodeId),
    /// A payload is too large.
    #[error("{what} has {bytes} bytes, the limit is {max}")]
    TooLarge {
        /// The kind of payload.
        what: &'static str,
        /// The actual size.
        bytes: usize,
        /// The limit.
        max: usize,
    },
    /// A node cannot forget itself.
    #[error(
        "a node cannot forget itself; run `cellfs node leave`, or `cellfs node forget` on another member"
    )]
    ForgetSelf,
    /// A read-only member tried to change something.
    #[error(
        "this node is a read-only member and can change nothing; run the command on another member"
    )]
    ReadOnlyMember,
    /// A writer tried to change the membership or a setting of the cell.
    #[error(
        "this node is a writer, and may change only files; run the command on an administrator (`cellfs node list` shows the roles)"
    )]
    NotAdministrator,
    /// A revocation cannot be taken back.
    #[error(
        "{0} cannot be readmitted: that needs a node which only the member that goes now has forgotten; let it join with `--new-identity --join TICKET`"
    )]
    CannotReadmit(String),
    /// The membership log is full.
    #[error("the membership log is full ({0} statements)")]
    LogFull(usize),
    /// The UDP port could not be opened.
    #[error("could not listen on UDP {addr}: {why}; choose another address with `--listen`")]
    Bind {
        /// The address.
        addr: std::net::SocketAddr,
        /// The cause.
        why: String,
    },
    /// The node is shutting down.
    #[error("this node is shutting down")]
    Stopping,
}

impl From<PeersError> for CommandError {
    fn from(e: PeersError) -> Self {
        match e {
            PeersError::Refused(r) => Self::refused(r),
            PeersError::CellEnded(_)
            | PeersError::ReadOnlyMember
            | PeersError::WrongSecret => Self::refused(e),
            PeersError::NotAdministrator => Self::refused(e).hint(
                "if every administrator is permanently lost, move the writers into a new cell, which keeps the files and their \
                 history: run `cellfs node leave` on each, on the last one with --force, and let them join that cell",
            ),
            e => Self::failed(e),
        }
    }
}

impl PeersError {
    /// Whether the same attempt can succeed later without any action on this node.
    #[must_use]
    pub fn is_temporary(&self) -> bool {
        matches!(
            self,
            Self::Unreachable { .. } | Self::Refused(PeerRefusal::Busy)
        )
    }

    /// Fails if `what` has more than `max` bytes.
    pub(super) fn check_size(what: &'static str, bytes: usize, max: usize) -> Result<(), Self> {
        if bytes <= max {
            Ok(())
        } else {
            Err(Self::TooLarge { what, bytes, max })
        }
    }

    /// Wraps an I/O error with the operation and the path.
    pub(crate) fn file(what: &'static str, path: &std::path::Path, source: io::Error) -> Self {
        let path = path.to_path_buf();
        Self::File { what, path, source }
    }
}
