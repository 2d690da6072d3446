//! Decides what becomes of a revocation that contradicts another one. `docs/dev/peers.md` has the reasons.
//!
//! The log takes a revocation only if its signer was entitled to it. Any other revocation is at most *evidence*. The
//! evidence opens a *dispute* if it would void a revocation that is not *final*. A dispute suspends both sides, until a
//! user forgets one of them on this node.
//!
//! Invariant: evidence makes nobody a member, and ends no membership. All functions are pure.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::id::NodeId;
use serde::{Deserialize, Serialize};

use super::evaluator::MembershipEvaluator;
use super::{MemberStatus, MembershipLog};
use crate::peers::error::PeersError;
use crate::peers::membership::secret::SecretVerifier;
use crate::peers::membership::statement::{
    CHAIN_MAX, ForgetStatement, SignedStatement, StatementBody, StatementId,
};

#[cfg(test)]
mod tests;

/// The most revocations that a node keeps as evidence, or examines in one call of a refused node.
pub(crate) const EVIDENCE_MAX: usize = 64;

/// A revocation with the certificates that lead from the founder to its signer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChainedRevocation {
    pub(crate) revocation: SignedStatement,
    chain: Vec<SignedStatement>,
}

impl ChainedRevocation {
    /// Returns the approximate encoded size.
    pub(crate) fn len(&self) -> usize {
        self.revocation.len() + self.chain.iter().map(SignedStatement::len).sum::<usize>()
    }

    fn statements(&self) -> Vec<SignedStatement> {
        [&self.chain[..], std::slice::from_ref(&self.revocation)].concat()
    }

    fn is_well_formed(&self) -> bool {
        let is_certificate = |statement: &SignedStatement| {
            statement.body().is_some_and(|body| body.role().is_some())
        };
        self.chain.len() <= CHAIN_MAX + 1 && self.chain.iter().all(is_certificate)
    }
}

/// What this node knows about revocations beyond the log. It differs from node to node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DisputeLedger {
    /// The revocations of the log that are not final, each with the time at which this node heard of it.
    heard_ms: BTreeMap<StatementId, u64>,
    /// The evidence of the open disputes.
    evidence: BTreeMap<StatementId, ChainedRevocation>,
}

impl DisputeLedger {
    pub(super) fn list_evidence(&self) -> impl Iterator<Item = ForgetStatement> {
        self.evidence
            .values()
            .filter_map(|evidence| evidence.revocation.as_forget())
    }
}

/// Two nodes of which this node cannot tell which one is right.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemberDispute {
    /// The node that has been forgotten, but has itself forgotten `accused`.
    pub accuser: NodeId,
    /// The node that would otherwise be a member.
    pub accused: NodeId,
}

/// What a revocation would do if it outranked all others.
struct RevocationEffect {
    /// The revocations of the log that would become void.
    voided: Vec<StatementId>,
    /// The members that would lose their membership.
    removed: Vec<NodeId>,
}

impl MembershipLog {
    /// Returns the ledger, for storage.
    pub(crate) fn dispute_ledger(&self) -> &DisputeLedger {
        &self.disputes
    }

    /// Takes the stored ledger of the node `me`.
    pub(crate) fn restore_disputes(&mut self, me: NodeId, ledger: DisputeLedger) {
        self.disputes = ledger;
        self.review_disputes(me);
    }

    /// Returns whether a member gets no link, because it is a side in a dispute.
    pub(crate) fn is_suspended(&self, node: NodeId) -> bool {
        self.suspended.contains(&node)
    }

    /// Lists the open disputes.
    pub(crate) fn list_disputes(&self) -> Vec<MemberDispute> {
        let disputes = self.disputes.list_evidence().map(|forget| MemberDispute {
            accuser: forget.by,
            accused: forget.subject,
        });
        BTreeSet::from_iter(disputes).into_iter().collect()
    }

    /// Returns the evidence with its certificates, so that other members learn of the disputes.
    pub(crate) fn list_evidence(&self) -> Vec<SignedStatement> {
        self.disputes
            .evidence
            .values()
            .flat_map(ChainedRevocation::statements)
            .collect()
    }

    /// Returns the forgotten nodes that have not had their say, if this node heard of them after `since_ms`.
    pub(crate) fn list_unheard(&self, since_ms: u64) -> BTreeSet<NodeId> {
        let is_open = |id: &StatementId| self.disputes.heard_ms.get(id) > Some(&since_ms);
        let open = self.forgets().filter(|(id, _)| is_open(id));
        let subjects = open.map(|(_, forget)| forget.subject);
        subjects
            .filter(|subject| self.status(*subject).is_some())
            .collect()
    }

    /// Returns the revocations that `me` shows to a peer without a link, the most telling first. A peer that is no
    /// member learns only of its own revocation.
    pub(crate) fn revocations_for(&self, me: NodeId, peer: NodeId) -> Vec<ChainedRevocation> {
        let is_trusted = self.is_member(peer) && !self.is_suspended(peer);
        let mut shown: Vec<_> = self.forgets().collect();
        shown.retain(|(_, forget)| {
            (is_trusted || forget.subject == peer)
                && SecretVerifier::from_note(&forget.heads).is_none()
        });
        shown.sort_by_key(|(_, forget)| (forget.by != me, std::cmp::Reverse(forget.time_ms)));

        let shown = shown.into_iter().take(EVIDENCE_MAX);
        shown
            .filter_map(|(id, _)| self.with_chain(&self.statements.get(id)?.0))
            .collect()
    }

    /// Adds statements that a member has sent, or that `me` has signed. Returns the statements that are new in the log.
    pub(crate) fn receive(
        &mut self,
        me: NodeId,
        batch: Vec<SignedStatement>,
        now_ms: u64,
    ) -> Result<Vec<SignedStatement>, PeersError> {
        let (mut revocations, others): (Vec<_>, Vec<_>) = batch
            .into_iter()
            .partition(|statement| statement.as_forget().is_some());
        // A log that is full of certificates must still take a revocation.
        let (mut added, failure) = match self.add(others) {
            Ok(added) => (added, None),
            Err(error) => (Vec::new(), Some(error)),
        };

        revocations
            .sort_by_cached_key(|statement| statement.as_forget().map(|forget| forget.time_ms));
        for revocation in revocations {
            if self.receive_revocation(me, &revocation, now_ms)? {
                added.push(revocation);
            }
        }
        added.retain(|statement| self.contains(statement));
        self.review_disputes(me);

        match failure {
            Some(error) if added.is_empty() => Err(error),
            _ => Ok(added),
        }
    }

    /// Returns whether the revocation has entered the log.
    fn receive_revocation(
        &mut self,
        me: NodeId,
        revocation: &SignedStatement,
        now_ms: u64,
    ) -> Result<bool, PeersError> {
        let id = revocation.id();
        if self.contains(revocation) || self.disputes.evidence.contains_key(&id) {
            return Ok(false);
        }
        let (Some(forget), Some(chained)) = (revocation.as_forget(), self.with_chain(revocation))
        else {
            return Ok(false);
        };
        let Some(effect) = self.weigh(&chained)? else {
            return Ok(false);
        };

        if !self.is_entitled(&forget, &id) {
            // The member holds the revocation to be in force, so its time does not matter.
            self.note_evidence(me, chained, &effect, 0);
            return Ok(false);
        }

        for voided in &effect.voided {
            let evidence = self
                .statements
                .get(voided)
                .and_then(|(statement, _)| self.with_chain(statement));
            // The subject of a void revocation may be a thief, and must not return unnoticed.
            if let Some(evidence) = evidence.filter(|_| forget.by != me) {
                self.disputes.evidence.insert(*voided, evidence);
            }
        }
        self.replace_revocations(&effect.voided, &chained)?;
        if forget.by != me {
            // A clock that is behind must not make earlier revocations look later.
            self.disputes
                .heard_ms
                .insert(id, now_ms.max(forget.time_ms));
        }
        Ok(true)
    }

    /// Examines the revocations of `caller`, which this node refuses. `skew_ms` is the caller's clock minus the local one.
    pub(crate) fn hear_refused(
        &mut self,
        me: NodeId,
        caller: NodeId,
        revocations: &[ChainedRevocation],
        skew_ms: i64,
    ) {
        for chained in revocations.iter().take(EVIDENCE_MAX) {
            let id = chained.revocation.id();
            let is_known =
                self.contains(&chained.revocation) || self.disputes.evidence.contains_key(&id);
            if self.disputes.heard_ms.is_empty() || is_known || !chained.is_well_formed() {
                continue;
            }
            if let Some(forget) = chained.revocation.as_forget()
                && !self.is_entitled(&forget, &id)
                && let Ok(Some(effect)) = self.weigh(chained)
            {
                let skew_ms = if forget.by == caller { skew_ms } else { 0 };
                let signed_ms = forget
                    .time_ms
                    .saturating_add_signed(skew_ms.saturating_neg());
                self.note_evidence(me, chained.clone(), &effect, signed_ms);
            }
        }

        // The caller has had its say, so whatever it signs from now on is later.
        if self.disputes.evidence.is_empty() {
            self.make_final(caller);
        }
        self.review_disputes(me);
    }

    /// Returns whether any of the revocations removes `me` from the cell, according to this log.
    pub(crate) fn is_revoked_by(&self, me: NodeId, revocations: &[ChainedRevocation]) -> bool {
        let mut with = self.clone();
        let mut sound = revocations
            .iter()
            .take(EVIDENCE_MAX)
            .filter(|chained| chained.is_well_formed());
        sound.any(|chained| {
            let forget = chained
                .revocation
                .as_forget()
                .filter(|forget| forget.subject == me);
            forget.is_some_and(|forget| {
                with.add(chained.chain.clone()).is_ok()
                    && with.is_entitled(&forget, &chained.revocation.id())
            })
        })
    }

    /// Decides the disputes of `loser` against it, for good. Returns the statements that are new in the log.
    pub(crate) fn settle_against(&mut self, me: NodeId, loser: NodeId) -> Vec<SignedStatement> {
        let mut added = Vec::new();
        for chained in self.disputes.evidence.clone().into_values() {
            let forget = chained.revocation.as_forget();
            if forget.is_some_and(|forget| forget.subject == loser)
                && let Ok(Some(effect)) = self.weigh(&chained)
                && let Ok(new) = self.replace_revocations(&effect.voided, &chained)
            {
                added.extend(new);
            }
        }

        let statuses = &self.statuses;
        self.disputes.evidence.retain(|_, evidence| {
            let signer = evidence.revocation.as_forget().map(|forget| forget.by);
            signer.is_some_and(|signer| signer != loser && statuses.contains_key(&signer))
        });
        self.make_final(loser);
        self.review_disputes(me);
        added
    }

    /// Opens a dispute, unless this node can tell that the revocation, which was signed at `signed_ms`, is wrong.
    fn note_evidence(
        &mut self,
        me: NodeId,
        chained: ChainedRevocation,
        effect: &RevocationEffect,
        signed_ms: u64,
    ) {
        let Some(forget) = chained.revocation.as_forget() else {
            return;
        };
        // A secret is no side that a user could decide against.
        let accuses_other = forget.subject != me && self.status(forget.subject).is_some();
        if !accuses_other || self.disputes.evidence.len() >= EVIDENCE_MAX {
            return;
        }

        // A final revocation of a third node says nothing about the signer.
        let mut certain = self.clone();
        for id in &effect.voided {
            if self.disputes.heard_ms.get(id) >= Some(&signed_ms) {
                certain.statements.remove(id);
            }
        }
        let id = chained.revocation.id();
        let is_in_doubt = certain.statements.len() < self.statements.len();
        if is_in_doubt
            && certain.add(chained.chain.clone()).is_ok()
            && certain.is_entitled(&forget, &id)
        {
            self.disputes.evidence.insert(id, chained);
        }
    }

    /// Drops the evidence that no longer matters, and finds the members that the rest suspends.
    fn review_disputes(&mut self, me: NodeId) {
        let mut suspended = BTreeSet::new();
        for (id, chained) in std::mem::take(&mut self.disputes.evidence) {
            let subject = chained.revocation.as_forget().map(|forget| forget.subject);
            let effect = self.weigh(&chained).ok().flatten();
            let contests = effect
                .as_ref()
                .is_some_and(|effect| !effect.voided.is_empty());
            let member = subject.filter(|subject| self.is_member(*subject));
            if self.statements.contains_key(&id)
                || subject == Some(me)
                || !contests && member.is_none()
            {
                continue;
            }
            suspended.extend(member);
            suspended.extend(effect.into_iter().flat_map(|effect| effect.removed));
            self.disputes.evidence.insert(id, chained);
        }
        suspended.remove(&me);
        self.suspended = suspended;

        let statements = &self.statements;
        self.disputes
            .heard_ms
            .retain(|id, _| statements.contains_key(id));
    }

    /// Returns the effect of a revocation, or `None` if it would not count even if it came first.
    fn weigh(&self, chained: &ChainedRevocation) -> Result<Option<RevocationEffect>, PeersError> {
        let id = chained.revocation.id();
        let mut trial = self.clone();
        trial.add(chained.statements())?;
        let Some((_, StatementBody::Forget(forget))) = trial.statements.get(&id) else {
            return Ok(None);
        };
        let after = MembershipEvaluator::run(&trial, Some(&id));
        if !after.may_sign(forget.by, &id) {
            return Ok(None);
        }

        let mut voided: Vec<_> = MembershipEvaluator::run(self, None)
            .applied
            .iter()
            .map(|(id, _)| **id)
            .collect();
        voided.retain(|id| after.applied.iter().all(|(stays, _)| *stays != id));
        let statuses = after.statuses();
        let stays = |node: &NodeId| matches!(statuses.get(node), Some(MemberStatus::Member { .. }));
        let removed = self.members().filter(|node| !stays(node)).collect();
        Ok(Some(RevocationEffect { voided, removed }))
    }

    fn is_entitled(&self, forget: &ForgetStatement, id: &StatementId) -> bool {
        MembershipEvaluator::run(self, None).may_sign(forget.by, id)
    }

    /// Takes revocations out of the log, and adds another. Returns the new statements.
    fn replace_revocations(
        &mut self,
        voided: &[StatementId],
        winner: &ChainedRevocation,
    ) -> Result<Vec<SignedStatement>, PeersError> {
        for id in voided {
            self.statements.remove(id);
        }
        let added = self.add(winner.statements());
        self.evaluate();
        added
    }

    fn make_final(&mut self, subject: NodeId) {
        let of_subject = self
            .forgets()
            .filter(|(_, forget)| forget.subject == subject);
        for id in of_subject.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.disputes.heard_ms.remove(&id);
        }
    }

    fn with_chain(&self, revocation: &SignedStatement) -> Option<ChainedRevocation> {
        Some(ChainedRevocation {
            chain: self.chain(revocation.as_forget()?.by),
            revocation: revocation.clone(),
        })
    }
}
