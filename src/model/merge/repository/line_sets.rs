//! Merges the files of a git directory whose lines are a set: `shallow` and the alternates.
//!
//! Invariant: a line goes only if no side's commits depend on it. Threads: any.

use std::collections::BTreeSet;

use bstr::ByteSlice;

use super::directory::RepositoryResult;
use super::layout::ALTERNATES;
use super::object_ids::RepositoryObjectId;
use super::patch::TreePatch;
use super::sides::{BOTH_SIDES, RepositorySide, RepositorySides, for_both};

/// Lists the commits whose parents the repository need not have.
const SHALLOW: &[u8] = b"shallow";

pub(super) fn merge(repo: &RepositorySides<'_>, patch: &mut TreePatch) -> RepositoryResult<()> {
    merge_set(repo, SHALLOW, patch, |side, line, own_lines| {
        has_deepened(repo, side, line, own_lines)
    })?;
    // `git repack -a` copies only the borrowed objects that its own side uses.
    let alternates = [b"objects/", ALTERNATES].concat();
    merge_set(repo, &alternates, patch, |_, _, _| false)
}

/// Gives a file the lines of both sides, if both may use objects. A line that one side lacks
/// goes only if `can_remove` allows it, given that side, the line and the side's remaining lines.
fn merge_set(
    repo: &RepositorySides<'_>,
    path: &[u8],
    patch: &mut TreePatch,
    can_remove: impl Fn(RepositorySide, &[u8], &BTreeSet<&[u8]>) -> bool,
) -> RepositoryResult<()> {
    if !repo.changed.contains(path) || for_both(|side| repo.may_use_any_object(side))? != [true; 2]
    {
        return Ok(());
    }
    let texts = for_both(|side| repo.sides[side].read(path))?;
    let in_side = BOTH_SIDES.map(|side| BTreeSet::from_iter(texts[side].lines()));

    let versions = repo.versions(path)?;
    let later = versions.later_side();
    let mut seen = BTreeSet::new();
    let mut merged = Vec::new();
    for side in [later, later.other()] {
        let others = &in_side[side.other()];
        for line in texts[side].lines().filter(|line| seen.insert(*line)) {
            if others.contains(line) || !can_remove(side.other(), line, others) {
                merged.extend_from_slice(line);
                merged.push(b'\n');
            }
        }
    }

    match &versions.sides[later] {
        Some(entry) if !merged.is_empty() => patch.set_version(repo.full_path(path), merged, entry),
        _ => patch.set_entry(repo.full_path(path), None),
    }
    Ok(())
}

/// Returns whether a side has the history of a commit down to its own `boundary`. `git prune` also
/// removes a line, when nothing on its side reaches the commit.
fn has_deepened(
    repo: &RepositorySides<'_>,
    side: RepositorySide,
    line: &[u8],
    boundary: &BTreeSet<&[u8]>,
) -> bool {
    // The side's new pack may not have arrived, but the other side has the commit in an old one.
    let id = RepositoryObjectId::from_hex(line);
    let commit = id.and_then(|id| repo.objects.iter().find_map(|objects| objects.commit(id)));
    let is_boundary = |id: RepositoryObjectId| boundary.contains(id.to_hex().as_slice());
    commit.is_some_and(|commit| !repo.objects[side].lacks_history(commit.parents, is_boundary))
}
