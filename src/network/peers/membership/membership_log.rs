//! The replicated log of membership statements, and the member statuses derived from the log.
//!
//! Invariants: the log is a grow-only set, and every status is a pure function of the set, so nodes
//! with equal logs agree. A statement is accepted only if the log has a certificate chain, void or
//! not, from the founder to the signer. A read-only certificate continues no chain.
//!
//! Evaluation: `Forget` statements apply in order of the signer's distance from the founder, then
//! the signer's id. A `Forget` voids the subject's statements except for the `keep` list; several
//! lists are united. If two nodes forget each other, the node nearer to the founder therefore wins.
//! A node near the founder can also undo a compromised node's statements by forgetting the node.
//! Certificates are then validated from the founder down. No decision depends on a clock. The
//! module runs no tasks.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use cellfs_base::id::NodeId;

use super::secret::SecretVerifier;
use super::statement::{
    CHAIN_MAX, ForgetStatement, MemberCertificate, SignedStatement, StatementBody, StatementId,
};
use crate::peers::error::PeersError;
use crate::peers::joining::verifier::allowed_uses;
use crate::replicated_set::ReplicatedSet;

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

    /// Whether the node is a member that holds only read-only certificates.
    pub(crate) fn is_read_only(&self, node: NodeId) -> bool {
        matches!(self.status(node), Some(MemberStatus::Member { certificate, .. }) if self.is_read_only_certificate(certificate))
    }

    /// Whether the node is a member whose changes count.
    pub(crate) fn may_write(&self, node: NodeId) -> bool {
        self.is_member(node) && !self.is_read_only(node)
    }

    fn is_read_only_certificate(&self, id: &StatementId) -> bool {
        matches!(
            self.statements.get(id),
            Some((_, StatementBody::ReadOnlyCertificate(_)))
        )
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
            // An issuer that came back as a read-only member needs its earlier certificate.
            let is_current = at == node || !self.is_read_only(at);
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

    /// Prefers a certificate to write, and then the issuer nearest to the founder.
    fn best_certificate(&self, node: NodeId) -> Option<&StatementId> {
        let depths = self.depths();
        let own = self.certificates().filter(|(_, c)| c.subject == node);
        let ranks =
            own.map(|(id, c)| (self.is_read_only_certificate(id), depths.get(&c.issuer), id));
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
        let depths = self.depths();
        let mut forgets: Vec<_> = self.forgets().collect();
        forgets.sort_by_key(|(id, f)| (depths.get(&f.by).copied(), f.by, **id));
        let mut evaluator = MembershipEvaluator::new(self);
        let mut secrets = BTreeMap::new();
        for (id, forget) in forgets {
            if evaluator.may_sign(forget.by, id) {
                evaluator.forget(forget);
                secrets.extend(
                    SecretVerifier::from_note(&forget.heads)
                        .map(|verifier| (verifier.key, verifier)),
                );
            }
        }
        secrets.retain(|key, _| !evaluator.forgotten.contains_key(key));
        let is_root_revoked = evaluator.forgotten.contains_key(&self.cell);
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

/// Working state for deriving statuses from the log.
struct MembershipEvaluator<'a> {
    log: &'a MembershipLog,
    /// Per forgotten node: the statements kept valid, and the revocation time.
    forgotten: HashMap<NodeId, (HashSet<StatementId>, u64)>,
    /// Certificates ended by a `Leave`. `left` holds the kept statements and the time per departed
    /// node.
    ended: HashSet<StatementId>,
    left: HashMap<NodeId, (HashSet<StatementId>, u64)>,
    /// The valid certificates.
    valid: BTreeSet<StatementId>,
    /// Nodes with a valid certificate to write. The value is true if one has not been ended.
    holders: HashMap<NodeId, bool>,
}

impl<'a> MembershipEvaluator<'a> {
    fn new(log: &'a MembershipLog) -> Self {
        let mut evaluator = Self {
            log,
            forgotten: HashMap::new(),
            ended: HashSet::new(),
            left: HashMap::new(),
            valid: BTreeSet::new(),
            holders: HashMap::new(),
        };
        for (_, body) in log.statements.values() {
            if let StatementBody::Leave(l) = body {
                // A node can end only its own certificates.
                let is_own = |id: &&StatementId| {
                    let ended = log
                        .statements
                        .get(*id)
                        .and_then(|(_, body)| body.certificate());
                    ended.is_some_and(|c| c.subject == l.subject)
                };
                evaluator.ended.extend(l.ends.iter().filter(is_own));
                let entry = evaluator.left.entry(l.subject).or_default();
                entry.0.extend(&l.keep);
                entry.1 = entry.1.max(l.time_ms);
            }
        }
        evaluator.validate_certificates();
        evaluator
    }

    /// Recomputes the valid certificates, from the founder down.
    fn validate_certificates(&mut self) {
        self.valid.clear();
        self.holders.clear();
        let founder_left = self.left.contains_key(&self.log.cell);
        self.holders.insert(self.log.cell, !founder_left);
        loop {
            let before = (self.valid.len(), self.holders.len());
            let mut reactivated = false;
            for (id, c) in self.log.certificates() {
                if self.valid.contains(id) || !self.may_sign(c.issuer, id) {
                    continue;
                }
                self.valid.insert(*id);
                if self.log.is_read_only_certificate(id) {
                    continue;
                }
                let open = !self.ended.contains(id);
                let holds = self.holders.entry(c.subject).or_insert(false);
                reactivated |= open && !*holds;
                *holds |= open;
            }
            if before == (self.valid.len(), self.holders.len()) && !reactivated {
                return;
            }
        }
    }

    /// Returns whether the signer's statement is valid, given the revocations applied so far.
    fn may_sign(&self, signer: NodeId, id: &StatementId) -> bool {
        let Some(&open) = self.holders.get(&signer) else {
            return false;
        };
        let keeps = |(keep, _): &(HashSet<StatementId>, u64)| keep.contains(id);
        self.forgotten.get(&signer).is_none_or(keeps)
            && (open || self.left.get(&signer).is_some_and(keeps))
    }

    fn forget(&mut self, forget: &ForgetStatement) {
        let entry = self.forgotten.entry(forget.subject).or_default();
        entry.0.extend(&forget.keep);
        entry.1 = entry.1.max(forget.time_ms);
        self.validate_certificates();
    }

    fn statuses(&self) -> BTreeMap<NodeId, MemberStatus> {
        // For each node: its best certificate, and the time of its first one.
        let mut best = BTreeMap::new();
        for (id, c) in self.log.certificates() {
            // A forgotten node stays listed even if its certificate has become void.
            if !self.valid.contains(id) && !self.forgotten.contains_key(&c.subject) {
                continue;
            }
            let is_open = self.valid.contains(id) && !self.ended.contains(id);
            let may_write = !self.log.is_read_only_certificate(id);
            let rank = (is_open, may_write, c.time_ms, *id, &c.name);
            let (top, first_ms) = best.entry(c.subject).or_insert((rank, c.time_ms));
            *top = rank.max(*top);
            *first_ms = c.time_ms.min(*first_ms);
        }

        let mut statuses = BTreeMap::new();
        for (node, ((is_open, _, time_ms, certificate, name), since_ms)) in best {
            let name = name.clone();
            let status = if let Some(&(_, since_ms)) = self.forgotten.get(&node) {
                MemberStatus::Forgotten { name, since_ms }
            } else if is_open {
                MemberStatus::Member {
                    certificate,
                    name,
                    since_ms,
                }
            } else {
                let since_ms = self.left.get(&node).map_or(time_ms, |(_, t)| *t);
                MemberStatus::Left { name, since_ms }
            };
            statuses.insert(node, status);
        }
        statuses
    }
}

#[cfg(test)]
mod tests;
