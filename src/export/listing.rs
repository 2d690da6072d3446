//! Git trees as maps from name to entry, and the names with a special meaning for the export.

use std::collections::BTreeMap;

use bstr::ByteSlice;
use cellfs_base::id::Oid;
use cellfs_base::name::EntryName;
use cellfs_model::record::git_tree::{self, GITLINK, TREE, TreeEntry};
use cellfs_model::record::{RecordResult, conflict};
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};

pub(super) const IGNORE_FILE: &[u8] = b".gitignore";
pub(super) const ATTRIBUTES_FILE: &[u8] = b".gitattributes";
/// The first digits in the conflict name of an ignored entry that a push displaced.
const DISPLACED_DIGITS: &str = "00000000";

/// A tree entry without its name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct ListedObject {
    pub(super) mode: u32,
    pub(super) id: Oid,
}

impl ListedObject {
    pub(super) fn tree(id: Oid) -> Self {
        Self { mode: TREE, id }
    }

    pub(super) fn is_tree(&self) -> bool {
        self.mode == TREE
    }

    pub(super) fn is_submodule(&self) -> bool {
        self.mode == GITLINK
    }

    pub(super) fn is_file(&self) -> bool {
        self.mode & libc::S_IFMT == libc::S_IFREG
    }
}

pub(super) type TreeListing = BTreeMap<Vec<u8>, ListedObject>;

/// The names from the root down to a directory.
pub(super) type DirectoryPath = Vec<Vec<u8>>;

pub(super) fn join(path: &[Vec<u8>], name: &[u8]) -> DirectoryPath {
    path.iter().cloned().chain([name.to_vec()]).collect()
}

/// Reads a tree; `None` reads as an empty tree.
pub(super) fn read(objects: &dyn ObjectStore, tree: Option<Oid>) -> RecordResult<TreeListing> {
    let entries = tree.map(|id| git_tree::read(objects, &id)).transpose()?;
    let split = |TreeEntry { mode, name, id }| (name, ListedObject { mode, id });
    Ok(entries.into_iter().flatten().map(split).collect())
}

pub(super) fn write(objects: &dyn ObjectStore, entries: TreeListing) -> RecordResult<Oid> {
    let join = |(name, ListedObject { mode, id })| TreeEntry { mode, name, id };
    git_tree::put(objects, entries.into_iter().map(join).collect())
}

pub(super) fn subtree(entries: &TreeListing, name: &[u8]) -> Option<Oid> {
    entries
        .get(name)
        .filter(|entry| entry.is_tree())
        .map(|entry| entry.id)
}

/// Reads a regular file; any other entry reads as empty.
pub(super) fn read_file(
    objects: &dyn ObjectStore,
    entry: Option<&ListedObject>,
) -> RecordResult<Vec<u8>> {
    match entry.filter(|entry| entry.is_file()) {
        Some(entry) => Ok(objects.get(&entry.id, ObjectKind::Blob)?.to_vec()),
        None => Ok(Vec::new()),
    }
}

/// Returns the name that a conflict copy is a copy of.
pub(super) fn original_name(name: &[u8]) -> Option<Vec<u8>> {
    Some(conflict::parse(&EntryName::new(name.to_vec()).ok()?)?.0)
}

/// Returns the new name of an ignored entry whose name a push takes.
pub(super) fn displaced_name(name: &[u8], id: Oid) -> Vec<u8> {
    let hex = id.to_hex_with_len(conflict::HEX_DIGITS);
    let digits = format!("{DISPLACED_DIGITS}{hex}");
    match EntryName::new(name.to_vec()) {
        Ok(name) => conflict::name(&name, &digits).as_bytes().to_vec(),
        Err(_) => format!("ignored.conflict-{digits}").into_bytes(),
    }
}

/// Whether the name comes from [`displaced_name`].
pub(super) fn is_displaced(name: &[u8]) -> bool {
    name.rsplit_once_str(".conflict-")
        .is_some_and(|(_, digits)| {
            digits.starts_with(DISPLACED_DIGITS.as_bytes())
                && digits.len() >= 2 * conflict::HEX_DIGITS
        })
}
