//! Hashes that every node must compute alike.

use ring::digest::{SHA256, digest};

/// Returns the first 64 bits of the SHA-256 of `bytes`.
pub fn hash_bytes(bytes: &[u8]) -> u64 {
    let hash = digest(&SHA256, bytes);
    u64::from_le_bytes(hash.as_ref().first_chunk().copied().unwrap_or_default())
}

/// Mixes numbers with the finalizer of SplitMix64. Fast, and not for untrusted input.
pub fn hash_numbers(numbers: &[u64]) -> u64 {
    numbers.iter().fold(0, |hash, number| {
        let mut mixed = (hash ^ number).wrapping_add(0x9e37_79b9_7f4a_7c15);
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    })
}
