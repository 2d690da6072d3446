//! A cache of SHA-256 states at chunk boundaries of recently hashed files.
//!
//! A git-lfs pointer needs the SHA-256 of the whole file. With the cache, a new version is hashed
//! only from its first changed block: an append costs the appended bytes.
//!
//! Invariant: a key is a BLAKE3 over the ids of the chunks just read, so a hit proves equal
//! content. Neither file times nor write tracking are trusted. Threads: any; the lock is a leaf.

use std::num::NonZeroUsize;
use std::sync::{LazyLock, Mutex};

use cellfs_base::sha256::Sha256Hasher;
use cellfs_base::sync::lock;
use lru::LruCache;

/// Number of cached states, of about 300 bytes each. A state covers a block of 2 MiB.
const STATES_MAX: NonZeroUsize = NonZeroUsize::new(16_384).expect("not zero");
/// Only the first blocks of a file are cached, so a huge file cannot evict its own beginning.
const STATES_PER_FILE_MAX: usize = STATES_MAX.get() / 2;

static STATES: LazyLock<Mutex<LruCache<blake3::Hash, Sha256Hasher>>> =
    LazyLock::new(|| Mutex::new(LruCache::new(STATES_MAX)));

/// Hashes a file block by block, and skips the blocks of a known prefix.
#[derive(Debug, Default)]
pub(super) struct ResumingHasher {
    pub(super) state: Sha256Hasher,
    blocks: usize,
}

impl ResumingHasher {
    /// Appends a block. `prefix` identifies the file's content up to the end of the block.
    pub(super) fn append_block(&mut self, bytes: &[u8], prefix: blake3::Hash) {
        let states = || lock(&STATES);
        self.blocks += 1;
        if let Some(known) = states().get(&prefix) {
            self.state = known.clone();
            return;
        }
        self.state.update(bytes);
        if self.blocks <= STATES_PER_FILE_MAX {
            states().put(prefix, self.state.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use sha2::Digest;

    use super::*;

    #[test]
    fn a_known_prefix_is_not_hashed_again() {
        let prefix = blake3::hash(b"a known prefix");
        ResumingHasher::default().append_block(b"head ", prefix);
        let mut second = ResumingHasher::default();
        second.append_block(b"never read", prefix);
        second.append_block(b"tail", blake3::hash(b"a new prefix"));
        let expected: [u8; 32] = sha2::Sha256::digest(b"head tail").into();
        assert_eq!(second.state.finish(), expected);
    }
}
