//! LRU cache of decoded trie nodes. Nodes are immutable, so entries never become stale.

use std::sync::Mutex;

use cellfs_base::bytes_lru::BytesLru;
use cellfs_base::id::Oid;
use cellfs_base::sync::lock;
use cellfs_base::thresholds::Thresholds;

use crate::record::model::Record;
use crate::record::state::NameEntry;
use crate::record::trie::TrieNode;

/// Thread-safe cache for the nodes of the record trie and the name trie.
#[derive(Debug)]
pub struct TrieCache {
    pub(crate) ids: Mutex<BytesLru<Oid, TrieNode<Record>>>,
    pub(crate) names: Mutex<BytesLru<Oid, TrieNode<NameEntry>>>,
}

impl TrieCache {
    /// Creates a cache of at most `max` bytes per trie.
    #[must_use]
    pub fn new(max: usize) -> Self {
        Self {
            ids: Mutex::new(BytesLru::new(max)),
            names: Mutex::new(BytesLru::new(max)),
        }
    }

    /// Frees the nodes of each trie that has hardly been used since the last call. Returns whether it freed any.
    pub fn clear_if_idle(&self) -> bool {
        let has_freed_records = lock(&self.ids).clear_if_idle();
        lock(&self.names).clear_if_idle() || has_freed_records
    }
}

impl Default for TrieCache {
    fn default() -> Self {
        Self::new(Thresholds::current().trie_cache_bytes)
    }
}
