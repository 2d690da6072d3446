//! A radix trie stored as git objects. Shape and ids depend only on the entries.
//!
//! Invariant (canonical form): a subtree of at most [`limit::TRIE_LEAF_ENTRIES_MAX`] entries is a
//! blob of sorted entries. A larger subtree is a git tree with a child per digit following the
//! longest common key prefix, named by prefix and digit. Only entries with identical keys may share
//! a larger leaf. Equal entry sets therefore have equal ids, and subtrees can be compared by id.

mod diff;
mod edit;
pub mod key;
mod leaf;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::fmt::Debug;
use std::sync::{Arc, Mutex};

use serde::Serialize;

pub use diff::visit_differing;
pub use edit::{TrieEdit, edit};
pub use leaf::TrieLeaf;

use cellfs_base::bytes_lru::BytesLru;
use cellfs_base::encoding::DecodeError;
use cellfs_base::id::{FileId, Oid};
use cellfs_base::limit;
use cellfs_storage::git::objects::{ObjectError, ObjectKind};

use crate::record::cache::TrieCache;
use crate::record::git_tree;
use crate::record::git_tree::{FILE, TREE, TreeEntry};
use crate::record::{RecordError, RecordResult, RecordStore};
use key::{DIGITS, TrieKey};
use leaf::TrieLeafItem;

/// First byte of a leaf.
const LEAF_VERSION: u8 = cellfs_base::format::TRIES;

/// A value stored in a trie.
pub trait TrieEntry: Clone + PartialEq + Serialize + Send + Sync + 'static {
    /// Uniquely identifies an entry, and orders entries with equal keys.
    type Id: Ord + Clone + Debug + Send + Sync;

    /// The entry's identity.
    fn id(&self) -> Self::Id;

    /// Returns the trie key for `id`.
    fn key(id: &Self::Id) -> TrieKey;

    /// Returns the id and length of the entry encoded at the start of `data`, or `None` if
    /// malformed.
    fn scan(data: &[u8]) -> Option<(Self::Id, usize)>;

    /// Decodes the entry `id`, or borrows it if the id is the whole entry.
    ///
    /// # Errors
    /// Fails if `data` is malformed.
    fn decode<'a>(id: &'a Self::Id, data: &[u8]) -> Result<Cow<'a, Self>, DecodeError>;

    /// Returns the entry's trie key.
    fn trie_key(&self) -> TrieKey {
        Self::key(&self.id())
    }

    /// Selects the node cache for the entry type.
    fn node_cache(cache: &TrieCache) -> &Mutex<BytesLru<Oid, TrieNode<Self>>>;
}

/// A reference to a stored trie node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TrieLink {
    pub(crate) id: Oid,
    pub(crate) is_tree: bool,
}

/// A decoded node.
#[derive(Clone, Debug)]
pub enum TrieNode<T: TrieEntry> {
    /// Entries, sorted by key and identity.
    Leaf(Arc<TrieLeaf<T>>),
    /// Children by digit.
    Branch(Arc<TrieBranch>),
}

impl<T: TrieEntry> TrieNode<T> {
    /// Estimates the memory use in bytes.
    fn memory_size(&self) -> usize {
        match self {
            Self::Leaf(leaf) => leaf.memory_size(),
            Self::Branch(b) => size_of::<TrieBranch>() + b.skip.len() + NODE_BYTES,
        }
    }
}

/// Cache overhead per node.
const NODE_BYTES: usize = 128;

/// A decoded inner node: the common key digits of the subtree, and a child per following digit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrieBranch {
    pub(crate) skip: Vec<u8>,
    pub(crate) children: [Option<TrieLink>; 8],
}

/// Stores the empty trie and returns the root id.
///
/// # Errors
/// Fails if the store cannot be written.
pub fn empty<T: TrieEntry>(src: RecordStore<'_>) -> RecordResult<Oid> {
    put_leaf::<T>(src, &[]).map(|l| l.id)
}

/// Looks up an entry by id.
///
/// # Errors
/// Fails if the trie cannot be read.
pub fn get<T: TrieEntry>(src: RecordStore<'_>, root: Oid, id: &T::Id) -> RecordResult<Option<T>> {
    let key = T::key(id);
    let mut node = load_root::<T>(src, root)?;
    let mut depth = 0;
    loop {
        let b = match node {
            TrieNode::Leaf(leaf) => return leaf.find(id),
            TrieNode::Branch(b) => b,
        };
        let at = depth + b.skip.len();
        let leads = (depth..).zip(&b.skip).all(|(i, d)| key.digit(i) == *d);
        let Some(child) = b.children[usize::from(key.digit(at))].filter(|_| leads) else {
            return Ok(None);
        };
        node = load(src, child, at + 1)?;
        depth = at + 1;
    }
}

/// Calls `f`, in key order, for the entries matching the first `digits` digits of `prefix`. For a
/// full-length prefix, `f` receives the whole leaf and must filter.
///
/// # Errors
/// Fails if the trie cannot be read.
pub fn visit<T: TrieEntry>(
    src: RecordStore<'_>,
    root: Oid,
    prefix: &TrieKey,
    digits: usize,
    f: &mut dyn FnMut(&T),
) -> RecordResult<()> {
    visit_node(src, &load_root(src, root)?, 0, prefix, digits, f)
}

/// Calls `f` for all entries, in key order.
pub fn visit_all<T: TrieEntry>(
    src: RecordStore<'_>,
    root: Oid,
    f: &mut dyn FnMut(&T),
) -> RecordResult<()> {
    visit(src, root, &TrieKey::of_id(FileId::ROOT), 0, f)
}

fn visit_node<T: TrieEntry>(
    src: RecordStore<'_>,
    node: &TrieNode<T>,
    depth: usize,
    prefix: &TrieKey,
    digits: usize,
    f: &mut dyn FnMut(&T),
) -> RecordResult<()> {
    let fits = |at: usize, digit: u8| at >= digits || prefix.digit(at) == digit;
    match node {
        TrieNode::Leaf(leaf) => {
            for i in 0..leaf.ids().len() {
                // For a full key the caller filters by id, avoiding the cost of computing keys.
                if digits == 0
                    || digits >= DIGITS
                    || leaf.keys()[i].common_digits(prefix, 0) >= digits
                {
                    f(leaf.entry(i)?.as_ref());
                }
            }
        }
        TrieNode::Branch(b) if (depth..).zip(&b.skip).all(|(at, d)| fits(at, *d)) => {
            let at = depth + b.skip.len();
            for (digit, child) in (0..).zip(&b.children) {
                if let Some(child) = child.filter(|_| fits(at, digit)) {
                    visit_node(src, &load(src, child, at + 1)?, at + 1, prefix, digits, f)?;
                }
            }
        }
        TrieNode::Branch(_) => {}
    }
    Ok(())
}

/// Loads a node that may be a blob or a tree. For deeper nodes the parent entry gives the kind.
fn load_root<T: TrieEntry>(src: RecordStore<'_>, id: Oid) -> RecordResult<TrieNode<T>> {
    if let Some(node) = cached(src, &id) {
        return Ok(node);
    }
    let object = src.objs.find(&id)?.ok_or(ObjectError::Missing(id))?;
    decode(src, id, object.kind, object.data, 0)
}

fn load<T: TrieEntry>(
    src: RecordStore<'_>,
    link: TrieLink,
    depth: usize,
) -> RecordResult<TrieNode<T>> {
    if let Some(node) = cached(src, &link.id) {
        return Ok(node);
    }
    let kind = if link.is_tree {
        ObjectKind::Tree
    } else {
        ObjectKind::Blob
    };
    decode(src, link.id, kind, src.objs.get(&link.id, kind)?, depth)
}

fn cached<T: TrieEntry>(src: RecordStore<'_>, id: &Oid) -> Option<TrieNode<T>> {
    T::node_cache(src.cache).lock().ok()?.get(id).cloned()
}

fn cache_node<T: TrieEntry>(src: RecordStore<'_>, id: Oid, node: &TrieNode<T>) {
    if let Ok(mut nodes) = T::node_cache(src.cache).lock() {
        nodes.put(id, node.clone(), node.memory_size());
    }
}

/// Decodes a node and adds it to the cache.
fn decode<T: TrieEntry>(
    src: RecordStore<'_>,
    id: Oid,
    kind: ObjectKind,
    data: Arc<Vec<u8>>,
    depth: usize,
) -> RecordResult<TrieNode<T>> {
    let malformed = || RecordError::malformed(id, "a trie node", "invalid child entries");
    let node = if kind == ObjectKind::Tree {
        TrieNode::Branch(Arc::new(decode_branch(&data, depth).ok_or_else(malformed)?))
    } else {
        TrieNode::Leaf(Arc::new(TrieLeaf::parse(id, data)?))
    };
    cache_node(src, id, &node);
    Ok(node)
}

fn decode_branch(data: &[u8], depth: usize) -> Option<TrieBranch> {
    let entries = git_tree::parse(data)?;
    let mut branch = TrieBranch {
        skip: Vec::new(),
        children: [None; 8],
    };
    for (i, e) in entries.iter().enumerate() {
        let (last, skip) = e.name.split_last()?;
        if !e.name.iter().all(|b| matches!(b, b'0'..=b'7')) || depth + e.name.len() > DIGITS {
            return None;
        }
        let skip: Vec<u8> = skip.iter().map(|b| b - b'0').collect();
        if i == 0 {
            branch.skip = skip;
        } else if branch.skip != skip {
            return None;
        }
        let slot = branch.children.get_mut(usize::from(last - b'0'))?;
        let is_leaf = e.mode == FILE;
        if slot.is_some() || !(is_leaf || e.is_tree()) {
            return None;
        }
        *slot = Some(TrieLink {
            id: e.id,
            is_tree: e.is_tree(),
        });
    }
    (entries.len() >= 2).then_some(branch)
}

fn put_leaf<T: TrieEntry>(
    src: RecordStore<'_>,
    items: &[TrieLeafItem<T>],
) -> RecordResult<TrieLink> {
    let data = leaf::encode(items)?;
    let id = src.objs.put(ObjectKind::Blob, data.clone())?;
    decode::<T>(src, id, ObjectKind::Blob, Arc::new(data), 0)?;
    Ok(TrieLink { id, is_tree: false })
}

fn put_branch<T: TrieEntry>(src: RecordStore<'_>, branch: TrieBranch) -> RecordResult<TrieLink> {
    let mut entries = Vec::with_capacity(8);
    for (d, child) in (b'0'..).zip(&branch.children) {
        let Some(child) = child else { continue };
        let mut name: Vec<u8> = branch.skip.iter().map(|s| s + b'0').collect();
        name.push(d);
        let mode = if child.is_tree { TREE } else { FILE };
        entries.push(TreeEntry::new(mode, name, child.id));
    }
    let id = git_tree::put(src.objs, entries)?;
    cache_node::<T>(src, id, &TrieNode::Branch(Arc::new(branch)));
    Ok(TrieLink { id, is_tree: true })
}

/// Maximum number of entries per leaf.
pub(crate) const LEAF_MAX: usize = limit::TRIE_LEAF_ENTRIES_MAX;
