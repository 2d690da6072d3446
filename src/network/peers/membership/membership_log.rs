//! The replicated log of membership statements, and the member statuses derived from the log.
//!
//! Invariants: every status is a pure function of the set of statements, so nodes with equal logs
//! agree. A statement is accepted only if the log has a certificate chain, void or not, from the
//! founder to the signer. Only an administrator's certificate continues a chain.
//!
//! Evaluation: a `Forget` voids the subject's statements except for the `keep` list; several lists
//! are united. Certificates are then validated from the founder down. The log only grows, except
//! that `disputes` keeps revocations out that contradict each other. A stored log can still
//! have such revocations, which apply in order of the signer's distance from the founder, then the
//! signer's id. The module runs no tasks.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use cellfs_base::id::NodeId;

use self::disputes::DisputeLedger;
use self::evaluator::MembershipEvaluator;
use super::role::MemberRole;
use super::secret::SecretVerifier;
use super::statement::{
    CHAIN_MAX, ForgetStatement, MemberCertificate, SignedStatement, StatementBody, StatementId,
};
use crate::peers::error::PeersError;
use crate::peers::joining::verifier::allowed_uses;
use crate::replicated_set::ReplicatedSet;

pub(crate) mod disputes;
mod evaluator;
mod standing;

pub use self::standing::SignerStanding;

/// Maximum number of statements in a log.
pub(crate) const STATEMENTS_MAX: usize = 65_536;
/// Capacity reserved for `Forget` and `Leave`, so a member filling the log with certificates can
/// still be forgotten.
const STATEMENTS_RESERVED: usize = 4096;

/// A node's membership status according to the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum MemberStatus {
    /// The node is a member through `certificate`.
    Member {
        certificate: StatementId,
        name: String,
        since_ms: u64,
    },
    /// The node left voluntarily.
    Left { name: String, since_ms: u64 },
    /// The membership was revoked.
    Forgotten { name: String, since_ms: u64 },
}

/// The membership statements of a cell.
#[derive(Debug, Clone)]
pub(crate) struct MembershipLog {
    cell: NodeId,
    statements: BTreeMap<StatementId, (SignedStatement, StatementBody)>,
    statuses: BTreeMap<NodeId, MemberStatus>,
    /// The secrets that valid statements have issued, and none has replaced.
    issued_secrets: Vec<SecretVerifier>,
    /// Whether the cell's key is that of a secret, which has not been replaced.
    has_chosen_secret: bool,
    digest: [u8; 32],
    disputes: DisputeLedger,
    /// The members that get no link while a dispute is open.
    suspended: BTreeSet<NodeId>,
}

impl MembershipLog {
    /// Creates an empty log.
    pub(crate) fn new(cell: NodeId) -> Self {
        let mut log = Self {
            cell,
            statements: BTreeMap::new(),
            statuses: BTreeMap::new(),
            issued_secrets: Vec::new(),
            has_chosen_secret: false,
            digest: [0; 32],
            disputes: DisputeLedger::default(),
            suspended: BTreeSet::new(),
        };
        log.evaluate();
        log
    }

    /// Returns the cell id.
    pub(crate) fn cell(&self) -> NodeId {
        self.cell
    }

    /// Returns a hash of the statement set.
    pub(crate) fn digest(&self) -> [u8; 32] {
        self.digest
    }

    /// Iterates over the statements.
    pub(crate) fn statements(&self) -> impl Iterator<Item = (&StatementId, &SignedStatement)> {
        self.statements.iter().map(|(id, (s, _))| (id, s))
    }

    /// Returns whether the log has a statement.
    pub(crate) fn contains(&self, statement: &SignedStatement) -> bool {
        self.statements.contains_key(&statement.id())
    }

    /// Returns the status of every known node.
    pub(crate) fn statuses(&self) -> &BTreeMap<NodeId, MemberStatus> {
        &self.statuses
    }

    /// Returns the issued secrets with which a node can join.
    pub(crate) fn issued_secrets(&self) -> &[SecretVerifier] {
        &self.issued_secrets
    }

    /// Returns the public keys of all secrets with which a node can join.
    pub(crate) fn secret_keys(&self) -> Vec<NodeId> {
        let issued = self.issued_secrets.iter().map(|secret| secret.key);
        issued
            .chain(self.has_chosen_secret.then_some(self.cell))
            .collect()
    }

    /// Returns a node's status, or `None` for an unknown node.
    pub(crate) fn status(&self, node: NodeId) -> Option<&MemberStatus> {
        self.statuses.get(&node)
    }

    /// Whether the node is a member.
    pub(crate) fn is_member(&self, node: NodeId) -> bool {
        matches!(self.status(node), Some(MemberStatus::Member { .. }))
    }

    /// Iterates over the current members.
    pub(crate) fn members(&self) -> impl Iterator<Item = NodeId> {
        let known = self.statuses.iter();
        let members = known.filter(|entry| matches!(entry.1, MemberStatus::Member { .. }));
        members.map(|(node, _)| *node)
    }

    /// Returns the role of a member.
    pub(crate) fn role(&self, node: NodeId) -> Option<MemberRole> {
        match self.status(node)? {
            MemberStatus::Member { certificate, .. } => self.role_of_certificate(certificate),
            MemberStatus::Left { .. } | MemberStatus::Forgotten { .. } => None,
        }
    }

    /// Whether the node is a member that holds only read-only certificates.
    pub(crate) fn is_read_only(&self, node: NodeId) -> bool {
        self.role(node) == Some(MemberRole::Reader)
    }

    /// Whether the node is a member whose changes count.
    pub(crate) fn may_write(&self, node: NodeId) -> bool {
        self.role(node) >= Some(MemberRole::Writer) && !self.is_suspended(node)
    }

    /// Whether the node is a member whose changes to the membership and the settings count.
    pub(crate) fn may_administer(&self, node: NodeId) -> bool {
        self.role(node) == Some(MemberRole::Admin) && !self.is_suspended(node)
    }

    fn role_of_certificate(&self, id: &StatementId) -> Option<MemberRole> {
        self.statements.get(id)?.1.role()
    }

    /// Whether the statement is a `Leave` of a node with a certificate to end. The count keeps a
    /// read-only member from filling the log.
    fn is_due_leave(&self, body: &StatementBody) -> bool {
        matches!(body, StatementBody::Leave(l) if self.signed_by(l.subject).len() < self.certificates_of(l.subject).len())
    }

    /// Adds and returns the new, valid statements. Drops the rest.
    pub(crate) fn add(
        &mut self,
        batch: Vec<SignedStatement>,
    ) -> Result<Vec<SignedStatement>, PeersError> {
        let waiting: Vec<_> = batch
            .into_iter()
            .filter(|s| !self.contains(s))
            .filter_map(|s| s.verified().map(|b| (s, b)))
            .filter(|(_, b)| b.cell() == self.cell)
            .collect();
        self.add_verified(waiting)
    }

    /// Like [`Self::add`], without signature checks, for statements from the local disk.
    pub(crate) fn add_trusted(&mut self, batch: Vec<SignedStatement>) -> Result<(), PeersError> {
        let waiting = batch.into_iter().filter_map(|s| s.body().map(|b| (s, b)));
        self.add_verified(waiting.collect()).map(drop)
    }

    fn add_verified(
        &mut self,
        mut waiting: Vec<(SignedStatement, StatementBody)>,
    ) -> Result<Vec<SignedStatement>, PeersError> {
        let mut added = Vec::new();
        let mut full = false;
        let mut depths = self.depths();
        // A batch may hold a statement before the signer's certificate, so repeat until nothing is
        // added.
        loop {
            let before = added.len();
            let mut rest = Vec::new();
            for (statement, body) in waiting {
                if !depths.contains_key(&body.signer()) && !self.is_due_leave(&body) {
                    rest.push((statement, body));
                    continue;
                }
                let id = statement.id();
                if self.statements.contains_key(&id) {
                    continue;
                }
                let limit = match body.certificate() {
                    Some(_) => STATEMENTS_MAX - STATEMENTS_RESERVED,
                    None => STATEMENTS_MAX,
                };
                if self.statements.len() >= limit {
                    full = true;
                    continue;
                }
                added.push(statement.clone());
                self.statements.insert(id, (statement, body));
            }
            waiting = rest;
            if added.len() == before {
                break;
            }
            depths = self.depths();
        }
        if !added.is_empty() {
            self.evaluate();
        }

        // The caller must enforce the statements that did fit, above all a `Forget`.
        if full && added.is_empty() {
            return Err(PeersError::LogFull(STATEMENTS_MAX));
        }
        Ok(added)
    }

    /// Returns the certificate chain from the node up to the founder.
    pub(crate) fn chain(&self, node: NodeId) -> Vec<SignedStatement> {
        let mut chain = Vec::new();
        let mut at = node;
        while chain.len() <= CHAIN_MAX {
            // An issuer that came back with a lesser role needs its earlier certificate.
            let is_current = at == node || self.role(at) == Some(MemberRole::Admin);
            let certificate = match self.status(at) {
                Some(MemberStatus::Member { certificate, .. }) if is_current => Some(certificate),
                // The issuer is no longer a member. Any of its certificates continues the chain.
                _ => self.best_certificate(at),
            };
            let Some((statement, body)) = certificate.and_then(|id| self.statements.get(id)) else {
                break;
            };
            chain.push(statement.clone());
            if body.signer() == at {
                break;
            }
            at = body.signer();
        }
        chain
    }

    /// Returns the status the node would have with `chain` added to the log.
    pub(crate) fn status_with(
        &self,
        node: NodeId,
        chain: &[SignedStatement],
    ) -> Option<MemberStatus> {
        if chain.iter().all(|s| self.contains(s)) {
            return self.status(node).cloned();
        }
        let mut with = self.clone();
        with.add(chain.to_vec()).ok()?;
        with.status(node).cloned()
    }

    /// Returns whether valid signatures link the founder to the node, counting void certificates.
    pub(crate) fn is_signed_chain(&self, node: NodeId, chain: &[SignedStatement]) -> bool {
        let mut with = self.clone();
        with.add(chain.to_vec()).is_ok()
            && (with.depth(node).is_some() || !with.certificates_of(node).is_empty())
    }

    /// Returns the node's distance from the founder, counting void certificates.
    pub(crate) fn depth(&self, node: NodeId) -> Option<usize> {
        self.depths().get(&node).copied()
    }

    /// Returns the ids of the statements signed by a node.
    pub(crate) fn signed_by(&self, node: NodeId) -> Vec<StatementId> {
        self.statements
            .iter()
            .filter(|(_, (_, b))| b.signer() == node)
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns the ids of the certificates issued to a node.
    pub(crate) fn certificates_of(&self, node: NodeId) -> Vec<StatementId> {
        self.certificates()
            .filter(|(_, c)| c.subject == node)
            .map(|(id, _)| *id)
            .collect()
    }

    /// The nodes that hold a certificate with this serial, which means that they used one ticket.
    pub(crate) fn ticket_users(&self, serial: u64) -> BTreeSet<NodeId> {
        self.certificates()
            .filter(|(_, c)| c.serial == serial)
            .map(|(_, c)| c.subject)
            .collect()
    }

    /// The members that exceed the uses of their ticket. The latest to join are the surplus.
    pub(crate) fn surplus_members(&self) -> HashSet<NodeId> {
        let mut by_serial: HashMap<u64, Vec<(u64, NodeId)>> = HashMap::new();
        for (id, c) in self.certificates() {
            if matches!(self.status(c.subject), Some(MemberStatus::Member { certificate, .. }) if certificate == id)
            {
                let users = by_serial.entry(c.serial).or_default();
                users.push((c.time_ms, c.subject));
            }
        }

        let mut surplus = HashSet::new();
        for (serial, mut users) in by_serial {
            users.sort_unstable();
            surplus.extend(
                users
                    .iter()
                    .skip(allowed_uses(serial))
                    .map(|(_, user)| *user),
            );
        }
        surplus
    }

    /// Prefers the highest role, and then the issuer nearest to the founder.
    fn best_certificate(&self, node: NodeId) -> Option<&StatementId> {
        let depths = self.depths();
        let own = self.certificates().filter(|(_, c)| c.subject == node);
        let ranks = own.map(|(id, c)| {
            (
                Reverse(self.role_of_certificate(id)),
                depths.get(&c.issuer),
                id,
            )
        });
        ranks.min().map(|(.., id)| id)
    }

    fn certificates(&self) -> impl Iterator<Item = (&StatementId, &MemberCertificate)> {
        self.statements
            .iter()
            .filter_map(|(id, (_, b))| Some((id, b.certificate()?)))
    }

    fn forgets(&self) -> impl Iterator<Item = (&StatementId, &ForgetStatement)> {
        self.statements.iter().filter_map(|(id, (_, b))| match b {
            StatementBody::Forget(f) => Some((id, f)),
            _ => None,
        })
    }

    fn depths(&self) -> HashMap<NodeId, usize> {
        let mut by_issuer: HashMap<NodeId, Vec<NodeId>> = HashMap::new();
        for (_, body) in self.statements.values() {
            if let StatementBody::Certificate(c) = body {
                by_issuer.entry(c.issuer).or_default().push(c.subject);
            }
        }

        let mut depths = HashMap::from([(self.cell, 0)]);
        let mut frontier = vec![self.cell];
        for depth in 1..=CHAIN_MAX {
            let mut next = Vec::new();
            for subject in frontier.iter().filter_map(|n| by_issuer.get(n)).flatten() {
                if !depths.contains_key(subject) {
                    depths.insert(*subject, depth);
                    next.push(*subject);
                }
            }
            frontier = next;
        }
        depths
    }

    fn evaluate(&mut self) {
        let evaluator = MembershipEvaluator::run(self, None);
        let notes = evaluator.applied.iter().map(|(_, forget)| &forget.heads);
        let mut secrets: BTreeMap<_, _> = notes
            .filter_map(|note| SecretVerifier::from_note(note))
            .map(|verifier| (verifier.key, verifier))
            .collect();
        secrets.retain(|key, _| !evaluator.is_forgotten(*key));
        let is_root_revoked = evaluator.is_forgotten(self.cell);

        self.statuses = evaluator.statuses();
        self.issued_secrets = secrets.into_values().collect();
        // Unlike a founder, a secret has no certificate of its own.
        self.has_chosen_secret = !is_root_revoked && !self.statuses.contains_key(&self.cell);
        let mut hasher = blake3::Hasher::new();
        for id in self.statements.keys() {
            hasher.update(id);
        }
        self.digest = *hasher.finalize().as_bytes();
    }
}

impl ReplicatedSet for MembershipLog {
    type Id = [u8; 16];
    type Item = SignedStatement;

    fn items(&self) -> impl Iterator<Item = (Self::Id, &SignedStatement)> {
        let shorten = |id: &StatementId| id.first_chunk().copied().unwrap_or_default();
        self.statements().map(move |(id, item)| (shorten(id), item))
    }

    fn gossiped_digest(&self) -> String {
        data_encoding::HEXLOWER.encode(&self.digest)
    }
}

#[cfg(test)]
mod tests;
