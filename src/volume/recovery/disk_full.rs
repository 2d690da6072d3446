//! Starts a volume on a full disk: the previous run's data is readable, and recovery completes once
//! space is available.
//!
//! Recovery commits the journal's entries, which needs disk space. Without space, the commit is
//! made only in memory: the mounts show the commit's state, but peers are not told. Writes are
//! rejected, and the journal stays untouched.
//!
//! Invariant: the view's heads are durable even then. Threads: the worker; any thread may check the
//! state.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use cellfs_base::disk_reserve::{CommitBacklog, DiskBytes, DiskReserve};
use cellfs_base::id::Oid;
use cellfs_base::sync::lock;
use cellfs_commits::chain::{CommitContext, CommitStorage};
use cellfs_commits::derive;
use cellfs_commits::journal::{JournalEntry, JournalError};
use cellfs_commits::view::View;
use cellfs_storage::chunk::ChunkedFile;
use cellfs_storage::git::batch::ObjectBatch;
use cellfs_storage::git::objects::{GitObject, ObjectStore};
use cellfs_storage::git::repo::BareRepo;

use super::packed_overlays;
use super::recover::{self, PreviousRunState};
use crate::committing::room;
use crate::committing::show::{CommitAnnouncement, NextView, ViewChange};
use crate::committing::worker::VolumeWorker;
use crate::inodes::inode::InodeContent;
use crate::{Volume, VolumeResult};

/// Commit storage that keeps the objects in memory and drops the journal entries.
pub(crate) struct MemoryCommitStorage<'a> {
    pub(crate) repo: &'a BareRepo,
    /// The number of the last entry that the journal has.
    pub(crate) last: u64,
}

impl CommitStorage for MemoryCommitStorage<'_> {
    fn hold(&self, _: Vec<u8>, objects: ObjectBatch) -> VolumeResult<()> {
        self.flush(objects.into_objects())
    }

    fn flush(&self, objects: Vec<(Oid, GitObject)>) -> VolumeResult<()> {
        // The objects derive from journal entries, which stay until the objects are in a pack.
        self.repo.hold(objects, || Ok(self.last))
    }

    fn append(&self, _: &JournalEntry) -> VolumeResult<u64> {
        Ok(self.last)
    }

    fn last(&self) -> u64 {
        self.last
    }

    fn sync(&self, _: u64) -> VolumeResult<()> {
        Ok(())
    }
}

/// The recovery step that failed for lack of disk space.
#[derive(Debug, Clone)]
pub(crate) enum DeferredRecovery {
    /// The previous run's changes are not committed yet.
    Commit(Arc<PreviousRunState>),
    /// The commit is durable, but the journal still needs cleaning up.
    Cleanup(Arc<PreviousRunState>),
}

/// Shows the previous run's changes from memory and defers the commit.
pub(super) fn recover_in_memory(
    volume: &Volume,
    previous_run: PreviousRunState,
) -> VolumeResult<()> {
    let repo = &*volume.repo;
    let last = volume.journal.last();
    let context = CommitContext {
        disk: &MemoryCommitStorage { repo, last },
        ..volume.store.commit_context()
    };
    let heads = recover::known_heads(&context, &previous_run.replay_input())?;
    let base = derive::derive_view(context.objects.clone(), context.cache, heads)?;
    let keep =
        |stage: &dyn ObjectStore, kind, threshold, data: &InodeContent, _: Option<&ChunkedFile>| {
            volume
                .contents
                .store_provisionally(stage, kind, threshold, data)
        };
    let (done, _) = previous_run.replay(volume, &context, &keep)?;
    volume.lock().view = View {
        state: done.view.state,
        stage: done.view.stage,
        ..base
    };
    defer_recovery(volume, DeferredRecovery::Commit(Arc::new(previous_run)));
    Ok(())
}

/// Rejects writes until the given step completes.
pub(super) fn defer_recovery(volume: &Volume, what: DeferredRecovery) {
    *lock(&volume.deferred_recovery) = Some(what);
    volume.recovery_deferred.store(true, Ordering::Release);
}

impl CommitBacklog for Volume {
    fn count_needed_room(&self) -> DiskBytes {
        room::count_needed_room(self)
    }
}

impl Volume {
    /// Returns whether recovery is waiting for disk space. Meanwhile the volume is readable but
    /// rejects writes.
    #[must_use]
    pub fn is_waiting_for_space(&self) -> bool {
        self.recovery_deferred.load(Ordering::Acquire)
    }

    /// Makes the volume share the node's room. Only the first call has an effect.
    pub fn set_disk_reserve(self: &Arc<Self>, reserve: Arc<DiskReserve>) {
        self.disk_reserve.get_or_init(|| {
            let volume: Weak<Self> = Arc::downgrade(self);
            reserve.add_volume(volume);
            reserve
        });
    }

    /// Frees the room that the node holds back, if the disk is full. Returns whether a change is worth another try.
    pub fn make_room(&self) -> bool {
        let reserve = self.disk_reserve.get();
        if !self.is_waiting_for_space() {
            return reserve.is_some_and(|reserve| reserve.release_if_full());
        }
        if let Some(reserve) = reserve {
            reserve.release();
        }
        // The caller's own change reports a failure.
        drop(self.work.run(|worker| worker.retry_deferred_recovery()));
        !self.is_waiting_for_space()
    }

    /// Fails if recovery is deferred or the journal is poisoned.
    pub fn check_writable(&self) -> Result<(), JournalError> {
        if self.is_waiting_for_space() {
            return Err(JournalError::Full);
        }
        match self.journal.poisoned() {
            Some(why) => Err(JournalError::Poisoned(why)),
            None => Ok(()),
        }
    }
}

impl VolumeWorker<'_> {
    /// Retries a deferred recovery, if any.
    pub(crate) fn retry_deferred_recovery(&mut self) -> VolumeResult<()> {
        let volume = self.volume;
        if !volume.is_waiting_for_space() {
            return Ok(());
        }
        let deferred = lock(&volume.deferred_recovery).clone();
        let (previous_run, recovered_files) = match deferred {
            None => return Ok(()),
            Some(DeferredRecovery::Cleanup(previous_run)) => (previous_run, None),
            Some(DeferredRecovery::Commit(previous_run)) => {
                let recovered_files = self.recover_now(&previous_run)?;
                // Do not commit a second time if the cleanup fails.
                defer_recovery(volume, DeferredRecovery::Cleanup(previous_run.clone()));
                (previous_run, recovered_files)
            }
        };
        recover::finish(volume, &previous_run, recovered_files)?;
        *lock(&volume.deferred_recovery) = None;
        volume.recovery_deferred.store(false, Ordering::Release);
        tracing::info!(volume = %volume.name(), "disk space is available again; recovery is complete");
        Ok(())
    }

    /// Makes the recovery commit, if needed, and updates the view. Returns the number of recovered
    /// files.
    fn recover_now(&mut self, previous_run: &PreviousRunState) -> VolumeResult<Option<usize>> {
        let volume = self.volume;
        // The content moves first, a few files at a time, which needs less room than the commit's copy of them all.
        if let Some(reserve) = volume.disk_reserve.get() {
            reserve.release_if_full();
        }
        packed_overlays::pack(volume, previous_run)?;
        // The objects created in memory must be durable before the head record.
        volume.repo.flush_held()?;
        let (done, counters) = previous_run.commit(volume)?;

        let recovered_files = done.recovered_files;
        let head = recovered_files
            .and_then(|_| done.view.heads.first())
            .cloned();
        // The chunk store has the content of the in-memory commit.
        volume.large.clear_provisional();
        let mut table = volume.lock();
        let before = table.view.clone();
        done.install(&mut table, counters);
        let change = ViewChange {
            announcement: head.map(|head| CommitAnnouncement { head, pack: None }),
            ..ViewChange::from_elsewhere(NextView::Recovered { before })
        };
        // The commit must not be made again. The worker repeats only the reconciliation.
        if let Err(error) = self.change_view(table, change) {
            tracing::warn!(%error, "cannot show the recovered changes yet");
        }
        Ok(recovered_files)
    }
}
