//! Lists the objects of some packs with their paths, as `git pack-objects` reads them. git compares the objects whose
//! paths end alike.
//!
//! A blob that is the only version at its path gets a name that keeps git from searching for its delta. That search
//! takes most of the time of a repack, and saves almost nothing.
//!
//! Invariant: the work is proportional to these packs. git's own search for the paths walks the whole history, or
//! reads the pack directory again for each object that it is kept from. Threads: any that may block.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use cellfs_base::id::Oid;
use gix_pack::Bundle;
use gix_pack::cache::lru::MemoryCappedHashmap;
use gix_pack::data::entry::Header;

use super::links::parse_tree;
use super::objects::ObjectKind;
use super::repack::list_by_offset;
use super::repair::read_object;

/// git hashes only so many bytes at the end of a path.
const PATH_END_BYTES: usize = 16;
/// The cache for the bases of deltas in one pack.
const CACHED_BYTES_MAX: usize = 16 << 20;

/// The name of a blob without other versions. It is longer than the end of any path.
const ONLY_VERSION_NAME: &str = "only-version-at-its-path";
/// The attributes that git needs for a list. git takes the end of the line for a part of the name.
pub(super) const ATTRIBUTES: &str = "only-version-at-its-path* -delta\n";

/// An entry of a tree that has the object.
struct ParentEntry {
    tree: Oid,
    is_tree: bool,
    name: Box<[u8]>,
}

/// The listed objects. Those that no listed tree has are without a parent.
type Parents = HashMap<Oid, Option<ParentEntry>>;

/// Writes one line for each object of the intact packs, beginning with the newest pack.
pub(super) fn write_object_list(
    indexes: &BTreeSet<PathBuf>,
    out: &mut impl Write,
) -> io::Result<()> {
    let mut indexes = Vec::from_iter(indexes);
    indexes.sort_by_cached_key(|index| fs::metadata(index).and_then(|file| file.modified()).ok());
    indexes.reverse();

    let mut ids = Vec::new();
    let mut parents = Parents::new();
    for index in &indexes {
        for (_, id) in list_by_offset(&open_bundle(index)?.index)? {
            if parents.insert(id, None).is_none() {
                ids.push(id);
            }
        }
    }
    for index in &indexes {
        find_parents(&open_bundle(index)?, &mut parents)?;
    }

    let mut paths = PathNumbers::new(&parents);
    let numbers = Vec::from_iter(ids.iter().map(|id| paths.of_blob(*id)));
    let mut versions = vec![0_u8; paths.count()];
    for number in numbers.iter().flatten() {
        versions[*number] = versions[*number].saturating_add(1);
    }

    for (id, number) in ids.into_iter().zip(numbers) {
        write!(out, "{id} ")?;
        if number.is_some_and(|number| versions[number] == 1) {
            out.write_all(ONLY_VERSION_NAME.as_bytes())?;
        } else {
            out.write_all(&find_path_end(&parents, id))?;
        }
        out.write_all(b"\n")?;
    }
    out.flush()
}

/// Gives each path a number. The trees without a parent have the number 0.
struct PathNumbers<'a> {
    parents: &'a Parents,
    /// The number of each path, by the number of its directory and its last name.
    by_name: HashMap<(usize, &'a [u8]), usize>,
    of_trees: HashMap<Oid, usize>,
}

impl<'a> PathNumbers<'a> {
    fn new(parents: &'a Parents) -> Self {
        Self {
            parents,
            by_name: HashMap::new(),
            of_trees: HashMap::new(),
        }
    }

    fn count(&self) -> usize {
        self.by_name.len() + 1
    }

    fn below(&mut self, directory: usize, name: &'a [u8]) -> usize {
        let next = self.count();
        *self.by_name.entry((directory, name)).or_insert(next)
    }

    /// Returns `None` for any other object, and for a blob that no listed tree has.
    fn of_blob(&mut self, id: Oid) -> Option<usize> {
        let parents = self.parents;
        let blob = parents.get(&id)?.as_ref().filter(|entry| !entry.is_tree)?;

        let mut unnumbered = Vec::new();
        let mut tree = blob.tree;
        while !self.of_trees.contains_key(&tree)
            && let Some(Some(entry)) = parents.get(&tree)
        {
            unnumbered.push((tree, entry));
            tree = entry.tree;
        }
        let mut number = self.of_trees.get(&tree).copied().unwrap_or(0);
        for (tree, entry) in unnumbered.into_iter().rev() {
            number = self.below(number, &entry.name);
            self.of_trees.insert(tree, number);
        }
        Some(self.below(number, &blob.name))
    }
}

fn open_bundle(index: &Path) -> io::Result<Bundle> {
    Bundle::at(index, gix_hash::Kind::Sha1).map_err(io::Error::other)
}

/// Gives a parent to each listed object that a tree of the pack has.
fn find_parents(bundle: &Bundle, parents: &mut Parents) -> io::Result<()> {
    let mut cache = MemoryCappedHashmap::new(CACHED_BYTES_MAX);
    for entry in bundle.index.iter() {
        let entry = entry.map_err(io::Error::other)?;
        let stored = bundle.pack.entry(entry.pack_offset);
        let header = stored.map_err(io::Error::other)?.header;
        if matches!(header, Header::Blob | Header::Commit | Header::Tag) {
            continue;
        }
        let object = read_object(bundle, &entry.oid, &mut cache);
        let Some(tree) = object.filter(|object| object.kind == ObjectKind::Tree) else {
            continue;
        };

        // A path is only a hint, so a malformed tree need not stop the repack.
        for link in parse_tree(&entry.oid, &tree.data).flatten() {
            if let Some(parent @ None) = parents.get_mut(&link.id) {
                *parent = Some(ParentEntry {
                    tree: entry.oid,
                    is_tree: link.kind == ObjectKind::Tree,
                    name: link.name.into(),
                });
            }
        }
    }
    Ok(())
}

/// Returns the end of an object's path, without the bytes that could end a line.
fn find_path_end(parents: &Parents, mut id: Oid) -> Vec<u8> {
    let mut path = Vec::new();
    while path.len() < PATH_END_BYTES
        && let Some(Some(parent)) = parents.get(&id)
    {
        path.extend(parent.name.iter().rev().filter(|b| !b.is_ascii_control()));
        path.push(b'/');
        id = parent.tree;
    }
    path.truncate(PATH_END_BYTES);
    path.reverse();
    path
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::git::objects::{GitObject, id_of};
    use crate::git::repack::list_indexes;
    use crate::git::repo::BareRepo;

    fn object(kind: ObjectKind, data: &[u8]) -> (Oid, GitObject) {
        (id_of(kind, data), GitObject::new(kind, data.to_vec()))
    }

    fn tree(entries: &[(&str, Oid)]) -> (Oid, GitObject) {
        let encode = |(start, id): &(&str, Oid)| [start.as_bytes(), b"\0", id.as_slice()].concat();
        let data = Vec::from_iter(entries.iter().flat_map(encode));
        object(ObjectKind::Tree, &data)
    }

    #[test]
    fn list_has_the_objects_of_the_packs_with_their_paths_and_no_others() {
        let dir = tempfile::tempdir().unwrap();
        let repo = BareRepo::create(&dir.path().join("r")).unwrap();
        let [old, note, odd, edit] =
            [b"1", b"2", b"3", b"4"].map(|data| object(ObjectKind::Blob, data));
        let [first, second] = [b"5", b"6"].map(|data| object(ObjectKind::Blob, data));
        repo.flush(vec![old.clone()]).unwrap();
        let old_packs = list_indexes(repo.path()).unwrap();

        let long_name = "100644 a long name with two\nlines";
        let notes = tree(&[("100644 a.txt", note.0), ("100644 old.txt", old.0)]);
        let root = tree(&[
            (long_name, first.0),
            ("100644 a.txt", odd.0),
            ("40000 notes", notes.0),
        ]);
        let new_notes = tree(&[("100644 a.txt", edit.0)]);
        let new_root = tree(&[(long_name, second.0), ("40000 notes", new_notes.0)]);
        let expected = BTreeSet::from([
            format!("{} /notes/a.txt", note.0),
            format!("{} /notes/a.txt", edit.0),
            format!("{} {ONLY_VERSION_NAME}", odd.0),
            format!("{} me with twolines", first.0),
            format!("{} me with twolines", second.0),
            format!("{} /notes", notes.0),
            format!("{} /notes", new_notes.0),
            format!("{} ", root.0),
            format!("{} ", new_root.0),
        ]);
        repo.flush(vec![note, odd, first, root]).unwrap();
        repo.flush(vec![notes, edit, second, new_notes, new_root])
            .unwrap();

        let new_packs = &list_indexes(repo.path()).unwrap() - &old_packs;
        let mut list = Vec::new();
        write_object_list(&new_packs, &mut list).unwrap();
        let list = String::from_utf8(list).unwrap();
        assert_eq!(
            BTreeSet::from_iter(list.lines().map(String::from)),
            expected
        );
    }
}
