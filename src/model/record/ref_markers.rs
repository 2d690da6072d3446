//! Facts about the default branch, replicated as internal refs among a volume's other refs.
//!
//! Invariant: every marker has a fixed name and points to a commit. A node that does not know a
//! marker therefore merges and forwards the marker like a branch. Git clients never see markers.

use std::collections::HashSet;

use cellfs_base::id::Oid;
use cellfs_base::ref_name::{self, BRANCHES};
use cellfs_storage::git::objects::ObjectStore;

use crate::record::change::RecordChange;
use crate::record::commit_graph::CommitGraph;
use crate::record::git_commit;
use crate::record::git_commit::GitCommit;
use crate::record::refs::{RefValue, VolumeRefs};
use crate::record::{RecordResult, git_tree};

/// The default branch of a volume that has no [`DEFAULT`] marker.
pub const MAIN: &str = "refs/heads/main";
/// A note with the full name of the default branch. The note's parent is the branch's first value.
pub const DEFAULT: &str = "refs/cellfs/default";
/// The commit last pushed to the default branch.
pub const PUSHED: &str = "refs/cellfs/pushed";
/// The records of [`PUSHED`] alone, if the push was merged with folder writes.
pub const PUSHED_STATE: &str = "refs/cellfs/pushed-state";
/// A note that lists commits which forced pushes took off the default branch, newest first.
pub const REPLACED: &str = "refs/cellfs/replaced";
/// A note of the entries that did not follow a renamed directory; see [`crate::merge::left_behind`].
pub const LEFT_BEHIND: &str = "refs/cellfs/left-behind";
/// A note of the stores that two sides have changed; see `cellfs_programs::stores::note`.
pub const UNSETTLED_STORES: &str = "refs/cellfs/unsettled-stores";
/// Notes that say where the history is cut; see [`crate::record::removal`].
pub const CUT: &str = "refs/cellfs/cut";
/// One note for each purge; see [`crate::record::removal`].
pub const PURGES: &str = "refs/cellfs/purges";
/// Notes of the versions that purges did not list; see [`crate::record::removal::findings`].
pub const PURGE_FINDINGS: &str = "refs/cellfs/purge-findings";

/// Commits of earlier forced pushes that the [`REPLACED`] note keeps.
const EARLIER_REPLACED_MAX: usize = 1024;

/// One node's choice of the default branch.
#[derive(Debug)]
pub struct DefaultChoice {
    /// The full name of the branch.
    pub name: String,
    /// The value of the branch when the node chose the branch.
    pub value: Option<RefValue>,
}

/// Stores a text as the message of a commit without files.
///
/// # Errors
/// If the store fails.
pub fn put_note(objs: &dyn ObjectStore, text: &str, parent: Option<Oid>) -> RecordResult<Oid> {
    // The parent's time keeps the walk that finds missing objects for a peer short.
    let below = parent.map(|id| git_commit::read(objs, &id)).transpose()?;
    let seconds = below.map_or(0, |commit| commit.seconds());
    let tree = git_tree::put(objs, Vec::new())?;
    GitCommit::by_cellfs(tree, Vec::from_iter(parent), seconds, text.as_bytes()).put(objs)
}

impl VolumeRefs {
    /// Returns the concurrent values of a ref, latest first.
    #[must_use]
    pub fn values(&self, name: &str) -> &[RefValue] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns the commits last pushed to the default branch: several after concurrent pushes.
    #[must_use]
    pub fn pushed_commits(&self) -> Vec<Oid> {
        self.values(PUSHED).iter().map(|value| value.to).collect()
    }

    /// Returns the change that replaces all values of a ref.
    #[must_use]
    pub fn replace_all(&self, name: &str, to: Option<Oid>) -> RecordChange {
        let base = self.values(name).iter().map(|v| v.stamp.dot()).collect();
        RecordChange::Ref {
            name: name.to_owned(),
            base,
            to,
        }
    }

    /// Lists the concurrent choices of the default branch, earliest first.
    ///
    /// # Errors
    /// If a note cannot be read.
    pub fn default_choices(&self, objs: &dyn ObjectStore) -> RecordResult<Vec<DefaultChoice>> {
        let mut choices = Vec::new();
        for marker in self.values(DEFAULT).iter().rev() {
            let note = git_commit::read(objs, &marker.to)?;
            let name = String::from_utf8_lossy(&note.message).into_owned();
            if name.starts_with(BRANCHES) && ref_name::check(&name).is_ok() {
                let first_value = note.parents.first().copied();
                let value = first_value.map(|to| RefValue { to, ..*marker });
                choices.push(DefaultChoice { name, value });
            }
        }
        Ok(choices)
    }

    /// Returns the full name of the default branch.
    ///
    /// The earliest choice wins, so a push to a node that has not yet received the volume does not
    /// rename the branch.
    ///
    /// # Errors
    /// If a note cannot be read.
    pub fn default_branch(&self, objs: &dyn ObjectStore) -> RecordResult<String> {
        let earliest = self.default_choices(objs)?.into_iter().next();
        Ok(earliest.map_or_else(|| MAIN.to_owned(), |choice| choice.name))
    }

    /// Lists the commits in the [`REPLACED`] notes.
    ///
    /// # Errors
    /// If a note cannot be read.
    pub fn replaced_commits(&self, objs: &dyn ObjectStore) -> RecordResult<Vec<Oid>> {
        let mut ids = Vec::new();
        for marker in self.values(REPLACED) {
            let text = git_commit::read(objs, &marker.to)?.message;
            let lines = text.split(|b| *b == b'\n');
            ids.extend(lines.filter_map(|hex| Oid::from_hex(hex).ok()));
        }
        Ok(ids)
    }
}

/// Writes the [`REPLACED`] note for a forced push of `new` over the content commit `old`.
///
/// # Errors
/// If the history cannot be read.
pub fn note_replaced(
    graph: CommitGraph<'_>,
    refs: &VolumeRefs,
    old: Option<Oid>,
    new: Oid,
) -> RecordResult<Oid> {
    let dropped = graph.range(old.as_slice(), &[new])?;
    let all: HashSet<&Oid> = dropped.iter().collect();
    let tips = refs.pushed_commits();
    let mut ids = Vec::new();
    for id in &dropped {
        // Every dropped commit reaches one of the oldest dropped commits.
        if tips.contains(id) || !graph.node(*id)?.parents.iter().any(|p| all.contains(p)) {
            ids.push(*id);
        }
    }

    let mut listed: HashSet<Oid> = ids.iter().copied().collect();
    let earlier = refs.replaced_commits(graph.objs)?.into_iter();
    let unlisted = earlier.filter(|id| listed.insert(*id));
    ids.extend(unlisted.take(EARLIER_REPLACED_MAX));
    let lines: Vec<String> = ids.iter().map(Oid::to_string).collect();
    put_note(graph.objs, &lines.join("\n"), Some(new))
}
