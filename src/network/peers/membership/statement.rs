//! Signed membership statements: admission, revocation and departure.
//!
//! Invariant: a [`SignedStatement`] holds the exact signed bytes and the signature. The id is the
//! hash of the signed bytes, and so is the same on every node. Parsing bounds every field.

use cellfs_base::id::NodeId;
use serde::{Deserialize, Serialize};

use super::key::{NodeKey, SignedBytes};
use super::role::MemberRole;
use crate::peers::wire;

/// Domain separator, so a signature cannot be reused for a different purpose.
const DOMAIN: &[u8] = b"cellfs membership statement v1\0";
/// Longest name of a node.
pub(crate) const NODE_NAME_BYTES_MAX: usize = 64;
/// Largest note in a `Forget`.
pub(crate) const HEADS_BYTES_MAX: usize = 64 << 10;
/// Maximum number of statements kept by a `Forget` or `Leave`.
pub(crate) const KEEP_MAX: usize = 4096;
/// Largest statement.
pub(crate) const STATEMENT_BYTES_MAX: usize = 256 << 10;
/// Longest chain of certificates from the founder to a node.
pub(crate) const CHAIN_MAX: usize = 32;

/// The hash of a statement's body.
pub(crate) type StatementId = [u8; 32];

/// The content of a statement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StatementBody {
    /// `issuer` admits `subject`. The founder's first certificate is self-signed.
    Certificate(MemberCertificate),
    /// `by` revokes the membership of `subject`.
    Forget(ForgetStatement),
    /// `subject` leaves voluntarily.
    Leave(LeaveStatement),
    /// `issuer` admits `subject` as a member that may sign nothing but its own `Leave`.
    ReadOnlyCertificate(MemberCertificate),
    /// Like [`Self::ReadOnlyCertificate`], for a member whose commits count.
    WriterCertificate(MemberCertificate),
}

/// A certificate of membership.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberCertificate {
    pub(crate) cell: NodeId,
    pub(crate) subject: NodeId,
    pub(crate) issuer: NodeId,
    /// Identifies the ticket that the subject used (`TicketTerms::serial`); otherwise random.
    pub(crate) serial: u64,
    /// The issuer's clock; for display only.
    pub(crate) time_ms: u64,
    pub(crate) name: String,
}

/// A revocation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ForgetStatement {
    pub(crate) cell: NodeId,
    pub(crate) subject: NodeId,
    pub(crate) by: NodeId,
    pub(crate) time_ms: u64,
    /// A note on the subject's acts that `by` knew, opaque to the module.
    pub(crate) heads: Vec<u8>,
    /// The subject's statements known to `by`. Any further statement of the subject is void.
    pub(crate) keep: Vec<StatementId>,
}

/// A voluntary departure.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeaveStatement {
    pub(crate) cell: NodeId,
    pub(crate) subject: NodeId,
    pub(crate) time_ms: u64,
    /// The subject's certificates ended by the departure. A later certificate readmits the subject.
    pub(crate) ends: Vec<StatementId>,
    /// The subject's earlier statements, which stay valid.
    pub(crate) keep: Vec<StatementId>,
}

impl StatementBody {
    /// Returns the cell id.
    pub(crate) fn cell(&self) -> NodeId {
        match self {
            Self::Certificate(c) | Self::ReadOnlyCertificate(c) | Self::WriterCertificate(c) => {
                c.cell
            }
            Self::Forget(f) => f.cell,
            Self::Leave(l) => l.cell,
        }
    }

    /// Returns the node required to sign the statement.
    pub(crate) fn signer(&self) -> NodeId {
        match self {
            Self::Certificate(c) | Self::ReadOnlyCertificate(c) | Self::WriterCertificate(c) => {
                c.issuer
            }
            Self::Forget(f) => f.by,
            Self::Leave(l) => l.subject,
        }
    }

    /// Returns the role that a certificate grants.
    pub(crate) fn role(&self) -> Option<MemberRole> {
        match self {
            Self::Certificate(_) => Some(MemberRole::Admin),
            Self::WriterCertificate(_) => Some(MemberRole::Writer),
            Self::ReadOnlyCertificate(_) => Some(MemberRole::Reader),
            Self::Forget(_) | Self::Leave(_) => None,
        }
    }

    /// Returns the certificate of any kind.
    pub(crate) fn certificate(&self) -> Option<&MemberCertificate> {
        match self {
            Self::Certificate(c) | Self::ReadOnlyCertificate(c) | Self::WriterCertificate(c) => {
                Some(c)
            }
            Self::Forget(_) | Self::Leave(_) => None,
        }
    }

    fn is_bounded(&self) -> bool {
        match self {
            Self::Certificate(c) | Self::ReadOnlyCertificate(c) | Self::WriterCertificate(c) => {
                is_valid_name(&c.name)
            }
            Self::Forget(f) => {
                f.heads.len() <= HEADS_BYTES_MAX && f.keep.len() <= KEEP_MAX && f.by != f.subject
            }
            Self::Leave(l) => l.ends.len() <= KEEP_MAX && l.keep.len() <= KEEP_MAX,
        }
    }
}

/// Returns whether a node name is valid: 1 to 64 bytes without control characters.
fn is_valid_name(name: &str) -> bool {
    !name.is_empty() && name.len() <= NODE_NAME_BYTES_MAX && !name.chars().any(char::is_control)
}

/// The wire and storage form of a statement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SignedStatement(SignedBytes);

impl SignedStatement {
    /// Signs a body. The key must be the body's signer.
    pub(crate) fn sign(key: &NodeKey, body: &StatementBody) -> Self {
        Self(SignedBytes::sign(key, DOMAIN, wire::encode(body)))
    }

    /// Returns the statement's id.
    pub(crate) fn id(&self) -> StatementId {
        *blake3::hash(&self.0.body).as_bytes()
    }

    /// Returns the parsed body, if well formed and within the limits.
    pub(crate) fn body(&self) -> Option<StatementBody> {
        if self.0.body.len() > STATEMENT_BYTES_MAX {
            return None;
        }
        let body: StatementBody = wire::decode(&self.0.body).ok()?;
        body.is_bounded().then_some(body)
    }

    /// Returns the parsed body, if the signature is valid.
    pub(crate) fn verified(&self) -> Option<StatementBody> {
        self.body()
            .filter(|body| self.0.is_signed_by(body.signer(), DOMAIN))
    }

    /// Returns the parsed body of a `Forget`, without checking the signature.
    pub(crate) fn as_forget(&self) -> Option<ForgetStatement> {
        match self.body()? {
            StatementBody::Forget(forget) => Some(forget),
            _ => None,
        }
    }

    /// Returns the approximate encoded size.
    pub(crate) fn len(&self) -> usize {
        self.0.body.len() + 70
    }
}
