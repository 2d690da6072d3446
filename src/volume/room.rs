//! Starts a volume on a full disk: the previous run's data is readable, and recovery completes once
//! space is available.
//!
//! Recovery commits the journal's entries, which needs disk space. Without space, the commit is
//! made only in memory: the mounts show the commit's state, but peers are not told. Writes are
//! rejected, and the journal and the overlay files stay untouched.
//!
//! Invariant: the view's heads are durable even then. Threads: the worker; any thread may check the
//! state.

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};

use super::chain::{Desk, Disk};
use super::derive;
use super::inode::Data;
use super::recover::{self, Left};
use super::view::View;
use super::worker::Worker;
use super::{Volume, VolumeResult};
use crate::base::id::Oid;
use crate::chunk::Survey;
use crate::journal::{Entry, JournalError};
use crate::store::objects::{Object, Objects};

/// Commit storage that writes nothing to disk.
struct NoRoom<'a>(&'a Volume);

impl Disk for NoRoom<'_> {
    fn hold(&self, _: Vec<u8>, objects: Vec<(Oid, Object)>) -> VolumeResult<()> {
        self.flush(objects)
    }

    fn flush(&self, objects: Vec<(Oid, Object)>) -> VolumeResult<()> {
        // The objects derive from journal entries, which stay until the objects are in a pack.
        self.0.repo().hold(objects, || Ok(self.last()))
    }

    fn append(&self, _: &Entry) -> VolumeResult<u64> {
        Ok(self.last())
    }

    fn last(&self) -> u64 {
        self.0.journal().last()
    }

    fn sync(&self, _: u64) -> VolumeResult<()> {
        Ok(())
    }
}

/// The recovery step that failed for lack of disk space.
#[derive(Debug, Clone)]
pub(super) enum Waits {
    /// The previous run's changes are not committed yet.
    Recovery(Arc<Left>),
    /// The commit is durable, but the journal still needs cleaning up.
    End(Arc<Left>),
}

/// Shows the previous run's changes from memory and defers the commit.
pub(super) fn show(volume: &Volume, left: Left) -> VolumeResult<()> {
    let no_room = NoRoom(volume);
    let desk = Desk {
        disk: &no_room,
        ..volume.desk()
    };
    let heads = recover::known_heads(&desk, &left.found())?;
    let base = derive::derive(desk.objects.clone(), desk.cache, heads)?;
    let keep = |stage: &dyn Objects, what, data: &Data, _: Option<&Survey>| {
        volume.keep_in_mind(stage, what, data)
    };
    let (done, _) = recover::replay_left(volume, &desk, &left, &keep)?;
    volume.lock().view = View {
        state: done.view.state,
        stage: done.view.stage,
        ..base
    };
    wait(volume, Waits::Recovery(Arc::new(left)));
    Ok(())
}

/// Rejects writes until the given step completes.
pub(super) fn wait(volume: &Volume, what: Waits) {
    *volume.left.lock().unwrap_or_else(PoisonError::into_inner) = Some(what);
    volume.waits.store(true, Ordering::Release);
}

impl Volume {
    /// Returns whether recovery is waiting for disk space. Meanwhile the volume is readable but
    /// rejects writes.
    #[must_use]
    pub fn waits_for_room(&self) -> bool {
        self.waits.load(Ordering::Acquire)
    }

    /// Fails if recovery is deferred or the journal is poisoned.
    pub(crate) fn may_write(&self) -> Result<(), JournalError> {
        if self.waits_for_room() {
            return Err(JournalError::Full);
        }
        match self.journal().poisoned() {
            Some(why) => Err(JournalError::Poisoned(why)),
            None => Ok(()),
        }
    }
}

impl Worker<'_> {
    /// Retries a deferred recovery, if any.
    pub(super) fn recover_what_waits(&mut self) -> VolumeResult<()> {
        let volume = self.volume;
        if !volume.waits_for_room() {
            return Ok(());
        }
        let waits = volume.left.lock();
        let waits = waits.unwrap_or_else(PoisonError::into_inner).clone();
        let (left, caught_up) = match waits {
            None => return Ok(()),
            Some(Waits::End(left)) => (left, None),
            Some(Waits::Recovery(left)) => {
                let caught_up = self.recover_now(&left)?;
                // Do not commit a second time if the cleanup fails.
                wait(volume, Waits::End(left.clone()));
                (left, caught_up)
            }
        };
        recover::finish(volume, &left, caught_up)?;
        *volume.left.lock().unwrap_or_else(PoisonError::into_inner) = None;
        volume.waits.store(false, Ordering::Release);
        tracing::info!(volume = %volume.name(), "disk space is available again; recovery is complete");
        Ok(())
    }

    /// Makes the recovery commit, if needed, and updates the view. Returns the number of recovered
    /// files.
    fn recover_now(&mut self, left: &Left) -> VolumeResult<Option<usize>> {
        let volume = self.volume;
        // The objects created in memory must be durable before the head record.
        volume.repo().settle()?;
        let keep = recover::keep_all(volume);
        let (done, numbers) = recover::replay_left(volume, &volume.desk(), left, &keep)?;
        let base = volume.view();
        let mut stale = Vec::new();
        {
            let mut live = volume.lock();
            live.numbers = numbers;
            live.view = done.view.clone();
            live.last_committed = done.committed;
            self.reconcile_all(&mut live, &base, &done.view, &mut stale)?;
        }
        volume.out_of_mind();
        volume.tell(None, stale);
        if let (Some(_), Some(head)) = (done.caught_up, done.view.heads.first()) {
            volume.outlet.committed(volume.name(), head, None);
        }
        Ok(done.caught_up)
    }
}
