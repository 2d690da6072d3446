//! Tells whether one commit of a git client takes a file or directory away from its path, and not merely edits it.
//!
//! git stores no moves, so `git mv f g` with a new `f` looks like an edit and a copy. In doubt the path counts as vacated,
//! because the answer ends a link. All paths are those of git trees. Pure, except for reading objects. Threads: any.

use std::collections::{BTreeMap, HashSet};

use cellfs_base::id::Oid;
use cellfs_base::path::components;
use cellfs_storage::git::objects::ObjectStore;

use crate::merge::git_import::renames::{self, RenameCandidate};
use crate::record::RecordResult;
use crate::record::git_tree::{self, GITLINK, TREE, join_path};
use crate::record::tree_difference::walk_difference;

type BlobsByPath = BTreeMap<Vec<u8>, Oid>;

/// Returns whether what `old` has at a path is deleted or moved away in `new`, or replaced by something that has moved there.
///
/// # Errors
/// Fails if an object cannot be read.
pub fn is_vacated(objs: &dyn ObjectStore, [old, new]: [Oid; 2], path: &[u8]) -> RecordResult<bool> {
    let Some((mode, before)) = git_tree::find_path(objs, old, components(path))? else {
        return Ok(false);
    };
    let Some((_, after)) = git_tree::find_path(objs, new, components(path))? else {
        return Ok(true);
    };
    if before == after {
        return Ok(false);
    }

    let removed = list_changed_files(objs, b"", old, Some(new))?;
    if mode == TREE {
        let files = list_changed_files(objs, path, before, None)?;
        if files.keys().any(|file| !removed.contains_key(file)) {
            return Ok(false);
        }
    }
    let added = list_changed_files(objs, b"", new, Some(old))?;
    // With the commit reversed, what has moved to the path moves away from it.
    Ok(
        has_moved_out(objs, path, &removed, &added)?
            || has_moved_out(objs, path, &added, &removed)?,
    )
}

/// Lists the files of `tree` that `other` lacks or has with other content. An empty file says nothing about a move.
fn list_changed_files(
    objs: &dyn ObjectStore,
    top: &[u8],
    tree: Oid,
    other: Option<Oid>,
) -> RecordResult<BlobsByPath> {
    let mut files = BlobsByPath::new();
    for entry in walk_difference(objs, [other, Some(tree)], |[_, own]| own.is_some()) {
        let entry = entry?;
        if let [other, Some(own)] = entry.files
            && other.is_none_or(|other| other.id != own.id)
            && own.mode != GITLINK
            && !own.id.is_empty_blob()
        {
            files.insert(join_path(top, &entry.path), own.id);
        }
    }
    Ok(files)
}

/// Separates the files at or below a path from the others.
fn split_at_path<'a>(
    files: &'a BlobsByPath,
    top: &[u8],
) -> (Vec<RenameCandidate<'a>>, Vec<RenameCandidate<'a>>) {
    let files = files.iter();
    files
        .map(|(path, blob)| RenameCandidate { path, blob: *blob })
        .partition(|file| {
            let rest = file.path.strip_prefix(top);
            rest.is_some_and(|rest| matches!(rest.first(), None | Some(b'/')))
        })
}

/// Returns whether a file at or below a path has gone to a place outside it, and no file goes on inside.
fn has_moved_out(
    objs: &dyn ObjectStore,
    top: &[u8],
    removed: &BlobsByPath,
    added: &BlobsByPath,
) -> RecordResult<bool> {
    let (mut remaining, _) = split_at_path(removed, top);
    let (inside, outside) = split_at_path(added, top);
    let read = |blob: &Oid| renames::read_blob_or_nothing(objs, blob);
    let count = remaining.len();

    // Equal content counts first, because the next file of the name may be made from the same template.
    let blobs_outside = HashSet::<Oid>::from_iter(outside.iter().map(|file| file.blob));
    remaining.retain(|file| !blobs_outside.contains(&file.blob));
    let blobs_inside = HashSet::<Oid>::from_iter(inside.iter().map(|file| file.blob));
    if remaining
        .iter()
        .any(|file| blobs_inside.contains(&file.blob))
        || !renames::find_renames(&remaining, &inside, &read)?.is_empty()
    {
        return Ok(false);
    }

    let similar = renames::find_renames(&remaining, &outside, &read)?;
    let moved = HashSet::<usize>::from_iter(similar.into_iter().map(|(from, _)| from));
    let mut files = remaining.iter().enumerate();
    let is_rewritten =
        files.any(|(index, file)| !moved.contains(&index) && added.contains_key(file.path));
    Ok(!is_rewritten && (remaining.len() < count || !moved.is_empty()))
}

#[cfg(test)]
mod tests {
    use cellfs_storage::git::objects::MemoryStore;

    use super::*;
    use crate::merge::tests::put_tree;

    #[test]
    fn a_move_vacates_a_path_and_an_edit_does_not() {
        let objs = MemoryStore::default();
        // Each letter of a content is a line.
        let tree = |files: &str| {
            let files = Vec::from_iter(files.split(' ').map(|file| {
                let (path, letters) = file.split_once('=').unwrap();
                let lines = letters.chars().map(|letter| format!("{letter}\n"));
                format!("{path}={}", String::from_iter(lines))
            }));
            put_tree(&objs, &Vec::from_iter(files.iter().map(String::as_str)))
        };
        for (old, new, expected) in [
            ("t=abcd", "t=abcd g=abcd", false),
            ("t=abcd", "t=wxyz", false),
            ("t=abcd", "t=abce g=abcf", false),
            ("t=abcd g=wxyz", "t=wxyz g=wxyz", false),
            ("t=", "t=abcd g=", false),
            ("g=abcd", "t=abcd", false),
            ("t=abcd", "g=wxyz", true),
            ("t=abcd", "g=abcd t=wxyz", true),
            ("t=abcd", "t2=abcd t=abce", true),
            ("t=abcd", "g=abce t=wxyz", true),
            ("t=abcd g=abce", "t=abce g=abcd", true),
            ("t=abcd g=wxyz", "t=wxyz", true),
            ("t/f=abcd", "t/g=abcd", false),
            ("t/f=abcd", "t/g=wxyz", false),
            ("t/f=abcd t/g=klmn", "f=abcd t/g=klmn", false),
            ("t/f=abcd t/g=klmn", "f=abcd t/g=wxyz", false),
            ("t/f=abcd t/g=klmn", "f=abcd t/h=klmo", false),
            ("t/f=abcd t/keep=", "e/f=abcd t/f=wxyz t/keep=", true),
            ("t/f=abcd t/g=klmn", "e/f=abce t/h=wxyz", true),
            ("t/f=abcd e/g=wxyz", "t/g=wxyz", true),
        ] {
            let found = is_vacated(&objs, [tree(old), tree(new)], b"t").unwrap();
            assert_eq!(found, expected, "{old} to {new}");
        }
    }
}
