//! Finds the folder commit or the merge that a purge has rewritten.
//!
//! A rewritten commit has lost its headers, and several commits of one second can share its author and message. Its tree is
//! the original's tree as clones see it, without the purged files. Threads: any.

use std::collections::{BTreeMap, HashSet};

use cellfs_base::id::Oid;
use cellfs_model::merge::view::{MERGE_HEADER, dot_of};
use cellfs_model::record::RecordResult;
use cellfs_model::record::git_commit::GitCommit;
use cellfs_model::record::git_tree::TreeEntry;
use cellfs_model::record::tree_difference::{DifferingEntry, walk_difference};
use cellfs_storage::git::objects::ObjectStore;

use super::{ExportCheck, ExportedFiles};

/// A commit that may be the original of a rewritten one.
#[derive(Clone, Copy, Debug)]
pub(super) struct OriginalCandidate {
    /// The tree of the content commit.
    pub(super) tree: Oid,
    /// The record commit.
    pub(super) record: Oid,
}

/// How the tree of a candidate differs from a rewritten tree.
#[derive(Debug, Default)]
struct CandidateDifference {
    /// The candidate's version, if any, of each rewritten file that differs. Only the export causes these.
    unmatched: BTreeMap<Vec<u8>, Option<TreeEntry>>,
    /// The files that only the candidate has, and that no purge has removed. Clones may not see them.
    extra: BTreeMap<Vec<u8>, TreeEntry>,
    /// The rewritten tree's version of each unmatched or extra file.
    exported: ExportedFiles,
    /// The number of purged files that only the candidate has.
    purged: usize,
}

impl CandidateDifference {
    fn between(
        objs: &dyn ObjectStore,
        rewritten: Oid,
        candidate: Oid,
        purged: &HashSet<Oid>,
    ) -> RecordResult<Self> {
        let mut difference = Self::default();
        for entry in walk_difference(objs, [Some(rewritten), Some(candidate)], |_| true) {
            let DifferingEntry { path, files, .. } = entry?;
            match files {
                [Some(exported), own] => {
                    difference.exported.insert(path.clone(), Some(exported.id));
                    difference.unmatched.insert(path, own);
                }
                [None, Some(own)] if purged.contains(&own.id) => difference.purged += 1,
                [None, Some(own)] => {
                    difference.exported.insert(path.clone(), None);
                    difference.extra.insert(path, own);
                }
                [None, None] => {}
            }
        }
        Ok(difference)
    }

    /// Measures what no purge explains.
    fn distance(&self) -> (usize, usize) {
        (self.unmatched.len(), self.extra.len())
    }

    /// Returns whether two candidates differ only in purged files.
    fn is_equivalent(&self, other: &Self) -> bool {
        self.unmatched == other.unmatched && self.extra == other.extra
    }
}

/// Returns whether the author and the message allow `commit` to be the original of `rewritten`.
pub(super) fn may_be_original(commit: &GitCommit, rewritten: &GitCommit) -> bool {
    (dot_of(commit).is_some() || commit.header(MERGE_HEADER).is_some())
        && commit.author == rewritten.author
        && commit.message == rewritten.message
}

/// Keeps the candidates that differ from a rewritten tree only in purged files and in what the export does. Most merges
/// have no record commit, so the closest candidate may be another merge of the same second.
pub(super) fn select_exact(
    objs: &dyn ObjectStore,
    rewritten: Oid,
    candidates: Vec<OriginalCandidate>,
    purged: &HashSet<Oid>,
    export_check: ExportCheck,
) -> RecordResult<Vec<OriginalCandidate>> {
    let is_attributes =
        |path: &Vec<u8>| path.rsplit(|byte| *byte == b'/').next() == Some(b".gitattributes");
    let mut exact = Vec::new();
    for candidate in candidates {
        let difference = CandidateDifference::between(objs, rewritten, candidate.tree, purged)?;
        let mut files = difference.exported;
        files.retain(|path, blob| blob.is_none() || !is_attributes(path));
        // A file of rules may itself be purged, and then explains nothing.
        if files.is_empty() || export_check(objs, candidate.tree, &files).unwrap_or(false) {
            exact.push(candidate);
        }
    }
    Ok(exact)
}

/// Returns the record commit of the candidate that explains a rewritten tree best, or `None` if the best candidates
/// have different files. `candidates` has the earliest commit first.
pub(super) fn find_original(
    objs: &dyn ObjectStore,
    rewritten: Oid,
    candidates: &[OriginalCandidate],
    purged: &HashSet<Oid>,
) -> RecordResult<Option<Oid>> {
    let mut ranked = Vec::new();
    for candidate in candidates {
        let difference = CandidateDifference::between(objs, rewritten, candidate.tree, purged)?;
        ranked.push((difference, candidate.record));
    }
    ranked.sort_by_key(|(difference, _)| (difference.distance(), difference.purged));

    let Some((best, record)) = ranked.first() else {
        return Ok(None);
    };
    let is_in_doubt = ranked
        .iter()
        .any(|(other, _)| other.distance() == best.distance() && !other.is_equivalent(best));
    Ok((!is_in_doubt).then_some(*record))
}

#[cfg(test)]
mod tests {
    use cellfs_model::record::git_tree;
    use cellfs_storage::git::objects::{MemoryStore, ObjectKind, id_of};

    use super::*;

    /// Writes a tree with one directory, whose files are listed as `NAME=CONTENT`.
    fn write_tree(objs: &MemoryStore, files: &str) -> Oid {
        let entries = files.split_whitespace().map(|file| {
            let (name, content) = file.split_once('=').unwrap();
            let blob = id_of(ObjectKind::Blob, content.as_bytes());
            TreeEntry::new(git_tree::FILE, name, blob)
        });
        let directory = git_tree::put(objs, entries.collect()).unwrap();
        git_tree::put(objs, vec![TreeEntry::new(git_tree::TREE, "d", directory)]).unwrap()
    }

    /// Returns the position of the chosen candidate.
    fn choose(rewritten: &str, candidates: &[&str]) -> Option<usize> {
        let objs = MemoryStore::default();
        let purged = ["secret", "secret2"].map(|text| id_of(ObjectKind::Blob, text.as_bytes()));
        let candidates = candidates
            .iter()
            .zip(1u8..)
            .map(|(files, number)| OriginalCandidate {
                tree: write_tree(&objs, files),
                record: Oid::from([number; 20]),
            });
        let candidates = Vec::from_iter(candidates);
        let rewritten = write_tree(&objs, rewritten);
        let record = find_original(&objs, rewritten, &candidates, &purged.into()).unwrap()?;
        candidates
            .iter()
            .position(|candidate| candidate.record == record)
    }

    #[test]
    fn purged_files_do_not_count_against_the_original() {
        assert_eq!(choose("a=1", &["a=1 p=secret", "a=2"]), Some(0));
        assert_eq!(choose("a=1", &["a=2", "a=1 p=secret q=secret2"]), Some(1));
        assert_eq!(choose("a=1", &["a=1 p=secret", "p=secret"]), Some(0));
        assert_eq!(choose("a=1", &["a=1 b=1", "a=1 p=secret"]), Some(1));
    }

    #[test]
    fn changes_of_the_export_do_not_hide_the_original() {
        assert_eq!(choose("a=1", &["a=2", "a=1 ignored=1"]), Some(1));
        assert_eq!(choose("a=1 generated=1", &["a=2", "a=1"]), Some(1));
    }

    #[test]
    fn candidates_that_differ_only_in_purged_files_are_interchangeable() {
        assert_eq!(choose("a=1", &["a=1 p=secret", "a=1 p=secret2"]), Some(0));
        assert_eq!(choose("a=1", &["a=1", "a=2", "a=1"]), Some(0));
    }

    #[test]
    fn a_merge_may_differ_only_in_purged_files_and_by_the_export() {
        let objs = MemoryStore::default();
        let purged = HashSet::from([id_of(ObjectKind::Blob, b"secret")]);
        let rewritten = write_tree(&objs, "a=1 .gitattributes=lfs");
        let hides_logs: ExportCheck = |_, _, files| {
            Ok(files
                .iter()
                .all(|(path, blob)| path == b"d/log" && blob.is_none()))
        };
        let is_exact = |files| {
            let tree = write_tree(&objs, files);
            let candidates = vec![OriginalCandidate { tree, record: tree }];
            !select_exact(&objs, rewritten, candidates, &purged, hides_logs)
                .unwrap()
                .is_empty()
        };
        let candidates = ["a=1", "a=1 p=secret", "a=1 log=1", "a=2", "a=1 b=1"];
        assert_eq!(candidates.map(is_exact), [true, true, true, false, false]);
    }

    #[test]
    fn equally_close_candidates_with_different_files_give_no_answer() {
        assert_eq!(choose("a=1", &["a=1 ignored=1", "a=1 ignored=2"]), None);
        assert_eq!(choose("a=converted", &["a=1", "a=2"]), None);
    }
}
