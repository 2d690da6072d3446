//! Chunked storage for large files.
//!
//! [`cut`] splits a file at content-defined boundaries, hashing chunks with BLAKE3 and the whole
//! file with SHA-256. [`manifest`] stores the chunk list as a tree of small git objects, so a small
//! edit changes little of the manifest. [`mod@pointer`] is the git-lfs pointer standing in for the
//! file in git trees. [`store`] keeps the chunk data on disk.
//!
//! Invariants: equal content yields equal chunks and an equal manifest on every node. Data returned
//! by the store hashes to the requested id.
//!
//! The API is synchronous. Only [`cut`] starts (scoped) threads. See
//! `docs/dev/chunks.md` for formats and rejected alternatives.

pub mod block_sums;
pub mod cut;
pub mod manifest;
pub mod pointer;
pub mod store;

use std::fmt;
use std::str::FromStr;

use cellfs_base::id::{InvalidId, parse_hash};

/// Minimum chunk size, except for the last chunk of a file.
pub const CHUNK_BYTES_MIN: u32 = 64 << 10;
/// Target chunk size: beyond this size a boundary becomes more likely. Chunks of random data
/// average 317 KiB.
pub const CHUNK_BYTES_TARGET: u32 = 256 << 10;
/// Maximum chunk size.
pub const CHUNK_BYTES_MAX: u32 = 1 << 20;
/// Files up to this size stay in packs. A container costs two files and several syncs.
pub const PACKED_BYTES_MAX: u64 = 1 << 20;
/// Maximum size of a chunked file.
pub const FILE_BYTES_MAX: u64 = 1 << 40;

macro_rules! hash_name {
    ($(#[$doc:meta])* $name:ident, $what:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub [u8; 32]);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&data_encoding::HEXLOWER.encode(&self.0))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&data_encoding::HEXLOWER.encode(&self.0[..5]))
            }
        }

        impl FromStr for $name {
            type Err = InvalidId;

            fn from_str(s: &str) -> Result<Self, InvalidId> {
                let hash = parse_hash(s).map(Self);
                hash.ok_or_else(|| InvalidId($what, s.to_owned()))
            }
        }
    };
}

hash_name!(
    /// Identifies a chunk by the BLAKE3 hash of the content.
    ChunkId,
    "a chunk id"
);
hash_name!(
    /// Identifies a whole file by SHA-256, as in git-lfs pointers.
    Sha256,
    "a SHA-256"
);

impl ChunkId {
    /// Computes the id of a chunk.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        Self(blake3::hash(bytes).into())
    }
}

/// The id and length of a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ChunkRef {
    /// Hash of the chunk content.
    pub id: ChunkId,
    /// Length in bytes. Never 0.
    pub len: u32,
}

impl ChunkRef {
    /// Size of an encoded reference: the id, then the length in little-endian order.
    const BYTES: usize = 36;

    fn encode(&self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..32].copy_from_slice(&self.id.0);
        bytes[32..].copy_from_slice(&self.len.to_le_bytes());
        bytes
    }

    /// Splits a reference off the front of `bytes`, without checking the length.
    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let id = ChunkId(*take(bytes)?);
        let len = take_u32(bytes)?;
        Some(Self { id, len })
    }
}

/// Splits `N` bytes off the front of `bytes`.
fn take<'a, const N: usize>(bytes: &mut &'a [u8]) -> Option<&'a [u8; N]> {
    bytes.split_off(..N)?.first_chunk()
}

/// Splits a little-endian number off the front of `bytes`.
fn take_u32(bytes: &mut &[u8]) -> Option<u32> {
    take(bytes).copied().map(u32::from_le_bytes)
}

/// The result of chunking and hashing a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkedFile {
    /// File size in bytes, equal to the sum of the chunk lengths.
    pub len: u64,
    /// Hash of the whole file.
    pub sha256: Sha256,
    /// The chunks in file order.
    pub chunks: Vec<ChunkRef>,
}
