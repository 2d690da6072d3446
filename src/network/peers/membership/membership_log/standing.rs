//! Tells what the log says about a signer: whether its acts count, and whom it has let in or removed.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::id::NodeId;

use super::{MemberStatus, MembershipLog};
use crate::peers::membership::role::MemberRole;
use crate::peers::membership::statement::{
    ForgetStatement, MemberCertificate, StatementBody, StatementId,
};

/// Marks a revocation that lists the admissions which its signer knew. No statement has this id.
const LISTS_ADMISSIONS: StatementId = [0; 32];

/// How far the acts of a key with a certificate count.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SignerStanding {
    /// The key is that of a member.
    Member(MemberRole),
    /// The node has left, and its acts count.
    Left(MemberRole),
    /// The node was forgotten, or a dispute says so.
    Forgotten {
        /// The role that the node had.
        role: MemberRole,
        /// The note of each revocation.
        notes: Vec<Vec<u8>>,
    },
    /// The issuer of the node's certificate had been forgotten, so no act counts.
    Void,
}

impl MembershipLog {
    /// Returns the standing of every key that has a certificate.
    pub(crate) fn standings(&self) -> BTreeMap<NodeId, SignerStanding> {
        let mut roles: BTreeMap<NodeId, MemberRole> = BTreeMap::new();
        for (_, body) in self.statements.values() {
            if let (Some(certificate), Some(role)) = (body.certificate(), body.role()) {
                let highest = roles.entry(certificate.subject).or_insert(role);
                *highest = role.max(*highest);
            }
        }

        let mut notes: BTreeMap<NodeId, Vec<Vec<u8>>> = BTreeMap::new();
        let in_log = self.forgets().map(|(_, forget)| forget.clone());
        for forget in in_log.chain(self.disputes.list_evidence()) {
            notes.entry(forget.subject).or_default().push(forget.heads);
        }

        let describe = |(node, role): (NodeId, MemberRole)| {
            let standing = match self.status(node) {
                None => SignerStanding::Void,
                Some(MemberStatus::Left { .. }) if !notes.contains_key(&node) => {
                    SignerStanding::Left(role)
                }
                Some(MemberStatus::Member { .. }) if !self.is_suspended(node) => {
                    SignerStanding::Member(self.role(node).unwrap_or(role))
                }
                Some(_) => SignerStanding::Forgotten {
                    role,
                    notes: notes.remove(&node).unwrap_or_default(),
                },
            };
            (node, standing)
        };
        roles.into_iter().map(describe).collect()
    }

    /// Returns whether `author` is a former member that could write, and `reader` a reader that was a member in its time.
    ///
    /// A later reader cannot have received commits from it, and may be the same machine with fewer rights.
    pub(crate) fn may_pass_on(&self, reader: NodeId, author: NodeId) -> bool {
        let Some(MemberStatus::Member {
            since_ms: joined_ms,
            ..
        }) = self.status(reader)
        else {
            return false;
        };
        let Some(
            MemberStatus::Left {
                since_ms: ended_ms, ..
            }
            | MemberStatus::Forgotten {
                since_ms: ended_ms, ..
            },
        ) = self.status(author)
        else {
            return false;
        };

        let lets_author_write = |body: &StatementBody| {
            body.role() >= Some(MemberRole::Writer)
                && body
                    .certificate()
                    .is_some_and(|certificate| certificate.subject == author)
        };
        joined_ms <= ended_ms
            && self.is_read_only(reader)
            && !self.is_suspended(reader)
            && self
                .statements
                .values()
                .any(|(_, body)| lets_author_write(body))
    }

    /// Returns the revocations of a key.
    pub(crate) fn revocations_of(&self, key: NodeId) -> impl Iterator<Item = &ForgetStatement> {
        let forgets = self.forgets().map(|(_, forget)| forget);
        forgets.filter(move |forget| forget.subject == key)
    }

    /// Returns the revocations that a node has signed.
    pub(crate) fn revocations_by(&self, node: NodeId) -> impl Iterator<Item = &ForgetStatement> {
        let forgets = self.forgets().map(|(_, forget)| forget);
        forgets.filter(move |forget| forget.by == node)
    }

    /// Returns the serials of a node's certificates, each of which names the ticket that the node has used.
    pub(crate) fn serials_of(&self, node: NodeId) -> BTreeSet<u64> {
        let certificates = self.certificates().map(|(_, certificate)| certificate);
        let own = certificates.filter(|certificate| certificate.subject == node);
        own.map(|certificate| certificate.serial).collect()
    }

    /// Lists the certificates that were issued for a ticket.
    pub(crate) fn certificates_from(&self, serial: u64) -> impl Iterator<Item = StatementId> {
        let from_ticket = self
            .certificates()
            .filter(move |(_, certificate)| certificate.serial == serial);
        from_ticket.map(|(id, _)| *id)
    }

    /// Lists what a revocation of `node` adds to its kept statements, so that every node can tell which admissions
    /// the signer knew: the members' certificates from other issuers, and a mark.
    pub(crate) fn list_known_admissions(&self, node: NodeId) -> Vec<StatementId> {
        let is_listed = |certificate: &MemberCertificate| {
            certificate.issuer != node && self.is_member(certificate.subject)
        };
        let listed = self
            .certificates()
            .filter(|(_, certificate)| is_listed(certificate));
        listed
            .map(|(id, _)| *id)
            .chain([LISTS_ADMISSIONS])
            .collect()
    }

    /// Returns the certificates from a ticket of the forgotten node `issuer` that its revocations list, if a member
    /// has a further one.
    pub(crate) fn find_timely_users(
        &self,
        issuer: NodeId,
        serial: u64,
    ) -> Option<Vec<StatementId>> {
        let lists_admissions = |forget: &ForgetStatement| forget.keep.contains(&LISTS_ADMISSIONS);
        self.revocations_of(issuer).next()?;
        if !self.revocations_of(issuer).all(lists_admissions) {
            return None;
        }

        let is_known = |id: &StatementId| {
            self.revocations_of(issuer)
                .any(|forget| forget.keep.contains(id))
        };
        let is_late = |status: &MemberStatus| match status {
            MemberStatus::Member { certificate, .. } => {
                self.serial_of(certificate) == Some(serial) && !is_known(certificate)
            }
            MemberStatus::Left { .. } | MemberStatus::Forgotten { .. } => false,
        };
        // A former member stays listed, whatever the revocation says.
        let stays = |id: &StatementId| is_known(id) || !self.is_certificate_of_member(id);
        self.statuses
            .values()
            .any(is_late)
            .then(|| self.certificates_from(serial).filter(stays).collect())
    }

    fn serial_of(&self, id: &StatementId) -> Option<u64> {
        Some(self.statements.get(id)?.1.certificate()?.serial)
    }

    fn is_certificate_of_member(&self, id: &StatementId) -> bool {
        let certificate = self
            .statements
            .get(id)
            .and_then(|(_, body)| body.certificate());
        certificate.is_some_and(|certificate| self.is_member(certificate.subject))
    }

    /// Returns the members that `node` can have let in: with its signature, with a ticket of `serials`, or
    /// through another such node.
    pub(crate) fn admitted_through(&self, node: NodeId, serials: &BTreeSet<u64>) -> Vec<NodeId> {
        let mut found = BTreeSet::from([node]);
        loop {
            let is_through = |certificate: &&MemberCertificate| {
                found.contains(&certificate.issuer) || serials.contains(&certificate.serial)
            };
            let certificates = self.certificates().map(|(_, certificate)| certificate);
            let subjects = certificates
                .filter(is_through)
                .map(|certificate| certificate.subject);
            let new: Vec<NodeId> = subjects
                .filter(|subject| !found.contains(subject))
                .collect();
            if new.is_empty() {
                break;
            }
            found.extend(new);
        }

        found.retain(|other| *other != node && self.is_member(*other));
        found.into_iter().collect()
    }
}
