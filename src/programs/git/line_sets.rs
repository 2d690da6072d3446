//! Merges the files of a git directory whose lines are a set: `shallow` and the alternates.
//!
//! Invariant: a line goes only if no side's commits depend on it. Threads: any.

use std::collections::BTreeSet;

use bstr::ByteSlice;
use cellfs_base::path::components;
use cellfs_model::record::RecordResult;

use super::directory::{RepositoryResult, StateDirectory};
use super::layout::{ALTERNATES, RepositoryLayout, resolve_alternate};
use super::object_ids::RepositoryObjectId;
use super::patch::TreePatch;
use super::sides::{BOTH_SIDES, RepositorySide, RepositorySides, for_both};

/// Lists the commits whose parents the repository need not have.
const SHALLOW: &[u8] = b"shallow";

pub(super) fn merge(repo: &RepositorySides<'_>, patch: &mut TreePatch) -> RepositoryResult<()> {
    merge_set(repo, SHALLOW, patch, |side, line, others| {
        Ok((!has_deepened(repo, side.other(), line, others)).then(|| line.to_vec()))
    })?;
    // `git repack -a` copies only the borrowed objects that its own side uses.
    let alternates = [b"objects/", ALTERNATES].concat();
    merge_set(repo, &alternates, patch, |side, line, others| {
        follow_lender(repo, side, line, others)
    })
}

/// Gives a file the lines of both sides, if both may use objects. `judge` decides what becomes of a
/// line that only one side has, given that side, the line and the other side's lines.
fn merge_set(
    repo: &RepositorySides<'_>,
    path: &[u8],
    patch: &mut TreePatch,
    judge: impl Fn(RepositorySide, &[u8], &BTreeSet<&[u8]>) -> RecordResult<Option<Vec<u8>>>,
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
            let kept = if others.contains(line) {
                Some(line.to_vec())
            } else {
                judge(side, line, others)?
            };
            if let Some(line) = kept {
                merged.extend(line);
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

/// Returns a side's line of the alternates as it must be after the other side's moves. Returns `None` if the line leads
/// nowhere now, and one of `others` leads to its directory.
fn follow_lender(
    repo: &RepositorySides<'_>,
    side: RepositorySide,
    line: &[u8],
    others: &BTreeSet<&[u8]>,
) -> RecordResult<Option<Vec<u8>>> {
    let resolve = |git_dir: &StateDirectory<'_>, line: &[u8]| {
        let mut layout = RepositoryLayout::new(git_dir.volume_root());
        let lenders = resolve_alternate(&mut layout, &git_dir.subdirectory(b"objects")?, line)?;
        RecordResult::Ok(Vec::from_iter(
            lenders.into_iter().flat_map(|lender| lender.dirs),
        ))
    };
    let unchanged = Ok(Some(line.to_vec()));
    let Some(&lender) = resolve(&repo.sides[side], line)?.first() else {
        return unchanged;
    };
    // A removed lender comes back at its old path.
    let Some(target) = RepositoryLayout::new(repo.merged.volume_root()).path_of(lender)? else {
        return unchanged;
    };
    if resolve(&repo.merged, line)?.contains(&lender) {
        return unchanged;
    }

    for other in others {
        if resolve(&repo.merged, other)?.contains(&lender) {
            return Ok(None);
        }
    }
    let depth = components(&repo.full_path(b"objects")).count();
    Ok(Some([b"../".repeat(depth), target].concat()))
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
