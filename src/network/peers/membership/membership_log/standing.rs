//! Tells what the log says about a signer: whether its acts count, and whom it has let in or removed.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::id::NodeId;

use super::{MemberStatus, MembershipLog};
use crate::peers::membership::role::MemberRole;
use crate::peers::membership::statement::{ForgetStatement, MemberCertificate, StatementBody};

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
