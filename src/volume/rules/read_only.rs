//! A volume on a read-only member, which must make no commit: no other node would accept it.
//!
//! `publish.rs` serves git clients without the commits that they normally cause.

use std::sync::atomic::Ordering;

use crate::error::VolumeError;
use crate::{Volume, VolumeResult};

impl Volume {
    /// Makes every later write and commit fail with [`VolumeError::ReadOnly`].
    pub fn refuse_commits(&self) {
        self.refuses_commits.store(true, Ordering::Release);
    }

    /// Makes writes and `fsync` in the volume's folders fail, or work again. Files stay open after an
    /// unmount, and a node that leaves must not acknowledge what no member will get.
    pub fn set_sealed(&self, is_sealed: bool) {
        self.is_sealed.store(is_sealed, Ordering::SeqCst);
    }

    pub(crate) fn check_not_sealed(&self) -> VolumeResult<()> {
        if self.is_sealed.load(Ordering::SeqCst) {
            Err(VolumeError::ReadOnly)
        } else {
            Ok(())
        }
    }

    pub(crate) fn require_commits(&self) -> VolumeResult<()> {
        if self.refuses_commits.load(Ordering::Acquire) {
            Err(VolumeError::ReadOnly)
        } else {
            Ok(())
        }
    }
}
