//! Lists the objects of some packs with their paths, as `git pack-objects` reads them. git compares the objects whose
//! paths end alike.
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
use super::repair::{is_damaged, read_object};

/// git hashes only so many bytes at the end of a path.
const PATH_END_BYTES: usize = 16;
/// The cache for the bases of deltas in one pack.
const CACHED_BYTES_MAX: usize = 16 << 20;

/// An entry of a tree that has the object.
struct ParentEntry {
    tree: Oid,
    name: Box<[u8]>,
}

/// The listed objects. Those that no listed tree has are without a parent.
type Parents = HashMap<Oid, Option<ParentEntry>>;

/// Writes one line for each object of the packs, beginning with the newest pack.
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
        if is_damaged(index, &mut |_| ())? {
            return Err(io::Error::other(format!("{} is damaged", index.display())));
        }
        let mut entries = Vec::from_iter(open_bundle(index)?.index.iter());
        entries.sort_unstable_by_key(|entry| entry.pack_offset);
        for entry in entries {
            if parents.insert(entry.oid, None).is_none() {
                ids.push(entry.oid);
            }
        }
    }
    for index in &indexes {
        find_parents(&open_bundle(index)?, &mut parents)?;
    }

    for id in ids {
        write!(out, "{id} ")?;
        out.write_all(&find_path_end(&parents, id))?;
        out.write_all(b"\n")?;
    }
    out.flush()
}

fn open_bundle(index: &Path) -> io::Result<Bundle> {
    Bundle::at(index, gix_hash::Kind::Sha1).map_err(io::Error::other)
}

/// Gives a parent to each listed object that a tree of the pack has.
fn find_parents(bundle: &Bundle, parents: &mut Parents) -> io::Result<()> {
    let mut cache = MemoryCappedHashmap::new(CACHED_BYTES_MAX);
    for entry in bundle.index.iter() {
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
        let [old, note, odd] = [b"1", b"2", b"3"].map(|data| object(ObjectKind::Blob, data));
        repo.flush(vec![old.clone()]).unwrap();
        let old_packs = list_indexes(repo.path()).unwrap();

        let notes = tree(&[("100644 a.txt", note.0), ("100644 old.txt", old.0)]);
        let long_name = "100644 a long name with two\nlines";
        let root = tree(&[(long_name, odd.0), ("40000 notes", notes.0)]);
        let expected = BTreeSet::from([
            format!("{} /notes/a.txt", note.0),
            format!("{} me with twolines", odd.0),
            format!("{} /notes", notes.0),
            format!("{} ", root.0),
        ]);
        repo.flush(vec![note, odd, root]).unwrap();
        repo.flush(vec![notes]).unwrap();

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
