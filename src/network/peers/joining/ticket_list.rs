//! Lists and revokes the cell's tickets.
//!
//! The revocation of a ticket is a `Forget` of a key that follows from the ticket's serial. It thus spreads like every
//! revocation, and a certificate alone tells which ticket to revoke. The `Forget` lists the certificates that its signer
//! knew, and any other certificate from the ticket is void.

use std::collections::BTreeSet;

use cellfs_base::clock;
use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;

use super::ticket::InviteToken;
use super::verifier::{TicketTerms, allowed_uses, serial_prefix};
use crate::peers::PeerNetwork;
use crate::peers::error::PeersError;
use crate::peers::membership::membership_log::MembershipLog;
use crate::peers::membership::role::MemberRole;
use crate::peers::membership::statement::{KEEP_MAX, StatementId};

/// Whether a ticket admits further nodes, or why it does not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TicketState {
    /// The ticket admits further nodes.
    Open,
    /// As many nodes have joined as the ticket allows.
    UsedUp,
    /// The ticket's time has passed.
    Expired,
    /// The ticket was revoked, or its issuer is no member any more.
    Revoked,
}

/// The public facts of a ticket, and its uses.
#[derive(Debug, Clone)]
pub struct TicketInfo {
    /// Identifies the ticket, and is no secret.
    pub serial: u64,
    /// The node that made the ticket.
    pub issuer: NodeId,
    /// The role that the ticket grants.
    pub role: MemberRole,
    /// The number of nodes that may join.
    pub uses: u32,
    /// The nodes that have joined.
    pub users: BTreeSet<NodeId>,
    /// The expiry, in seconds since 1970.
    pub expires_s: u64,
    /// Whether the ticket admits further nodes.
    pub state: TicketState,
}

impl InviteToken {
    /// Returns the part of [`TicketInfo::serial`] that identifies the ticket. The low 16 bits are zero.
    #[must_use]
    pub fn serial_prefix(&self) -> u64 {
        serial_prefix(&self.public())
    }
}

/// The note of a revocation whose list of certificates is complete.
pub(crate) const LISTS_USERS: &[u8] = b"\0users\0";

pub(crate) fn revocation_key(serial: u64) -> NodeId {
    NodeId(blake3::derive_key(
        "cellfs 2026 revoked ticket",
        &serial.to_le_bytes(),
    ))
}

/// Returns whether the ticket with this serial was revoked.
pub(crate) fn is_revoked(log: &MembershipLog, serial: u64) -> bool {
    log.revocations_of(revocation_key(serial)).next().is_some()
}

fn describe(log: &MembershipLog, terms: TicketTerms, now_s: u64) -> Option<TicketInfo> {
    let serial = terms.serial();
    let users = log.ticket_users(serial);
    let state = if is_revoked(log, serial) || !log.may_administer(terms.issuer) {
        TicketState::Revoked
    } else if users.len() >= allowed_uses(serial) {
        TicketState::UsedUp
    } else if now_s >= terms.expires_s {
        TicketState::Expired
    } else {
        TicketState::Open
    };
    Some(TicketInfo {
        serial,
        issuer: terms.issuer,
        role: terms.name.role(terms.issuer)?,
        uses: terms.uses,
        users,
        expires_s: terms.expires_s,
        state,
    })
}

impl PeerNetwork {
    /// Lists the tickets that this node has heard of, by their expiry. A ticket is listed until a day after that.
    #[must_use]
    pub fn list_tickets(&self) -> Vec<TicketInfo> {
        let all: Vec<_> = lock(&self.core.verifiers).all_terms().collect();
        let now_s = clock::now_ms() / 1000;
        let mut tickets: Vec<_> = self.core.with_log(|log| {
            all.into_iter()
                .filter_map(|terms| describe(log, terms, now_s))
                .collect()
        });
        tickets.sort_by_key(|ticket| (ticket.expires_s, ticket.serial));
        tickets
    }

    /// Makes all members refuse a ticket. Of the nodes that have joined with it, those that this node knows stay.
    ///
    /// # Errors
    /// Fails unless this node is an administrator, or if the log cannot be written.
    pub async fn revoke_ticket(&self, serial: u64) -> Result<(), PeersError> {
        let known = self
            .core
            .with_log(|log| log.certificates_from(serial).collect());
        self.revoke_ticket_keeping(serial, known).await
    }

    async fn revoke_ticket_keeping(
        &self,
        serial: u64,
        certificates: Vec<StatementId>,
    ) -> Result<(), PeersError> {
        self.may_invite()?;
        if self.core.with_log(|log| is_revoked(log, serial)) {
            return Ok(());
        }
        if certificates.len() > KEEP_MAX {
            return self
                .revoke(revocation_key(serial), Vec::new(), Vec::new())
                .await;
        }
        self.revoke(revocation_key(serial), LISTS_USERS.to_vec(), certificates)
            .await
    }

    /// Waits until a member turns out to have joined with a ticket of a forgotten node, and later than the revocation.
    /// Then revokes the ticket, which ends that membership. A member that had not heard redeems such a ticket.
    ///
    /// # Errors
    /// Fails if the log cannot be written.
    pub async fn revoke_next_late_ticket(&self) -> Result<(), PeersError> {
        self.until(|| self.find_late_ticket().is_some()).await;
        match self.find_late_ticket() {
            Some((serial, timely)) => self.revoke_ticket_keeping(serial, timely).await,
            None => Ok(()),
        }
    }

    /// Returns the serial of such a ticket with the certificates that stay, if this node may revoke the ticket.
    fn find_late_ticket(&self) -> Option<(u64, Vec<StatementId>)> {
        let all: Vec<_> = lock(&self.core.verifiers).all_terms().collect();
        let found = self.core.with_log(|log| {
            let mut open = all
                .iter()
                .filter(|terms| !log.is_member(terms.issuer) && !is_revoked(log, terms.serial()));
            let found = open.find_map(|terms| {
                Some((
                    terms.serial(),
                    log.find_timely_users(terms.issuer, terms.serial())?,
                ))
            });
            // During a dispute, the forgotten node may be the side that is right.
            found.filter(|_| log.list_disputes().is_empty())
        });
        found.filter(|_| self.may_invite().is_ok())
    }

    /// Revokes the tickets with which a node has joined, also those that this node has not heard of.
    ///
    /// # Errors
    /// See [`Self::revoke_ticket`].
    pub async fn revoke_tickets_used_by(&self, node: NodeId) -> Result<(), PeersError> {
        for serial in self.core.with_log(|log| log.serials_of(node)) {
            if allowed_uses(serial) > 1 {
                self.revoke_ticket(serial).await?;
            }
        }
        Ok(())
    }

    /// Returns the serials of the tickets that a node has issued or used.
    pub(crate) fn list_serials_known_to(&self, node: NodeId) -> BTreeSet<u64> {
        let issued = self
            .list_tickets()
            .into_iter()
            .filter(|ticket| ticket.issuer == node);
        let mut serials = self.core.with_log(|log| log.serials_of(node));
        serials.extend(issued.map(|ticket| ticket.serial));
        serials
    }
}
