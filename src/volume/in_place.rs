//! Overwrites parts of a large file in its container, so that the first change needs no copy.
//!
//! The chunk store lends the container's file, which becomes the overlay file. Before each write, the
//! store releases the chunks that the write touches. The journal and recovery see a usual overlay file.
//!
//! Invariants: while an overlay file has a loan, only released chunks change, the length stays, and no
//! program writes by passthrough. Any other change thaws the file first, which ends the loan. A damaged
//! chunk is repaired before a commit relies on it. Threads: any that may block. A loan changes only
//! under the freeze lock of its file.

use std::collections::{BTreeSet, HashSet};
use std::ops::Range;
use std::sync::{Arc, Mutex};

use super::blobs::read_at;
use super::error::VolumeError;
use super::overlay_file::{FreezeState, OverlayFile};
use super::{Volume, VolumeResult};
use crate::base::id::Oid;
use crate::base::sync::lock;
use crate::storage::chunk::manifest::PositionedChunk;
use crate::storage::chunk::store::ChunkError;
use crate::storage::chunk::{ChunkId, ChunkRef, Sha256};

/// A smaller file is copied in about the time that a few releases take.
pub(crate) const IN_PLACE_BYTES_MIN: u64 = if cfg!(test) { 5 << 20 } else { 32 << 20 };
/// A release syncs several files, in which time about this many chunks could be moved. A loan ends once
/// its releases have cost as much as moving all chunks.
const CHUNKS_PER_RELEASE: usize = if cfg!(test) { 2 } else { 8 };

/// The container whose file an overlay file shares.
#[derive(Debug)]
pub(super) struct ContainerLoan {
    sha256: Sha256,
    head: Oid,
    chunks: Vec<PositionedChunk>,
    /// The indexes of the chunks that may change, and the number of releases. The lock is a leaf.
    released: Mutex<(BTreeSet<u32>, usize)>,
}

impl ContainerLoan {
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
            if !self.begin_loan(file, (sha256, head))? {
                return Ok(false);
            }
            file.thaw(state);
            return self.prepare_overwrite(file, range);
        }
        let Some(loan) = file.loan().filter(|_| *state == FreezeState::Writable) else {
            return Ok(false);
        };
        if lock(&loan.released).1 > loan.chunks.len() / CHUNKS_PER_RELEASE {
            return Ok(false);
        }
        let mut indexes = Vec::new();
        for chunk in loan.list_unreleased(range) {
            self.repair_chunk(file, &loan, &chunk)?;
            indexes.push(chunk.index);
        }
        (self.chunks()?).release(&loan.sha256, &*file.file()?, &indexes)?;
        let (released, count) = &mut *lock(&loan.released);
        released.extend(indexes);
        *count += 1;
        Ok(true)
    }

    fn begin_loan(&self, file: &Arc<OverlayFile>, of: (Sha256, Oid)) -> VolumeResult<bool> {
        let ((sha256, head), store) = (of, self.chunks()?);
        // The commit that makes a container stores the manifest afterwards.
        if !self.is_stored(&head)? {
            return Ok(false);
        }
        let manifest = self.manifest_head(&head)?;
        let chunks = self
            .chunks_from(&manifest, 0)
            .collect::<VolumeResult<_>>()?;
        if self.link_container(file, &sha256).is_err() {
            return Ok(false);
        }
        self.sync_overlay(file)?;
        let data = file.file()?;
        store.end_loans(&data)?;
        if !self.while_container_is_closed(&sha256, || store.lend(&sha256, &head, &data))? {
            return Ok(false);
        }
        lock(&self.large.claimed).remove(&of);
        file.set_loan(Some(Arc::new(ContainerLoan {
            sha256,
            head,
            chunks,
            released: Mutex::default(),
        })));
        Ok(true)
    }

    /// Makes all of an overlay file the writer's own. The caller holds the freeze lock.
    pub(super) fn end_loan(&self, file: &OverlayFile) -> VolumeResult<()> {
        if let Some(loan) = file.loan() {
            for chunk in loan.list_unreleased(&(0..u64::MAX)) {
                self.repair_chunk(file, &loan, &chunk)?;
            }
        }
        // A crash can leave a lent container beside the container that its file has become.
        if self.has_chunks() {
            self.chunks()?.end_loans(&*file.file()?)?;
        }
        file.set_loan(None);
        Ok(())
    }

    /// Replaces a chunk that has rotted, from another node if necessary. Returns whether it had.
    fn repair_chunk(
        &self,
        file: &OverlayFile,
        loan: &ContainerLoan,
        place: &PositionedChunk,
    ) -> VolumeResult<bool> {
        let found = read_at(&*file.file()?, place.at, place.chunk.len.into());
        if found.is_ok_and(|it| ChunkId::of(&it) == place.chunk.id) {
            return Ok(false);
        }
        let store = self.chunks()?;
        let intact = self.retry_with_fetch(|| match store.read(&place.chunk.id) {
            Ok(Some(bytes)) => Ok(bytes),
            Ok(None) | Err(ChunkError::Damaged(_)) => Err(VolumeError::ContentMissing {
                head: loan.head,
                range: place.at..place.end(),
            }),
            Err(error) => Err(error.into()),
        })?;
        file.repair(&intact, place.at)?;
        Ok(true)
    }

    /// Repairs the chunks that a file has lost although nobody wrote to them. `found` are the chunks that
    /// it has now. Returns whether the file has changed. Warns of damage that stays.
    pub(super) fn repair_lost_chunks(&self, file: &OverlayFile, found: &[ChunkRef]) -> bool {
        let Some(loan) = file.loan() else {
            return false;
        };
        let starts = found.iter().scan(0, |at, chunk| {
            Some((std::mem::replace(at, *at + u64::from(chunk.len)), *chunk))
        });
        let found: HashSet<_> = starts.collect();
        let (_state, mut has_changed) = (file.lock_freeze_state(), false);
        // A loan that has ended meanwhile has repaired everything.
        let unreleased = file.loan().map(|it| it.list_unreleased(&(0..u64::MAX)));
        let Some(mut lost) = unreleased else {
            return true;
        };
        lost.retain(|it| !found.contains(&(it.at, it.chunk)));
        for place in lost {
            match self.repair_chunk(file, &loan, &place) {
                Ok(was_damaged) => has_changed |= was_damaged,
                Err(error) => {
                    let (sha256, at) = (loan.sha256, place.at);
                    let text = format!(
                        "the large file with SHA-256 {sha256} was damaged on this disk near byte {at} when it \
                         was edited, and its new version has the damage ({error}). To get the version before \
                         the edit from another node: cellfs restore PATH --at TIME"
                    );
                    self.warnings().set("damaged edit", Some(text));
                    break;
                }
            }
        }
        has_changed
    }

    /// Restores the containers whose overlay files are gone, if the chunk store is open.
    pub(super) fn restore_returned_containers(&self) {
        let store = lock(&self.large.store).clone();
        if let Some(store) = store {
            store.restore_returned_containers();
        }
    }
}
