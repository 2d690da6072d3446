//! Commits requested by commands such as `restore`, rather than by a mount or a git client.

use super::chain::{self, Deed};
use super::view::View;
use super::worker::Worker;
use super::{Volume, VolumeResult, Work};
use crate::base::id::{FileId, Oid};
use crate::record::change::Change;
use crate::store::gc::{self, Size};
use crate::store::objects::Memory;
use std::sync::mpsc::sync_channel;

use super::error::VolumeError;

/// A closure to run on the volume's worker thread.
pub(super) type Job = Box<dyn FnOnce(&mut Worker<'_>) + Send>;

/// Changes to commit, with the commit message and a result for the caller.
#[derive(Debug)]
pub struct Amendment<T> {
    /// Changes relative to the view passed to the callback. If empty, no commit is made.
    pub changes: Vec<Change>,
    /// The commit message.
    pub message: String,
    /// The value returned to the caller.
    pub told: T,
}

impl Volume {
    /// Commits closed files, then commits the changes that `make` computes from the view.
    ///
    /// `make` may add objects to the given stage and allocate file ids. Returns the request's
    /// output and the content commit, or `None` for the commit if nothing changes.
    ///
    /// # Errors
    /// Fails on an object store or journal error, without applying any change. The inner error
    /// comes from `make`.
    pub fn amend<T: Send + 'static, E: Send + 'static>(
        &self,
        make: impl FnOnce(&View, &Memory, &mut dyn FnMut() -> FileId) -> Result<Amendment<T>, E>
        + Send
        + 'static,
    ) -> VolumeResult<Result<(T, Option<Oid>), E>> {
        let done = self.run(move |w| w.amend(make))?;
        // The caller is likely to read the mount next, and must see the changes.
        self.shown();
        done
    }

    /// Writes objects held only in the journal to a pack, so git commands run in the repository
    /// find every visible commit.
    ///
    /// # Errors
    /// Fails on an object store error.
    pub fn settle(&self) -> VolumeResult<()> {
        self.run(|w| w.settle())?
    }

    /// Waits until every file closed so far is committed.
    pub(crate) fn commit_now(&self) -> VolumeResult<()> {
        self.run(|w| w.commit(false))?
    }

    /// Repacks the repository into a single, well compressed pack. Returns the sizes before and
    /// after. Takes minutes for millions of objects, but blocks only the caller.
    ///
    /// # Errors
    /// Fails on an object store or git error. No data is lost.
    pub fn gc(&self) -> VolumeResult<(Size, Size)> {
        self.settle()?;
        Ok(gc::gc(self.repo())?)
    }

    /// Disables background commits. Explicitly requested commits still run.
    #[cfg(test)]
    pub(crate) fn be_still(&self) {
        self.still.store(true, std::sync::atomic::Ordering::Release);
    }

    /// Runs `work` while no commit, prehash or repack is in progress.
    #[cfg(test)]
    pub(crate) fn while_still<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> VolumeResult<T> {
        self.run(|w| {
            w.await_repack();
            w.looking.wait();
            work()
        })
    }

    pub(super) fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Worker<'_>) -> T + Send + 'static,
    ) -> VolumeResult<T> {
        let (tx, rx) = sync_channel(1);
        self.begin(move |w| {
            if tx.try_send(work(w)).is_err() {
                tracing::debug!("dropping a job's result: the caller stopped waiting");
            }
        })?;
        rx.recv().map_err(|_| VolumeError::Stopped)
    }

    /// Queues `work` for the worker thread without waiting for the result.
    pub(super) fn begin(
        &self,
        work: impl FnOnce(&mut Worker<'_>) + Send + 'static,
    ) -> VolumeResult<()> {
        let job: Job = Box::new(work);
        let sent = self.work.send(Work::Run(job));
        sent.map_err(|_| VolumeError::Stopped)
    }
}

impl Worker<'_> {
    pub(super) fn amend<T, E>(
        &mut self,
        make: impl FnOnce(&View, &Memory, &mut dyn FnMut() -> FileId) -> Result<Amendment<T>, E>,
    ) -> VolumeResult<Result<(T, Option<Oid>), E>> {
        self.commit(false)?;
        let v = self.volume;
        let base = v.view();
        let stage = Memory::over(base.stage.clone());
        let made = match make(&base, &stage, &mut || v.lock().mint()) {
            Ok(made) => made,
            Err(e) => return Ok(Err(e)),
        };
        if made.changes.is_empty() {
            return Ok(Ok((made.told, None)));
        }
        let (stamp, births) = self.next_stamp();
        let deed = Deed {
            stamp,
            births,
            changes: &made.changes,
            message: &made.message,
        };
        let sealed = chain::change(&v.desk(), &base, &stage, &deed)?;
        let content = sealed.content;
        self.publish(&base, &stage, sealed)?;
        Ok(Ok((made.told, content)))
    }
}
