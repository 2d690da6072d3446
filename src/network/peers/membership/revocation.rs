//! Forgets a node, settles disputes, and tells what a revocation leaves behind and who has heard of it.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::id::NodeId;
use cellfs_base::{clock, timeouts};

use super::membership_log::disputes::MemberDispute;
use super::membership_log::{MembershipLog, SignerStanding};
use super::statement::{
    ForgetStatement, HEADS_BYTES_MAX, KEEP_MAX, SignedStatement, StatementBody, StatementId,
};
use crate::peers::PeerNetwork;
use crate::peers::error::{PeerRefusal, PeersError};
use crate::peers::spreading::gossip::KEY_LOG;
use crate::replicated_set::ReplicatedSet;

/// Returns the statements of `node` that stay valid, without its revocations of the nodes in `readmitted`.
fn list_kept(
    log: &MembershipLog,
    node: NodeId,
    readmitted: &[NodeId],
) -> Result<Vec<StatementId>, PeersError> {
    log.status(node).ok_or(PeersError::NoSuchMember(node))?;
    let earlier = log.revocations_of(node).next();
    for subject in readmitted {
        let signers: BTreeSet<_> = log
            .revocations_of(*subject)
            .map(|forget| forget.by)
            .collect();
        if earlier.is_some() || signers != BTreeSet::from([node]) {
            return Err(PeersError::CannotReadmit(subject.short()));
        }
    }

    // A further revocation must not make valid what the node has signed since the first.
    if let Some(earlier) = earlier {
        return Ok(earlier.keep.clone());
    }
    let is_undone = |statement: &SignedStatement| {
        statement
            .as_forget()
            .is_some_and(|forget| readmitted.contains(&forget.subject))
    };
    let undone = log
        .statements()
        .filter(|(_, statement)| is_undone(statement));
    let undone: BTreeSet<_> = undone.map(|(id, _)| *id).collect();
    let mut kept = log.signed_by(node);
    kept.retain(|id| !undone.contains(id));
    let admissions = log.list_known_admissions(node);
    if kept.len() + admissions.len() <= KEEP_MAX {
        kept.extend(admissions);
    }
    Ok(kept)
}

impl PeerNetwork {
    /// Permanently revokes a node's membership. `note` describes the node's acts that this node knows.
    ///
    /// # Errors
    /// See [`Self::forget_and_readmit`].
    pub async fn forget(&self, node: NodeId, note: Vec<u8>) -> Result<(), PeersError> {
        self.forget_and_readmit(node, note, &[]).await
    }

    /// Like [`Self::forget`], and voids the node's revocations of `readmitted`. Settles the node's disputes against
    /// it, which every role may do.
    ///
    /// # Errors
    /// Fails if this node may not forget, the node is unknown or is the local node, the note is too large, or the log
    /// cannot be written.
    pub async fn forget_and_readmit(
        &self,
        node: NodeId,
        note: Vec<u8>,
        readmitted: &[NodeId],
    ) -> Result<(), PeersError> {
        let core = &self.core;
        self.check_forgetting(node)?;
        PeersError::check_size("the note of a revocation", note.len(), HEADS_BYTES_MAX)?;

        if self.is_in_dispute(node) {
            core.settle_against(node).await?;
            if self.require_administrator().is_err() && !core.is_member(node) {
                return Ok(());
            }
        }

        self.require_administrator()?;
        let readmitted: Vec<_> = readmitted
            .iter()
            .copied()
            .filter(|node| !core.is_member(*node))
            .collect();
        let keep = core.with_log(|log| list_kept(log, node, &readmitted))?;
        let earlier_note =
            core.with_log(|log| Some(log.revocations_of(node).next()?.heads.clone()));
        self.revoke(node, earlier_note.unwrap_or(note), self.bounded_keep(keep))
            .await
    }

    /// Fails unless this node may forget `node`.
    ///
    /// # Errors
    /// The error names the reason.
    pub fn check_forgetting(&self, node: NodeId) -> Result<(), PeersError> {
        if node == self.core.me {
            return Err(PeersError::ForgetSelf);
        }
        if self.is_in_dispute(node) {
            return Ok(());
        }

        // A thief that has forgotten this node must not keep this node from answering in kind.
        let mut refusals = self.refusals();
        refusals.remove(&node);
        if refusals
            .into_values()
            .any(|refusal| refusal == PeerRefusal::Forgotten)
        {
            return Err(PeerRefusal::Forgotten.into());
        }
        self.require_administrator()
    }

    /// Signs and stores the revocation of a key.
    pub(crate) async fn revoke(
        &self,
        subject: NodeId,
        note: Vec<u8>,
        keep: Vec<StatementId>,
    ) -> Result<(), PeersError> {
        let core = &self.core;
        let body = StatementBody::Forget(ForgetStatement {
            cell: core.cell,
            subject,
            by: core.me,
            time_ms: clock::now_ms(),
            heads: note,
            keep,
        });
        core.record(SignedStatement::sign(core.key(), &body)).await
    }

    /// Lists the pairs of nodes of which this node cannot tell which one is right.
    #[must_use]
    pub fn list_disputes(&self) -> Vec<MemberDispute> {
        self.core.with_log(MembershipLog::list_disputes)
    }

    /// Returns whether a node is a side in an open dispute.
    #[must_use]
    pub fn is_in_dispute(&self, node: NodeId) -> bool {
        let mut disputes = self.list_disputes().into_iter();
        disputes.any(|dispute| dispute.accuser == node || dispute.accused == node)
    }

    /// Returns how far the acts of each key with a certificate count.
    #[must_use]
    pub fn standings(&self) -> BTreeMap<NodeId, SignerStanding> {
        self.core.with_log(MembershipLog::standings)
    }

    /// Returns whether the commits of a former member count if `reader` has received them.
    #[must_use]
    pub fn may_pass_on(&self, reader: NodeId, author: NodeId) -> bool {
        self.core.with_log(|log| log.may_pass_on(reader, author))
    }

    /// Lists the nodes that `node` has forgotten.
    #[must_use]
    pub fn list_forgotten_by(&self, node: NodeId) -> BTreeSet<NodeId> {
        self.core.with_log(|log| {
            let subjects = log.revocations_by(node).map(|forget| forget.subject);
            subjects
                .filter(|subject| log.status(*subject).is_some())
                .collect()
        })
    }

    /// Lists the other members that `node` has admitted, that have joined with a ticket which it had, or that such
    /// a member has admitted.
    #[must_use]
    pub fn list_admitted_through(&self, node: NodeId) -> Vec<NodeId> {
        let serials = self.list_serials_known_to(node);
        let mut members = self
            .core
            .with_log(|log| log.admitted_through(node, &serials));
        members.retain(|member| *member != self.core.me);
        members
    }

    /// Gives the connected members time to take over this node's log. Returns the members that have not confirmed it.
    pub async fn list_uninformed(&self) -> Vec<NodeId> {
        let core = &self.core;
        let list = || {
            let digest = core.with_log(ReplicatedSet::gossiped_digest);
            let mut members: Vec<NodeId> = core.with_log(|log| log.members().collect());
            members.retain(|node| {
                *node != core.me && core.gossip.value(*node, KEY_LOG).as_ref() != Some(&digest)
            });
            members
        };

        let mut changes = core.changes.subscribe();
        let confirmed = async {
            while list().into_iter().any(|node| core.is_connected(node)) {
                // The module's own gossip raises no event.
                let _either =
                    tokio::time::timeout(core.config.gossip_interval / 10, changes.changed()).await;
            }
        };
        let _perhaps_late = tokio::time::timeout(timeouts::CONFIRMATION, confirmed).await;
        list()
    }
}
