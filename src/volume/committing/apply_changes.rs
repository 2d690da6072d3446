//! Commits requested by commands such as `restore`, rather than by a mount or a git client.

use cellfs_base::id::{FileId, Oid};
use cellfs_base::interrupt;
use cellfs_base::path::VolumePath;
use cellfs_commits::chain;
use cellfs_commits::chain::{CommitContext, CommitRequest};
use cellfs_commits::view::View;
use cellfs_commits::writer::CommitWriter;
use cellfs_model::merge::view::TOKEN_TRAILER;
use cellfs_model::record::change::RecordChange;
use cellfs_storage::git::gc::{self, GcSizes};
use cellfs_storage::git::objects::MemoryStore;

use super::worker::VolumeWorker;
use crate::{Volume, VolumeResult};

/// Changes to commit, with the commit message and a result for the caller.
#[derive(Debug)]
pub struct ChangeRequest<T> {
    /// Changes relative to the view passed to the callback. If empty, no commit is made.
    pub changes: Vec<RecordChange>,
    /// The commit message.
    pub message: String,
    /// The value returned to the caller.
    pub output: T,
}

/// Computes a [`ChangeRequest`] from the view. May add objects to the stage and allocate file ids.
pub trait ChangeMaker<T, E>:
    FnOnce(&View, &MemoryStore, &mut dyn FnMut() -> FileId) -> Result<ChangeRequest<T>, E>
{
}

impl<T, E, F> ChangeMaker<T, E> for F where
    F: FnOnce(&View, &MemoryStore, &mut dyn FnMut() -> FileId) -> Result<ChangeRequest<T>, E>
{
}

impl Volume {
    /// Commits closed files, then commits the changes that `make` computes from the view.
    ///
    /// Returns the request's output and the content commit, or `None` for the commit if nothing
    /// changes.
    ///
    /// # Errors
    /// Fails on an object store or journal error, without applying any change. The inner error
    /// comes from `make`.
    pub fn apply_changes<T: Send + 'static, E: Send + 'static>(
        &self,
        make: impl ChangeMaker<T, E> + Send + 'static,
    ) -> VolumeResult<Result<(T, Option<Oid>), E>> {
        self.apply_changes_at(VolumePath::ROOT, make)
    }

    /// Like [`Self::apply_changes`], for changes that reach no ordered directory away from `path`.
    ///
    /// # Errors
    /// See [`Self::apply_changes`]. Also fails if the voters of an ordered directory do not accept.
    pub fn apply_changes_at<T: Send + 'static, E: Send + 'static>(
        &self,
        path: &VolumePath,
        make: impl ChangeMaker<T, E> + Send + 'static,
    ) -> VolumeResult<Result<(T, Option<Oid>), E>> {
        if interrupt::is_requested() {
            return Err(std::io::Error::from(std::io::ErrorKind::Interrupted).into());
        }
        self.lock().end_waits_for_client(VolumePath::ROOT);
        let done = self
            .ordered
            .commit_with(self.ordered.leases_around(path), move |w| {
                w.commit_closed()?;
                w.commit_changes(None, make)
            });
        // The caller is likely to read the mount next, and must see the changes.
        self.mounts.wait_until_applied();
        done
    }

    /// Waits until every file closed so far is committed.
    pub fn commit_now(&self) -> VolumeResult<()> {
        self.work.run(|w| w.commit_closed())?
    }

    /// Writes objects held only in the journal to a pack, so git commands run in the repository
    /// find every visible commit.
    ///
    /// # Errors
    /// Fails on an object store error.
    pub fn flush_held(&self) -> VolumeResult<()> {
        self.work.run(|w| w.flush_held())?
    }

    /// Repacks the repository into a single, well compressed pack. Returns the sizes before and
    /// after. Takes minutes for millions of objects, but blocks only the caller.
    ///
    /// # Errors
    /// Fails on an object store or git error. No data is lost.
    pub fn gc(&self) -> VolumeResult<GcSizes> {
        self.flush_held()?;
        Ok(gc::gc(&self.repo)?)
    }

    /// Disables background commits. Explicitly requested commits still run.
    #[cfg(test)]
    pub(crate) fn pause_commits(&self) {
        self.paused
            .store(true, std::sync::atomic::Ordering::Release);
    }

    /// Runs `work` while no commit, prehash or repack is in progress.
    #[cfg(any(test, feature = "test-kit"))]
    pub fn while_quiescent<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> VolumeResult<T> {
        self.work.run(|w| {
            w.await_repack();
            w.prehash.wait();
            work()
        })
    }
}

impl VolumeWorker<'_> {
    /// Commits the changes that `make` computes.
    pub(crate) fn commit_changes<T, E>(
        &mut self,
        token_name: Option<String>,
        make: impl ChangeMaker<T, E>,
    ) -> VolumeResult<Result<(T, Option<Oid>), E>> {
        let v = self.volume;
        let base = self.base_view();
        let stage = &base.new_stage();
        let mut made = match make(&base, stage, &mut || v.lock().allocate_file_id()) {
            Ok(made) => made,
            Err(e) => return Ok(Err(e)),
        };
        if made.changes.is_empty() {
            return Ok(Ok((made.output, None)));
        }

        let mut author = v.store.author.clone();
        if let Some(name) = token_name {
            made.message = format!("{}\n\n{TOKEN_TRAILER}{name}\n", made.message);
            author.name = name;
        }

        let context = CommitContext {
            author: &author,
            ..v.store.commit_context()
        };
        let (stamp, births) = self.take_stamp(&base);
        let request = CommitRequest {
            stamp,
            births,
            changes: &made.changes,
            message: &made.message,
        };
        let prepared = chain::prepare_commit(&context, &base, stage, &request)?;
        let content = prepared.content;
        self.install(&base, stage, prepared)?;
        // A volume can get all of its commits this way.
        self.trim_journal(&v.view());
        self.repack_if_needed();
        Ok(Ok((made.output, content)))
    }
}
