//! Selects delta bases: chunks of the previous version that probably resemble a missing chunk.
//!
//! Regions common to the two versions show how far content has shifted. The candidates for a
//! missing chunk are the old chunks at the same distance after the preceding common region, and at
//! the same distance before the following common region. Only the serving peer can confirm the
//! guess. After too many misses, no more bases are offered.
//!
//! Memory: the old chunks and the common regions within differing manifest leaves, up to
//! [`OLD_MAX`] of either. Versions with more differences get no delta bases.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};

use cellfs_base::id::Oid;
use cellfs_storage::chunk::manifest;
use cellfs_storage::chunk::manifest::{ManifestHead, PositionedChunk};
use cellfs_storage::chunk::{ChunkId, ChunkRef};
use cellfs_storage::git::objects::ObjectStore;
use cellfs_storage::splice::{BASE_BYTES_MAX, BASE_CHUNKS_MAX};

use super::entry::{ManifestLoadError, read_manifest_node};

/// Maximum number of old chunks kept in memory.
const OLD_MAX: usize = 1 << 18;
/// Shorter chunks are sent whole, since naming bases would cost as much.
const DELTA_MIN_BYTES: u64 = 4096;
/// Number of consecutive unused offers after which no more bases are offered.
const MISSES_MAX: u32 = 16;

/// Content common to the two versions: the range in the new version and the start offset in the old
/// version.
#[derive(Debug)]
struct CommonRegion {
    new: Range<u64>,
    old: u64,
}

/// The delta base candidates for a file.
#[derive(Debug, Default)]
pub(super) struct DeltaBases {
    /// Old chunks, sorted by offset.
    old: Vec<PositionedChunk>,
    /// Sorted by offset in the new version. Empty regions mark the start and the end of the file.
    common: Vec<CommonRegion>,
    misses: AtomicU32,
}

impl DeltaBases {
    /// Compares the differing parts of two manifests. Blocking.
    pub(super) fn find(
        objs: &dyn ObjectStore,
        old: &ManifestHead,
        new: &ManifestHead,
    ) -> Result<Self, ManifestLoadError> {
        let mut get = |id: &Oid, kind| read_manifest_node(objs, id, kind);
        let bad = |e: manifest::ManifestReadError<_>| ManifestLoadError::Manifest(e.to_string());
        let mut olds = Vec::new();
        let mut there = manifest::diff(new, old, &mut get).map_err(bad)?;
        while let Some(place) = there.next(&mut get).map_err(bad)? {
            if olds.len() == OLD_MAX {
                return Ok(Self::default());
            }
            olds.push(place);
        }

        let mut places: HashMap<ChunkId, u64> = HashMap::new();
        for p in &olds {
            places.entry(p.chunk.id).or_insert(p.at);
        }
        let end = |at: u64, old: u64| CommonRegion { new: at..at, old };
        let mut common = vec![end(0, 0)];
        let mut here = manifest::diff(old, new, &mut get).map_err(bad)?;
        while let Some(place) = here.next(&mut get).map_err(bad)? {
            let Some(first) = places.get(&place.chunk.id) else {
                continue;
            };
            let Some(last) = common.last_mut() else { break };
            // For a repeated chunk, prefer the occurrence that continues the previous region.
            let on = last.old + (place.at - last.new.start);
            let continues = chunk_at(&olds, on).is_some_and(|p| p.chunk.id == place.chunk.id);
            if continues && last.new.end == place.at {
                last.new.end = place.end();
                continue;
            }
            if common.len() == OLD_MAX {
                return Ok(Self::default());
            }
            common.push(CommonRegion {
                new: place.at..place.end(),
                old: if continues { on } else { *first },
            });
        }
        common.push(end(new.len, old.len));
        Ok(Self {
            old: olds,
            common,
            misses: AtomicU32::new(0),
        })
    }

    /// Returns the number of old chunks held in memory.
    pub(super) fn len(&self) -> usize {
        self.old.len()
    }

    /// Returns the local chunks likely to resemble the range `new`, in the order of the old
    /// version.
    pub(super) fn select(
        &self,
        new: &Range<u64>,
        is_here: impl Fn(&ChunkId) -> bool,
    ) -> Vec<ChunkRef> {
        let is_disabled = self.misses.load(Ordering::Relaxed) >= MISSES_MAX;
        if is_disabled || new.end - new.start < DELTA_MIN_BYTES {
            return Vec::new();
        }
        let next = self.common.partition_point(|b| b.new.start <= new.start);
        let before = next.checked_sub(1).and_then(|n| self.common.get(n));
        let (Some(before), Some(behind)) = (before, self.common.get(next)) else {
            return Vec::new();
        };
        let from = before.old + (before.new.end - before.new.start);
        let ahead = |at: u64| from + at.saturating_sub(before.new.end);
        let back = |at: u64| {
            let less = behind.new.start.saturating_sub(at);
            behind.old.saturating_sub(less)
        };
        let places = [
            ahead(new.start)..ahead(new.end),
            back(new.start)..back(new.end),
        ];
        // Exclude the common regions, unless content was reordered.
        let between = if from <= behind.old {
            from..behind.old
        } else {
            0..u64::MAX
        };
        let shared = |p: &PositionedChunk, r: &Range<u64>| {
            let end = p.end().min(r.end).min(between.end);
            end.saturating_sub(p.at.max(r.start).max(between.start))
        };
        let mut found: Vec<(u64, &PositionedChunk)> = Vec::new();
        for r in &places {
            let first = self.old.partition_point(|p| p.end() <= r.start);
            let all = self.old.iter().skip(first).take_while(|p| p.at < r.end);
            for p in all {
                let overlap = places.iter().map(|r| shared(p, r)).max().unwrap_or(0);
                let is_new = found.iter().all(|(_, f)| f.chunk.id != p.chunk.id);
                if overlap > 0 && is_new && is_here(&p.chunk.id) {
                    found.push((overlap, p));
                }
            }
        }
        found.sort_by_key(|(overlap, p)| (std::cmp::Reverse(*overlap), p.at));
        let mut budget = BASE_BYTES_MAX;
        found.retain(|(_, p)| {
            let left = budget.checked_sub(p.chunk.len as usize);
            budget = left.unwrap_or(budget);
            left.is_some()
        });
        found.truncate(BASE_CHUNKS_MAX);
        found.sort_by_key(|(_, p)| p.at);
        found.into_iter().map(|(_, p)| p.chunk).collect()
    }

    /// Records that the peer used the offered bases.
    pub(super) fn record_use(&self) {
        self.misses.store(0, Ordering::Relaxed);
    }

    /// Records that the peer used none of the offered bases.
    pub(super) fn record_miss(&self) {
        self.misses.fetch_add(1, Ordering::Relaxed);
    }
}

/// Returns the chunk starting at offset `at`.
fn chunk_at(all: &[PositionedChunk], at: u64) -> Option<&PositionedChunk> {
    let n = all.partition_point(|p| p.at < at);
    all.get(n).filter(|p| p.at == at)
}

#[cfg(test)]
mod tests {
    use cellfs_storage::chunk::manifest::ManifestNodeKind;
    use cellfs_storage::chunk::{ChunkedFile, Sha256};
    use cellfs_storage::git::objects::{MemoryStore, ObjectKind};

    use super::*;

    fn chunk(n: u32, len: u32) -> ChunkRef {
        let mut id = *blake3::hash(&n.to_le_bytes()).as_bytes();
        // Every 64th chunk ends a leaf.
        let ends = n.is_multiple_of(64);
        (id[0], id[1]) = if ends { (0, 48) } else { (0, 1) };
        let id = ChunkId(id);
        ChunkRef { id, len }
    }

    fn list(objs: &MemoryStore, chunks: &[ChunkRef]) -> ManifestHead {
        let len = chunks.iter().map(|p| u64::from(p.len)).sum();
        let chunked_file = ChunkedFile {
            len,
            sha256: Sha256([1; 32]),
            chunks: chunks.to_vec(),
        };
        let mut put = |kind, bytes| {
            let kind = match kind {
                ManifestNodeKind::Blob => ObjectKind::Blob,
                ManifestNodeKind::Tree => ObjectKind::Tree,
            };
            objs.put(kind, bytes)
        };
        let head = manifest::write(&chunked_file, &mut put).unwrap().head;
        let bytes = objs.get(&head, ObjectKind::Blob).unwrap();
        manifest::parse_head(&bytes).unwrap()
    }

    /// Returns the indices of the selected bases for every chunk absent from the old version.
    fn selected_bases(old: &[ChunkRef], new: &[ChunkRef]) -> Vec<Vec<usize>> {
        let objs = MemoryStore::default();
        let from = list(&objs, old);
        let to = list(&objs, new);
        let bases = DeltaBases::find(&objs, &from, &to).unwrap();
        assert!(bases.len() <= old.len());
        let mut at = 0;
        let mut out = Vec::new();
        for p in new {
            let range = at..at + u64::from(p.len);
            at = range.end;
            if old.iter().any(|o| o.id == p.id) {
                continue;
            }
            let found = bases.select(&range, |_| true);
            assert!(bases.select(&range, |_| false).is_empty());
            let number = |l: &ChunkRef| old.iter().position(|o| o.id == l.id).unwrap();
            out.push(found.iter().map(number).collect());
        }
        out
    }

    const K: u32 = 1 << 10;

    fn old() -> Vec<ChunkRef> {
        let len = |n: u32| (64 + n * 37 % 500) * K;
        (1..=300).map(|n| chunk(n, len(n))).collect()
    }

    #[test]
    fn overwritten_chunk_uses_the_old_chunk() {
        let mut new = old();
        for n in [0, 70, 71, 150, 299] {
            new[n] = chunk(1000 + u32::try_from(n).unwrap(), new[n].len);
        }
        let found = selected_bases(&old(), &new);
        assert_eq!(found, [[0], [70], [71], [150], [299]]);
    }

    #[test]
    fn resized_chunk_uses_the_old_chunk() {
        let mut new = old();
        new[20] = chunk(1000, new[20].len + 30 * K);
        new[220] = chunk(1001, new[220].len - 5 * K);
        assert_eq!(selected_bases(&old(), &new), [[20], [220]]);
    }

    #[test]
    fn split_and_joined_chunks_use_overlapping_chunks() {
        let mut new = old();
        let old = old();
        // Split a chunk and join two chunks.
        new[200] = chunk(1000, old[200].len / 2);
        new.insert(201, chunk(1001, old[200].len - old[200].len / 2));
        new.splice(99..101, [chunk(1002, old[99].len + old[100].len)]);
        assert_eq!(
            selected_bases(&old, &new),
            [vec![99, 100], vec![200], vec![200]]
        );
    }

    #[test]
    fn insertion_has_bases_only_at_its_ends() {
        let mut new = old();
        let old = old();
        let comes = (0..9).map(|n| chunk(1000 + n, 300 * K));
        new.splice(100..101, comes);
        let found = selected_bases(&old, &new);
        assert_eq!((&found[0], &found[8]), (&vec![100], &vec![100]));
        assert!(found[2..7].iter().all(Vec::is_empty), "{found:?}");
    }

    #[test]
    fn appended_data_uses_the_old_last_chunk() {
        let mut new = old();
        let old = old();
        new[299] = chunk(1000, 700 * K);
        new.push(chunk(1001, 700 * K));
        new.push(chunk(1002, 10 * K));
        assert_eq!(selected_bases(&old, &new)[0], [299]);
    }

    #[test]
    fn repeated_misses_disable_delta_bases() {
        let objs = MemoryStore::default();
        let mut new = old();
        new[5] = chunk(1000, new[5].len);
        let from = list(&objs, &old());
        let to = list(&objs, &new);
        let bases = DeltaBases::find(&objs, &from, &to).unwrap();
        let at: u64 = new[..5].iter().map(|p| u64::from(p.len)).sum();
        let count = || {
            bases
                .select(&(at..at + u64::from(new[5].len)), |_| true)
                .len()
        };
        for _ in 0..MISSES_MAX - 1 {
            bases.record_miss();
        }
        assert_eq!(count(), 1);
        bases.record_use();
        bases.record_miss();
        assert_eq!(count(), 1);
        for _ in 0..MISSES_MAX {
            bases.record_miss();
        }
        assert_eq!(count(), 0);
        // Identical manifests yield no candidates.
        let same = DeltaBases::find(&objs, &from, &from).unwrap();
        assert_eq!(same.len(), 0);
    }
}
