//! Changes a large file in its container, so that no change needs a copy of the file.
//!
//! The chunk store lends the container's file, which becomes the overlay file. Before each overwrite, the
//! store releases the chunks that it touches. A growing file goes the other way: each commit makes it the lent container of
//! the new version. The journal sees a usual overlay file.
//!
//! Invariants: while an overlay file has a loan, only released chunks and the bytes after the container change, and no
//! program writes by passthrough. A chunk is verified before its release. Threads: any that may block. A loan changes
//! only under the freeze lock of its file.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::id::Oid;
use cellfs_base::metrics::{OperationLabel, OperationTimer};
use cellfs_base::sync::lock;
use cellfs_base::thresholds::Thresholds;
use cellfs_storage::chunk::cut::KnownChunks;
use cellfs_storage::chunk::{ChunkedFile, Sha256, manifest};

use super::chunk_room::measure_content_room;
use super::container_check::{self, AbsentChunks};
use super::contents::FileContents;
use super::hashing::BRIEF_PAUSE;
use crate::VolumeResult;
use crate::inodes::container_loan::ContainerLoan;
use crate::inodes::overlay_file::{FreezeState, OverlayFile};

/// Returns the size from which a container is lent to a writer.
pub(crate) fn in_place_bytes_min() -> u64 {
    if cfg!(test) {
        5 << 20
    } else {
        Thresholds::current().in_place_bytes
    }
}

/// Returns whether the commit of a file that has a writer may leave the chunks in the file.
pub(crate) fn grows_in_place(file: &OverlayFile) -> bool {
    let len = file.len();
    let has_grown = file
        .loan()
        .map_or_else(|| !file.is_derived(), |loan| loan.len() < len);
    has_grown && file.record.has_only_grown(len) && !file.is_watched()
}

impl FileContents {
    /// Borrows the container that `file` is. Returns `None` if the store cannot lend it.
    fn begin_loan(
        &self,
        file: &Arc<OverlayFile>,
        sha256: Sha256,
        head: Oid,
    ) -> VolumeResult<Option<ContainerLoan>> {
        let _timer = OperationTimer::start(OperationLabel::Volume("lend"));
        if self.link_container(file, &sha256).is_err() {
            return Ok(None);
        }
        self.sync_overlay(file)?;
        let store = self.large.chunks()?;
        let data = file.file()?;
        store.end_loans(&data)?;
        if !self
            .large
            .while_container_is_closed(&sha256, || store.lend(&sha256, &head, &data))?
        {
            return Ok(None);
        }
        let places = store.list_lent_chunks(&data)?;
        let chunks = KnownChunks::new(&Vec::from_iter(places.iter().map(|(place, _)| place.chunk)));
        file.record.start_from(head, chunks.clone());
        lock(&self.large.claimed).remove(&(sha256, head));
        Ok(Some(ContainerLoan::new(sha256, chunks)))
    }

    /// Returns the container of a large file as an overlay file in which `range` may change, or `None`
    /// if the file must be copied.
    pub(crate) fn borrow_container(
        &self,
        head: &Oid,
        range: &Range<u64>,
    ) -> VolumeResult<Option<Arc<OverlayFile>>> {
        self.free_container_for_loan(head)?;
        let Some(file) = self.claim_container(head)? else {
            return Ok(None);
        };
        Ok(self.prepare_overwrite(&file, range)?.then_some(file))
    }

    /// Removes the overlay file that has just become a container, if the disk has no room for a copy. The store lends
    /// no container while that file exists.
    fn free_container_for_loan(&self, head: &Oid) -> VolumeResult<()> {
        let manifest = self.large.manifest_head(head)?;
        if manifest.len <= measure_content_room(self.large.content_dir()) {
            return Ok(());
        }

        // The prehash thread may still read the file.
        let file = lock(&self.large.claimed)
            .get(&(manifest.sha256, *head))
            .cloned()
            .unwrap_or_default();
        let wait_end = Instant::now() + BRIEF_PAUSE;
        while file.strong_count() > 0 && Instant::now() < wait_end {
            std::thread::sleep(Duration::from_millis(1));
        }
        self.handles
            .worker
            .run(|worker| worker.volume.contents.sweep_overlays())
    }

    /// Lets `range` of a container change. Returns false if the file must be thawed instead.
    pub(crate) fn prepare_overwrite(
        &self,
        file: &Arc<OverlayFile>,
        range: &Range<u64>,
    ) -> VolumeResult<bool> {
        let state = file.lock_freeze_state();
        if let FreezeState::Container(sha256, head) = *state {
            let Some(loan) = self.begin_loan(file, sha256, head)? else {
                return Ok(false);
            };
            file.set_loan(Some(Arc::new(loan)));
        }
        let Some(loan) = file.loan() else {
            return Ok(false);
        };
        if *state != FreezeState::Writable {
            file.thaw(state);
            return self.prepare_overwrite(file, range);
        }

        let places = loan.list_unreleased(range);
        if places.is_empty() {
            return Ok(true);
        }
        if loan.is_exhausted() {
            return Ok(false);
        }
        container_check::repair_chunks(&self.large, file, &places, AbsentChunks::Fetch)?;
        let indexes = Vec::from_iter(places.iter().map(|place| place.index));
        self.large
            .chunks()?
            .release(&loan.sha256, &*file.file()?, &indexes)?;
        loan.note_release(range);
        Ok(true)
    }

    /// Durably makes a growing file the lent container of the version `grown`, with which it begins. Returns false if
    /// the chunks must go into packs instead.
    pub(super) fn store_growth(
        &self,
        file: &Arc<OverlayFile>,
        grown: &ChunkedFile,
    ) -> VolumeResult<bool> {
        let store = self.large.chunks()?;
        container_check::repair_reported_damage(&self.large, file, AbsentChunks::Fail)?;
        self.sync_overlay(file)?;
        let state = file.lock_freeze_state();
        if *state != FreezeState::Writable || !grows_in_place(file) {
            return Ok(false);
        }

        // From here on, an overwrite waits for the freeze lock.
        let earlier = file.loan();
        let loan = Arc::new(ContainerLoan::new(
            grown.sha256,
            KnownChunks::new(&grown.chunks),
        ));
        let table = self.handles.table.lock();
        let protect = || file.set_loan(Some(loan));
        if file.is_watched() || !file.record.while_grown_from(&grown.chunks, protect) {
            return Ok(false);
        }
        drop(table);
        let lent = store.lend_growing_file(file.path(), grown);
        if store.is_lent_as(&grown.sha256, &*file.file()?) {
            file.record.set_origin(manifest::head_id(grown));
        } else {
            file.set_loan(earlier);
        }
        Ok(lent?)
    }
}
