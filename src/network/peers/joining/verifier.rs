//! Ticket verifiers, which let any member check a ticket while the issuer is down.
//!
//! A verifier holds a public key derived from the token, never the token. A member that is
//! removed from the cell therefore cannot come back with another member's ticket. The issuer
//! signs each verifier. This file holds plain data; `verifier_sync` replicates the data.

use std::collections::BTreeMap;

use cellfs_base::id::NodeId;
use serde::{Deserialize, Serialize};

use super::ticket::{InviteToken, TokenName};
use crate::peers::membership::key::{self, NodeKey};
use crate::peers::wire;
use crate::replicated_set::ReplicatedSet;

/// The most verifiers that a node keeps. The verifiers that expire first are dropped first.
const VERIFIERS_MAX: usize = 4096;
/// An expired verifier stays this long, so that a joiner learns that the ticket has expired.
const KEEP_EXPIRED_S: u64 = 24 * 3600;

/// The public facts of a ticket.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct TicketTerms {
    pub(crate) issuer: NodeId,
    pub(crate) name: TokenName,
    pub(crate) public_key: NodeId,
    pub(crate) answer_key: [u8; 32],
    pub(crate) uses: u32,
    pub(crate) expires_s: u64,
}

impl TicketTerms {
    /// Derives the terms of a ticket from its token.
    pub(crate) fn new(issuer: NodeId, token: &InviteToken, uses: u32, expires_s: u64) -> Self {
        Self {
            issuer,
            name: token.public(),
            public_key: token.signing_key().node(),
            answer_key: token.answer_key(),
            uses,
            expires_s,
        }
    }

    /// The serial of every certificate that this ticket grants: 48 bits identify the ticket, and the low 16 bits hold
    /// the ticket's number of uses. The membership log thereby counts the uses.
    pub(crate) fn serial(&self) -> u64 {
        serial_prefix(&self.name) | u64::from(self.uses & 0xffff)
    }

    fn signed_bytes(&self, cell: NodeId) -> Vec<u8> {
        let domain = b"cellfs ticket verifier v1\0".as_slice();
        [domain, &cell.0, &wire::encode(self)].concat()
    }
}

/// The number of nodes that may hold a certificate with this serial.
pub(crate) fn allowed_uses(serial: u64) -> usize {
    usize::try_from(serial & 0xffff).unwrap_or(0).max(1)
}

/// The serial of a ticket, without its number of uses.
pub(crate) fn serial_prefix(name: &TokenName) -> u64 {
    short_id(name) << 16
}

fn short_id(name: &TokenName) -> u64 {
    u64::from_le_bytes(name.id.first_chunk().copied().unwrap_or_default())
}

/// The terms of a ticket with the issuer's signature.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct TicketVerifier {
    pub(crate) terms: TicketTerms,
    signature: Vec<u8>,
}

impl TicketVerifier {
    /// Signs the terms with the issuer's key.
    pub(crate) fn sign(terms: TicketTerms, key: &NodeKey, cell: NodeId) -> Self {
        let signature = key.sign(&terms.signed_bytes(cell)).to_vec();
        Self { terms, signature }
    }

    /// Whether the node that the token names signed these terms for this cell.
    pub(crate) fn is_authentic(&self, cell: NodeId) -> bool {
        let terms = &self.terms;
        terms.name.names_issuer(terms.issuer)
            && key::verify(terms.issuer, &terms.signed_bytes(cell), &self.signature)
    }
}

/// The authentic verifiers that a node knows.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct VerifierSet(BTreeMap<TokenName, TicketVerifier>);

impl VerifierSet {
    /// Iterates over the terms of all tickets.
    pub(crate) fn all_terms(&self) -> impl Iterator<Item = TicketTerms> {
        self.0.values().map(|verifier| verifier.terms)
    }

    /// Returns the terms of a ticket.
    pub(crate) fn terms(&self, name: &TokenName) -> Option<TicketTerms> {
        self.0.get(name).map(|verifier| verifier.terms)
    }

    /// Adds verifiers and drops outdated verifiers. Returns whether the set changed.
    pub(crate) fn merge(&mut self, verifiers: Vec<TicketVerifier>, now_s: u64) -> bool {
        let before = self.ids();
        for verifier in verifiers {
            self.0.entry(verifier.terms.name).or_insert(verifier);
        }
        self.0
            .retain(|_, v| v.terms.expires_s.saturating_add(KEEP_EXPIRED_S) > now_s);
        if self.0.len() > VERIFIERS_MAX {
            let expiries = self
                .0
                .iter()
                .map(|(name, verifier)| (verifier.terms.expires_s, *name));
            let mut by_expiry: Vec<_> = expiries.collect();
            by_expiry.sort_unstable();
            for (_, name) in by_expiry.iter().rev().skip(VERIFIERS_MAX) {
                self.0.remove(name);
            }
        }
        before != self.ids()
    }
}

impl ReplicatedSet for VerifierSet {
    type Id = u64;
    type Item = TicketVerifier;

    fn items(&self) -> impl Iterator<Item = (u64, &TicketVerifier)> {
        self.0.iter().map(|(name, item)| (short_id(name), item))
    }

    fn gossiped_digest(&self) -> String {
        format!("{:x}", self.items().fold(0, |sum, (id, _)| sum ^ id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_issuer_can_make_or_change_a_verifier() {
        let [issuer, other] = [1, 2].map(|n| NodeKey::from_seed([n; 32]));
        let cell = issuer.node();
        let token = InviteToken::generate(issuer.node(), crate::peers::MemberRole::Admin).unwrap();
        let terms = TicketTerms::new(issuer.node(), &token, 3, 100);
        assert_eq!(allowed_uses(terms.serial()), 3);
        let mut verifier = TicketVerifier::sign(terms, &issuer, cell);
        assert!(verifier.is_authentic(cell) && !verifier.is_authentic(other.node()));
        verifier.terms.uses = 4;
        assert!(!verifier.is_authentic(cell));
        let claimed = TicketTerms::new(other.node(), &token, 3, 100);
        assert!(!TicketVerifier::sign(claimed, &other, cell).is_authentic(cell));
    }
}
