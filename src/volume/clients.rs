//! Reads and commits for clients that work by path, without a mount.
//!
//! Invariant: such a client sees every file that a program has closed in a folder of this node,
//! unless commits fail or the worker is busy for seconds. Threads: any that may block, except for
//! [`Volume::view_if_settled`].

use std::sync::mpsc::sync_channel;
use std::time::Duration;

use super::apply_changes::ChangeMaker;
use super::inode::ROOT_INO;
use super::inode_table::InodeTable;
use super::threshold::ThresholdResolver;
use super::view::View;
use super::writer::CommitWriter;
use super::{Volume, VolumeResult, WorkerRequest, commit};
use crate::base::clock;
use crate::base::path::VolumePath;

/// The longest wait of a reader for the commit of earlier writes.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);

const RUNNING_SAVE_POLL: Duration = Duration::from_millis(2);

fn is_settled(table: &InodeTable) -> bool {
    let is_due = |ino| (table.inodes.get(ino)).is_some_and(|i| commit::is_due(i, clock::now_ms()));
    !table.has_batch_in_flight && table.pending.is_empty() && !table.dirty.iter().any(is_due)
}

impl Volume {
    /// Returns the view unless finished writes wait for their commit. Never blocks.
    #[must_use]
    pub fn view_if_settled(&self) -> Option<View> {
        let table = self.table.try_lock().ok()?;
        is_settled(&table).then(|| table.view.clone())
    }

    /// Commits finished writes and returns the view. Waits for the hashing of a large file only if
    /// the file is at `path`.
    #[must_use]
    pub fn settled_view(&self, path: &VolumePath) -> View {
        let mut table = self.lock();
        if is_settled(&table) {
            return table.view.clone();
        }
        table.end_waits_for_client(path);
        let bound =
            (path.names().iter()).try_fold(ROOT_INO, |at, name| table.bound_inode(at, name));
        let is_written = bound.is_some_and(|ino| table.dirty.contains(&ino));
        drop(table);
        // Reads go on while commits fail, and `cellfs status` reports the failure.
        if is_written {
            let _reported = self.commit_now();
        } else {
            let (done, wait) = sync_channel(1);
            let commit = WorkerRequest::run(move |w| drop(done.send(w.commit_prehashed())));
            let _stopped = self.work.send(commit);
            let _reported = wait.recv_timeout(SETTLE_TIMEOUT);
        }
        self.view()
    }

    /// Like [`Volume::flush_all`], but new files outside `path` go on waiting, and a save that
    /// is running at this instant can finish first.
    ///
    /// # Errors
    /// Fails on an object store or journal error.
    pub fn flush_path(&self, path: &VolumePath) -> VolumeResult<()> {
        let mut table = self.lock();
        // Files that are created from here on are no part of this flush.
        let wanted = table.waiting_below(path);
        while (wanted.iter()).any(|ino| table.is_running_save(*ino, clock::now_ms())) {
            drop(table);
            std::thread::sleep(RUNNING_SAVE_POLL);
            table = self.lock();
        }
        for ino in wanted {
            table.waiting.end(ino);
        }
        table.waiting.last_flush_ms = clock::now_ms();
        drop(table);
        self.run_on_worker(|worker| {
            worker.commit_open_files()?;
            worker.flush_held()
        })?
    }

    /// Returns the size above which a file at `path` is stored in chunks.
    ///
    /// # Errors
    /// Fails if a `.gitattributes` file cannot be read.
    pub fn large_threshold(&self, path: &VolumePath) -> VolumeResult<u64> {
        let view = self.view();
        let mut resolver = ThresholdResolver::new(self.source(&view), &view, &[]);
        let threshold = resolver.threshold_at(&path.names())?;
        Ok(threshold.unwrap_or(self.large.threshold))
    }

    /// Like [`Volume::apply_changes`], with a token's name as the author. Returns the resulting view,
    /// which is durable even if nothing changed.
    ///
    /// # Errors
    /// See [`Volume::apply_changes`].
    pub fn apply_client_changes<T: Send + 'static, E: Send + 'static>(
        &self,
        author: String,
        make: impl ChangeMaker<T, E> + Send + 'static,
    ) -> VolumeResult<Result<(T, View), E>> {
        let done = self.run_on_worker(move |w| {
            w.commit_prehashed()?;
            let made = w.commit_changes(Some(author), make)?;
            VolumeResult::Ok(made.map(|(output, _)| (output, w.volume.view())))
        })??;
        self.journal.sync(self.journal.last())?;
        self.wait_for_invalidations();
        Ok(done)
    }
}
