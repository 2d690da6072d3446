//! Lazily decoded trie leaves. A merge needs a few entries from thousands of leaves, so entries are
//! compared and copied as bytes and decoded on demand.
//!
//! Invariant: parsing finds the id and byte range of every entry or rejects the leaf. Entry
//! contents are validated only when decoded.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::sync::{Arc, OnceLock};

use cellfs_base::encoding::encode_after;
use cellfs_base::id::Oid;

use crate::record::trie::key::TrieKey;
use crate::record::trie::{LEAF_VERSION, TrieEntry};
use crate::record::{RecordError, RecordResult};

/// An encoded leaf with an index of the entries.
#[derive(Debug)]
pub struct TrieLeaf<T: TrieEntry> {
    oid: Oid,
    data: Arc<Vec<u8>>,
    /// Entry ids in stored order.
    ids: Vec<T::Id>,
    /// Start offsets of the entries, followed by the end offset.
    bounds: Vec<usize>,
    /// The key of each entry, once one was needed. The key of a name is a hash.
    keys: OnceLock<Vec<TrieKey>>,
}

impl<T: TrieEntry> TrieLeaf<T> {
    /// Indexes the entries of a leaf blob.
    pub(crate) fn parse(oid: Oid, data: Arc<Vec<u8>>) -> RecordResult<Self> {
        let bad = |why: &str| RecordError::malformed(oid, "a trie leaf", why);
        let (version, body) = data.split_first().ok_or_else(|| bad("it is empty"))?;
        if *version != LEAF_VERSION {
            return Err(bad("another version of cellfs wrote it, in another format"));
        }

        let (count, mut rest): (usize, _) =
            postcard::take_from_bytes(body).map_err(|e| bad(&e.to_string()))?;
        // A forged count must not cause a large allocation.
        let capacity = count.min(rest.len());
        let mut ids = Vec::with_capacity(capacity);
        let mut bounds = Vec::with_capacity(capacity + 1);
        bounds.push(data.len() - rest.len());
        for _ in 0..count {
            let (id, len) = T::scan(rest).ok_or_else(|| bad("its entries do not parse"))?;
            rest = rest
                .get(len..)
                .ok_or_else(|| bad("an entry is truncated"))?;
            ids.push(id);
            bounds.push(data.len() - rest.len());
        }
        if !rest.is_empty() {
            return Err(bad("trailing bytes after the last entry"));
        }
        Ok(Self {
            oid,
            data,
            ids,
            bounds,
            keys: OnceLock::new(),
        })
    }

    /// Returns the entry ids in stored order.
    pub(crate) fn ids(&self) -> &[T::Id] {
        &self.ids
    }

    /// Returns the keys of the entries in stored order.
    pub(crate) fn keys(&self) -> &[TrieKey] {
        self.keys
            .get_or_init(|| self.ids.iter().map(T::key).collect())
    }

    /// Estimates the memory use in bytes.
    pub(crate) fn memory_size(&self) -> usize {
        let each = size_of::<T::Id>() + size_of::<usize>() + size_of::<TrieKey>();
        self.data.len() + self.ids.len() * each + size_of::<Self>() + super::NODE_BYTES
    }

    /// Returns the encoding of entry `i`. The index must be in range.
    pub(crate) fn bytes(&self, i: usize) -> &[u8] {
        &self.data[self.bounds[i]..self.bounds[i + 1]]
    }

    /// Decodes entry `i`. The index must be in range.
    pub(crate) fn entry(&self, i: usize) -> RecordResult<Cow<'_, T>> {
        T::decode(&self.ids[i], self.bytes(i))
            .map_err(|e| RecordError::malformed(self.oid, "a trie leaf", e.to_string()))
    }

    /// Looks up an entry by id.
    pub(crate) fn find(&self, id: &T::Id) -> RecordResult<Option<T>> {
        let at = self.ids.iter().rposition(|i| i == id);
        at.map(|i| self.entry(i).map(Cow::into_owned)).transpose()
    }
}

/// An entry of a leaf under construction.
#[derive(Clone)]
pub(crate) enum TrieLeafItem<T: TrieEntry> {
    /// An entry copied verbatim from an existing leaf.
    Kept(Arc<TrieLeaf<T>>, usize),
    /// A new entry.
    New(T),
}

impl<T: TrieEntry> TrieLeafItem<T> {
    /// Returns the entries of `leaf` as items.
    pub(crate) fn all(leaf: &Arc<TrieLeaf<T>>) -> Vec<Self> {
        let each = (0..leaf.ids.len()).map(|i| Self::Kept(Arc::clone(leaf), i));
        each.collect()
    }

    pub(crate) fn trie_key(&self) -> TrieKey {
        match self {
            Self::Kept(leaf, i) => leaf.keys()[*i],
            Self::New(e) => e.trie_key(),
        }
    }

    /// Compares the item's id with `id`.
    pub(crate) fn cmp_id(&self, id: &T::Id) -> Ordering {
        match self {
            Self::Kept(leaf, i) => leaf.ids[*i].cmp(id),
            Self::New(e) => e.id().cmp(id),
        }
    }
}

/// Encodes `items` as a leaf.
pub(crate) fn encode<T: TrieEntry>(items: &[TrieLeafItem<T>]) -> RecordResult<Vec<u8>> {
    let mut data = encode_after(vec![LEAF_VERSION], &items.len()).map_err(RecordError::Encode)?;
    for item in items {
        match item {
            TrieLeafItem::Kept(leaf, i) => data.extend_from_slice(leaf.bytes(*i)),
            TrieLeafItem::New(e) => {
                data = encode_after(data, e).map_err(RecordError::Encode)?;
            }
        }
    }
    Ok(data)
}
