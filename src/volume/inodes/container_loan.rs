//! Tracks which chunks of a lent container may change. `in_place.rs` begins and uses a loan.
//!
//! Threads: any that may block. A loan changes only under the freeze lock of its file.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Mutex;

use cellfs_base::sync::lock;
use cellfs_storage::chunk::Sha256;
use cellfs_storage::chunk::manifest::PositionedChunk;
use cellfs_storage::chunk::store::ChunkStore;

use super::overlay_file::OverlayFile;
use crate::VolumeResult;

/// A release syncs several files, in which time about this many chunks could be moved. A loan ends once
/// its releases have cost as much as moving all chunks.
const CHUNKS_PER_RELEASE: usize = if cfg!(test) { 2 } else { 8 };

/// The container whose file an overlay file shares.
#[derive(Debug)]
pub(crate) struct ContainerLoan {
    sha256: Sha256,
    chunks: Vec<PositionedChunk>,
    /// The indexes of the chunks that may change, and the number of releases. The lock is a leaf.
    released: Mutex<(BTreeSet<u32>, usize)>,
}

impl ContainerLoan {
    pub(crate) fn new(sha256: Sha256, chunks: Vec<PositionedChunk>) -> Self {
        Self {
            sha256,
            chunks,
            released: Mutex::default(),
        }
    }

    /// Lets a range change. Returns false if ending the loan is cheaper.
    pub(crate) fn release(
        &self,
        store: &ChunkStore,
        file: &OverlayFile,
        range: &Range<u64>,
    ) -> VolumeResult<bool> {
        if lock(&self.released).1 > self.chunks.len() / CHUNKS_PER_RELEASE {
            return Ok(false);
        }
        let indexes = Vec::from_iter(self.list_unreleased(range).iter().map(|chunk| chunk.index));
        store.release(&self.sha256, &*file.file()?, &indexes)?;
        let (released, count) = &mut *lock(&self.released);
        released.extend(indexes);
        *count += 1;
        Ok(true)
    }

    /// Returns the chunks of a range that are not released yet.
    fn list_unreleased(&self, range: &Range<u64>) -> Vec<PositionedChunk> {
        let first = self
            .chunks
            .partition_point(|chunk| chunk.end() <= range.start);
        let touched = self.chunks[first..]
            .iter()
            .take_while(|chunk| chunk.at < range.end);
        let released = lock(&self.released);
        let unreleased = touched.filter(|chunk| !released.0.contains(&chunk.index));
        unreleased.copied().collect()
    }

    pub(crate) fn allows(&self, range: &Range<u64>) -> bool {
        self.chunks
            .last()
            .is_some_and(|chunk| range.end <= chunk.end())
            && self.list_unreleased(range).is_empty()
    }

    /// Returns the only ranges in which the file can have changed since the loan began.
    pub(crate) fn list_released(&self) -> Vec<Range<u64>> {
        let released = lock(&self.released);
        let chunks = released
            .0
            .iter()
            .filter_map(|index| self.chunks.get(*index as usize));
        chunks.map(|chunk| chunk.at..chunk.end()).collect()
    }
}
