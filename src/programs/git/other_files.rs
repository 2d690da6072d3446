//! Merges the files of a git directory for which no other module has a rule.
//!
//! A file that only one side changed takes that side's content. The other modules plan afterwards,
//! and replace these choices. Threads: any.

use cellfs_base::path::{split_last_name, strip_directory};

use super::directory::RepositoryResult;
use super::layout::is_lock_name;
use super::patch::TreePatch;
use super::pruned::{MULTI_PACK_INDEX, PACKS, is_object_path};
use super::sides::{BOTH_SIDES, RepositorySides};

/// The git directories of submodules, which are planned separately.
const SUBMODULES: &[u8] = b"modules";
/// A chain of these files is only valid as a whole.
const COMMIT_GRAPHS: &[u8] = b"objects/info/commit-graphs";
pub(super) const SHARED_INDEX_PREFIX: &[u8] = b"sharedindex.";

/// Returns whether git only keeps a note or a cache at this path, so that any version will do.
pub(super) fn is_scratch_file(path: &[u8]) -> bool {
    const NAMES: [&[u8]; 5] = [
        b"AUTO_MERGE",
        b"FETCH_HEAD",
        b"ORIG_HEAD",
        b"gc.log",
        b"packs",
    ];
    let (dir, name) = split_last_name(path);
    if strip_directory(path, b"refs").is_some() || strip_directory(path, b"logs").is_some() {
        return is_lock_name(name);
    }
    NAMES.contains(&name)
        || is_lock_name(name)
        || name.ends_with(b"_EDITMSG")
        || name.starts_with(SHARED_INDEX_PREFIX)
        || dir == b"info" && name == b"refs"
}

pub(super) fn merge(repo: &RepositorySides<'_>, patch: &mut TreePatch) -> RepositoryResult<()> {
    for path in &repo.changed {
        if strip_directory(path, SUBMODULES).is_some() {
            continue;
        }
        let versions = repo.versions(path)?;
        // A derived base can have objects that a side never had, and so did not remove.
        if is_object_path(path) && versions.sides.iter().any(Option::is_none) {
            continue;
        }
        // Two files with the name of one object differ only in their compression.
        let is_any_version_good = is_scratch_file(path)
            || strip_directory(path, b"objects").is_some() && !path.ends_with(b"alternates");
        match versions.merge() {
            Some(side) => repo.take(path, side, patch)?,
            None if is_any_version_good => repo.take(path, versions.later_side(), patch)?,
            None => {}
        }
    }
    keep_one_commit_graph(repo, patch)?;
    remove_outdated_pack_list(repo, patch)
}

fn keep_one_commit_graph(
    repo: &RepositorySides<'_>,
    patch: &mut TreePatch,
) -> RepositoryResult<()> {
    let chain = repo.versions(&[COMMIT_GRAPHS, b"/commit-graph-chain"].concat())?;
    if chain.merge().is_none() {
        repo.take_below(COMMIT_GRAPHS, chain.later_side(), patch)?;
    }
    Ok(())
}

/// Removes the index of several packs if both sides changed packs. It may name a removed pack.
fn remove_outdated_pack_list(
    repo: &RepositorySides<'_>,
    patch: &mut TreePatch,
) -> RepositoryResult<()> {
    let mut has_changed = [false; 2];
    for path in repo.changed_below(PACKS) {
        let versions = repo.versions(path)?;
        for side in BOTH_SIDES {
            has_changed[side] |= versions.is_changed_by(side);
        }
    }
    if has_changed != [true; 2] {
        return Ok(());
    }

    for path in repo.merged.subdirectory(PACKS)?.walk()? {
        if path.starts_with(MULTI_PACK_INDEX) {
            patch.set_entry(repo.full_path(&[PACKS, b"/", &path].concat()), None);
        }
    }
    Ok(())
}
