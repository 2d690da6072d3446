//! Strict parsing and canonical encoding of git trees.

use std::collections::BTreeMap;

use cellfs_base::id::Oid;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore, split_mode, tree_order};

use crate::record::model::FileKind;
use crate::record::{RecordError, RecordResult};

/// Mode of a directory.
pub const TREE: u32 = 0o040_000;
/// Mode of a plain file.
pub const FILE: u32 = 0o100_644;
/// Mode of an executable file.
pub const EXECUTABLE: u32 = 0o100_755;
/// Mode of a symbolic link.
pub const LINK: u32 = 0o120_000;
/// Mode of a submodule.
pub const GITLINK: u32 = 0o160_000;

/// An entry of a git tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TreeEntry {
    /// git's mode: kind and executable bit.
    pub mode: u32,
    /// The name.
    pub name: Vec<u8>,
    /// The object.
    pub id: Oid,
}

impl TreeEntry {
    /// Returns the entry of the object `id`.
    pub fn new(mode: u32, name: impl Into<Vec<u8>>, id: Oid) -> Self {
        let name = name.into();
        Self { mode, name, id }
    }

    /// Whether the entry is a tree.
    #[must_use]
    pub fn is_tree(&self) -> bool {
        self.mode == TREE
    }

    /// Returns the file type that the mode stands for.
    pub fn kind(&self) -> FileKind {
        match self.mode {
            TREE => FileKind::Dir,
            LINK => FileKind::Symlink,
            GITLINK => FileKind::Gitlink,
            _ => FileKind::File,
        }
    }
}

/// Appends a name to the path of a directory. The path of the root is empty.
pub(crate) fn join_path(dir: &[u8], name: &[u8]) -> Vec<u8> {
    let separator: &[u8] = if dir.is_empty() { b"" } else { b"/" };
    [dir, separator, name].concat()
}

/// Reads the entries of a tree by name. An absent tree has no entries.
pub(crate) fn read_by_name(
    objs: &dyn ObjectStore,
    tree: Option<Oid>,
) -> RecordResult<BTreeMap<Vec<u8>, TreeEntry>> {
    let entries = tree.map_or(Ok(Vec::new()), |tree| read(objs, &tree))?;
    Ok(entries.into_iter().map(|e| (e.name.clone(), e)).collect())
}

fn malformed(id: &Oid) -> RecordError {
    RecordError::malformed(*id, "a tree", "its entries do not parse")
}

/// Reads the entries of a tree.
///
/// # Errors
/// Fails if the object is missing or not a valid tree.
pub fn read(objs: &dyn ObjectStore, id: &Oid) -> RecordResult<Vec<TreeEntry>> {
    let data = objs.get(id, ObjectKind::Tree)?;
    parse(&data).ok_or_else(|| malformed(id))
}

/// Sorts `entries` and stores the resulting tree.
///
/// # Errors
/// Fails if the store cannot be written.
pub fn put(objs: &dyn ObjectStore, entries: Vec<TreeEntry>) -> RecordResult<Oid> {
    Ok(objs.put(ObjectKind::Tree, encode(entries))?)
}

/// Edits to a tree by name. `None` removes the entry.
pub type GitTreeEdits = BTreeMap<Vec<u8>, Option<TreeEntry>>;

/// Applies `edits` to a stored tree and stores the result. Copies untouched entries as raw bytes,
/// to avoid an allocation per entry in huge directories.
///
/// # Errors
/// Fails if the tree is missing or malformed, or the store fails.
pub fn edit(objs: &dyn ObjectStore, id: &Oid, edits: GitTreeEdits) -> RecordResult<Oid> {
    let data = objs.get(id, ObjectKind::Tree)?;
    let out = apply_edits(&data, edits).ok_or_else(|| malformed(id))?;
    Ok(objs.put_version(ObjectKind::Tree, out, id)?)
}

fn apply_edits(data: &[u8], edits: GitTreeEdits) -> Option<Vec<u8>> {
    let mut fresh: Vec<&TreeEntry> = edits.values().flatten().collect();
    fresh.sort_by(|a, b| tree_order(&a.name, a.is_tree(), &b.name, b.is_tree()));
    let mut fresh = fresh.into_iter().peekable();
    let mut out = Vec::with_capacity(data.len() + 64 * edits.len());
    let mut rest = data;
    // Most entries of a wide tree are ruled out without a search in the edits.
    let mut is_edited = [false; 1 << 12];
    let place = |name: &[u8]| {
        name.iter()
            .fold(0, |sum, b| (sum * 31 + usize::from(*b)) % (1 << 12))
    };
    edits.keys().for_each(|name| is_edited[place(name)] = true);
    while !rest.is_empty() {
        let entry = rest;
        let RawTreeEntry { mode, name, .. } = next(&mut rest)?;
        let entry = entry.get(..entry.len() - rest.len())?;
        let is_tree = mode == TREE;
        while let Some(e) =
            fresh.next_if(|e| tree_order(&e.name, e.is_tree(), name, is_tree).is_lt())
        {
            push(&mut out, e);
        }
        if !is_edited[place(name)] || !edits.contains_key(name) {
            out.extend_from_slice(entry);
        }
    }
    fresh.for_each(|e| push(&mut out, e));
    Some(out)
}

/// Looks up `name` in a stored tree.
///
/// # Errors
/// Fails if the object is missing or not a valid tree.
pub fn find(objs: &dyn ObjectStore, id: &Oid, name: &[u8]) -> RecordResult<Option<TreeEntry>> {
    let data = objs.get(id, ObjectKind::Tree)?;
    let mut rest = data.as_slice();
    while !rest.is_empty() {
        let entry = next(&mut rest).ok_or_else(|| malformed(id))?;
        if entry.name == name {
            return Ok(Some(TreeEntry::new(entry.mode, name, entry.id)));
        }
        let as_tree = true;
        if tree_order(entry.name, entry.mode == TREE, name, as_tree).is_gt() {
            break;
        }
    }
    Ok(None)
}

/// Returns the mode and the id of the entry that `names` lead to from the tree `root`.
///
/// # Errors
/// Fails if a tree on the way is missing or not valid.
pub fn find_path<'a>(
    objs: &dyn ObjectStore,
    root: Oid,
    names: impl IntoIterator<Item = &'a [u8]>,
) -> RecordResult<Option<(u32, Oid)>> {
    let mut at = (TREE, root);
    for name in names {
        let entry = (at.0 == TREE).then(|| find(objs, &at.1, name));
        match entry.transpose()?.flatten() {
            Some(entry) => at = (entry.mode, entry.id),
            None => return Ok(None),
        }
    }
    Ok(Some(at))
}

/// Parses a tree. Returns `None` for malformed data.
#[must_use]
pub fn parse(mut data: &[u8]) -> Option<Vec<TreeEntry>> {
    let mut entries = Vec::new();
    while !data.is_empty() {
        let RawTreeEntry { mode, name, id } = next(&mut data)?;
        entries.push(TreeEntry::new(mode, name, id));
    }
    Some(entries)
}

/// An entry that borrows its name from the encoded tree.
struct RawTreeEntry<'a> {
    mode: u32,
    name: &'a [u8],
    id: Oid,
}

#[inline]
fn next<'a>(data: &mut &'a [u8]) -> Option<RawTreeEntry<'a>> {
    let (mode, rest) = split_mode(data)?;
    let (name, rest) = rest.split_at(rest.iter().position(|b| matches!(b, 0 | b'/'))?);
    let (id, rest) = rest.strip_prefix(&[0])?.split_first_chunk::<20>()?;
    *data = rest;
    (!name.is_empty()).then_some(RawTreeEntry {
        mode,
        name,
        id: Oid::from(*id),
    })
}

/// Sorts and encodes `entries`.
#[must_use]
pub fn encode(mut entries: Vec<TreeEntry>) -> Vec<u8> {
    entries.sort_by(|a, b| tree_order(&a.name, a.is_tree(), &b.name, b.is_tree()));
    let mut out = Vec::with_capacity(entries.len() * 40);
    for e in &entries {
        push(&mut out, e);
    }
    out
}

fn push(out: &mut Vec<u8>, e: &TreeEntry) {
    out.extend_from_slice(format!("{:o} ", e.mode).as_bytes());
    out.extend_from_slice(&e.name);
    out.push(0);
    out.extend_from_slice(e.id.as_slice());
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entries() -> impl Strategy<Value = BTreeMap<Vec<u8>, (bool, u8)>> {
        // Names with common prefixes and with bytes sorting before and after `/`.
        let name = proptest::collection::vec(proptest::sample::select(b"a.0-".to_vec()), 1..4);
        proptest::collection::btree_map(name, any::<(bool, u8)>(), 0..12)
    }

    fn entry(name: &[u8], is_tree: bool, byte: u8) -> TreeEntry {
        TreeEntry {
            mode: if is_tree { TREE } else { FILE },
            name: name.to_vec(),
            id: Oid::from([byte; 20]),
        }
    }

    proptest! {
        #[test]
        fn edited_tree_equals_rebuilt_tree(
            old in entries(),
            new in entries(),
            gone in entries(),
        ) {
            let tree = encode(old.iter().map(|(n, &(is_tree, byte))| entry(n, is_tree, byte)).collect());
            let store = cellfs_storage::git::objects::MemoryStore::default();
            let id = store.put(ObjectKind::Tree, tree.clone()).unwrap();
            for name in old.keys().chain(new.keys()) {
                prop_assert_eq!(find(&store, &id, name).unwrap(), old.get(name).map(|&(is_tree, byte)| entry(name, is_tree, byte)));
            }
            let mut edits: GitTreeEdits = gone.into_keys().map(|n| (n, None)).collect();
            edits.extend(new.iter().map(|(n, &(is_tree, byte))| (n.clone(), Some(entry(n, is_tree, byte)))));
            let mut all: GitTreeEdits = old.iter().map(|(n, &(is_tree, byte))| (n.clone(), Some(entry(n, is_tree, byte)))).collect();
            all.extend(edits.clone());
            let anew = encode(all.into_values().flatten().collect());
            prop_assert_eq!(apply_edits(&tree, edits), Some(anew));
        }
    }

    #[test]
    fn tree_round_trips_in_git_order() {
        let id = Oid::null(gix_hash::Kind::Sha1);
        let entry = |mode, name: &str| TreeEntry {
            mode,
            name: name.into(),
            id,
        };
        let sorted = vec![
            entry(FILE, "a.b"),
            entry(TREE, "a"),
            entry(EXECUTABLE, "a0"),
        ];
        let mut mixed = sorted.clone();
        mixed.reverse();
        assert_eq!(parse(&encode(mixed)), Some(sorted));
    }

    #[test]
    fn malformed_tree_is_rejected() {
        let good = encode(vec![TreeEntry {
            mode: FILE,
            name: b"x".to_vec(),
            id: Oid::null(gix_hash::Kind::Sha1),
        }]);
        for cut in 1..good.len() {
            assert_eq!(parse(&good[..cut]), None);
        }
        assert_eq!(parse(b"9 x\0aaaaaaaaaaaaaaaaaaaa"), None);
        assert_eq!(parse(b"100644 a/b\0aaaaaaaaaaaaaaaaaaaa"), None);
    }
}
