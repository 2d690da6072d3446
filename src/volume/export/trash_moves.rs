//! Recognizes trashes, and finds the content that a commit moves into or out of one.
//!
//! Pure, and visits changed directories only. Exported ids depend on the result.

use std::collections::HashSet;

use cellfs_base::id::Oid;
use cellfs_model::merge::trash::{INFO_SUFFIX, is_trash};
use cellfs_model::record::RecordResult;
use cellfs_storage::git::objects::ObjectStore;

use super::listing::{self, TreeListing};

/// The directories in which desktops and editors keep deleted files, besides those of the freedesktop.org specification.
const OTHER_NAMES: [&[u8]; 5] = [
    b".Trash",
    b".Trashes",
    b".trash",
    b"$RECYCLE.BIN",
    b".stversions",
];
/// The name of a user's own trash, which lies wherever `XDG_DATA_HOME` says.
const HOME_TRASH: &[u8] = b"Trash";

/// What such a trash has besides its information files, also while it is emptied and afterwards.
const HOME_TRASH_PARTS: [&[u8]; 3] = [b"files", b"expunged", b"directorysizes"];

/// Returns whether the name of a directory and that of its parent make it a trash.
pub(super) fn is_trash_name(name: &[u8], parent: &[u8]) -> bool {
    is_trash(name, parent) || OTHER_NAMES.contains(&name)
}

/// Returns whether the entries of a directory make it a user's own trash.
pub(super) fn has_trash_layout(
    objects: &dyn ObjectStore,
    name: &[u8],
    entries: &TreeListing,
) -> RecordResult<bool> {
    if name != HOME_TRASH {
        return Ok(false);
    }
    let notes = listing::read(objects, listing::subtree(entries, b"info"))?;
    let has_part = HOME_TRASH_PARTS
        .iter()
        .any(|part| entries.contains_key(*part));
    Ok(has_part || notes.keys().any(|note| note.ends_with(INFO_SUFFIX)))
}

/// Returns the blobs that `tree` has in a trash, and that `other` does not have at the same path.
pub(super) fn diff_trashes(
    objects: &dyn ObjectStore,
    tree: Oid,
    other: Oid,
) -> RecordResult<HashSet<Oid>> {
    let mut blobs = HashSet::new();
    let mut stack = vec![(tree, Some(other), Vec::new(), false)];
    while let Some((tree, other, own_name, is_below_trash)) = stack.pop() {
        let other = listing::read(objects, other)?;
        let entries = listing::read(objects, Some(tree))?;
        let is_in_trash = is_below_trash || has_trash_layout(objects, &own_name, &entries)?;
        for (name, entry) in entries {
            if other.get(&name) == Some(&entry) {
                continue;
            }
            if entry.is_tree() {
                let is_inside = is_in_trash || is_trash_name(&name, &own_name);
                stack.push((entry.id, listing::subtree(&other, &name), name, is_inside));
            } else if is_in_trash {
                blobs.insert(entry.id);
            }
        }
    }
    Ok(blobs)
}
