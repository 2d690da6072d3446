//! Overwrites parts of a large file in its container, so that the first change needs no copy.
//!
//! The chunk store lends the container's file, which becomes the overlay file. Before each write, the
//! store releases the chunks that the write touches. The journal and recovery see a usual overlay file.
//!
//! Invariants: while an overlay file has a loan, only released chunks change, the length stays, and no
//! program writes by passthrough. Any other change thaws the file first, which ends the loan. Only a
//! container that `container_check.rs` has verified is lent. Threads: any that may block. A loan changes only
//! under the freeze lock of its file.

use std::ops::Range;
use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_base::sync::lock;
use cellfs_storage::chunk::Sha256;

use super::container_check;
use crate::inodes::container_loan::ContainerLoan;
use crate::inodes::overlay_file::{FreezeState, OverlayFile};
use crate::{Volume, VolumeResult};

/// A smaller file is copied in about the time that a few releases take.
pub(crate) const IN_PLACE_BYTES_MIN: u64 = if cfg!(test) { 5 << 20 } else { 32 << 20 };

/// Returns whether a write to a file of `len` bytes can happen in place.
pub(crate) fn fits_in_place(range: &Range<u64>, len: u64) -> bool {
    len >= IN_PLACE_BYTES_MIN && range.end <= len
}

impl Volume {
    /// Borrows the container that `file` is. Returns `None` if the store cannot lend it.
    fn begin_loan(
        &self,
        file: &Arc<OverlayFile>,
        sha256: Sha256,
        head: Oid,
    ) -> VolumeResult<Option<ContainerLoan>> {
        if self.link_container(file, &sha256).is_err() {
            return Ok(None);
        }
        let Some(chunks) = container_check::verify(&self.large, file, &head)? else {
            return Ok(None);
        };
        self.sync_overlay(file)?;
        let store = self.chunks()?;
        let data = file.file()?;
        store.end_loans(&data)?;
        if !self
            .large
            .while_container_is_closed(&sha256, || store.lend(&sha256, &head, &data))?
        {
            return Ok(None);
        }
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
            let Some(loan) = self.begin_loan(file, sha256, head)? else {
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
}
