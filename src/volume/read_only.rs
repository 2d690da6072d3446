//! A volume on a read-only member, which must make no commit: no other node would accept it.
//!
//! git clients normally cause commits: checkpoints, refresh commits and the cut after a forced push.
//! Here they get the newest commit that needs none of those, and the node asks a writing member for
//! the missing commit.

use std::sync::atomic::Ordering;

use super::error::VolumeError;
use super::view::View;
use super::worker::VolumeWorker;
use super::{Volume, VolumeResult};
use crate::base::id::Oid;
use crate::storage::git::objects::ObjectStore;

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
        match self.is_sealed.load(Ordering::SeqCst) {
            true => Err(VolumeError::ReadOnly),
            false => Ok(()),
        }
    }

    pub(super) fn require_commits(&self) -> VolumeResult<()> {
        match self.refuses_commits.load(Ordering::Acquire) {
            true => Err(VolumeError::ReadOnly),
            false => Ok(()),
        }
    }

    /// Like [`Volume::publish_main`], but makes no commit. Returns whether git clients now get
    /// exactly what a writing member would give them.
    ///
    /// # Errors
    /// If the store fails.
    pub fn publish_without_commit(&self) -> VolumeResult<bool> {
        self.export_heads()?;
        Ok(self.run_on_worker(|w| w.publish_without_commit())??.1)
    }
}

impl VolumeWorker<'_> {
    /// Returns the published commit, and whether the commit is the final form of the view.
    pub(super) fn publish_without_commit(&mut self) -> VolumeResult<(Option<Oid>, bool)> {
        let (volume, view) = (self.volume, self.volume.view());
        let shown =
            || Ok::<_, VolumeError>(volume.repo().get_ref(&volume.ref_table(&view)?.default));
        match self.prepare_fetch() {
            // The view reaches commits that a forced push replaced. Clients stay at that push.
            Err(VolumeError::ReadOnly) => {
                self.flush_held()?;
                volume.project_refs(&view);
                return Ok((shown()?, false));
            }
            other => other?,
        }
        let Some(content) = view.commit else {
            return Ok((None, true));
        };
        let (commit, is_final) = if volume.repo().has(&content)? {
            let is_final = volume.refresh_message(&view, content)?.is_none();
            (Some(volume.exported(content)?), is_final)
        } else {
            (self.newest_head_after(&view, shown()?)?, false)
        };
        if let Some(commit) = commit {
            self.flush_held()?;
            volume.write_default_ref(&view, commit)?;
        }
        Ok((shown()?, is_final))
    }

    /// Returns the exported commit of the newest head that contains `shown`. Every later view
    /// descends from that head, so clones still fast-forward.
    fn newest_head_after(&self, view: &View, shown: Option<Oid>) -> VolumeResult<Option<Oid>> {
        let mut heads: Vec<_> = view.heads.iter().collect();
        heads.sort_by_key(|head| std::cmp::Reverse(head.stamp.hlc));
        for content in heads.iter().filter_map(|head| head.content) {
            let commit = self.volume.exported(content)?;
            if self
                .volume
                .graph(&*view.stage)
                .contains(commit, shown.as_slice())?
            {
                return Ok(Some(commit));
            }
        }
        Ok(None)
    }
}
