//! Messages of the join protocol, and token proofs.
//!
//! Invariant: joiner and issuer prove knowledge of the token with a MAC bound to the TLS session,
//! the node ids and the role. A man in the middle cannot replay a proof in a different session, and
//! a proof does not help to guess the token.

use std::net::SocketAddr;

use cellfs_base::id::NodeId;
use serde::{Deserialize, Serialize};

use super::ticket::{InviteToken, NodeAddr, TokenName};
use crate::peers::error::PeerRefusal;
use crate::peers::membership::statement::SignedStatement;
use crate::peers::wire;

/// Maximum size of a join request.
pub(crate) const REQUEST_BYTES_MAX: usize = 8 << 10;
/// Maximum size of a join response, which carries the whole log.
pub(crate) const RESPONSE_BYTES_MAX: usize = 48 << 20;
/// Maximum number of members with addresses in a grant.
pub(crate) const GRANT_NODES_MAX: usize = 64;
/// TLS exporter label for deriving the session secret.
pub(crate) const EXPORTER_LABEL: &[u8] = b"cellfs join v1";

/// How the joiner authenticates.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum JoinMethod {
    /// The joiner proves knowledge of a token.
    Token {
        name: TokenName,
        proof: [u8; 32],
        /// The expected cell, if the joiner has a full ticket.
        cell: Option<NodeId>,
    },
    /// A user compares pairing codes.
    Code,
    /// The joiner knows a token whose issuer is unreachable.
    Signed {
        name: TokenName,
        /// The signature of [`session_challenge`] by [`InviteToken::signing_key`].
        signature: Vec<u8>,
    },
    /// The joiner has an issued secret.
    Secret {
        /// The signature of [`session_challenge`] by the secret's key.
        signature: Vec<u8>,
    },
    /// The caller does not join. One of the two nodes refuses the other, and they exchange their revocations.
    Revocations,
}

/// The joiner's request.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct JoinRequest {
    pub(crate) method: JoinMethod,
    /// The joiner's display name.
    pub(crate) name: String,
    /// The joiner's advertised addresses.
    pub(crate) addrs: Vec<SocketAddr>,
}

/// A join request forwarded to the token's issuer.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ForwardedJoin {
    pub(crate) joiner: NodeId,
    pub(crate) exporter: [u8; 32],
    pub(crate) request: JoinRequest,
}

/// The response to [`JoinMethod::Code`], with the input for computing the code.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PairingOffer {
    pub(crate) cell_tag: [u8; 32],
}

/// The joiner's user confirmed the code.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PairingConfirmation;

/// The data given to an admitted node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct JoinGrant {
    pub(crate) cell: NodeId,
    pub(crate) log: Vec<SignedStatement>,
    pub(crate) nodes: Vec<NodeAddr>,
}

/// The final message of a join.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct JoinResponse {
    pub(crate) outcome: Result<JoinGrant, PeerRefusal>,
    /// The issuer's proof of the token over the outcome.
    pub(crate) proof: Option<[u8; 32]>,
}

impl JoinResponse {
    /// Creates a refusal without a token proof.
    pub(crate) fn refuse(why: PeerRefusal) -> Self {
        let outcome = Err(why);
        let proof = None;
        Self { outcome, proof }
    }

    /// Creates a response with the issuer's proof.
    pub(crate) fn proved(
        outcome: Result<JoinGrant, PeerRefusal>,
        key: &[u8; 32],
        exporter: &[u8; 32],
        joiner: NodeId,
    ) -> Self {
        let proof = Some(issuer_proof(key, exporter, joiner, &outcome));
        Self { outcome, proof }
    }
}

/// Computes the joiner's proof for a session with `member`.
pub(crate) fn joiner_proof(
    token: &InviteToken,
    exporter: &[u8; 32],
    joiner: NodeId,
    member: NodeId,
) -> [u8; 32] {
    let key = token.proof_key();
    mac(&key, &[b"joiner", exporter, &joiner.0, &member.0])
}

/// Computes the issuer's proof over the outcome.
pub(crate) fn issuer_proof(
    key: &[u8; 32],
    exporter: &[u8; 32],
    joiner: NodeId,
    outcome: &Result<JoinGrant, PeerRefusal>,
) -> [u8; 32] {
    let hash = blake3::hash(&wire::encode(outcome));
    mac(key, &[b"issuer", exporter, &joiner.0, hash.as_bytes()])
}

/// The bytes that a joiner signs for [`JoinMethod::Signed`]; they are valid for one TLS session
/// only.
pub(crate) fn session_challenge(exporter: &[u8; 32], joiner: NodeId, member: NodeId) -> Vec<u8> {
    let domain = b"cellfs join signature v1\0".as_slice();
    [domain, exporter, &joiner.0, &member.0].concat()
}

/// Compares two proofs in constant time.
pub(crate) fn constant_time_eq(a: &[u8; 32], b: &[u8; 32]) -> bool {
    blake3::Hash::from_bytes(*a) == blake3::Hash::from_bytes(*b)
}

fn mac(key: &[u8; 32], parts: &[&[u8]]) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new_keyed(key);
    for part in parts {
        hasher.update(&(part.len() as u64).to_le_bytes());
        hasher.update(part);
    }
    *hasher.finalize().as_bytes()
}
