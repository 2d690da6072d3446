//! The replicated record of the versions that a purge met but had not listed.
//!
//! A purge lists the versions that the author has. A returning node can bring further versions, and notes for each
//! version whether the version was removed or stays. A version that stays holds the purge until a later purge removes
//! the version or a user accepts the version. All functions here are pure.

use std::collections::{BTreeSet, HashSet};

use cellfs_base::id::Oid;
use cellfs_base::path::VolumePath;
use serde::{Deserialize, Serialize};

use super::{HistoryRemovals, PurgeOrder, oid_list};
use crate::record::conflict;
use crate::record::model::oid_bytes;
use crate::record::refs::RefValue;

/// What became of a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum UnlistedFate {
    /// The purge took the version from its path.
    Removed,
    /// The version stays.
    Kept,
    /// A user has agreed that the version stays.
    Accepted,
}

/// A version that the user did not see when confirming a purge.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UnlistedVersion {
    /// The note of the purge that the user made.
    #[serde(with = "oid_bytes")]
    pub purge: Oid,
    /// The path, which is empty for content that is stored by id.
    pub path: Vec<u8>,
    /// The content, or a large file's pointer.
    #[serde(with = "oid_bytes")]
    pub blob: Oid,
    /// The size of the content.
    pub bytes: u64,
    /// What became of the version.
    pub fate: UnlistedFate,
}

/// The content of a note in [`crate::record::ref_markers::PURGE_FINDINGS`]. Every commit that adds
/// a new purge adds such a note too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeFindings {
    /// The name of the node that examined the versions.
    pub node: String,
    /// The purges that the purge of the same commit extends. Empty if a user made the commit's purge.
    #[serde(with = "oid_list")]
    pub extends: BTreeSet<Oid>,
    /// The versions.
    pub versions: BTreeSet<UnlistedVersion>,
}

/// An unlisted version with the note that reports it.
#[derive(Clone, Copy, Debug)]
pub struct NotedVersion<'a> {
    /// The note with the findings.
    pub note: &'a RefValue,
    /// The name of the node that wrote the note.
    pub author: &'a str,
    /// The version that the node found.
    pub version: &'a UnlistedVersion,
}

impl HistoryRemovals {
    /// Returns the findings in the commit of a purge. For a purge without any, see [`crate::frozen::purges`].
    #[must_use]
    pub fn findings_beside(&self, purge: &RefValue) -> Option<&PurgeFindings> {
        let found = self
            .findings
            .iter()
            .find(|(note, _)| note.stamp == purge.stamp);
        found.map(|(_, findings)| findings)
    }

    /// Returns the purges that a purge extends, or `None` if a user made the purge.
    #[must_use]
    pub fn extended_by(&self, purge: &RefValue) -> Option<&BTreeSet<Oid>> {
        let extended = self
            .findings_beside(purge)
            .map(|findings| &findings.extends);
        extended.filter(|extended| !extended.is_empty())
    }

    /// Returns a purge and its extensions.
    #[must_use]
    pub fn with_extensions(&self, purge: Oid) -> BTreeSet<Oid> {
        let extends = |note: &&RefValue| {
            self.extended_by(note)
                .is_some_and(|purges| purges.contains(&purge))
        };
        let notes = self.purges.iter().map(|(note, _)| note).filter(extends);
        notes.map(|note| note.to).chain([purge]).collect()
    }

    /// Returns the purges that a node must finish before `purge` is done there: the purge, its extensions, and later
    /// purges of the versions that `purge` kept.
    #[must_use]
    pub fn parts_of(&self, purge: Oid) -> BTreeSet<Oid> {
        let mut parts = self.with_extensions(purge);
        for NotedVersion { note, version, .. } in self.unlisted(UnlistedFate::Kept) {
            if version.purge == purge {
                parts.extend(self.later_purge_of(note, version));
            }
        }
        parts
    }

    /// Lists the versions with a fate, each with its note and the name of the note's author.
    pub fn unlisted(&self, fate: UnlistedFate) -> impl Iterator<Item = NotedVersion<'_>> {
        let all = self.findings.iter().flat_map(|(note, findings)| {
            let versions = findings.versions.iter();
            versions.map(move |version| NotedVersion {
                note,
                author: findings.node.as_str(),
                version,
            })
        });
        all.filter(move |noted| noted.version.fate == fate)
    }

    /// Like [`Self::unlisted`], for the kept versions that no later purge has removed.
    pub fn kept_versions(&self) -> impl Iterator<Item = NotedVersion<'_>> {
        let kept = self.unlisted(UnlistedFate::Kept);
        kept.filter(|noted| self.later_purge_of(noted.note, noted.version).is_none())
    }

    /// Returns the purged blobs that every node stores for the sake of kept versions, and those that only void purges
    /// list. From the next cut on, only the commits that stay keep the blob of a kept version.
    #[must_use]
    pub fn spared_blobs(&self) -> HashSet<Oid> {
        let recent = self.kept_versions();
        let recent = recent.filter(|noted| self.stand_in(noted.note.stamp.dot()).is_none());
        let blobs = recent.map(|noted| noted.version.blob);
        let mut spared: HashSet<Oid> = blobs.filter(|id| self.objects.blobs.contains(id)).collect();
        spared.extend(self.void_blobs());
        spared
    }

    /// Returns the blobs that no purge lists except void ones.
    #[must_use]
    pub fn void_blobs(&self) -> HashSet<Oid> {
        if self.void.is_empty() {
            return HashSet::new();
        }
        let blobs_of = |is_void: bool| -> HashSet<Oid> {
            let purges = self
                .purges
                .iter()
                .filter(|(note, _)| self.void.contains(&note.to) == is_void);
            purges
                .flat_map(|(_, order)| &order.blobs)
                .copied()
                .collect()
        };
        &blobs_of(true) - &blobs_of(false)
    }

    /// Returns the path and the blob of each version that a user has accepted for a purge.
    #[must_use]
    pub fn accepted_versions(&self, purge: Oid) -> HashSet<(&[u8], Oid)> {
        let accepted = self
            .unlisted(UnlistedFate::Accepted)
            .map(|noted| noted.version);
        let own = accepted.filter(|version| version.purge == purge);
        own.map(|version| (version.path.as_slice(), version.blob))
            .collect()
    }

    /// Returns the purge that removes a kept version after all. A purge of the version's whole path does so even if
    /// it was made before the finding, on a node that already had the version.
    fn later_purge_of(&self, finding: &RefValue, version: &UnlistedVersion) -> Option<Oid> {
        if !self.objects.blobs.contains(&version.blob) {
            return None;
        }
        let found = self.purges.iter().find(|(note, order)| {
            let is_concurrent = note.to != version.purge && covers_whole(order, &version.path);
            (note.stamp > finding.stamp || is_concurrent) && order.blobs.contains(&version.blob)
        });
        found.map(|(note, _)| note.to)
    }
}

/// Returns whether a purge names all versions of a path, or of the file whose conflict copy is there.
fn covers_whole(order: &PurgeOrder, path: &[u8]) -> bool {
    let scope = order.scope.as_ref();
    let whole = scope.filter(|scope| scope.before_ms.is_none());
    let top = whole.and_then(|scope| VolumePath::new(&scope.path).ok());
    let paths = top.zip(VolumePath::new(path).ok());
    paths.is_some_and(|(top, path)| {
        path.starts_with(&top) || conflict::strip_marks(&path).starts_with(&top)
    })
}

#[cfg(test)]
mod tests {
    use cellfs_base::id::BranchId;
    use cellfs_base::stamp::{Hlc, Stamp};

    use super::*;

    fn id(n: u8) -> Oid {
        Oid::from([n; 20])
    }

    fn note(n: u8) -> RefValue {
        let stamp = Stamp {
            hlc: Hlc(n.into()),
            branch: BranchId(1),
            seq: n.into(),
        };
        RefValue { stamp, to: id(n) }
    }

    /// Purge 1 lists blob 100. Commit 2 extends the purge and keeps a copy of that blob.
    fn removals_with(later_blob: u8) -> HistoryRemovals {
        let purge = |n, blob| {
            let blobs = vec![id(blob)];
            let order = PurgeOrder {
                blobs,
                ..PurgeOrder::default()
            };
            (note(n), order)
        };
        let kept = UnlistedVersion {
            purge: id(1),
            path: b"copy".to_vec(),
            blob: id(100),
            bytes: 1,
            fate: UnlistedFate::Kept,
        };
        let findings = PurgeFindings {
            node: String::new(),
            extends: [id(1)].into(),
            versions: [kept].into(),
        };
        let purges = vec![purge(3, later_blob), purge(2, 101), purge(1, 100)];
        let mut removals = HistoryRemovals::new(Vec::new(), purges);
        removals.findings = vec![(note(2), findings)];
        removals
    }

    #[test]
    fn kept_version_stays_until_a_later_purge_lists_it() {
        let unrelated = removals_with(102);
        assert_eq!(unrelated.spared_blobs(), [id(100)].into());
        assert_eq!(unrelated.parts_of(id(1)), [id(1), id(2)].into());
        assert_eq!(unrelated.parts_of(id(3)), [id(3)].into());

        let removed = removals_with(100);
        assert_eq!(removed.kept_versions().count(), 0);
        assert_eq!(removed.parts_of(id(1)), [id(1), id(2), id(3)].into());
    }
}
