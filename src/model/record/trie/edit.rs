//! Applies batches of insertions, replacements and removals, rewriting only the affected nodes.

use crate::base::id::Oid;
use crate::model::record::trie::key::{DIGITS, TrieKey};
use crate::model::record::trie::leaf::TrieLeafItem;
use crate::model::record::trie::{
    LEAF_MAX, TrieBranch, TrieEntry, TrieLink, TrieNode, load, load_root, put_branch, put_leaf,
};
use crate::model::record::{RecordResult, RecordStore};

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
    Leaf(Vec<TrieLeafItem<T>>),
    Branch {
        skip: Vec<u8>,
        children: MutableTrieChildren<T>,
    },
}

enum MutableTrieChild<T: TrieEntry> {
    Stored(TrieLink),
    Loaded(MutableTrieNode<T>),
}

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
    let mut keyed: Vec<KeyedTrieEdit<T>> = edits
        .into_iter()
        .map(|e| {
            let (id, entry) = match e {
                TrieEdit::Put(entry) => (entry.id(), Some(entry)),
                TrieEdit::Remove(id) => (id, None),
            };
            KeyedTrieEdit {
                key: T::key(&id),
                id,
                entry,
            }
        })
        .collect();
    // The sort must be stable so the last edit of an id wins.
    keyed.sort_by(|a, b| (a.key, &a.id).cmp(&(b.key, &b.id)));
    let mut rest = keyed.into_iter();
    loop {
        let part: Vec<KeyedTrieEdit<T>> = rest.by_ref().take(BATCH_SIZE).collect();
        if part.is_empty() {
            return Ok(root);
        }
        root = edit_sorted(src, root, &part)?;
    }
}

fn edit_sorted<T: TrieEntry>(
    src: RecordStore<'_>,
    root: Oid,
    keyed: &[KeyedTrieEdit<T>],
) -> RecordResult<Oid> {
    let work = unpack(load_root(src, root)?);
    let keyed: Vec<&KeyedTrieEdit<T>> = keyed.iter().collect();
    let work = apply(src, Some(work), 0, &keyed)?;
    let link = match work {
        Some(work) => store(src, work)?,
        None => put_leaf::<T>(src, &[])?,
    };
    Ok(link.id)
}

fn unpack<T: TrieEntry>(node: TrieNode<T>) -> MutableTrieNode<T> {
    match node {
        TrieNode::Leaf(leaf) => MutableTrieNode::Leaf(TrieLeafItem::all(&leaf)),
        TrieNode::Branch(b) => MutableTrieNode::Branch {
            skip: b.skip.clone(),
            children: b
                .children
                .map(|k| k.map(|link| Box::new(MutableTrieChild::Stored(link)))),
        },
    }
}

fn store<T: TrieEntry>(src: RecordStore<'_>, work: MutableTrieNode<T>) -> RecordResult<TrieLink> {
    match work {
        MutableTrieNode::Leaf(entries) => put_leaf(src, &entries),
        MutableTrieNode::Branch { skip, children } => {
            let mut links = [None; 8];
            for (slot, child) in links.iter_mut().zip(children) {
                *slot = match child.map(|k| *k) {
                    None => None,
                    Some(MutableTrieChild::Stored(link)) => Some(link),
                    Some(MutableTrieChild::Loaded(work)) => Some(store(src, work)?),
                };
            }
            put_branch::<T>(
                src,
                TrieBranch {
                    skip,
                    children: links,
                },
            )
        }
    }
}

/// Applies edits to the subtree at `depth` digits. Returns `None` if the subtree becomes empty.
fn apply<T: TrieEntry>(
    src: RecordStore<'_>,
    work: Option<MutableTrieNode<T>>,
    depth: usize,
    edits: &[&KeyedTrieEdit<T>],
) -> RecordResult<Option<MutableTrieNode<T>>> {
    let (skip, mut children) = match work {
        None => return Ok(build(merge(Vec::new(), edits), depth)),
        Some(MutableTrieNode::Leaf(entries)) => return Ok(build(merge(entries, edits), depth)),
        Some(MutableTrieNode::Branch { skip, children }) => {
            split_prefix(skip, children, depth, edits)
        }
    };
    let at = depth + skip.len();
    // Edits outside the prefix can now only be removals of absent entries.
    let edits: Vec<&KeyedTrieEdit<T>> = edits
        .iter()
        .copied()
        .filter(|e| matching_digits(&skip, &e.key, depth) == skip.len())
        .collect();
    for group in edits.chunk_by(|a, b| a.key.digit(at) == b.key.digit(at)) {
        let digit = group.first().map_or(0, |e| e.key.digit(at));
        let Some(slot) = children.get_mut(usize::from(digit)) else {
            continue;
        };
        let child = match slot.take().map(|k| *k) {
            None => None,
            Some(MutableTrieChild::Loaded(work)) => Some(work),
            Some(MutableTrieChild::Stored(link)) => Some(unpack(load(src, link, at + 1)?)),
        };
        *slot = apply(src, child, at + 1, group)?.map(|w| Box::new(MutableTrieChild::Loaded(w)));
    }
    if edits.iter().any(|e| e.entry.is_none()) {
        return shrink(src, skip, children, depth);
    }
    Ok(Some(MutableTrieNode::Branch { skip, children }))
}

type MutableTrieChildren<T> = [Option<Box<MutableTrieChild<T>>>; 8];

fn no_children<T: TrieEntry>() -> MutableTrieChildren<T> {
    std::array::from_fn(|_| None)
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
    let mut above = no_children();
    if let Some(slot) = above.get_mut(digit) {
        *slot = Some(Box::new(MutableTrieChild::Loaded(
            MutableTrieNode::Branch {
                skip: below,
                children,
            },
        )));
    }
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
    let (first, last) = (entries.first()?.0, entries.last()?.0);
    let shared = first.common_digits(&last, depth);
    let at = depth + shared;
    if entries.len() <= LEAF_MAX || at >= DIGITS {
        return Some(MutableTrieNode::Leaf(
            entries.into_iter().map(|(_, e)| e).collect(),
        ));
    }
    let skip = (depth..at).map(|i| first.digit(i)).collect();
    let mut groups: [Vec<(TrieKey, TrieLeafItem<T>)>; 8] = std::array::from_fn(|_| Vec::new());
    for e in entries {
        if let Some(group) = groups.get_mut(usize::from(e.0.digit(at))) {
            group.push(e);
        }
    }
    let children = groups.map(|g| build(g, at + 1).map(|w| Box::new(MutableTrieChild::Loaded(w))));
    Some(MutableTrieNode::Branch { skip, children })
}

/// Restores the canonical form of a branch after removals.
fn shrink<T: TrieEntry>(
    src: RecordStore<'_>,
    mut skip: Vec<u8>,
    mut children: MutableTrieChildren<T>,
    depth: usize,
) -> RecordResult<Option<MutableTrieNode<T>>> {
    let at = depth + skip.len();
    let mut live = (0_u8..8).filter(|d| children.get(usize::from(*d)).is_some_and(Option::is_some));
    let (first, second) = (live.next(), live.next());
    let Some(digit) = first else { return Ok(None) };
    // A single child replaces the branch.
    if second.is_none() {
        let Some(child) = children.get_mut(usize::from(digit)).and_then(Option::take) else {
            return Ok(None);
        };
        return Ok(Some(match open(src, *child, at + 1)? {
            MutableTrieNode::Leaf(entries) => MutableTrieNode::Leaf(entries),
            MutableTrieNode::Branch {
                skip: below,
                children,
            } => {
                skip.push(digit);
                skip.extend(below);
                MutableTrieNode::Branch { skip, children }
            }
        }));
    }
    let is_branch = |child: &MutableTrieChild<T>| match child {
        MutableTrieChild::Stored(link) => link.is_tree,
        MutableTrieChild::Loaded(work) => matches!(work, MutableTrieNode::Branch { .. }),
    };
    if children.iter().flatten().any(|k| is_branch(k)) {
        return Ok(Some(MutableTrieNode::Branch { skip, children }));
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
        *slot = Some(Box::new(MutableTrieChild::Loaded(opened)));
    }
    if all.len() <= LEAF_MAX {
        return Ok(Some(MutableTrieNode::Leaf(all)));
    }
    Ok(Some(MutableTrieNode::Branch { skip, children }))
}

fn open<T: TrieEntry>(
    src: RecordStore<'_>,
    child: MutableTrieChild<T>,
    depth: usize,
) -> RecordResult<MutableTrieNode<T>> {
    match child {
        MutableTrieChild::Loaded(work) => Ok(work),
        MutableTrieChild::Stored(link) => Ok(unpack(load(src, link, depth)?)),
    }
}
