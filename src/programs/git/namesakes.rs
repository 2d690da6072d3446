//! Separates two linked checkouts that the sides have made under one name for different working trees.
//!
//! Neither checkout keeps the name. A working tree outside the volume cannot be told a new name, and
//! would otherwise commit to the other tree's branch. Threads: any.

use cellfs_base::path::{join_paths, split_last_name};

use super::checkout::{HeadPosition, KeptCheckout};
use super::directory::RepositoryResult;
use super::patch::TreePatch;
use super::ref_merge::RefMerge;
use super::refs::is_ref_storage;
use super::saved_refs::{self, WORKING_TREE_PREFIX};
use super::sides::{BOTH_SIDES, RepositorySide, RepositorySides, for_both};

/// The file of a linked checkout that names its working tree.
const BACK_LINK: &[u8] = b"gitdir";

/// Moves the checkouts at `path` to names of their own if that is needed, and returns those that moved.
pub(super) fn separate(
    refs: &mut RefMerge<'_, '_>,
    path: &[u8],
    patch: &mut TreePatch,
) -> RepositoryResult<Vec<KeptCheckout>> {
    let repo = refs.repo;
    let sides = repo.sides_with_checkout(path)?;
    let must_move = match sides[..] {
        [only] => has_moved_on_other_side(refs, path, only)?,
        [_, _] => !path.is_empty() && are_different(repo, path)?,
        _ => false,
    };
    if !must_move {
        return Ok(Vec::new());
    }

    remove_below(repo, path, patch)?;
    let mut moved = Vec::new();
    for side in sides.iter().copied() {
        let checkout = KeptCheckout {
            path: own_path(repo, path, side)?,
            source: path.to_vec(),
            sides: vec![side],
        };
        copy_files(repo, &checkout, patch)?;
        if !relink(repo, &checkout, patch)? && sides == BOTH_SIDES {
            ask_for_repair(refs, &checkout)?;
        }
        moved.push(checkout);
    }
    Ok(moved)
}

/// Returns a path for a side's checkout that depends only on its name and its working tree.
fn own_path(
    repo: &RepositorySides<'_>,
    path: &[u8],
    side: RepositorySide,
) -> RepositoryResult<Vec<u8>> {
    let back_link = repo.sides[side].read(&join_paths(path, BACK_LINK))?;
    let suffix = blake3::hash(&back_link).to_hex();
    Ok([path, b"-", &suffix.as_bytes()[..8]].concat())
}

fn are_different(repo: &RepositorySides<'_>, path: &[u8]) -> RepositoryResult<bool> {
    let dirs = for_both(|side| repo.sides[side].subdirectory(path))?;
    // `git worktree move` changes the link of a checkout that both sides know.
    if dirs[0].dirs.iter().any(|id| dirs[1].dirs.contains(id)) {
        return Ok(false);
    }
    let links = for_both(|side| dirs[side].read(BACK_LINK))?;
    // The nodes may mount the volume at different paths.
    let trees = for_both(|side| repo.working_tree_path(path, side))?;
    Ok(links[0] != links[1] && (trees[0].is_none() || trees[0] != trees[1]))
}

/// Returns whether `side` has gone on working in a checkout that an earlier repair has moved, and
/// that nobody has used at its new path.
fn has_moved_on_other_side(
    refs: &RefMerge<'_, '_>,
    path: &[u8],
    side: RepositorySide,
) -> RepositoryResult<bool> {
    let repo = refs.repo;
    let new_path = own_path(repo, path, side)?;
    if repo.sides_with_checkout(&new_path)? != [side.other()] {
        return Ok(false);
    }
    let index = repo.sides[side.other()].read(&join_paths(&new_path, b"index"))?;
    Ok(index == repo.base.read(&join_paths(path, b"index"))?)
}

fn remove_below(
    repo: &RepositorySides<'_>,
    dir: &[u8],
    patch: &mut TreePatch,
) -> RepositoryResult<()> {
    for path in repo.merged.subdirectory(dir)?.walk()? {
        patch.set_entry(repo.full_path(&join_paths(dir, &path)), None);
    }
    // Earlier modules may have wished for files that the join lacks.
    for path in repo.changed_below(dir).chain([dir]) {
        patch.set_entry(repo.full_path(path), None);
    }
    Ok(())
}

/// Copies all but the refs, which [`super::ref_storage`] writes.
fn copy_files(
    repo: &RepositorySides<'_>,
    checkout: &KeptCheckout,
    patch: &mut TreePatch,
) -> RepositoryResult<()> {
    remove_below(repo, &checkout.path, patch)?;
    let source = repo.sides[checkout.winner()].subdirectory(&checkout.source)?;
    for path in source.walk()? {
        if !is_ref_storage(&path) {
            let full_path = repo.full_path(&join_paths(&checkout.path, &path));
            patch.set_entry(full_path, source.entry(&path)?);
        }
    }
    Ok(())
}

/// Writes the new name into the working tree's `.git`. Returns `false` if the volume lacks that file.
fn relink(
    repo: &RepositorySides<'_>,
    checkout: &KeptCheckout,
    patch: &mut TreePatch,
) -> RepositoryResult<bool> {
    let side = checkout.winner();
    let Some(tree) = repo.working_tree_path(&checkout.source, side)? else {
        return Ok(false);
    };
    let root = repo.sides[side].volume_root();
    let path = join_paths(&tree, b".git");
    let Some(entry) = root.file(&path)? else {
        return Ok(false);
    };

    let text = root.content_of(&entry)?;
    let parent = split_last_name(text.trim_ascii_end()).0;
    let link = [parent, b"/", split_last_name(&checkout.path).1, b"\n"].concat();
    patch.set_version(path, link, &entry);
    Ok(true)
}

/// Adds a saved ref, for which the list of conflicts advises `git worktree repair`.
fn ask_for_repair(refs: &mut RefMerge<'_, '_>, checkout: &KeptCheckout) -> RepositoryResult<()> {
    let side = checkout.winner();
    let Some(commit) = HeadPosition::read(&refs.sides[side], &checkout.source)?.commit else {
        return Ok(());
    };
    let back_link = join_paths(&checkout.source, BACK_LINK);
    let node = refs.repo.author_of(side, &[&back_link])?;
    let name = split_last_name(&checkout.path).1;
    let what = [WORKING_TREE_PREFIX.as_bytes(), name].concat();
    refs.save(side, saved_refs::name_for_work(&node, &what), &commit)
}
