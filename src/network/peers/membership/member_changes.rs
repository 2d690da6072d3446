//! The changes that a node makes to the membership: tickets, admission, forgetting and leaving.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::clock;
use cellfs_base::id::NodeId;

use super::statement::{
    self, ForgetStatement, HEADS_BYTES_MAX, KEEP_MAX, LeaveStatement, SignedStatement,
    StatementBody,
};
use crate::peers::PeerNetwork;
use crate::peers::error::{PeerRefusal, PeersError};
use crate::peers::joining::ticket::{InviteTicket, InviteToken, TICKET_NODES_MAX};
use crate::peers::joining::{admit, verifier_sync};
use crate::peers::links::link::PeerLink;
use crate::peers::spreading::gossip;

/// How long a leaving node waits for peers to process the departure.
const LEAVE_LINGER: Duration = Duration::from_secs(2);

impl PeerNetwork {
    /// Issues a ticket for `uses` nodes.
    ///
    /// # Errors
    /// Fails if the invite ledger cannot be written.
    pub async fn invite(&self, uses: u32, expires: Duration) -> Result<InviteTicket, PeersError> {
        let token = InviteToken::generate(self.core.me)?;
        self.issue(token, uses, expires).await
    }

    /// Issues a ticket for `uses` read-only members.
    ///
    /// # Errors
    /// See [`Self::invite`].
    pub async fn invite_read_only(
        &self,
        uses: u32,
        expires: Duration,
    ) -> Result<InviteTicket, PeersError> {
        let token = InviteToken::generate(self.core.me)?.into_read_only();
        self.issue(token, uses, expires).await
    }

    async fn issue(
        &self,
        token: InviteToken,
        uses: u32,
        expires: Duration,
    ) -> Result<InviteTicket, PeersError> {
        self.may_invite()?;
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

    /// Returns the single-use ticket printed at mount time. Reuses the previous ticket if unused
    /// and still valid for `at_least`.
    ///
    /// # Errors
    /// Fails if the invite ledger cannot be written.
    pub async fn default_invite(
        &self,
        expires: Duration,
        at_least: Duration,
    ) -> Result<InviteTicket, PeersError> {
        self.may_invite()?;
        let core = &self.core;
        let now_s = clock::now_ms() / 1000;
        let mut invites = core.invites.lock().await;
        let is_unused = |(token, _): &(InviteToken, u64)| {
            let terms = invites.terms(&token.public(), core.me);
            terms.is_some_and(|terms| {
                core.with_log(|log| log.ticket_users(terms.serial()).is_empty())
            })
        };
        let shown = invites.default_ticket(now_s.saturating_add(at_least.as_secs()));
        let (token, expires_s) = match shown.filter(is_unused) {
            Some(shown) => shown,
            None => {
                let token = InviteToken::generate(core.me)?;
                let expires_s = now_s.saturating_add(expires.as_secs());
                invites.issue(token, 1, expires_s, now_s).await?;
                invites.set_default_ticket(token).await?;
                let terms = invites.terms(&token.public(), core.me);
                verifier_sync::add_own(core, terms).await;
                core.spawn(verifier_sync::offer_to_all(core.clone()));
                (token, expires_s)
            }
        };
        drop(invites);
        Ok(self.ticket(token, expires_s))
    }

    pub(super) fn refuse_if_read_only(&self) -> Result<(), PeersError> {
        if self.core.with_log(|r| r.is_read_only(self.core.me)) {
            Err(PeersError::ReadOnlyMember)
        } else {
            Ok(())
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

    fn may_invite(&self) -> Result<(), PeersError> {
        if self.is_refused_as_forgotten() {
            return Err(PeerRefusal::Forgotten.into());
        }
        self.refuse_if_read_only()?;
        Ok(self.core.check_chain_length()?)
    }

    fn ticket(&self, token: InviteToken, expires_s: u64) -> InviteTicket {
        let core = &self.core;
        // Members that are down now may be up when the ticket is used.
        let mut others: Vec<NodeId> = self.connected().into_iter().map(|(n, _)| n).collect();
        core.with_log(|log| others.extend(log.members()));
        // A read-only member cannot redeem a ticket while the issuer is down.
        others.sort_by_cached_key(|node| !core.may_write(*node));
        InviteTicket {
            cell: core.cell,
            issuer: core.me,
            nodes: core.contacts(others, TICKET_NODES_MAX),
            token,
            expires_s,
        }
    }

    /// Admits the node waiting with the pairing code at any member.
    ///
    /// # Errors
    /// Fails if no pending node has the code, or if the log cannot be written.
    pub async fn admit(&self, code: &str) -> Result<NodeId, PeersError> {
        self.refuse_if_read_only()?;
        admit::admit(&self.core, code).await
    }

    /// Permanently revokes a node's membership. `heads` is an opaque note of the node's last
    /// accepted heads.
    ///
    /// # Errors
    /// Fails if the node is unknown or is the local node, the note is too large, or the log cannot
    /// be written.
    pub async fn forget(&self, node: NodeId, heads: Vec<u8>) -> Result<(), PeersError> {
        self.refuse_if_read_only()?;
        let core = &self.core;
        if node == core.me {
            return Err(PeersError::ForgetSelf);
        }
        PeersError::check_size("the note on heads", heads.len(), HEADS_BYTES_MAX)?;
        let keep = core.with_log(|r| r.status(node).map(|_| r.signed_by(node)));
        let keep = self.bounded_keep(keep.ok_or(PeersError::NoSuchMember(node))?);
        let body = StatementBody::Forget(ForgetStatement {
            cell: core.cell,
            subject: node,
            by: core.me,
            time_ms: clock::now_ms(),
            heads,
            keep,
        });
        core.record(SignedStatement::sign(core.key(), &body)).await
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
