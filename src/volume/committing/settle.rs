//! Gives a node one present: commits what programs have closed before a client without a mount uses it.
//!
//! Invariant: after [`Volume::settle`], the view has every write to the given paths that was closed
//! or synced before the call. A file that is only open is left alone, so that clients get no
//! half-written content. Threads: any that may block, but no FUSE worker and not the volume's
//! worker. [`Volume::view_if_settled`] never blocks.

use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};

use cellfs_base::path::VolumePath;
use cellfs_commits::view::View;

use super::compare::ComparisonUrgency;
use super::demand::{CommitDemand, DemandScope};
use super::plan::{CommitBranch, CommitPurpose};
use super::scope::PathScope;
use crate::inodes::inode::InodeNumber;
use crate::inodes::inode_table::InodeTable;
use crate::{Volume, VolumeResult, WorkerRequest};

/// The longest wait for the commit of writes to other paths.
const OTHER_WRITES_TIMEOUT: Duration = Duration::from_secs(2);

fn is_settled(table: &InodeTable) -> bool {
    let writes = &table.uncommitted;
    let now = Instant::now();
    !writes.has_running_commit()
        && writes.changes().is_empty()
        && !table.dirty_inodes().any(|inode| writes.is_due(inode, now))
}

impl Volume {
    /// Returns the view unless it may lack finished writes to `path`. Never blocks.
    #[must_use]
    pub fn view_if_settled(&self, path: &VolumePath) -> Option<View> {
        let table = self.table.try_lock()?;
        let is_current =
            is_settled(&table) && table.written_files_in(&PathScope::new([path])).is_empty();
        is_current.then(|| table.shared_view().clone())
    }

    /// Returns a view with all finished writes to `path`, as far as commits succeed.
    #[must_use]
    pub fn settled_view(&self, path: &VolumePath) -> View {
        // Reads go on while commits fail, and `cellfs status` reports the failure.
        let _reported = self.settle(&[path]);
        self.view()
    }

    /// Commits the finished writes that can affect an operation on `paths`.
    ///
    /// # Errors
    /// Fails on an object store or journal error.
    pub fn settle(&self, paths: &[&VolumePath]) -> VolumeResult<()> {
        let mut table = self.lock();
        for path in paths {
            table.end_waits_for_client(path);
        }
        drop(table);
        let paths = paths.iter().copied().cloned().collect();
        self.settle_paths(paths, CommitPurpose::Read)
    }

    /// Like [`Self::settle`] for the whole volume, but new files wait their full time for a rename to
    /// a local name: a mirror fetches at any moment, and must not publish a save of a local file.
    pub(crate) fn settle_for_git(&self) -> VolumeResult<()> {
        self.settle_paths(vec![VolumePath::default()], CommitPurpose::Fetch)
    }

    fn settle_paths(&self, paths: Vec<VolumePath>, purpose: CommitPurpose) -> VolumeResult<()> {
        let scope = PathScope::new(&paths);
        let are_closes_known = self.learn_of_closes(&scope)?;
        let mut table = self.lock();
        if !are_closes_known {
            for ino in table.written_files_in(&scope) {
                table.uncommitted.note_close(ino);
            }
        }

        // A client whose paths have no changes must not wait for a busy worker.
        let is_committing = table.is_committing_in(&scope);
        let mut demand = CommitDemand::new(purpose, DemandScope::Paths(paths));
        let is_command_running = false;
        let plan = demand.plan(self, &table, CommitBranch::Ordinary, is_command_running);
        let has_other_writes = !is_settled(&table);
        drop(table);
        if is_committing || plan.has_covered_change {
            return demand.meet(self);
        }
        if has_other_writes {
            self.commit_other_writes();
        }
        Ok(())
    }

    /// Brings the table up to date with the closes in the scope. Returns false if a file that seems
    /// open may have been closed.
    fn learn_of_closes(&self, scope: &PathScope<'_>) -> VolumeResult<bool> {
        let table = self.lock();
        let written = table.written_files_in(scope);
        let is_open = |ino| table.inodes.get(ino).is_some_and(|inode| inode.writers > 0);
        let has_open_file = written.iter().any(is_open);
        drop(table);
        let are_closes_known = !has_open_file || self.mounts.await_closes();

        // A program can write through a mapping after its close, and without changing a file time.
        let table = self.lock();
        let is_unseen = |ino: &InodeNumber| {
            table.inodes.get(ino).is_some_and(|inode| {
                inode.is_write_passthrough() && (inode.writers == 0 || !are_closes_known)
            })
        };
        let unseen: Vec<_> = written.into_iter().filter(is_unseen).collect();
        drop(table);
        if !unseen.is_empty() {
            self.work.run(move |worker| {
                let contents = &worker.volume.contents;
                let mut unverified = contents.due_comparisons(ComparisonUrgency::Now);
                unverified.retain(|ino| unseen.contains(ino));
                contents.compare(&unverified, &|| true);
                worker.volume.poll_passthrough_files();
            })?;
        }
        Ok(are_closes_known)
    }

    /// Lets the version that a client is told include the writes to other paths, unless the worker is
    /// busy.
    fn commit_other_writes(&self) {
        let (done, wait) = sync_channel(1);
        let commit = WorkerRequest::run(move |w| drop(done.send(w.commit_due())));
        let _stopped = self.work.requests.send(commit);
        let _reported = wait.recv_timeout(OTHER_WRITES_TIMEOUT);
    }
}
