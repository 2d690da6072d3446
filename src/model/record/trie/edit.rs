//! Applies batches of insertions, replacements and removals, rewriting only the affected nodes.

use cellfs_base::id::Oid;

use crate::record::trie::key::{DIGITS, TrieKey};
use crate::record::trie::leaf::TrieLeafItem;
use crate::record::trie::{
    LEAF_MAX, TrieBranch, TrieEntry, TrieLink, TrieNode, load, load_root, put_branch, put_leaf,
};
use crate::record::{RecordResult, RecordStore};

/// An edit of a trie.
#[derive(Clone, Debug)]
pub enum TrieEdit<T: TrieEntry> {
    /// Inserts an entry, replacing any entry with the same id.
    Put(T),
    /// Removes an entry if present.
    Remove(T::Id),
}

/// An edit with a precomputed key.
struct KeyedTrieEdit<T: TrieEntry> {
    key: TrieKey,
    id: T::Id,
    entry: Option<T>,
}

/// A subtree under modification. Untouched children remain links.
enum MutableTrieNode<T: TrieEntry> {
    Stored(TrieLink),
    Leaf(Vec<TrieLeafItem<T>>),
    /// The digits that all keys share, and a child for each following digit.
    Branch(Vec<u8>, MutableTrieChildren<T>),
}

type MutableTrieChildren<T> = [Option<Box<MutableTrieNode<T>>>; 8];

/// Edits per batch. Bounds the number of nodes unpacked in memory.
const BATCH_SIZE: usize = 1 << 14;

/// Applies edits to the trie at `root` and returns the new root. The last edit of an id wins.
///
/// # Errors
/// Fails if the trie cannot be read or written.
pub fn edit<T: TrieEntry>(
    src: RecordStore<'_>,
    mut root: Oid,
    edits: impl IntoIterator<Item = TrieEdit<T>>,
) -> RecordResult<Oid> {
    let with_key = |edit| {
        let (id, entry) = match edit {
            TrieEdit::<T>::Put(entry) => (entry.id(), Some(entry)),
            TrieEdit::Remove(id) => (id, None),
        };
        let key = T::key(&id);
        KeyedTrieEdit { key, id, entry }
    };
    let mut keyed: Vec<KeyedTrieEdit<T>> = edits.into_iter().map(with_key).collect();
    // The sort must be stable so the last edit of an id wins.
    keyed.sort_by(|a, b| (a.key, &a.id).cmp(&(b.key, &b.id)));
    for batch in keyed.chunks(BATCH_SIZE) {
        let work = apply(
            src,
            unpack(load_root(src, root)?),
            0,
            &Vec::from_iter(batch),
        )?;
        root = store(src, work.unwrap_or(MutableTrieNode::Leaf(Vec::new())))?.id;
    }
    Ok(root)
}

fn unpack<T: TrieEntry>(node: TrieNode<T>) -> MutableTrieNode<T> {
    let stored = |link: Option<TrieLink>| link.map(MutableTrieNode::Stored).map(Box::new);
    match node {
        TrieNode::Leaf(leaf) => MutableTrieNode::Leaf(TrieLeafItem::all(&leaf)),
        TrieNode::Branch(b) => MutableTrieNode::Branch(b.skip.clone(), b.children.map(stored)),
    }
}

fn store<T: TrieEntry>(src: RecordStore<'_>, work: MutableTrieNode<T>) -> RecordResult<TrieLink> {
    match work {
        MutableTrieNode::Stored(link) => Ok(link),
        MutableTrieNode::Leaf(entries) => put_leaf(src, &entries),
        MutableTrieNode::Branch(skip, nodes) => {
            let mut children = [None; 8];
            for (link, node) in children.iter_mut().zip(nodes) {
                *link = node.map(|node| store(src, *node)).transpose()?;
            }
            put_branch::<T>(src, TrieBranch { skip, children })
        }
    }
}

/// Applies edits to the subtree at `depth` digits. Returns `None` if the subtree becomes empty.
fn apply<T: TrieEntry>(
    src: RecordStore<'_>,
    work: MutableTrieNode<T>,
    depth: usize,
    edits: &[&KeyedTrieEdit<T>],
) -> RecordResult<Option<MutableTrieNode<T>>> {
    let (skip, mut children) = match work {
        MutableTrieNode::Stored(_) => return apply(src, open(src, work, depth)?, depth, edits),
        MutableTrieNode::Leaf(entries) => return Ok(build(merge(entries, edits), depth)),
        MutableTrieNode::Branch(skip, children) => split_prefix(skip, children, depth, edits),
    };
    let at = depth + skip.len();
    // Edits outside the prefix can now only be removals of absent entries.
    let edits: Vec<&KeyedTrieEdit<T>> = edits
        .iter()
        .copied()
        .filter(|e| matching_digits(&skip, &e.key, depth) == skip.len())
        .collect();
    for group in edits.chunk_by(|a, b| a.key.digit(at) == b.key.digit(at)) {
        let slot = &mut children[usize::from(group[0].key.digit(at))];
        let child = slot
            .take()
            .map_or(MutableTrieNode::Leaf(Vec::new()), |digest| *digest);
        *slot = apply(src, child, at + 1, group)?.map(Box::new);
    }
    if edits.iter().any(|e| e.entry.is_none()) {
        return shrink(src, skip, children, depth);
    }
    Ok(Some(MutableTrieNode::Branch(skip, children)))
}

/// Counts the leading digits of `skip` matching `key` from `depth`.
fn matching_digits(skip: &[u8], key: &TrieKey, depth: usize) -> usize {
    skip.iter()
        .zip(depth..)
        .take_while(|(d, i)| key.digit(*i) == **d)
        .count()
}

/// Shortens the prefix of a branch to cover every inserted key.
fn split_prefix<T: TrieEntry>(
    mut skip: Vec<u8>,
    children: MutableTrieChildren<T>,
    depth: usize,
    edits: &[&KeyedTrieEdit<T>],
) -> (Vec<u8>, MutableTrieChildren<T>) {
    let shared = edits
        .iter()
        .filter(|e| e.entry.is_some())
        .map(|e| matching_digits(&skip, &e.key, depth))
        .min()
        .unwrap_or(skip.len());
    let mut below = skip.split_off(shared);
    if below.is_empty() {
        return (skip, children);
    }
    let digit = usize::from(below.remove(0));
    let mut above = MutableTrieChildren::<T>::default();
    above[digit] = Some(Box::new(MutableTrieNode::Branch(below, children)));
    (skip, above)
}

/// Merges edits into entries. The inputs must be sorted by key and id.
fn merge<T: TrieEntry>(
    old: Vec<TrieLeafItem<T>>,
    edits: &[&KeyedTrieEdit<T>],
) -> Vec<(TrieKey, TrieLeafItem<T>)> {
    let mut out: Vec<(TrieKey, TrieLeafItem<T>)> = Vec::with_capacity(old.len() + edits.len());
    let mut old = old.into_iter().map(|e| (e.trie_key(), e)).peekable();
    let mut edits = edits.iter().peekable();
    while let Some(edit) = edits.next() {
        let order =
            |key: TrieKey, e: &TrieLeafItem<T>| key.cmp(&edit.key).then_with(|| e.cmp_id(&edit.id));
        while let Some(e) = old.next_if(|(key, e)| order(*key, e).is_lt()) {
            out.push(e);
        }
        let _replaced = old.next_if(|(key, e)| order(*key, e).is_eq());
        if edits.peek().is_some_and(|next| next.id == edit.id) {
            continue;
        }
        if let Some(entry) = &edit.entry {
            out.push((edit.key, TrieLeafItem::New(entry.clone())));
        }
    }
    out.extend(old);
    out
}

/// Builds the canonical subtree for sorted entries.
fn build<T: TrieEntry>(
    entries: Vec<(TrieKey, TrieLeafItem<T>)>,
    depth: usize,
) -> Option<MutableTrieNode<T>> {
    let first = entries.first()?.0;
    let last = entries.last()?.0;
    let shared = first.common_digits(&last, depth);
    let at = depth + shared;
    if entries.len() <= LEAF_MAX || at >= DIGITS {
        let items = entries.into_iter().map(|(_, e)| e);
        return Some(MutableTrieNode::Leaf(items.collect()));
    }
    let skip = (depth..at).map(|i| first.digit(i)).collect();
    let mut groups: [Vec<(TrieKey, TrieLeafItem<T>)>; 8] = std::array::from_fn(|_| Vec::new());
    for e in entries {
        groups[usize::from(e.0.digit(at))].push(e);
    }
    let children = groups.map(|g| build(g, at + 1).map(Box::new));
    Some(MutableTrieNode::Branch(skip, children))
}

/// Restores the canonical form of a branch after removals.
fn shrink<T: TrieEntry>(
    src: RecordStore<'_>,
    skip: Vec<u8>,
    mut children: MutableTrieChildren<T>,
    depth: usize,
) -> RecordResult<Option<MutableTrieNode<T>>> {
    let at = depth + skip.len();
    // A single child replaces the branch.
    if children.iter().flatten().count() < 2 {
        let Some((digit, child)) = (0..).zip(children).find_map(|(d, slot)| Some((d, slot?)))
        else {
            return Ok(None);
        };
        let mut child = open(src, *child, at + 1)?;
        if let MutableTrieNode::Branch(below, _) = &mut child {
            *below = [&skip[..], &[digit], below].concat();
        }
        return Ok(Some(child));
    }

    let is_branch = |child: &MutableTrieNode<T>| match child {
        MutableTrieNode::Stored(link) => link.is_tree,
        work => matches!(work, MutableTrieNode::Branch(..)),
    };
    if children.iter().flatten().any(|k| is_branch(k)) {
        return Ok(Some(MutableTrieNode::Branch(skip, children)));
    }

    // The children (at most eight) are leaves. Collapse the branch if the entries fit in a single
    // leaf.
    let mut all = Vec::new();
    for slot in &mut children {
        let Some(child) = slot.take() else { continue };
        let opened = open(src, *child, at + 1)?;
        if let MutableTrieNode::Leaf(entries) = &opened
            && all.len() <= LEAF_MAX
        {
            all.extend(entries.iter().cloned());
        }
        *slot = Some(Box::new(opened));
    }
    if all.len() <= LEAF_MAX {
        return Ok(Some(MutableTrieNode::Leaf(all)));
    }
    Ok(Some(MutableTrieNode::Branch(skip, children)))
}

/// Loads a node that is still a link.
fn open<T: TrieEntry>(
    src: RecordStore<'_>,
    node: MutableTrieNode<T>,
    depth: usize,
) -> RecordResult<MutableTrieNode<T>> {
    match node {
        MutableTrieNode::Stored(link) => Ok(unpack(load(src, link, depth)?)),
        loaded => Ok(loaded),
    }
}
