//! Derives the valid certificates, the revocations in force and the members' statuses from a log.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use cellfs_base::id::NodeId;

use super::{MemberStatus, MembershipLog};
use crate::peers::joining::ticket_list::{LISTS_USERS, revocation_key};
use crate::peers::membership::role::MemberRole;
use crate::peers::membership::statement::{ForgetStatement, StatementBody, StatementId};

/// Working state for deriving statuses from the log.
pub(super) struct MembershipEvaluator<'a> {
    log: &'a MembershipLog,
    /// The revocations in force.
    pub(super) applied: Vec<(&'a StatementId, &'a ForgetStatement)>,
    /// Per forgotten node: the statements kept valid, and the revocation time.
    forgotten: HashMap<NodeId, (HashSet<StatementId>, u64)>,
    /// The certificates that stay valid, by the key of each revoked ticket.
    ticket_users: HashMap<NodeId, HashSet<StatementId>>,
    /// Certificates ended by a `Leave`. `left` holds the kept statements and the time per departed
    /// node.
    ended: HashSet<StatementId>,
    left: HashMap<NodeId, (HashSet<StatementId>, u64)>,
    /// The valid certificates.
    valid: BTreeSet<StatementId>,
    /// Nodes with a valid certificate of an administrator. The value is true if one has not been ended.
    holders: HashMap<NodeId, bool>,
}

impl<'a> MembershipEvaluator<'a> {
    /// Applies the revocations of a log, beginning with `first`.
    pub(super) fn run(log: &'a MembershipLog, first: Option<&StatementId>) -> Self {
        let depths = log.depths();
        let mut forgets: Vec<_> = log.forgets().collect();
        forgets.sort_by_key(|(id, f)| (Some(*id) != first, depths.get(&f.by).copied(), f.by, **id));

        let mut evaluator = Self::new(log);
        for (id, forget) in forgets {
            if evaluator.may_sign(forget.by, id) {
                evaluator.forget(forget);
                evaluator.applied.push((id, forget));
            }
        }
        evaluator
    }

    /// Returns whether a revocation in force names the key.
    pub(super) fn is_forgotten(&self, key: NodeId) -> bool {
        self.forgotten.contains_key(&key)
    }

    fn new(log: &'a MembershipLog) -> Self {
        let mut evaluator = Self {
            log,
            applied: Vec::new(),
            forgotten: HashMap::new(),
            ticket_users: HashMap::new(),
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
                if self.valid.contains(id)
                    || !self.may_sign(c.issuer, id)
                    || self.is_from_revoked_ticket(id, c.serial)
                {
                    continue;
                }
                self.valid.insert(*id);
                if self.log.role_of_certificate(id) != Some(MemberRole::Admin) {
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
    pub(super) fn may_sign(&self, signer: NodeId, id: &StatementId) -> bool {
        let Some(&open) = self.holders.get(&signer) else {
            return false;
        };
        let keeps = |(keep, _): &(HashSet<StatementId>, u64)| keep.contains(id);
        self.forgotten.get(&signer).is_none_or(keeps)
            && (open || self.left.get(&signer).is_some_and(keeps))
    }

    /// Returns whether a certificate is later than the revocation of its ticket.
    fn is_from_revoked_ticket(&self, id: &StatementId, serial: u64) -> bool {
        !self.ticket_users.is_empty()
            && self
                .ticket_users
                .get(&revocation_key(serial))
                .is_some_and(|known| !known.contains(id))
    }

    fn forget(&mut self, forget: &ForgetStatement) {
        if forget.heads == LISTS_USERS {
            self.ticket_users
                .entry(forget.subject)
                .or_default()
                .extend(&forget.keep);
        }
        let entry = self.forgotten.entry(forget.subject).or_default();
        entry.0.extend(&forget.keep);
        entry.1 = entry.1.max(forget.time_ms);
        self.validate_certificates();
    }

    pub(super) fn statuses(&self) -> BTreeMap<NodeId, MemberStatus> {
        // For each node: its best certificate, and the time of its first one.
        let mut best = BTreeMap::new();
        for (id, c) in self.log.certificates() {
            // A forgotten node stays listed even if its certificate has become void.
            if !self.valid.contains(id) && !self.forgotten.contains_key(&c.subject) {
                continue;
            }
            let is_open = self.valid.contains(id) && !self.ended.contains(id);
            let role = self.log.role_of_certificate(id);
            let rank = (is_open, role, c.time_ms, *id, &c.name);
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
