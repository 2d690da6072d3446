//! Keeps the objects that one side has pruned while the other side worked.
//!
//! Invariant: an object counts as replaced only if the merged repository is known to have it.
//! Threads: any.

use std::collections::BTreeSet;

use cellfs_base::path::split_last_name;
use cellfs_model::record::RecordResult;
use cellfs_storage::git::object_files::PackIndexFile;

use super::directory::if_here;
use super::object_ids::RepositoryObjectId;
use super::objects::RepositoryObjects;
use super::patch::TreePatch;
use super::sides::{BOTH_SIDES, RepositorySide, RepositorySides};

pub(super) const PACKS: &[u8] = b"objects/pack";
pub(super) const MULTI_PACK_INDEX: &[u8] = b"multi-pack-index";

/// Brings back the files that one side removed from `objects`, if the other side may use any of
/// them and the merged repository does not have their objects in another pack.
pub(super) fn keep_needed(repo: &RepositorySides<'_>, patch: &mut TreePatch) -> RecordResult<()> {
    for side in BOTH_SIDES {
        let mut removed = BTreeSet::new();
        for path in repo.changed_below(b"objects") {
            if repo.merged.file(path)?.is_none() && repo.sides[side].file(path)?.is_some() {
                removed.insert(path);
            }
        }
        if removed.is_empty() || !repo.may_use_any_object(side)? {
            continue;
        }

        let merged = RepositoryObjects::new(&repo.merged, repo.objects[side].format)?;
        let mut needed_packs = BTreeSet::new();
        for path in &removed {
            if let Some(hex) = loose_id(path) {
                let id = RepositoryObjectId::from_hex(&hex);
                if !id.is_some_and(|id| merged.stores(id)) {
                    repo.take(path, side, patch)?;
                }
            } else if let Some(stem) = pack_stem(path)
                && (path.ends_with(b".pack") || path.ends_with(b".idx"))
                && !is_pack_replaced(repo, side, stem, &merged)?
            {
                needed_packs.insert(stem);
            }
        }
        for path in removed {
            // A repository may have one bitmap only, and the new pack has it.
            let is_needed = pack_stem(path).is_some_and(|stem| needed_packs.contains(stem));
            if is_needed && !path.ends_with(b".bitmap") {
                repo.take(path, side, patch)?;
            }
        }
    }
    Ok(())
}

/// Returns whether a path of the git directory is a loose object or belongs to a pack.
pub(super) fn is_object_path(path: &[u8]) -> bool {
    loose_id(path).is_some() || pack_stem(path).is_some()
}

/// Returns the id in hex of the loose object at a path of the git directory.
fn loose_id(path: &[u8]) -> Option<Vec<u8>> {
    let (dir, name) = split_last_name(path.strip_prefix(b"objects/")?);
    let id = [dir, name].concat();
    (dir.len() == 2 && id.iter().all(u8::is_ascii_hexdigit)).then_some(id)
}

/// Returns the path of a pack's file without its extension. git takes a pack of any name.
fn pack_stem(path: &[u8]) -> Option<&[u8]> {
    let (dir, name) = split_last_name(path);
    let dot = path.iter().rposition(|byte| *byte == b'.')?;
    let is_temporary = name.starts_with(b".tmp-");
    (dir == PACKS && !is_temporary && !name.starts_with(MULTI_PACK_INDEX)).then_some(&path[..dot])
}

fn is_pack_replaced(
    repo: &RepositorySides<'_>,
    side: RepositorySide,
    stem: &[u8],
    merged: &RepositoryObjects<'_>,
) -> RecordResult<bool> {
    let bytes = if_here(repo.sides[side].read(&[stem, b".idx"].concat()))?.unwrap_or_default();
    let is_stored = |id| RepositoryObjectId::new(id).is_some_and(|id| merged.stores(id));
    let index = PackIndexFile::parse(&bytes, merged.format.id_len());
    Ok(index.is_some_and(|index| index.ids().all(is_stored)))
}
