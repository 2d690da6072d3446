//! Lets the tracked files of a working tree follow the `HEAD` that stays.
//!
//! Invariant: a plan replaces only content that git can give back, or that the other side has.
//! Untracked files and uncommitted edits merge like any other file. Threads: any.

use std::collections::BTreeSet;

use cellfs_base::path::{join_paths, split_last_name};
use cellfs_model::merge::visible::VisibleEntry;
use cellfs_model::record::RecordResult;
use cellfs_model::record::git_tree::{EXECUTABLE, GITLINK};
use cellfs_model::record::model::FileKind;

use super::directory::{StateDirectory, if_here};
use super::filters::{self, CHECKOUT_FILTERS, CheckedOutFile};
use super::index::{GitIndex, GitIndexEntry};
use super::patch::TreePatch;
use super::sides::{
    PathVersions, RepositorySide, RepositorySides, WorkingTreeSides, content_of, for_both,
};
use super::staged::StagedChanges;

const NANOSECONDS: i64 = 1_000_000_000;

/// What the merge of a checkout has decided.
pub(super) struct CheckoutOutcome<'a> {
    pub(super) winner: RepositorySide,
    pub(super) base_index: Option<&'a GitIndex>,
    /// An index is `None` if it cannot be read.
    pub(super) indexes: [Option<&'a GitIndex>; 2],
    pub(super) are_commits_equal: bool,
    pub(super) has_loser_moved: bool,
    /// When a side last moved, in nanoseconds since 1970.
    pub(super) moved_at: i64,
    pub(super) loser_staged: &'a StagedChanges,
    /// What the winner has left staged, and the loser has committed, stashed or taken back.
    pub(super) winner_outdated: &'a StagedChanges,
    pub(super) is_base_derived: bool,
}

impl CheckoutOutcome<'_> {
    /// Returns whether a side is known to have at a path exactly what its index would give it.
    fn matches_index(
        &self,
        repo: &RepositorySides<'_>,
        tree: &WorkingTreeSides<'_>,
        side: RepositorySide,
        path: &[u8],
    ) -> RecordResult<bool> {
        self.is_file_of_index(repo, side, path, tree.sides[side].file(path)?)
    }

    /// Returns whether a side's index would give exactly `file` at a path.
    fn is_file_of_index(
        &self,
        repo: &RepositorySides<'_>,
        side: RepositorySide,
        path: &[u8],
        file: Option<VisibleEntry>,
    ) -> RecordResult<bool> {
        let Some(index) = self.indexes[side] else {
            return Ok(false);
        };
        let entries = index.paths.get(path).map(Vec::as_slice);
        let (staged, file) = match (entries, file) {
            (None, file) => return Ok(file.is_none()),
            (Some([staged]), None) => return Ok(staged.object.skips_working_tree()),
            (Some([staged]), Some(file)) => (staged, file),
            _ => return Ok(false),
        };

        let object = &staged.object;
        let is_executable = file.kind != FileKind::Symlink && file.mode & 0o100 != 0;
        let has_mode =
            is_executable == (object.mode == EXECUTABLE) || !repo.formats[side].has_file_modes;
        if object.stage() != 0 || object.is_intent_to_add() || !has_mode {
            return Ok(false);
        }
        Ok(filters::find_filter(&repo.sides[side], &file, staged)?.is_some())
    }

    /// Returns a time for content that replaces a file, so that programs notice the change.
    fn time_after(&self, mtime: i64) -> i64 {
        let seconds = mtime.max(self.moved_at) / NANOSECONDS;
        seconds.saturating_add(1).saturating_mul(NANOSECONDS)
    }

    /// Returns whether some index has a file at the path.
    fn is_tracked(&self, path: &[u8]) -> bool {
        let indexes = self.indexes.iter().chain([&self.base_index]).flatten();
        let mut entries = indexes.filter_map(|index| index.paths.get(path)).flatten();
        entries.any(|entry| entry.object.mode != GITLINK)
    }

    /// Returns whether the loser's file only shows the commit that the loser was on.
    fn is_replaceable(
        &self,
        repo: &RepositorySides<'_>,
        tree: &WorkingTreeSides<'_>,
        path: &[u8],
    ) -> RecordResult<bool> {
        let loser = self.winner.other();
        let Some(index) = self.indexes[loser] else {
            return Ok(false);
        };
        // On one commit, only a staged removal or rename can meet a file that git has written again.
        let is_in = |index: &GitIndex| index.paths.contains_key(path);
        let is_in_one = self.indexes[self.winner].is_some_and(|won| is_in(won) != is_in(index));
        if self.are_commits_equal && !is_in_one {
            return Ok(false);
        }
        if self.loser_staged.contains_key(path) {
            return Ok(false);
        }
        if !self.matches_index(repo, tree, loser, path)? {
            return self.is_commit_in_copy(repo, tree, path);
        }
        if self.has_loser_moved {
            return Ok(true);
        }

        // The loser may have undone an edit. That counts unless the winner has committed the edit.
        self.matches_index(repo, tree, self.winner, path)
    }

    /// Returns whether the loser shows an earlier edit of the winner, which has turned the file of the loser's commit
    /// into a conflict copy. The join would merge that copy into the winner's next version, as if it were an edit.
    fn is_commit_in_copy(
        &self,
        repo: &RepositorySides<'_>,
        tree: &WorkingTreeSides<'_>,
        path: &[u8],
    ) -> RecordResult<bool> {
        let loser = self.winner.other();
        if PathVersions::read(&tree.base, &tree.sides, path)?.is_changed_by(loser) {
            return Ok(false);
        }
        for copy in tree.sides[loser].list_copies(path)? {
            if self.is_file_of_index(repo, loser, path, Some(copy))? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Plans the tracked files of a checkout.
pub(super) fn follow(
    repo: &RepositorySides<'_>,
    checkout: &[u8],
    outcome: &CheckoutOutcome<'_>,
    patch: &mut TreePatch,
) -> RecordResult<()> {
    let Some(tree) = repo.working_tree(checkout)? else {
        return Ok(());
    };
    let moved = BTreeSet::from_iter(tree.moves.iter().flatten().flatten());
    let mut replaceable = BTreeSet::new();
    for path in tree.changed.iter().filter(|path| outcome.is_tracked(path)) {
        if outcome.is_replaceable(repo, &tree, path)? {
            replaceable.insert(path.as_slice());
        } else if outcome.is_base_derived && !moved.contains(path) {
            // Each side has written the same repair as a version of its own. Only a change of the
            // content since then is an edit.
            let mut versions = PathVersions::read(&tree.base, &tree.sides, path)?;
            if let Some(side) = versions.merge() {
                patch.set_entry(join_paths(&tree.path, path), versions.sides[side].take());
            }
        }
    }

    keep_moves_whole(&tree, outcome.winner, &mut replaceable);
    for path in replaceable {
        check_out(&tree, path, outcome.winner, patch)?;
    }
    undo_committed_edits(repo, &tree, outcome, patch)?;
    undo_outdated_changes(repo, &tree, outcome, patch)
}

/// Takes the changes out of the working tree that have left the winner's index, unless a side has
/// edited the file further.
fn undo_outdated_changes(
    repo: &RepositorySides<'_>,
    tree: &WorkingTreeSides<'_>,
    outcome: &CheckoutOutcome<'_>,
    patch: &mut TreePatch,
) -> RecordResult<()> {
    let winner = outcome.winner;
    let loser = winner.other();
    let (Some(won), Some(lost)) = (outcome.indexes[winner], outcome.indexes[loser]) else {
        return Ok(());
    };
    for (path, committed) in outcome.winner_outdated {
        if !outcome.matches_index(repo, tree, winner, path)?
            || !outcome.matches_index(repo, tree, loser, path)?
        {
            continue;
        }
        if lost.objects_at(path) == *committed {
            check_out(tree, path, loser, patch)?;
            continue;
        }

        let Some(file) = tree.sides[winner].file(path)? else {
            continue;
        };
        let Some(object) = committed.first() else {
            remove_file(tree, path, patch);
            continue;
        };
        // The committed content passes the filter that the staged content has passed.
        let git_dir = &repo.sides[winner];
        if let Some(staged) = won.paths.get(path).and_then(|entries| entries.first())
            && let Some(filter) = filters::find_filter(git_dir, &file, staged)?
            && let Some(old) = CheckedOutFile::read(git_dir, &repo.objects[winner], object, filter)?
        {
            let mtime = outcome.time_after(file.mtime);
            old.write(join_paths(&tree.path, path), mtime, patch);
        }
    }
    Ok(())
}

/// Takes the edits out of the working tree that both sides show and that the loser has committed.
/// An edit reaches other nodes before its commit does, and would otherwise look uncommitted.
fn undo_committed_edits(
    repo: &RepositorySides<'_>,
    tree: &WorkingTreeSides<'_>,
    outcome: &CheckoutOutcome<'_>,
    patch: &mut TreePatch,
) -> RecordResult<()> {
    let winner = outcome.winner;
    let loser = winner.other();
    let indexes = (
        outcome.base_index,
        outcome.indexes[winner],
        outcome.indexes[loser],
    );
    let (Some(base), Some(won), Some(lost)) = indexes else {
        return Ok(());
    };
    if outcome.are_commits_equal || !outcome.has_loser_moved {
        return Ok(());
    }

    for path in base.differences(lost) {
        let is_committed_by_loser_alone = !tree.changed.contains(path)
            && !outcome.loser_staged.contains_key(path)
            && won.objects_at(path) == base.objects_at(path)
            && outcome.matches_index(repo, tree, loser, path)?;
        if !is_committed_by_loser_alone {
            continue;
        }

        let full_path = join_paths(&tree.path, path);
        let file = tree.merged.file(path)?;
        match won.paths.get(path).map(Vec::as_slice) {
            None if file.is_some() => remove_file(tree, path, patch),
            Some([staged]) if staged.object.skips_working_tree() => {}
            Some([staged]) if file.is_some() || tree.merged.entry(path)?.is_none() => {
                if let Some(old) = read_staged(repo, winner, staged)? {
                    let mtime = outcome.time_after(file.map_or(0, |file| file.mtime));
                    old.write(full_path, mtime, patch);
                }
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns the file of an entry in a side's index. The length in the entry selects the filter.
fn read_staged(
    repo: &RepositorySides<'_>,
    side: RepositorySide,
    staged: &GitIndexEntry,
) -> RecordResult<Option<CheckedOutFile>> {
    for filter in CHECKOUT_FILTERS {
        let git_dir = &repo.sides[side];
        let file = CheckedOutFile::read(git_dir, &repo.objects[side], &staged.object, filter)?;
        if file.as_ref().is_some_and(|file| staged.has_len(file.len)) {
            return Ok(file);
        }
    }
    Ok(None)
}

/// Removes a file, and the directories that this empties.
fn remove_file(tree: &WorkingTreeSides<'_>, path: &[u8], patch: &mut TreePatch) {
    let mut next = path;
    while !next.is_empty() {
        patch.set_entry(join_paths(&tree.path, next), None);
        next = split_last_name(next).0;
    }
}

/// The join lets the winner's edit follow the loser's move. The new path may therefore only be
/// replaced if the old path gets the winner's file back, and the other way round.
fn keep_moves_whole(
    tree: &WorkingTreeSides<'_>,
    winner: RepositorySide,
    replaceable: &mut BTreeSet<&[u8]>,
) {
    let mut has_shrunk = true;
    while has_shrunk {
        has_shrunk = false;
        for paths in &tree.moves {
            let Some(loser_path) = paths[winner.other()].as_deref() else {
                continue;
            };
            let winner_path = paths[winner].as_deref();
            let is_whole = replaceable.contains(loser_path)
                && winner_path.is_some_and(|path| replaceable.contains(path));
            if !is_whole {
                has_shrunk |= replaceable.remove(loser_path);
                has_shrunk |= winner_path.is_some_and(|path| replaceable.remove(path));
            }
        }
    }
}

/// Gives a path one side's file. Directories that the side lacks go if that empties them.
fn check_out(
    tree: &WorkingTreeSides<'_>,
    path: &[u8],
    side: RepositorySide,
    patch: &mut TreePatch,
) -> RecordResult<()> {
    patch.check_out(join_paths(&tree.path, path), tree.sides[side].entry(path)?);
    let mut dir = split_last_name(path).0;
    while !dir.is_empty() && tree.sides[side].entry(dir)?.is_none() {
        if tree.merged.file(dir)?.is_none() {
            patch.set_entry(join_paths(&tree.path, dir), None);
        }
        dir = split_last_name(dir).0;
    }
    Ok(())
}

/// Gives the tracked files the content that they have on one side. The caller knows that the other
/// side has no edits of its own.
///
/// Without a `side`, a file that differs stays as it was joined. Only one side had the content to
/// prove that it can be replaced, and the join has that side's change.
pub(super) fn take_all(
    repo: &RepositorySides<'_>,
    checkout: &[u8],
    side: Option<RepositorySide>,
    patch: &mut TreePatch,
) -> RecordResult<()> {
    let Some(tree) = repo.working_tree(checkout)? else {
        return Ok(());
    };
    let mut indexes = Vec::new();
    for dir in &repo.sides {
        indexes.extend(read_index(dir, checkout)?);
    }
    for path in &tree.changed {
        if !indexes.iter().any(|index| index.paths.contains_key(path)) {
            continue;
        }
        let [first, second] = for_both(|side| tree.sides[side].entry(path))?;
        if side.is_some() || content_of(first.as_ref()) == content_of(second.as_ref()) {
            check_out(&tree, path, side.unwrap_or(RepositorySide::First), patch)?;
        }
    }
    Ok(())
}

/// Brings back the tracked files of the side `keeper` that the other side has removed.
pub(super) fn restore_tracked(
    repo: &RepositorySides<'_>,
    checkout: &[u8],
    keeper: RepositorySide,
    patch: &mut TreePatch,
) -> RecordResult<()> {
    let Some(tree) = repo.working_tree(checkout)? else {
        return Ok(());
    };
    let index = read_index(&repo.sides[keeper], checkout)?;
    let moved = BTreeSet::from_iter(tree.moves.iter().filter_map(|paths| paths[keeper].as_ref()));
    for path in tree.changed.iter().filter(|path| !moved.contains(path)) {
        let is_tracked = index
            .as_ref()
            .is_none_or(|index| index.paths.contains_key(path));
        if (is_tracked || path == b".git") && tree.merged.entry(path)?.is_none() {
            patch.set_entry(join_paths(&tree.path, path), tree.sides[keeper].file(path)?);
        }
    }
    Ok(())
}

fn read_index(git_dir: &StateDirectory<'_>, checkout: &[u8]) -> RecordResult<Option<GitIndex>> {
    Ok(if_here(GitIndex::read(&git_dir.subdirectory(checkout)?))?.flatten())
}
