//! The changes that a node makes to the membership: tickets, admission and leaving.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::clock;
use cellfs_base::id::NodeId;

use super::role::MemberRole;
use super::statement::{self, KEEP_MAX, LeaveStatement, SignedStatement, StatementBody};
use crate::peers::PeerNetwork;
use crate::peers::error::{PeerRefusal, PeersError};
use crate::peers::joining::ticket::{InviteTicket, InviteToken, TICKET_NODES_MAX};
use crate::peers::joining::{admit, verifier_sync};
use crate::peers::links::link::PeerLink;
use crate::peers::spreading::gossip;

/// How long a leaving node waits for peers to process the departure.
const LEAVE_LINGER: Duration = Duration::from_secs(2);

impl PeerNetwork {
    /// Issues a ticket for `uses` administrators.
    ///
    /// # Errors
    /// See [`Self::invite_as`].
    pub async fn invite(&self, uses: u32, expires: Duration) -> Result<InviteTicket, PeersError> {
        self.invite_as(MemberRole::Admin, uses, expires).await
    }

    /// Issues a ticket for `uses` members with a role.
    ///
    /// # Errors
    /// Fails if this node may not invite, or if the invite ledger cannot be written.
    pub async fn invite_as(
        &self,
        role: MemberRole,
        uses: u32,
        expires: Duration,
    ) -> Result<InviteTicket, PeersError> {
        self.may_invite()?;

        let token = InviteToken::generate(self.core.me, role)?;
        let now_s = clock::now_ms() / 1000;
        let expires_s = now_s.saturating_add(expires.as_secs());
        let mut invites = self.core.invites.lock().await;
        invites.issue(token, uses, expires_s, now_s).await?;
        let terms = invites.terms(&token.public(), self.core.me);
        drop(invites);
        verifier_sync::add_own(&self.core, terms).await;
        // This node may be switched off as soon as the ticket is printed.
        verifier_sync::offer_to_all(self.core.clone()).await;
        Ok(self.ticket(token, expires_s))
    }

    /// Fails unless this node is an administrator.
    ///
    /// # Errors
    /// The error names the node's role.
    pub fn require_administrator(&self) -> Result<(), PeersError> {
        match self.core.with_log(|log| log.role(self.core.me)) {
            Some(MemberRole::Admin) => Ok(()),
            Some(MemberRole::Writer) => Err(PeersError::NotAdministrator),
            Some(MemberRole::Reader) => Err(PeersError::ReadOnlyMember),
            None => Err(PeerRefusal::Forgotten.into()),
        }
    }

    /// Returns whether a member says that this node was forgotten. A node that was off at the time
    /// learns it in no other way.
    #[must_use]
    pub fn is_refused_as_forgotten(&self) -> bool {
        self.refusals()
            .into_values()
            .any(|refusal| refusal == PeerRefusal::Forgotten)
    }

    pub(crate) fn may_invite(&self) -> Result<(), PeersError> {
        if self.is_refused_as_forgotten() {
            return Err(PeerRefusal::Forgotten.into());
        }
        self.require_administrator()?;
        Ok(self.core.check_chain_length()?)
    }

    fn ticket(&self, token: InviteToken, expires_s: u64) -> InviteTicket {
        let core = &self.core;
        // Members that are down now may be up when the ticket is used.
        let mut others: Vec<NodeId> = self.connected().into_iter().map(|(n, _)| n).collect();
        core.with_log(|log| others.extend(log.members()));
        // Only an administrator can redeem a ticket while the issuer is down.
        others.sort_by_cached_key(|node| !core.may_administer(*node));
        InviteTicket {
            cell: core.cell,
            issuer: core.me,
            nodes: core.contacts(others, TICKET_NODES_MAX),
            token,
            expires_s,
            is_of_named_cell: core.config.is_named_cell,
        }
    }

    /// Admits the node waiting with the pairing code at any member.
    ///
    /// # Errors
    /// Fails if no pending node has the code, or if the log cannot be written.
    pub async fn admit(&self, code: &str) -> Result<NodeId, PeersError> {
        self.require_administrator()?;
        admit::admit(&self.core, code).await
    }

    /// Leaves the cell: notifies the peers, waits briefly, and shuts down.
    ///
    /// # Errors
    /// Fails if the log cannot be written.
    pub async fn leave(&self) -> Result<(), PeersError> {
        let core = &self.core;
        let (ends, keep) = core.with_log(|r| (r.certificates_of(core.me), r.signed_by(core.me)));
        let ends = self.bounded_keep(ends);
        let keep = self.bounded_keep(keep);
        let body = StatementBody::Leave(LeaveStatement {
            cell: core.cell,
            subject: core.me,
            time_ms: clock::now_ms(),
            ends,
            keep,
        });
        core.record(SignedStatement::sign(core.key(), &body))
            .await?;
        core.gossip
            .set_own(gossip::KEY_LEAVING, Some("1".to_owned()));
        // A member closes the link after reading the statement.
        let _ = tokio::time::timeout(LEAVE_LINGER, async {
            let mut changes = core.changes.subscribe();
            while !core.links().is_empty() && changes.changed().await.is_ok() {}
        })
        .await;
        core.shutdown().await;
        Ok(())
    }

    /// Truncates a statement list to the limit, preferring certificates of connected nodes. Omitted
    /// statements become void. The limit keeps a node with thousands of statements revocable.
    pub(super) fn bounded_keep(
        &self,
        mut keep: Vec<statement::StatementId>,
    ) -> Vec<statement::StatementId> {
        if keep.len() > KEEP_MAX {
            tracing::warn!(
                statements = keep.len(),
                kept = KEEP_MAX,
                "too many statements to keep; the rest become void"
            );
            let certificates =
                |link: &Arc<PeerLink>| self.core.with_log(|log| log.certificates_of(link.node));
            let connected: HashSet<_> = self.core.links().iter().flat_map(certificates).collect();
            keep.sort_by_key(|id| !connected.contains(id));
            keep.truncate(KEEP_MAX);
        }
        keep
    }
}
