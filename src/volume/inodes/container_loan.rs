//! Tracks which chunks of a lent container may change. `in_place.rs` begins and uses a loan.
//!
//! Threads: any that may block. A loan changes only under the freeze lock of its file.

use std::ops::Range;
use std::sync::Mutex;

use cellfs_base::sync::lock;
use cellfs_storage::chunk::Sha256;
use cellfs_storage::chunk::cut::KnownChunks;
use cellfs_storage::chunk::manifest::PositionedChunk;

/// A release syncs several files, in which time about this many chunks could be moved. A loan ends once
/// its releases have cost as much as moving all chunks.
const CHUNKS_PER_RELEASE: usize = if cfg!(test) { 2 } else { 8 };

/// The container whose file an overlay file shares.
#[derive(Debug)]
pub(crate) struct ContainerLoan {
    pub(crate) sha256: Sha256,
    /// The container's chunks, of which the released ones count as changed, and the number of releases. The lock is a
    /// leaf.
    chunks: Mutex<(KnownChunks, usize)>,
}

impl ContainerLoan {
    pub(crate) fn new(sha256: Sha256, chunks: KnownChunks) -> Self {
        let chunks = Mutex::new((chunks, 0));
        Self { sha256, chunks }
    }

    /// Returns the length of the container. The file may be longer.
    pub(crate) fn len(&self) -> u64 {
        lock(&self.chunks).0.end()
    }

    /// Returns whether ending the loan is cheaper than further releases.
    pub(crate) fn is_exhausted(&self) -> bool {
        let (chunks, releases) = &*lock(&self.chunks);
        *releases > chunks.chunks().len() / CHUNKS_PER_RELEASE
    }

    /// Returns the chunks of a range that are not released yet.
    pub(crate) fn list_unreleased(&self, range: &Range<u64>) -> Vec<PositionedChunk> {
        let (chunks, _) = &*lock(&self.chunks);
        let touched = chunks.overlapping(range).iter().copied();
        touched.filter(|place| !chunks.is_changed(place)).collect()
    }

    pub(crate) fn note_release(&self, range: &Range<u64>) {
        let (chunks, releases) = &mut *lock(&self.chunks);
        chunks.note_change(range);
        *releases += 1;
    }

    pub(crate) fn allows(&self, range: &Range<u64>) -> bool {
        let (chunks, _) = &*lock(&self.chunks);
        let mut touched = chunks.overlapping(range).iter();
        touched.all(|place| chunks.is_changed(place))
    }
}
