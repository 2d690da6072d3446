//! Divides the bytes in a volume's git packs and chunk store among its current files, old versions and deleted files.
//!
//! Invariant: content that several versions share counts once, and for a current file first. Threads: any that may block.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use cellfs_base::id::{FileId, Oid};
use cellfs_base::io_error::if_present;
use cellfs_base::metrics::{OperationLabel, OperationTimer};
use cellfs_commits::view::View;
use cellfs_storage::chunk::store::ChunkStoreStats;
use cellfs_storage::git::object_files::PackIndexFile;
use cellfs_volume::removal::versions::VersionIndex;
use cellfs_volume::{Volume, VolumeResult};

use super::SpaceService;
use super::census::VersionCensus;
use super::parts::{PartSizes, SpacePart};
use super::tally::{PathTally, TalliedPath};

/// The most paths that a report names for each part.
pub(super) const LARGEST_MAX: usize = 5;
/// The length of an object's id, and of the checksum that ends a pack.
const ID_BYTES: usize = 20;
const PACK_STEP: OperationLabel = OperationLabel::Volume("space-pack");
const LARGE_FILE_STEP: OperationLabel = OperationLabel::Volume("space-large-file");

/// What the files of a volume take.
#[derive(Clone, Debug, Default)]
pub(super) struct ContentSizes {
    pub(super) in_repository: PartSizes,
    pub(super) in_chunks: PartSizes,
    pub(super) largest: Vec<TalliedPath>,
}

/// A version of a large file, or of a file that git-lfs stores.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct LargeVersion {
    is_past: bool,
    /// Whether the node has only fetched the content for a read.
    is_cached: bool,
    file: FileId,
    head: Oid,
}

/// The stored bytes of each large version, which hold while the chunk store and the versions stay the same.
#[derive(Default)]
struct LargeVersionSizes {
    chunks: ChunkStoreStats,
    versions: Vec<LargeVersion>,
    bytes: Vec<u64>,
}

/// All that a count depends on.
#[derive(PartialEq, Eq)]
struct CountBasis {
    heads: Vec<Oid>,
    pack_indexes: Vec<PathBuf>,
    chunks: ChunkStoreStats,
    cached_files: HashSet<Oid>,
}

/// What remains of the last count of a volume.
#[derive(Default)]
pub(super) struct ContentCounter {
    census: VersionCensus,
    large: LargeVersionSizes,
    last: Option<(CountBasis, ContentSizes)>,
}

impl CountBasis {
    fn read(volume: &Volume, view: &View) -> VolumeResult<Self> {
        let mut pack_indexes = Vec::new();
        for entry in fs::read_dir(volume.repo.pack_dir())? {
            let path = entry?.path();
            if path.extension().is_some_and(|suffix| suffix == "idx") {
                pack_indexes.push(path);
            }
        }
        pack_indexes.sort();

        let large = &volume.large;
        // Opening a chunk store would create it.
        let chunks = large.has_chunks().then(|| large.chunks()).transpose()?;
        Ok(Self {
            heads: view.head_ids(),
            pack_indexes,
            chunks: chunks.map(|chunks| chunks.stats()).unwrap_or_default(),
            cached_files: large.cached_only_files().into_iter().collect(),
        })
    }
}

/// Notes the bytes that each object takes in a pack. A pack that a repack has just replaced adds nothing.
fn measure_objects(index: &Path, sizes: &mut HashMap<Oid, u64>) -> io::Result<()> {
    let _timer = OperationTimer::start(PACK_STEP);
    let bytes = if_present(fs::read(index))?.unwrap_or_default();
    let pack = if_present(fs::metadata(index.with_extension("pack")))?;
    let Some((table, pack)) = PackIndexFile::parse(&bytes, ID_BYTES).zip(pack) else {
        return Ok(());
    };
    let locate = |id: &[u8]| {
        let offset = table.offset_of(id)?;
        Some((offset, <[u8; ID_BYTES]>::try_from(id).ok()?))
    };
    let mut objects = Vec::from_iter(table.ids().filter_map(locate));
    objects.sort_unstable_by_key(|(offset, _)| *offset);

    sizes.reserve(objects.len());
    let mut end = pack.len().saturating_sub(ID_BYTES as u64);
    for (offset, id) in objects.into_iter().rev() {
        sizes.insert(Oid::from(id), end.saturating_sub(offset));
        end = offset;
    }
    Ok(())
}

impl LargeVersionSizes {
    fn update(&mut self, volume: &Volume, chunks: ChunkStoreStats, versions: Vec<LargeVersion>) {
        if self.chunks == chunks && self.versions == versions {
            return;
        }
        let mut counted = HashSet::new();
        let mut bytes = Vec::new();
        for version in &versions {
            let _timer = OperationTimer::start(LARGE_FILE_STEP);
            // The manifest of a purged version is gone, and so are its chunks.
            let stored = volume.large.count_stored_bytes(&version.head, &mut counted);
            bytes.push(stored.unwrap_or(0));
        }
        *self = Self {
            chunks,
            versions,
            bytes,
        };
    }
}

impl ContentCounter {
    fn add_up(&self, pack_indexes: &[PathBuf]) -> io::Result<ContentSizes> {
        let mut packed = HashMap::new();
        for index in pack_indexes {
            measure_objects(index, &mut packed)?;
        }

        let mut sizes = ContentSizes::default();
        let mut tally = PathTally::new(&self.census.places);
        let mut add_blob = |file: FileId, blob: &Oid, is_current: bool| {
            if let Some(bytes) = packed.remove(blob) {
                let part = tally.add(file, is_current, bytes);
                sizes.in_repository.add(part, bytes);
            }
        };
        for (file, blobs) in &self.census.current {
            for blob in blobs {
                add_blob(*file, blob, true);
            }
        }
        for (blob, (_, file)) in &self.census.blobs {
            add_blob(*file, blob, false);
        }

        for (version, bytes) in self.large.versions.iter().zip(&self.large.bytes) {
            let part = if version.is_cached {
                SpacePart::Caches
            } else {
                tally.add(version.file, !version.is_past, *bytes)
            };
            sizes.in_chunks.add(part, *bytes);
        }
        sizes.largest = tally.into_largest(LARGEST_MAX);
        Ok(sizes)
    }
}

impl SpaceService {
    /// Lists the large versions that files have or had, the current ones first.
    fn list_large_versions(
        &self,
        volume: &Arc<Volume>,
        cached_files: &HashSet<Oid>,
    ) -> VolumeResult<Vec<LargeVersion>> {
        let uploads = self.volumes.large_file_index(volume).ok();
        let list = |index: &mut VersionIndex| -> VolumeResult<Vec<LargeVersion>> {
            // Others use the index too, so it may be ahead of the caller's view.
            index.update(volume, &volume.view())?;
            let mut versions = Vec::new();
            for (sha256, history) in index.contents() {
                let Some((file, _)) = history.last_file() else {
                    continue;
                };
                let is_past = history.files.values().all(|file| !file.is_current);
                let uploaded = uploads.iter().flat_map(|files| files.heads_of(sha256));
                for head in history.heads.iter().copied().chain(uploaded) {
                    versions.push(LargeVersion {
                        is_past,
                        is_cached: cached_files.contains(&head),
                        file,
                        head,
                    });
                }
            }
            versions.sort_unstable();
            versions.dedup();
            Ok(versions)
        };
        // The shared index must not learn of commits that exist in memory only.
        if volume.is_waiting_for_space() {
            list(&mut VersionIndex::default())
        } else {
            self.inventory.with_version_index(volume, list)
        }
    }

    /// Counts what the files of a volume take on the disk.
    pub(super) fn count_content(&self, volume: &Arc<Volume>) -> VolumeResult<ContentSizes> {
        self.caches.contents.with(volume, |counter| {
            let view = volume.view();
            let basis = CountBasis::read(volume, &view)?;
            if let Some((_, sizes)) = counter.last.as_ref().filter(|(last, _)| *last == basis) {
                return Ok(sizes.clone());
            }

            let history = self.volumes.history(volume);
            counter.census.update(volume, &history, &view)?;
            let versions = match basis.chunks.chunks {
                0 => Vec::new(),
                _ => self.list_large_versions(volume, &basis.cached_files)?,
            };
            counter.large.update(volume, basis.chunks, versions);
            let sizes = counter.add_up(&basis.pack_indexes)?;
            counter.last = Some((basis, sizes.clone()));
            Ok(sizes)
        })
    }
}
