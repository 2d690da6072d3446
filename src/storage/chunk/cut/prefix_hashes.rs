//! A cache of SHA-256 states at chunk boundaries of recently hashed files.
//!
//! A git-lfs pointer needs the SHA-256 of the whole file. With the cache, a new version is hashed
//! only from its first changed block: an append costs the appended bytes.
//!
//! Invariant: a key is a BLAKE3 over the ids of the chunks before the boundary, and a state is computed only
//! from bytes that have those ids. Threads: any; the lock is a leaf.

use std::num::NonZeroUsize;
use std::sync::{LazyLock, Mutex};

use cellfs_base::sha256::Sha256Hasher;
use cellfs_base::sync::lock;
use lru::LruCache;

use super::KnownChunks;
use crate::chunk::manifest::PositionedChunk;
use crate::chunk::{CHUNK_BYTES_MAX, ChunkRef};

/// A state is cached at the first boundary from each multiple of this size, and before and after the last chunk.
pub(super) const BLOCK_BYTES: u64 = 4 << 20;
/// Number of cached states, of about 300 bytes each.
const STATES_MAX: NonZeroUsize = NonZeroUsize::new(16_384).expect("not zero");
/// Only so much of a file and its end are cached, so a huge file cannot evict its own beginning.
const CACHED_BYTES_MAX: u64 = STATES_MAX.get() as u64 / 2 * BLOCK_BYTES;

static STATES: LazyLock<Mutex<LruCache<blake3::Hash, Sha256Hasher>>> =
    LazyLock::new(|| Mutex::new(LruCache::new(STATES_MAX)));

/// Names the content of a file up to a boundary.
#[derive(Debug, Clone, Default)]
pub(super) struct PrefixName(blake3::Hasher);

impl PrefixName {
    pub(super) fn add(&mut self, chunk: &ChunkRef) {
        self.0.update(&chunk.encode());
    }

    /// Returns the key of the boundary at `end` in a file of `len` bytes, if its state is worth caching.
    pub(super) fn key(&self, end: u64, len: u64) -> Option<blake3::Hash> {
        let is_cached = end <= CACHED_BYTES_MAX || len - end <= CHUNK_BYTES_MAX.into();
        is_cached.then(|| self.0.finalize())
    }
}

/// Hashes a file block by block, and skips the blocks of a known prefix.
#[derive(Debug, Default)]
pub(super) struct ResumingHasher {
    pub(super) state: Sha256Hasher,
}

impl ResumingHasher {
    /// Returns the hasher after as many of a file's first chunks as possible, and those chunks.
    pub(super) fn resume(known: &KnownChunks, len: u64) -> (Self, &[PositionedChunk]) {
        let prefix = known.reusable_prefix(len);
        let mut name = PrefixName::default();
        let mut found = (Self::default(), &prefix[..0]);
        for (count, place) in (1..).zip(prefix) {
            name.add(&place.chunk);
            let ends_block = place.at / BLOCK_BYTES != place.end() / BLOCK_BYTES;
            if (ends_block || count + 1 >= known.chunks().len())
                && let Some(state) = lock(&STATES).get(&name.0.finalize())
            {
                let state = state.clone();
                found = (Self { state }, &prefix[..count]);
            }
        }
        found
    }

    /// Appends a block. `key` identifies the file's content up to the end of the block.
    pub(super) fn append_block(&mut self, bytes: &[u8], key: Option<blake3::Hash>) {
        if let Some(known) = key.and_then(|key| lock(&STATES).get(&key).cloned()) {
            self.state = known;
            return;
        }
        self.state.update(bytes);
        if let Some(key) = key {
            lock(&STATES).put(key, self.state.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use sha2::Digest;

    use super::*;

    #[test]
    fn a_known_prefix_is_not_hashed_again() {
        let prefix = Some(blake3::hash(b"a known prefix"));
        ResumingHasher::default().append_block(b"head ", prefix);
        let mut second = ResumingHasher::default();
        second.append_block(b"never read", prefix);
        second.append_block(b"tail", Some(blake3::hash(b"a new prefix")));
        let expected: [u8; 32] = sha2::Sha256::digest(b"head tail").into();
        assert_eq!(second.state.finish(), expected);
    }
}
