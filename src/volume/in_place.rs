//! Overwrites parts of a large file in its container, so that the first change needs no copy.
//!
//! The chunk store lends the container's file, which becomes the overlay file. Before each write, the
//! store releases the chunks that the write touches. The journal and recovery see a usual overlay file.
//!
//! Invariants: while an overlay file has a loan, only released chunks change, the length stays, and no
//! program writes by passthrough. Any other change thaws the file first, which ends the loan. Only a
//! container that `container_check.rs` has verified is lent. Threads: any that may block. A loan changes only
//! under the freeze lock of its file.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use super::overlay_file::{FreezeState, OverlayFile};
use super::{Volume, VolumeResult, container_check};
use crate::base::id::Oid;
use crate::base::sync::lock;
use crate::storage::chunk::Sha256;
use crate::storage::chunk::manifest::PositionedChunk;
use crate::storage::chunk::store::ChunkStore;

/// A smaller file is copied in about the time that a few releases take.
pub(crate) const IN_PLACE_BYTES_MIN: u64 = if cfg!(test) { 5 << 20 } else { 32 << 20 };
/// A release syncs several files, in which time about this many chunks could be moved. A loan ends once
/// its releases have cost as much as moving all chunks.
const CHUNKS_PER_RELEASE: usize = if cfg!(test) { 2 } else { 8 };

/// The container whose file an overlay file shares.
#[derive(Debug)]
pub(super) struct ContainerLoan {
    sha256: Sha256,
    chunks: Vec<PositionedChunk>,
    /// The indexes of the chunks that may change, and the number of releases. The lock is a leaf.
    released: Mutex<(BTreeSet<u32>, usize)>,
}

impl ContainerLoan {
    /// Borrows the container that `file` is. Returns `None` if the store cannot lend it.
    fn begin(
        volume: &Volume,
        file: &Arc<OverlayFile>,
        (sha256, head): (Sha256, Oid),
    ) -> VolumeResult<Option<Self>> {
        if volume.link_container(file, &sha256).is_err() {
            return Ok(None);
        }
        let Some(chunks) = container_check::verify(volume, file, &head)? else {
            return Ok(None);
        };
        volume.sync_overlay(file)?;
        let (store, data) = (volume.chunks()?, file.file()?);
        store.end_loans(&data)?;
        if !volume.while_container_is_closed(&sha256, || store.lend(&sha256, &head, &data))? {
            return Ok(None);
        }
        lock(&volume.large.claimed).remove(&(sha256, head));
        Ok(Some(Self {
            sha256,
            chunks,
            released: Mutex::default(),
        }))
    }

    /// Lets a range change. Returns false if ending the loan is cheaper.
    fn release(
        &self,
        store: &ChunkStore,
        file: &OverlayFile,
        range: &Range<u64>,
    ) -> VolumeResult<bool> {
        if lock(&self.released).1 > self.chunks.len() / CHUNKS_PER_RELEASE {
            return Ok(false);
        }
        let indexes = Vec::from_iter(self.list_unreleased(range).iter().map(|it| it.index));
        store.release(&self.sha256, &*file.file()?, &indexes)?;
        let (released, count) = &mut *lock(&self.released);
        released.extend(indexes);
        *count += 1;
        Ok(true)
    }

    /// Returns the chunks of a range that are not released yet.
    fn list_unreleased(&self, range: &Range<u64>) -> Vec<PositionedChunk> {
        let first = self.chunks.partition_point(|it| it.end() <= range.start);
        let touched = self.chunks[first..]
            .iter()
            .take_while(|it| it.at < range.end);
        let released = lock(&self.released);
        let unreleased = touched.filter(|it| !released.0.contains(&it.index));
        unreleased.copied().collect()
    }

    pub(super) fn allows(&self, range: &Range<u64>) -> bool {
        self.chunks.last().is_some_and(|it| range.end <= it.end())
            && self.list_unreleased(range).is_empty()
    }

    /// Returns the only ranges in which the file can have changed since the loan began.
    pub(super) fn list_released(&self) -> Vec<Range<u64>> {
        let released = lock(&self.released);
        let chunks = (released.0.iter()).filter_map(|index| self.chunks.get(*index as usize));
        chunks.map(|it| it.at..it.end()).collect()
    }
}

/// Returns whether a write to a file of `len` bytes can happen in place.
pub(crate) fn fits_in_place(range: &Range<u64>, len: u64) -> bool {
    len >= IN_PLACE_BYTES_MIN && range.end <= len
}

impl Volume {
    /// Returns the container of a large file as an overlay file in which `range` may change, or `None`
    /// if the file must be copied.
    pub(crate) fn borrow_container(
        &self,
        head: &Oid,
        range: &Range<u64>,
    ) -> VolumeResult<Option<Arc<OverlayFile>>> {
        let Some(file) = self.claim_container(head)? else {
            return Ok(None);
        };
        Ok(self.prepare_overwrite(&file, range)?.then_some(file))
    }

    /// Lets `range` of a container change. Returns false if the file must be thawed instead.
    pub(crate) fn prepare_overwrite(
        &self,
        file: &Arc<OverlayFile>,
        range: &Range<u64>,
    ) -> VolumeResult<bool> {
        let state = file.lock_freeze_state();
        if let FreezeState::Container(sha256, head) = *state {
            let Some(loan) = ContainerLoan::begin(self, file, (sha256, head))? else {
                return Ok(false);
            };
            file.set_loan(Some(Arc::new(loan)));
            file.thaw(state);
            return self.prepare_overwrite(file, range);
        }
        match file.loan().filter(|_| *state == FreezeState::Writable) {
            Some(loan) => loan.release(&*self.chunks()?, file, range),
            None => Ok(false),
        }
    }

    /// Restores the containers whose overlay files are gone, if the chunk store is open.
    pub(super) fn restore_returned_containers(&self) {
        let store = lock(&self.large.store).clone();
        if let Some(store) = store {
            store.restore_returned_containers();
        }
    }
}
