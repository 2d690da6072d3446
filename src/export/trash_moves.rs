//! Recognizes trashes, and finds the content that a commit moves into or out of one, or copies from one.
//!
//! Pure, and visits only changed directories and the top of a trash. Exported ids depend on the result.

use std::collections::{HashMap, HashSet};

use cellfs_base::id::Oid;
use cellfs_model::record::{RecordResult, git_tree};
use cellfs_programs::trash::{INFO_SUFFIX, is_trash};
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
/// The directory in which each user can have a trash.
const SHARED_TRASH: &[u8] = b".Trash";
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

/// The items in the trashes that desktops keep at the top of a tree.
#[derive(Default)]
pub(super) struct TrashedItems {
    files: HashSet<Oid>,
    directories: HashMap<Vec<u8>, Vec<Oid>>,
}

impl TrashedItems {
    /// Adds the items of a tree.
    pub(super) fn add(&mut self, objects: &dyn ObjectStore, root: Oid) -> RecordResult<()> {
        let top = listing::read(objects, Some(root))?;
        let shared = listing::read(objects, listing::subtree(&top, SHARED_TRASH))?;
        for (parent, entries) in [(&b""[..], top), (SHARED_TRASH, shared)] {
            for name in entries.keys().filter(|name| is_trash(name, parent)) {
                let trash = listing::read(objects, listing::subtree(&entries, name))?;
                for (name, item) in listing::read(objects, listing::subtree(&trash, b"files"))? {
                    if item.is_tree() {
                        self.directories.entry(name).or_default().push(item.id);
                    } else {
                        self.files.insert(item.id);
                    }
                }
            }
        }
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.files.is_empty() && self.directories.is_empty()
    }

    /// Returns whether a file is a copy of a trashed file, or is part of a copy of a trashed directory that has kept its name.
    pub(super) fn has_original(
        &self,
        objects: &dyn ObjectStore,
        path: &[u8],
        blob: Oid,
    ) -> RecordResult<bool> {
        if blob.is_empty_blob() {
            return Ok(false);
        }
        let mut names = path.split(|byte| *byte == b'/');
        while let Some(name) = names.next() {
            for tree in self.directories.get(name).into_iter().flatten() {
                let original = git_tree::find_path(objects, *tree, names.clone())?;
                if original.is_some_and(|(_, id)| id == blob) {
                    return Ok(true);
                }
            }
        }
        Ok(self.files.contains(&blob))
    }
}
