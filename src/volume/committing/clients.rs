//! Flushes and commits for clients that work by path, without a mount.
//!
//! [`super::settle`] makes the writes of the mounts visible to such clients. Threads: any that may
//! block.

use std::time::{Duration, Instant};

use cellfs_base::clock;
use cellfs_base::path::VolumePath;
use cellfs_commits::view::View;

use super::apply_changes::ChangeMaker;
use super::demand::{CommitDemand, DemandScope};
use super::plan::CommitPurpose;
use crate::error::VolumeError;
use crate::history::threshold::ThresholdResolver;
use crate::inodes::inode::InodeNumber;
use crate::inodes::waiting::LONG_WAIT_MAX;
use crate::{Volume, VolumeResult};

const RUNNING_SAVE_POLL: Duration = Duration::from_millis(10);
/// Even a flush without patience outlasts the short wait of a temporary file.
const SAVE_PATIENCE_MIN: Duration = Duration::from_secs(2);

impl Volume {
    /// Commits the writes so far that `purpose` needs in `scope`.
    ///
    /// # Errors
    /// Fails on an object store or journal error, or if a needed change cannot be committed.
    pub(crate) fn commit(&self, purpose: CommitPurpose, scope: DemandScope) -> VolumeResult<()> {
        CommitDemand::new(purpose, scope).meet(self)
    }

    /// Waits until every earlier write is committed, and the commits are in packs.
    ///
    /// # Errors
    /// Fails on an object store or journal error, or if a change cannot be committed.
    pub fn flush_all(&self) -> VolumeResult<()> {
        self.lock().waiting.end_all(clock::now_ms());
        super::damaged_edits::prepare_flush(self, &DemandScope::Everything);
        self.commit(CommitPurpose::Sync, DemandScope::Everything)?;
        self.flush_held()
    }

    /// Waits until every earlier write at or below `path` is committed. A temporary file below `path`
    /// may be the save of a local file, so the flush sits out its wait.
    ///
    /// # Errors
    /// See [`Volume::flush_all`].
    pub fn flush_path(&self, path: &VolumePath) -> VolumeResult<()> {
        self.flush_path_within(path, LONG_WAIT_MAX + SAVE_PATIENCE_MIN)
    }

    /// Like [`Volume::flush_path`], with a limit on the wait for temporary files.
    ///
    /// # Errors
    /// Also fails if such a file still waits after `patience`. The other writes are committed then.
    pub fn flush_path_within(&self, path: &VolumePath, patience: Duration) -> VolumeResult<()> {
        let collected = super::mapped_stores::collect(self, path);
        let began = Instant::now();
        let named = path.names();
        let mut table = self.lock();
        // Files that are created from here on are no part of this flush.
        let mut wanted = table.waiting_below(path);
        table.waiting.last_flush_ms = clock::now_ms();
        loop {
            let now = Instant::now();
            wanted.retain(|ino| {
                let stays = table.is_running_save(*ino, now) && table.inodes.path_of(*ino) != named;
                if !stays {
                    table.waiting.end(*ino);
                }
                stays
            });
            if wanted.is_empty() || began.elapsed() >= patience.max(SAVE_PATIENCE_MIN) {
                break;
            }
            drop(table);
            std::thread::sleep(RUNNING_SAVE_POLL);
            table = self.lock();
        }
        let staying = wanted
            .first()
            .map(|ino| VolumePath::from_names(&table.inodes.path_of(*ino)));
        drop(table);

        self.commit_path(path)?;
        if let Some(file) = staying {
            return Err(VolumeError::Uncommitted(format!(
                "the temporary file {file} is not committed, because a program may still rename it to a \
                 local name. It waits for a minute at most. To send it now, give its path to `cellfs sync`"
            )));
        }
        collected
    }

    /// Like [`Volume::flush_path`], for a command that did not ask for each file by its name. The
    /// temporary files below `path` go on waiting, because they may be the saves of local files. A
    /// file that changes too fast for a commit is no error.
    ///
    /// # Errors
    /// See [`Volume::flush_all`].
    pub fn flush_for_command(&self, path: &VolumePath) -> VolumeResult<()> {
        self.lock().end_waits_for_client(path);
        self.commit_path(path)
            .or_else(VolumeError::ignore_busy_files)
    }

    /// Commits the open files too, as far as they can be committed and need not wait for a rename.
    ///
    /// # Errors
    /// Fails on an object store or journal error.
    pub fn commit_open_files(&self) -> VolumeResult<()> {
        self.commit(CommitPurpose::Barrier, DemandScope::Everything)
    }

    fn commit_path(&self, path: &VolumePath) -> VolumeResult<()> {
        let withdrawals = self.leases.withdrawal_count();
        let scope = DemandScope::Paths(vec![path.clone()]);
        super::damaged_edits::prepare_flush(self, &scope);
        self.commit(CommitPurpose::Sync, scope)?;
        self.work.run(|worker| worker.flush_unless_waiting())??;
        if self.ordered.leases_around(path).is_empty() {
            Ok(())
        } else {
            self.leases.await_voters(withdrawals)
        }
    }

    /// Waits until a purge of `paths` can find every earlier write to them in the history. This ends
    /// no wait of a new file.
    ///
    /// # Errors
    /// Fails on an object store or journal error.
    pub fn flush_for_purge(&self, paths: Vec<VolumePath>) -> VolumeResult<()> {
        self.commit(CommitPurpose::Purge, DemandScope::Paths(paths))?;
        // Closed files elsewhere may have the same content.
        self.commit_now()?;
        self.flush_held()
    }

    /// Returns for each path the size above which a file there is stored in chunks. Reads each
    /// directory once, however many of the paths it has.
    ///
    /// # Errors
    /// Fails if a `.gitattributes` file cannot be read.
    pub fn large_thresholds(&self, paths: &[&VolumePath]) -> VolumeResult<Vec<u64>> {
        let view = self.view();
        let mut resolver = ThresholdResolver::new(self.source(&view), &view, &[]);
        let mut thresholds = Vec::new();
        for path in paths {
            let threshold = resolver.threshold_at(&path.names())?;
            thresholds.push(threshold.unwrap_or_else(|| self.large.threshold()));
        }
        Ok(thresholds)
    }

    /// Like [`Volume::apply_changes`], with a token's name as the author. Returns the resulting view,
    /// which is durable even if nothing changed.
    ///
    /// # Errors
    /// See [`Volume::apply_changes`].
    pub fn apply_client_changes<T: Send + 'static, E: Send + 'static>(
        &self,
        author: String,
        mode: super::mode::CommitMode,
        make: impl ChangeMaker<T, E> + Send + 'static,
    ) -> VolumeResult<Result<(T, View), E>> {
        let done = self.work.run(move |w| {
            w.commit_due()?;
            w.in_mode(mode, |w| {
                let made = w.commit_changes(Some(author), make)?;
                VolumeResult::Ok(made.map(|(output, _)| (output, w.base_view())))
            })
        })??;
        self.journal.sync(self.journal.last())?;
        self.mounts.wait_until_applied();
        Ok(done)
    }

    /// Commits the writes that an `fsync` of the inode has covered.
    pub(crate) fn commit_synced(&self, ino: InodeNumber) -> VolumeResult<()> {
        self.lock().end_waits_for_fsync(ino);
        self.commit(CommitPurpose::Fsync, DemandScope::Inodes(vec![ino]))
    }
}
