//! A large file's chunk list, loaded from the manifest, and the set of missing chunks.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_storage::chunk::manifest;
use cellfs_storage::chunk::manifest::{HEAD_BYTES, ManifestHead, ManifestNodeKind, NODE_BYTES_MAX};
use cellfs_storage::chunk::{ChunkRef, Sha256};
use cellfs_storage::git::objects::{ObjectError, ObjectKind, ObjectStore};

use super::delta_bases::DeltaBases;
use super::{TransferKey, TransferStorage};
use crate::transfer::scheduler::chunk_set::ChunkSet;

/// Chunks looked up in the store per batch.
const LOOKUP_BATCH: usize = 4096;

/// An error loading a manifest.
#[derive(Debug, thiserror::Error)]
pub(super) enum ManifestLoadError {
    #[error("there is no such volume, or it has no chunks")]
    NoVolume,
    #[error("the manifest is missing: {0}")]
    Objects(#[from] ObjectError),
    #[error("the manifest is invalid: {0}")]
    Manifest(String),
}

/// The loaded manifest and storage mode of a file being downloaded.
#[derive(Debug)]
pub(super) struct DownloadEntry {
    pub(super) name: TransferKey,
    pub(super) sha256: Sha256,
    pub(super) chunks: Vec<ChunkRef>,
    /// End offset per chunk.
    ends: Vec<u64>,
    /// Maps a repeated missing chunk to its first occurrence. Only the first occurrence is
    /// requested.
    first_occurrence: BTreeMap<u32, u32>,
    /// The file is completed and flushed once every chunk has arrived.
    pub(super) is_kept: bool,
    /// Chunks go into the container instead of packs. False if a different file holds the
    /// container's name.
    pub(super) in_container: bool,
    /// Most chunks are shared with the previous version, so creating the container is deferred.
    pub(super) defer_container: bool,
    /// Chunks of the previous version that probably resemble the missing chunks.
    pub(super) delta_bases: DeltaBases,
}

pub(super) fn read_manifest_node(
    objs: &dyn ObjectStore,
    id: &Oid,
    kind: ManifestNodeKind,
) -> Result<Arc<Vec<u8>>, ObjectError> {
    let kind = match kind {
        ManifestNodeKind::Blob => ObjectKind::Blob,
        ManifestNodeKind::Tree => ObjectKind::Tree,
    };
    let bytes = objs.get(id, kind)?;
    if bytes.len() > NODE_BYTES_MAX {
        return Err(ObjectError::Malformed {
            id: *id,
            expected: "a node of a manifest",
            why: "it is too long".to_owned(),
        });
    }
    Ok(bytes)
}

/// Reads a manifest head.
pub(super) fn read_head(
    objs: &dyn ObjectStore,
    head: &Oid,
) -> Result<ManifestHead, ManifestLoadError> {
    let bytes = objs.get(head, ObjectKind::Blob)?;
    if bytes.len() != HEAD_BYTES {
        let why = "the head has the wrong length".to_owned();
        return Err(ManifestLoadError::Manifest(why));
    }
    manifest::parse_head(&bytes).map_err(|e| ManifestLoadError::Manifest(e.to_string()))
}

/// Calls `f` with batches of a file's chunks and the index of the batch's first chunk. Returns the
/// chunk count.
pub(super) fn for_each_batch(
    objs: &dyn ObjectStore,
    head: &ManifestHead,
    mut f: impl FnMut(u32, &[ChunkRef]),
) -> Result<u32, ManifestLoadError> {
    let mut get = |id: &Oid, kind| read_manifest_node(objs, id, kind);
    let mut batch = Vec::with_capacity(LOOKUP_BATCH);
    let mut first = 0u32;
    for place in manifest::iter_chunks(head, &mut get) {
        let place = place.map_err(|e| ManifestLoadError::Manifest(e.to_string()))?;
        batch.push(place.chunk);
        if batch.len() == LOOKUP_BATCH {
            f(first, &batch);
            first = place.index + 1;
            batch.clear();
        }
    }
    f(first, &batch);
    Ok(first + u32::try_from(batch.len()).unwrap_or(0))
}

impl DownloadEntry {
    /// Loads a manifest, finds the missing chunks, and selects delta bases from the `previous`
    /// version. Blocking.
    pub(super) fn load(
        storage: &dyn TransferStorage,
        name: &TransferKey,
        previous: Option<Oid>,
    ) -> Result<(Self, ChunkSet), ManifestLoadError> {
        let (volume, head) = name;
        let objs = storage.objects(volume).ok_or(ManifestLoadError::NoVolume)?;
        let chunks = storage.chunks(volume).ok_or(ManifestLoadError::NoVolume)?;
        let head = read_head(&*objs, head)?;
        let mut pieces = Vec::new();
        let mut lacks = Vec::new();
        let count = for_each_batch(&*objs, &head, |first, some| {
            for n in chunks.missing_chunks(some, some.len()) {
                lacks.push(first + u32::try_from(n).unwrap_or(0));
            }
            pieces.extend_from_slice(some);
        })?;
        let mut missing = ChunkSet::none(count);
        let mut firsts = BTreeMap::new();
        let mut seen = HashMap::new();
        for n in lacks {
            let first = *seen.entry(pieces[n as usize].id).or_insert(n);
            if first == n {
                missing.insert(n);
            } else {
                firsts.insert(n, first);
            }
        }

        let ends = pieces.iter().scan(0, |at, p| {
            *at += u64::from(p.len);
            Some(*at)
        });
        let previous = previous.filter(|_| !missing.is_empty());
        let delta_bases =
            previous.map(|o| DeltaBases::find(&*objs, &read_head(&*objs, &o)?, &head));
        let delta_bases = delta_bases.transpose().unwrap_or_else(|e| {
            tracing::debug!(volume = %volume, error = %e, "cannot read the previous version's manifest");
            None
        });
        let entry = Self {
            name: name.clone(),
            sha256: head.sha256,
            ends: ends.collect(),
            chunks: pieces,
            first_occurrence: firsts,
            is_kept: false,
            in_container: false,
            defer_container: false,
            delta_bases: delta_bases.unwrap_or_default(),
        };
        Ok((entry, missing))
    }

    pub(super) fn len(&self) -> u64 {
        self.ends.last().copied().unwrap_or(0)
    }

    pub(super) fn len_of(&self, index: u32) -> u64 {
        let chunk = self.chunks.get(index as usize);
        chunk.map_or(0, |p| p.len.into())
    }

    pub(super) fn lens(&self) -> Arc<[u32]> {
        self.chunks.iter().map(|p| p.len).collect()
    }

    /// Returns the number of chunk entries held in memory.
    pub(super) fn weight(&self) -> usize {
        self.chunks.len() + self.delta_bases.len()
    }

    /// Returns the byte range of a chunk.
    pub(super) fn byte_range(&self, index: u32) -> Range<u64> {
        let n = index as usize;
        let end = |n: usize| self.ends.get(n).copied().unwrap_or(0);
        n.checked_sub(1).map_or(0, end)..end(n)
    }

    /// Returns the indices of the chunks covering a byte range.
    pub(super) fn chunks_in(&self, range: &Range<u64>) -> Range<u32> {
        let at = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
        let first = self.ends.partition_point(|end| *end <= range.start);
        if range.end <= range.start {
            return at(first)..at(first);
        }
        let last = self.ends.partition_point(|end| *end < range.end);
        at(first)..at((last + 1).min(self.ends.len()))
    }

    /// Returns the first occurrences, outside `range`, of the repeated chunks in `range`. A reader
    /// must also wait for the returned chunks.
    pub(super) fn first_occurrences_outside(&self, range: &Range<u32>) -> Vec<Range<u32>> {
        if range.is_empty() {
            return Vec::new();
        }
        let same = self.first_occurrence.range(range.clone());
        let other: BTreeSet<u32> = same.map(|(_, first)| *first).collect();
        let other = other.into_iter().filter(|n| !range.contains(n));
        other.map(|n| n..n + 1).collect()
    }
}
