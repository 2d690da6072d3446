//! Multi-way trie diff. Subtrees identical in every trie are never loaded.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use cellfs_base::id::Oid;

use crate::record::trie::key::TrieKey;
use crate::record::trie::{TrieBranch, TrieEntry, TrieLeaf, TrieLink, TrieNode, load, load_root};
use crate::record::{RecordResult, RecordStore};

/// The part of a trie below the current key prefix.
#[derive(Clone)]
enum TrieDiffPart<T: TrieEntry> {
    Empty,
    Stored(TrieLink),
    /// A branch and the number of prefix digits consumed.
    Branch(Arc<TrieBranch>, usize),
    /// The leaf entries matching the current prefix.
    Leaf(Arc<TrieLeaf<T>>, Vec<(TrieKey, usize)>),
}

/// Receives an entry id and the corresponding entry of every trie.
type TrieDiffVisitor<'a, T> =
    dyn FnMut(<T as TrieEntry>::Id, &[Option<&T>]) -> RecordResult<()> + 'a;

/// Calls `f` for the entries differing between the tries, in key order.
///
/// # Errors
/// Fails if a trie cannot be read or `f` fails.
pub fn visit_differing<T: TrieEntry>(
    src: RecordStore<'_>,
    roots: &[Oid],
    f: &mut TrieDiffVisitor<'_, T>,
) -> RecordResult<()> {
    if roots.windows(2).all(|w| matches!(w, [a, b] if a == b)) {
        return Ok(());
    }
    let mut parts = Vec::with_capacity(roots.len());
    for root in roots {
        parts.push(part(load_root(src, *root)?));
    }
    walk(src, parts, 0, f)
}

fn part<T: TrieEntry>(node: TrieNode<T>) -> TrieDiffPart<T> {
    match node {
        TrieNode::Leaf(leaf) => {
            let all = leaf.keys().iter().copied().zip(0..).collect();
            TrieDiffPart::Leaf(leaf, all)
        }
        TrieNode::Branch(b) => TrieDiffPart::Branch(b, 0),
    }
}

fn walk<T: TrieEntry>(
    src: RecordStore<'_>,
    mut parts: Vec<TrieDiffPart<T>>,
    depth: usize,
    f: &mut TrieDiffVisitor<'_, T>,
) -> RecordResult<()> {
    if parts.windows(2).all(|w| matches!(w, [a, b] if same(a, b))) {
        return Ok(());
    }
    for p in &mut parts {
        if let TrieDiffPart::Stored(link) = p {
            *p = part(load(src, *link, depth)?);
        }
    }
    if !parts.iter().any(|p| matches!(p, TrieDiffPart::Branch(..))) {
        return compare(&parts, f);
    }

    let mut below = Vec::from_iter(parts.into_iter().map(|p| split_by_digit(p, depth)));
    for digit in 0..8 {
        if below
            .windows(2)
            .all(|pair| same(&pair[0][digit], &pair[1][digit]))
        {
            continue;
        }
        let take = |split: &mut [TrieDiffPart<T>; 8]| {
            std::mem::replace(&mut split[digit], TrieDiffPart::Empty)
        };
        walk(src, below.iter_mut().map(take).collect(), depth + 1, f)?;
    }
    Ok(())
}

fn same<T: TrieEntry>(a: &TrieDiffPart<T>, b: &TrieDiffPart<T>) -> bool {
    match (a, b) {
        (TrieDiffPart::Empty, TrieDiffPart::Empty) => true,
        (TrieDiffPart::Stored(a), TrieDiffPart::Stored(b)) => a == b,
        (TrieDiffPart::Branch(a, n), TrieDiffPart::Branch(b, m)) => n == m && Arc::ptr_eq(a, b),
        _ => false,
    }
}

/// Splits a part by the next key digit.
fn split_by_digit<T: TrieEntry>(part: TrieDiffPart<T>, depth: usize) -> [TrieDiffPart<T>; 8] {
    let mut out: [TrieDiffPart<T>; 8] = std::array::from_fn(|_| TrieDiffPart::Empty);
    match part {
        TrieDiffPart::Empty | TrieDiffPart::Stored(_) => {}
        TrieDiffPart::Branch(b, used) => match b.skip.get(used) {
            Some(&d) => out[usize::from(d)] = TrieDiffPart::Branch(b, used + 1),
            None => {
                for (slot, child) in out.iter_mut().zip(&b.children) {
                    *slot = child.map_or(TrieDiffPart::Empty, TrieDiffPart::Stored);
                }
            }
        },
        TrieDiffPart::Leaf(entries, picked) => {
            let mut split: [Vec<(TrieKey, usize)>; 8] = Default::default();
            for (key, i) in picked {
                split[usize::from(key.digit(depth))].push((key, i));
            }
            for (slot, picked) in out.iter_mut().zip(split) {
                if !picked.is_empty() {
                    *slot = TrieDiffPart::Leaf(Arc::clone(&entries), picked);
                }
            }
        }
    }
    out
}

/// An undecoded entry: leaf and index.
type LeafEntryRef<'a, T> = Option<(&'a TrieLeaf<T>, usize)>;

fn compare<T: TrieEntry>(
    parts: &[TrieDiffPart<T>],
    f: &mut TrieDiffVisitor<'_, T>,
) -> RecordResult<()> {
    if let Some(all) = aligned(parts) {
        let len = all.first().map_or(0, |(_, picked)| picked.len());
        let mut row: Vec<LeafEntryRef<'_, T>> = Vec::with_capacity(all.len());
        for n in 0..len {
            row.clear();
            let at = |(leaf, picked): &(_, &[(TrieKey, usize)])| Some((*leaf, picked.get(n)?.1));
            row.extend(all.iter().map(at));
            emit_row(&row, f)?;
        }
        return Ok(());
    }

    let mut rows: BTreeMap<(TrieKey, &T::Id), Vec<LeafEntryRef<'_, T>>> = BTreeMap::new();
    for (n, p) in parts.iter().enumerate() {
        let TrieDiffPart::Leaf(leaf, picked) = p else {
            continue;
        };
        for (key, i) in picked {
            let row = rows.entry((*key, &leaf.ids()[*i]));
            row.or_insert_with(|| vec![None; parts.len()])[n] = Some((leaf, *i));
        }
    }
    rows.values().try_for_each(|row| emit_row(row, f))
}

/// A leaf with the sorted keys and indexes of the selected entries.
type LeafSelection<'a, T> = (&'a TrieLeaf<T>, &'a [(TrieKey, usize)]);

/// Returns the selections if every part has the same entry ids, allowing comparison by position.
fn aligned<T: TrieEntry>(parts: &[TrieDiffPart<T>]) -> Option<Vec<LeafSelection<'_, T>>> {
    let mut out: Vec<LeafSelection<'_, T>> = Vec::with_capacity(parts.len());
    for p in parts {
        let TrieDiffPart::Leaf(leaf, picked) = p else {
            return None;
        };
        out.push((leaf, picked));
    }
    let (first, of_first) = out.first().copied()?;
    let same = |(leaf, picked): &LeafSelection<'_, T>| {
        let ids = |(a, b): (&(TrieKey, usize), &(TrieKey, usize))| {
            leaf.ids().get(a.1) == first.ids().get(b.1)
        };
        picked.len() == of_first.len() && picked.iter().zip(of_first).all(ids)
    };
    // The entries must be strictly ascending.
    let order = of_first.iter().map(|(key, i)| (key, &first.ids()[*i]));
    (out.iter().skip(1).all(same) && order.is_sorted_by(|a, b| a < b)).then_some(out)
}

/// Passes a row to `f` unless the entries are equal.
fn emit_row<T: TrieEntry>(
    row: &[LeafEntryRef<'_, T>],
    f: &mut TrieDiffVisitor<'_, T>,
) -> RecordResult<()> {
    let alike = |a: &LeafEntryRef<'_, T>, b: &LeafEntryRef<'_, T>| match (a, b) {
        (None, None) => true,
        (Some((a, i)), Some((b, j))) => a.bytes(*i) == b.bytes(*j),
        _ => false,
    };
    if row.windows(2).all(|w| matches!(w, [a, b] if alike(a, b))) {
        return Ok(());
    }

    // Most heads share the same entry, so decode distinct encodings only once.
    let first_alike = |cell| row.iter().position(|other| alike(other, cell));
    let mut values: Vec<Option<Cow<'_, T>>> = Vec::with_capacity(row.len());
    for (n, cell) in row.iter().enumerate() {
        let first = cell.filter(|_| first_alike(cell) == Some(n));
        values.push(first.map(|(leaf, i)| leaf.entry(i)).transpose()?);
    }

    let value_of = |cell| values[first_alike(cell)?].as_deref();
    let row_of: Vec<Option<&T>> = row.iter().map(value_of).collect();
    if row_of.windows(2).all(|w| matches!(w, [a, b] if a == b)) {
        return Ok(());
    }
    let first = row.iter().flatten().next();
    first.map_or(Ok(()), |(leaf, i)| f(leaf.ids()[*i].clone(), &row_of))
}
