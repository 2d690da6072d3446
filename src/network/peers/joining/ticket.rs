//! Tickets and tokens, copied by a user from `cellfs invite` to the new node.
//!
//! A ticket is a single line: `cellfs1` followed by unpadded base32. A checksum distinguishes a
//! truncated or mistyped line from a wrong token. A token holds a prefix of the issuer's key, so
//! any member can forward the token to the issuer.
//!
//! The token for a reader or a writer holds that prefix with some bits inverted.

use std::collections::HashSet;
use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use cellfs_base::id::NodeId;
use cellfs_base::{format, pasted};
use data_encoding::BASE32_NOPAD;
use serde::{Deserialize, Serialize};

use crate::frame;
use crate::peers::error::PeersError;
use crate::peers::membership::key::{self, NodeKey};
use crate::peers::membership::role::MemberRole;

/// The prefix of every ticket.
const PREFIX: &str = pasted::TICKET_PREFIX;
/// Length of the trailing checksum.
const CHECK_BYTES: usize = 4;
/// Longest ticket, in characters.
const TICKET_CHARS_MAX: usize = 2048;
/// Maximum number of nodes in a ticket.
pub(crate) const TICKET_NODES_MAX: usize = 3;
/// Maximum number of addresses per node, in any message or file.
pub(crate) const ADDRS_MAX: usize = 8;
/// Bytes of the issuer's key that a token carries.
const ISSUER_HINT_BYTES: usize = 8;

/// The secret of an invitation: 128 random bits and an issuer hint.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct InviteToken {
    /// The first bytes of the issuer's node id.
    issuer: [u8; ISSUER_HINT_BYTES],
    secret: [u8; 16],
}

impl fmt::Debug for InviteToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(..)")
    }
}

impl InviteToken {
    /// Generates a random token with which `issuer` grants a role.
    pub(crate) fn generate(issuer: NodeId, role: MemberRole) -> Result<Self, PeersError> {
        Ok(Self {
            issuer: hint(issuer, role),
            secret: key::random()?,
        })
    }

    /// Returns the token's public name, safe to send to an unauthenticated node.
    pub(crate) fn public(&self) -> TokenName {
        let id = blake3::derive_key("cellfs 2026 token name", &self.secret);
        TokenName {
            issuer: self.issuer,
            id,
        }
    }

    /// The key that proves the token to a member other than the issuer.
    pub(crate) fn signing_key(&self) -> NodeKey {
        let seed = blake3::derive_key("cellfs 2026 token signature", &self.secret);
        NodeKey::from_seed(seed)
    }

    /// The key with which such a member authenticates its answer. The key admits nobody.
    pub(crate) fn answer_key(&self) -> [u8; 32] {
        blake3::derive_key("cellfs 2026 token answer", &self.secret)
    }

    /// Derives the MAC key for token proofs.
    pub(crate) fn proof_key(&self) -> [u8; 32] {
        blake3::derive_key("cellfs 2026 token proof", &self.secret)
    }
}

impl fmt::Display for InviteToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = [&self.issuer[..], &self.secret].concat();
        f.write_str(&BASE32_NOPAD.encode(&bytes).to_lowercase())
    }
}

impl FromStr for InviteToken {
    type Err = PeersError;

    fn from_str(s: &str) -> Result<Self, PeersError> {
        let s = pasted::clean(s);
        if s.starts_with(PREFIX) {
            return Ok(s.parse::<InviteTicket>()?.token);
        }
        let decode = || {
            let bytes = BASE32_NOPAD.decode(s.to_uppercase().as_bytes()).ok()?;
            let (&issuer, secret) = bytes.split_first_chunk()?;
            let secret = secret.try_into().ok()?;
            Some(Self { issuer, secret })
        };
        decode().ok_or(PeersError::BadToken)
    }
}

/// The public name of a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct TokenName {
    issuer: [u8; ISSUER_HINT_BYTES],
    pub(crate) id: [u8; 32],
}

impl TokenName {
    /// Returns whether the issuer hint matches `node`.
    pub(crate) fn names_issuer(&self, node: NodeId) -> bool {
        self.role(node).is_some()
    }

    /// Returns the role that the token grants, if `issuer` has issued it.
    pub(crate) fn role(&self, issuer: NodeId) -> Option<MemberRole> {
        let mut roles = MemberRole::ALL.into_iter();
        roles.find(|role| self.issuer == hint(issuer, *role))
    }
}

fn hint(node: NodeId, role: MemberRole) -> [u8; ISSUER_HINT_BYTES] {
    let mask = match role {
        MemberRole::Admin => 0,
        MemberRole::Writer => 0x55,
        MemberRole::Reader => 0xff,
    };
    let prefix: [u8; ISSUER_HINT_BYTES] = node.0.first_chunk().copied().unwrap_or_default();
    prefix.map(|byte| byte ^ mask)
}

/// A node id with network addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAddr {
    /// The node's id.
    pub node: NodeId,
    /// Up to 8 addresses, the most promising first.
    pub addrs: Vec<SocketAddr>,
}

impl NodeAddr {
    /// Truncates an untrusted address list to the limit.
    pub(crate) fn bounded(mut self) -> Self {
        self.addrs.truncate(ADDRS_MAX);
        self
    }
}

/// Returns the first `most` addresses that differ.
pub(crate) fn distinct_addrs<'a>(
    addrs: impl Iterator<Item = &'a SocketAddr>,
    most: usize,
) -> Vec<SocketAddr> {
    let mut seen = HashSet::new();
    addrs
        .copied()
        .filter(|addr| seen.insert(*addr))
        .take(most)
        .collect()
}

/// An invitation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InviteTicket {
    /// The cell.
    pub cell: NodeId,
    /// The node that made the ticket.
    pub issuer: NodeId,
    /// One to three nodes to ask, the issuer first.
    pub nodes: Vec<NodeAddr>,
    /// The secret.
    pub token: InviteToken,
    /// Expiry in Unix seconds, by the issuer's clock. For display: the member that redeems the
    /// ticket checks the expiry.
    pub expires_s: u64,
    /// Whether a named cell has issued the ticket, which then moves no existing node. The version byte tells it.
    #[serde(skip)]
    pub is_of_named_cell: bool,
}

fn choose_version(is_of_named_cell: bool) -> [u8; 1] {
    if is_of_named_cell {
        [format::NAMED_TICKET]
    } else {
        [format::CELL]
    }
}

impl fmt::Display for InviteTicket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = frame::encode_body(&choose_version(self.is_of_named_cell), self);
        let check = blake3::hash(&bytes);
        bytes.extend(check.as_bytes().iter().take(CHECK_BYTES));
        write!(f, "{PREFIX}{}", BASE32_NOPAD.encode(&bytes).to_lowercase())
    }
}

impl FromStr for InviteTicket {
    type Err = PeersError;

    fn from_str(s: &str) -> Result<Self, PeersError> {
        let s = pasted::clean(s);
        if s.len() > TICKET_CHARS_MAX {
            return Err(PeersError::BadTicket("it is too long"));
        }
        let text = s
            .strip_prefix(PREFIX)
            .ok_or(PeersError::BadTicket("it does not start with cellfs1"))?;
        let bytes = BASE32_NOPAD
            .decode(text.to_uppercase().as_bytes())
            .map_err(|_| PeersError::BadTicket("letters are missing or wrong"))?;
        let (bytes, check) = bytes
            .split_last_chunk::<CHECK_BYTES>()
            .ok_or(PeersError::BadTicket("it is too short"))?;
        if !blake3::hash(bytes).as_bytes().starts_with(check) {
            return Err(PeersError::BadTicket("letters are missing or wrong"));
        }

        let is_of_named_cell = bytes.first() == Some(&format::NAMED_TICKET);
        let mut ticket: Self = frame::decode_body(&choose_version(is_of_named_cell), bytes)
            .map_err(|_| PeersError::BadTicket("its version is unknown"))?;
        ticket.is_of_named_cell = is_of_named_cell;
        if ticket.nodes.is_empty() || ticket.nodes.len() > TICKET_NODES_MAX {
            return Err(PeersError::BadTicket("it names no node"));
        }
        ticket.nodes = ticket.nodes.into_iter().map(NodeAddr::bounded).collect();
        Ok(ticket)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn ticket() -> InviteTicket {
        let issuer = NodeId([7; 32]);
        InviteTicket {
            cell: NodeId([1; 32]),
            issuer,
            nodes: vec![NodeAddr {
                node: issuer,
                addrs: vec!["127.0.0.1:1".parse().unwrap(), "[::1]:2".parse().unwrap()],
            }],
            token: InviteToken::generate(issuer, MemberRole::Admin).unwrap(),
            expires_s: 9,
            is_of_named_cell: false,
        }
    }

    #[test]
    fn tickets_and_tokens_round_trip_as_one_line() {
        let t = ticket();
        let line = t.to_string();
        assert!(line.starts_with(PREFIX) && !line.contains(char::is_whitespace));
        assert_eq!(line.parse::<InviteTicket>().unwrap(), t);
        let token = t.token.to_string();
        assert_eq!(token.parse::<InviteToken>().unwrap(), t.token);
        let name = t.token.public();
        assert!(name.names_issuer(t.issuer) && !name.names_issuer(t.cell));
        assert!(
            !line.contains(&token[13..]),
            "the token is not legible in it"
        );
    }

    #[test]
    fn the_ticket_of_a_named_cell_has_a_version_that_earlier_releases_refuse() {
        let named = InviteTicket {
            is_of_named_cell: true,
            ..ticket()
        };
        let line = named.to_string();
        assert_eq!(line.parse::<InviteTicket>().unwrap(), named);

        let letters = line[PREFIX.len()..].to_uppercase();
        let bytes = BASE32_NOPAD.decode(letters.as_bytes()).unwrap();
        let body = &bytes[..bytes.len() - CHECK_BYTES];
        assert!(crate::peers::wire::decode::<InviteTicket>(body).is_err());
    }

    #[test]
    fn a_damaged_line_is_not_a_ticket() {
        let line = ticket().to_string();
        for cut in [0, 5, 7, 20, line.len() - 1] {
            assert!(line[..cut].parse::<InviteTicket>().is_err(), "{cut}");
        }
        let swapped = line.replacen('a', "b", 1);
        assert!(swapped == line || swapped.parse::<InviteTicket>().is_err());
    }

    proptest! {
        #[test]
        fn arbitrary_text_does_not_panic(s in ".{0,80}") {
            let _ = s.parse::<InviteTicket>();
            let _ = s.parse::<InviteToken>();
            let _ = format!("{PREFIX}{s}").parse::<InviteTicket>();
        }
    }
}
