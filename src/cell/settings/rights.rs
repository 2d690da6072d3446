//! Decides which entries of the settings count: by their kind, the role of their author, and its revocation. Pure.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::id::NodeId;
use cellfs_network::peers::{MemberRole, SignerStanding};

use super::map::SettingEntry;
use crate::members::known_acts::KnownActs;

#[cfg(test)]
mod tests;

/// What a setting is about. A node stores no key of its own that has no kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SettingKind {
    Copies,
    HealAfter,
    Facts,
    Weight,
    Zone,
    Drain,
    Volume,
    VolumeName,
    Hosts,
    Limits,
    RemovedVolume,
    DeletedVolume,
    Restore,
    Retention,
    Token,
    LinkUploads,
    LinkTarget,
    SshKey,
    Mirror,
    Ordering,
}

/// The start of the keys of each kind.
const PREFIXES: [(&str, SettingKind); 20] = [
    ("layout/copies", SettingKind::Copies),
    ("layout/heal-after", SettingKind::HealAfter),
    ("layout/facts/", SettingKind::Facts),
    ("layout/weight/", SettingKind::Weight),
    ("layout/zone/", SettingKind::Zone),
    ("layout/draining/", SettingKind::Drain),
    ("volumes/", SettingKind::Volume),
    ("volume-names/", SettingKind::VolumeName),
    ("hosts/", SettingKind::Hosts),
    ("volume-limits/", SettingKind::Limits),
    ("removed-volumes/", SettingKind::RemovedVolume),
    ("deleted-volumes/", SettingKind::DeletedVolume),
    ("restores/", SettingKind::Restore),
    ("retention/", SettingKind::Retention),
    ("token/", SettingKind::Token),
    ("link-uploads/", SettingKind::LinkUploads),
    ("link-targets/", SettingKind::LinkTarget),
    ("ssh-key/", SettingKind::SshKey),
    ("mirror/", SettingKind::Mirror),
    ("ordering", SettingKind::Ordering),
];

impl SettingKind {
    /// Returns the kind of a key, and the rest of the key.
    pub(crate) fn split(key: &str) -> Option<(Self, &str)> {
        PREFIXES
            .iter()
            .find_map(|(prefix, kind)| Some((*kind, key.strip_prefix(prefix)?)))
    }

    fn of(key: &str) -> Option<Self> {
        Self::split(key).map(|(kind, _)| kind)
    }
}

/// Returns whether a key grants access, so that its deletion is a revocation.
pub(super) fn is_credential(key: &str) -> bool {
    matches!(
        SettingKind::of(key),
        Some(SettingKind::Token | SettingKind::SshKey)
    )
}

/// Returns whether a void entry stays until an earlier value arrives, because having no value would do more harm.
pub(super) fn needs_some_value(key: &str) -> bool {
    matches!(
        SettingKind::of(key),
        Some(SettingKind::Hosts | SettingKind::Ordering)
    )
}

/// Returns whether a writer may give a key this value. A writer reports on itself, and creates volumes.
pub(super) fn is_open_to_writer(key: &str, value: Option<&[u8]>, writer: NodeId) -> bool {
    let id = writer.to_string();
    match SettingKind::split(key) {
        Some((SettingKind::Facts | SettingKind::Drain, node)) => node == id,
        Some((SettingKind::Volume, _)) => value == Some(&[]),
        Some((
            SettingKind::DeletedVolume | SettingKind::LinkUploads | SettingKind::LinkTarget,
            rest,
        )) => rest.split_once('/').is_some_and(|(_, node)| node == id),
        Some((SettingKind::Restore, rest)) => {
            rest.split_once('/').is_some_and(|(node, _)| node == id)
        }
        _ => false,
    }
}

#[derive(Debug)]
struct AuthorRights {
    role: MemberRole,
    is_member: bool,
    /// The entries that count, if the author was forgotten.
    known: Option<BTreeSet<u64>>,
}

/// The rights of all nodes that have a certificate.
#[derive(Debug)]
pub struct SettingAuthors(BTreeMap<NodeId, AuthorRights>);

impl SettingAuthors {
    /// Derives the rights from the membership.
    #[must_use]
    pub fn new(standings: BTreeMap<NodeId, SignerStanding>) -> Self {
        let describe = |(node, standing): (NodeId, SignerStanding)| {
            let role = match standing {
                SignerStanding::Member(role)
                | SignerStanding::Left(role)
                | SignerStanding::Forgotten { role, .. } => role,
                SignerStanding::Void => MemberRole::Admin,
            };
            let rights = AuthorRights {
                role,
                is_member: matches!(standing, SignerStanding::Member(_)),
                known: KnownActs::of(&standing).map(|known| known.settings),
            };
            (node, rights)
        };
        Self(standings.into_iter().map(describe).collect())
    }

    /// Returns whether a forgotten node has signed the entry later than its revocation. A revocation of a token or a
    /// key is never void.
    pub(super) fn is_void(&self, entry: &SettingEntry) -> bool {
        let known = self
            .0
            .get(&entry.author)
            .and_then(|author| author.known.as_ref());
        let revokes = entry.value.is_none() && is_credential(&entry.key);
        !revokes && known.is_some_and(|known| !known.contains(&entry.fingerprint()))
    }

    /// Returns whether the entry's author had the role for it. The entry of a former member needs a sender with that
    /// role, and so spreads exactly as far as such a member has accepted it.
    pub(super) fn permits(&self, entry: &SettingEntry, sender: NodeId) -> bool {
        let needed = if is_open_to_writer(&entry.key, entry.value.as_deref(), entry.author) {
            MemberRole::Writer
        } else {
            MemberRole::Admin
        };
        let has_role = |node| self.0.get(&node).filter(|rights| rights.role >= needed);
        has_role(entry.author).is_some_and(|author| {
            author.is_member || has_role(sender).is_some_and(|sender| sender.is_member)
        })
    }
}
