//! Manifests: the chunk list of a file, stored as a tree of small git objects.
//!
//! Leaves are blobs listing chunks. Inner nodes are git trees listing child nodes in file order.
//! The head is a small blob with the file's SHA-256 and the id of the top tree. git treats a
//! manifest like any directory for reachability, packing, transfer and `git fsck`. Node boundaries
//! depend on entry hashes instead of positions, so an insertion or deletion changes only nearby
//! nodes and ancestors.
//!
//! Invariants: equal files have equal heads. Readers check a node's totals against the parent
//! entry, and the top tree against the file length. Untrusted input cannot make a reader open more
//! than one node per 16 chunks of the declared length, or descend beyond [`LEVELS_MAX`]. Starts no
//! threads.
//!
//! With n chunks, [`write()`] and [`read`] take O(n), [`chunk_at`] O(log n), and [`diff`] O(log n)
//! per change. Nodes have 16 to 256 entries, 64 on average. See `docs/dev/chunks.md` for the byte
//! layout.

mod walk;

use std::convert::Infallible;
use std::sync::Arc;

pub use walk::{ManifestCursor, PositionedChunk, chunk_at, diff, iter_chunks, read};

use cellfs_base::format;
use cellfs_base::id::Oid;

use super::{
    CHUNK_BYTES_MAX, CHUNK_BYTES_MIN, ChunkRef, ChunkedFile, FILE_BYTES_MAX, Sha256, take,
};

/// Minimum entries per node, except for the last node of a level.
const ENTRIES_MIN: usize = 16;
/// Maximum entries per node.
const ENTRIES_MAX: usize = 256;
/// Past the minimum, an entry ends a node with a probability of 1 in this number.
const BOUNDARY_MODULUS: u16 = 48;
/// Maximum entries of the top tree. The top tree ignores boundaries.
const TOP_ENTRIES_MAX: usize = 128;
/// Maximum number of levels above the leaves. Sufficient for any content up to [`FILE_BYTES_MAX`].
pub const LEVELS_MAX: u8 = 6;

/// Size of an encoded head.
pub const HEAD_BYTES: usize = 62;
/// Length of a tree entry name. The name encodes the entry index and the byte and chunk totals of
/// the subtree.
const NAME_BYTES: usize = 26;
/// Maximum size of an encoded node.
pub const NODE_BYTES_MAX: usize = 8 + ENTRIES_MAX * (28 + NAME_BYTES);

/// The git object kind of a manifest node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ManifestNodeKind {
    /// A head or a leaf.
    Blob,
    /// An inner node.
    Tree,
}

/// A format violation in a manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidManifest {
    /// The format version is unsupported.
    #[error("unsupported manifest version {0}")]
    Version(u8),
    /// The node has a partial entry, or too many or too few entries.
    #[error("invalid manifest node size of {0} bytes")]
    Size(usize),
    /// The level is out of range or does not match the entries.
    #[error("invalid manifest level {0}")]
    Level(u8),
    /// A tree entry has an invalid name.
    #[error("entry {0} has an invalid name")]
    Name(usize),
    /// The node does not end at the canonical boundary.
    #[error("invalid node boundary after {0} entries")]
    End(usize),
    /// A chunk, node or file length is out of range.
    #[error("invalid length of {0} bytes")]
    Length(u64),
    /// The byte total differs from the parent entry or, for the top tree, from the file length.
    #[error("node lists {0} bytes, expected {1}")]
    Sum(u64, u64),
    /// The chunk count differs from the parent entry.
    #[error("node lists {0} chunks, expected {1}")]
    Count(u64, u64),
}

/// Error from reading a manifest.
#[derive(Debug, thiserror::Error)]
pub enum ManifestReadError<E> {
    /// A node could not be loaded.
    #[error("a node of a manifest is missing")]
    Get(#[source] E),
    /// The node with the given id is invalid.
    #[error("manifest node {0} is invalid")]
    Bad(Oid, #[source] InvalidManifest),
}

/// The head of a manifest, describing the whole file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ManifestHead {
    /// File size in bytes.
    pub len: u64,
    /// Hash of the file content.
    pub sha256: Sha256,
    /// Id of the top tree.
    pub top: Oid,
    /// Height of the top tree above the leaves. At least 1.
    pub level: u8,
}

/// A parent's entry for a child node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ManifestChild {
    id: Oid,
    bytes: u64,
    chunks: u32,
}

#[derive(Debug)]
enum ManifestEntries {
    Chunks(Vec<ChunkRef>),
    Children(Vec<ManifestChild>),
}

/// The position of a node in the manifest tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ManifestNodePosition {
    /// The top tree.
    Top,
    /// The last node of a level.
    Last,
    /// A node with a successor on the same level.
    Inner,
}

/// Loads the content of a node, without the git header. Implementations should reject objects
/// larger than [`NODE_BYTES_MAX`] before reading.
pub type ManifestNodeLoader<'a, E> =
    dyn FnMut(&Oid, ManifestNodeKind) -> Result<Arc<Vec<u8>>, E> + 'a;

/// Returns whether a node may end after an entry with the given hash.
fn is_boundary(name: &[u8]) -> bool {
    let two = name.first_chunk().copied().unwrap_or_default();
    u16::from_le_bytes(two).is_multiple_of(BOUNDARY_MODULUS)
}

/// Returns the git mode, with trailing space, of the entries in a tree at `level`.
fn mode(level: u8) -> &'static [u8] {
    if level == 1 { b"100644 " } else { b"40000 " }
}

/// Parses `N` hex digits and the byte `end`. Accepts only lowercase to keep names canonical.
fn parse_hex<const N: usize>(bytes: &mut &[u8], end: u8) -> Option<u64> {
    let digits = take::<N>(bytes)?;
    take(bytes).filter(|next| **next == [end])?;
    digits.iter().try_fold(0, |n: u64, digit| {
        let value = char::from(*digit).to_digit(16)?;
        (!digit.is_ascii_uppercase()).then_some((n << 4) | u64::from(value))
    })
}

/// The totals of the content below a node of a manifest.
struct ManifestSums {
    bytes: u64,
    chunks: u64,
}

/// Parses the name of a tree entry into the index and the totals.
fn parse_name(name: &mut &[u8]) -> Option<(u64, ManifestSums)> {
    let index = parse_hex::<4>(name, b'-')?;
    let bytes = parse_hex::<12>(name, b'-')?;
    let chunks = parse_hex::<8>(name, 0)?;
    Some((index, ManifestSums { bytes, chunks }))
}

impl ManifestEntries {
    fn sums(&self) -> ManifestSums {
        match self {
            Self::Chunks(chunks) => ManifestSums {
                bytes: chunks.iter().map(|chunk| u64::from(chunk.len)).sum(),
                chunks: chunks.len() as u64,
            },
            Self::Children(children) => ManifestSums {
                bytes: children.iter().map(|child| child.bytes).sum(),
                chunks: children.iter().map(|child| u64::from(child.chunks)).sum(),
            },
        }
    }

    fn entry_hash(&self, n: usize) -> &[u8] {
        match self {
            Self::Chunks(p) => p.get(n).map_or(&[], |p| &p.id.0),
            Self::Children(c) => c.get(n).map_or(&[], |c| c.id.as_slice()),
        }
    }

    fn len(&self) -> usize {
        match self {
            Self::Chunks(p) => p.len(),
            Self::Children(c) => c.len(),
        }
    }

    fn encode(&self, level: u8) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Self::Chunks(chunks) => {
                out.push(format::MANIFESTS);
                chunks.iter().for_each(|chunk| out.extend(chunk.encode()));
            }
            Self::Children(children) => {
                for (n, c) in children.iter().enumerate() {
                    out.extend_from_slice(mode(level));
                    let name = format!("{n:04x}-{:012x}-{:08x}\0", c.bytes, c.chunks);
                    out.extend_from_slice(name.as_bytes());
                    out.extend_from_slice(c.id.as_slice());
                }
            }
        }
        out
    }

    fn decode(
        level: u8,
        bytes: &[u8],
        position: ManifestNodePosition,
    ) -> Result<Self, InvalidManifest> {
        let entries = match level {
            0 => Self::decode_leaf(bytes, position)?,
            _ => Self::decode_tree(level, bytes, position)?,
        };
        let count = entries.len();
        let allowed = match position {
            ManifestNodePosition::Top => 0..=TOP_ENTRIES_MAX,
            _ => 1..=ENTRIES_MAX,
        };
        if !allowed.contains(&count) {
            return Err(InvalidManifest::Size(bytes.len()));
        }

        // Accept only the boundaries chosen by `write`, so a node has a single valid encoding.
        if position != ManifestNodePosition::Top {
            let cut = (ENTRIES_MIN..count).find(|n| is_boundary(entries.entry_hash(n - 1)));
            let is_end = cut.is_none()
                && (position == ManifestNodePosition::Last
                    || count == ENTRIES_MAX
                    || (count >= ENTRIES_MIN && is_boundary(entries.entry_hash(count - 1))));
            if !is_end {
                return Err(InvalidManifest::End(count));
            }
        }
        Ok(entries)
    }

    fn decode_leaf(bytes: &[u8], position: ManifestNodePosition) -> Result<Self, InvalidManifest> {
        let size = InvalidManifest::Size(bytes.len());
        let (version, body) = bytes.split_first().ok_or(size)?;
        if *version != format::MANIFESTS {
            return Err(InvalidManifest::Version(*version));
        }

        let count = body.len() / ChunkRef::BYTES;
        if !body.len().is_multiple_of(ChunkRef::BYTES) || count > ENTRIES_MAX {
            return Err(size);
        }
        let mut out = Vec::with_capacity(count);
        let (entries, _) = body.as_chunks::<{ ChunkRef::BYTES }>();
        for (n, entry) in entries.iter().enumerate() {
            let ChunkRef { id, len } = ChunkRef::decode(&mut entry.as_slice()).ok_or(size)?;
            let is_last = position != ManifestNodePosition::Inner && n + 1 == count;
            let least = if is_last { 1 } else { CHUNK_BYTES_MIN };
            if !(least..=CHUNK_BYTES_MAX).contains(&len) {
                return Err(InvalidManifest::Length(len.into()));
            }
            out.push(ChunkRef { id, len });
        }
        Ok(Self::Chunks(out))
    }

    fn decode_tree(
        level: u8,
        bytes: &[u8],
        position: ManifestNodePosition,
    ) -> Result<Self, InvalidManifest> {
        let mode = mode(level);
        let size = mode.len() + NAME_BYTES + 1 + 20;
        let count = bytes.len() / size;
        if !bytes.is_empty() && !bytes.starts_with(mode) {
            return Err(InvalidManifest::Level(level));
        }
        if !bytes.len().is_multiple_of(size) || count > ENTRIES_MAX {
            return Err(InvalidManifest::Size(bytes.len()));
        }

        let mut out = Vec::with_capacity(count);
        for (n, entry) in bytes.chunks_exact(size).enumerate() {
            let rest = entry.strip_prefix(mode);
            let mut rest = rest.ok_or(InvalidManifest::Level(level))?;
            let bad = InvalidManifest::Name(n);
            let (index, ManifestSums { bytes, chunks }) = parse_name(&mut rest).ok_or(bad)?;
            let id = Oid::from(*take::<20>(&mut rest).ok_or(bad)?);
            if index != n as u64 {
                return Err(bad);
            }
            // Only the last chunk of the file may be shorter than the minimum.
            let short = u64::from(position != ManifestNodePosition::Inner && n + 1 == count);
            let least = chunks.saturating_sub(short) * u64::from(CHUNK_BYTES_MIN);
            let most = chunks * u64::from(CHUNK_BYTES_MAX);
            if !(least.max(1)..=most.min(FILE_BYTES_MAX)).contains(&bytes) {
                return Err(InvalidManifest::Length(bytes));
            }
            let chunks = u32::try_from(chunks).map_err(|_| bad)?;
            out.push(ManifestChild { id, bytes, chunks });
        }
        Ok(Self::Children(out))
    }
}

/// Parses a head without loading any node, so callers can check the length first.
///
/// # Errors
/// Fails if the bytes are not a valid head.
pub fn parse_head(bytes: &[u8]) -> Result<ManifestHead, InvalidManifest> {
    let size = InvalidManifest::Size(bytes.len());
    let mut rest = bytes;
    let [version] = *take(&mut rest).ok_or(size)?;
    if version != format::MANIFESTS {
        return Err(InvalidManifest::Version(version));
    }

    let [level] = *take(&mut rest).ok_or(size)?;
    let len = u64::from_le_bytes(*take(&mut rest).ok_or(size)?);
    let sha256 = Sha256(*take(&mut rest).ok_or(size)?);
    let top = Oid::from(*take::<20>(&mut rest).ok_or(size)?);
    if !rest.is_empty() {
        return Err(size);
    }
    if !(1..=LEVELS_MAX).contains(&level) {
        return Err(InvalidManifest::Level(level));
    }
    if len > FILE_BYTES_MAX {
        return Err(InvalidManifest::Length(len));
    }
    Ok(ManifestHead {
        len,
        sha256,
        top,
        level,
    })
}

impl ManifestHead {
    /// Encodes the head. The inverse of [`parse_head`].
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![format::MANIFESTS, self.level];
        out.extend_from_slice(&self.len.to_le_bytes());
        out.extend_from_slice(&self.sha256.0);
        out.extend_from_slice(self.top.as_slice());
        out
    }
}

/// Splits `entries` into nodes at content-defined boundaries.
fn split_into_nodes<T>(entries: &[T], ends: impl Fn(&T) -> bool) -> Vec<&[T]> {
    let mut out = Vec::with_capacity(entries.len() / 32 + 1);
    let mut rest = entries;
    while !rest.is_empty() {
        let most = rest.len().min(ENTRIES_MAX);
        let end = (ENTRIES_MIN..most).find(|n| rest.get(n - 1).is_some_and(&ends));
        let (node, after) = rest.split_at(end.unwrap_or(most));
        out.push(node);
        rest = after;
    }
    out
}

/// The ids of a written manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ManifestIds {
    /// The id of the head.
    pub head: Oid,
    /// The id of the top tree.
    pub top: Oid,
}

/// Writes the manifest of a file and returns the ids of the head and the top tree. `put` stores (or
/// only hashes) a node and returns the id. The head is written last.
///
/// # Errors
/// Returns the first error of `put`.
pub fn write<E>(
    file: &ChunkedFile,
    put: &mut dyn FnMut(ManifestNodeKind, Vec<u8>) -> Result<Oid, E>,
) -> Result<ManifestIds, E> {
    let mut children = Vec::new();
    for chunks in split_into_nodes(&file.chunks, |p| is_boundary(&p.id.0)) {
        let entries = ManifestEntries::Chunks(chunks.to_vec());
        children.push(write_node(0, entries, put)?);
    }

    let mut level = 1;
    while children.len() > TOP_ENTRIES_MAX {
        let mut above = Vec::new();
        for below in split_into_nodes(&children, |c| is_boundary(c.id.as_slice())) {
            let entries = ManifestEntries::Children(below.to_vec());
            above.push(write_node(level, entries, put)?);
        }
        children = above;
        level += 1;
    }

    let top = write_node(level, ManifestEntries::Children(children), put)?.id;
    let head = ManifestHead {
        len: file.len,
        sha256: file.sha256,
        top,
        level,
    };
    Ok(ManifestIds {
        head: put(ManifestNodeKind::Blob, head.encode())?,
        top,
    })
}

/// Computes the id of the head [`write()`] would write. The id uniquely identifies chunks, length
/// and SHA-256.
#[must_use]
pub fn head_id(file: &ChunkedFile) -> Oid {
    let mut put = |kind, bytes: Vec<u8>| {
        let kind = match kind {
            ManifestNodeKind::Blob => gix_object::Kind::Blob,
            ManifestNodeKind::Tree => gix_object::Kind::Tree,
        };
        // Hashing fails only on a detected SHA-1 collision attack. Such content gets the null id.
        let id = gix_object::compute_hash(gix_hash::Kind::Sha1, kind, &bytes);
        Ok::<_, Infallible>(id.unwrap_or_else(|_| Oid::null(gix_hash::Kind::Sha1)))
    };
    let Ok(ids) = write(file, &mut put);
    ids.head
}

fn write_node<E>(
    level: u8,
    entries: ManifestEntries,
    put: &mut dyn FnMut(ManifestNodeKind, Vec<u8>) -> Result<Oid, E>,
) -> Result<ManifestChild, E> {
    let ManifestSums { bytes, chunks } = entries.sums();
    let id = put(kind(level), entries.encode(level))?;
    Ok(ManifestChild {
        id,
        bytes,
        chunks: u32::try_from(chunks).expect("a chunk count fits in u32"),
    })
}

fn kind(level: u8) -> ManifestNodeKind {
    match level {
        0 => ManifestNodeKind::Blob,
        _ => ManifestNodeKind::Tree,
    }
}

#[cfg(test)]
mod tests;
