//! Gives a node one present: commits what programs have closed before a client without a mount uses it.
//!
//! Invariant: after [`Volume::settle`], the view has every write to the given paths that was closed
//! or synced before the call. A file that is only open is left alone, so that clients get no
//! half-written content. Threads: any that may block, but no FUSE worker and not the volume's
//! worker. [`Volume::view_if_settled`] never blocks.

mod scope;

use std::collections::HashSet;
use std::io;
use std::sync::Weak;
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};

use cellfs_base::clock;
use cellfs_base::path::VolumePath;
use cellfs_base::sync::lock;

use self::scope::PathScope;
use super::commit::is_due;
use super::compare::ComparisonUrgency;
use super::worker::VolumeWorker;
use crate::history::view::View;
use crate::inodes::inode::{InodeNumber, VolumeInode};
use crate::inodes::inode_table::InodeTable;
use crate::inodes::save_names::is_temporary_name;
use crate::{Volume, VolumeResult, WorkerRequest};

/// The longest wait for the mounts to report closes. Afterwards, open files count as closed.
const CLOSES_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest wait for the commit of writes to other paths.
const OTHER_WRITES_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for a program that writes to a closed file again to finish that version too.
const REWRITE_PATIENCE: Duration = Duration::from_millis(100);
/// Time for the prehash thread or the wait of a new file. Afterwards the worker reads the file.
const BACKGROUND_PATIENCE: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Every uncommitted version of one file needs a commit of its own.
const FORCED_COMMITS_MAX: usize = 16;

/// A mount, which learns of a `close` only after the call has returned to the program.
pub trait CloseSource: Send + Sync {
    /// Blocks until the volume knows of every earlier `close`.
    ///
    /// # Errors
    /// Fails if that is still uncertain at the deadline.
    fn await_closes(&self, deadline: Instant) -> io::Result<()>;
}

/// What a client does about closed files with a temporary name, which a rename may still make local.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RunningSaves {
    /// Waits until each file is renamed or committed.
    Await,
    Skip,
}

/// The files whose commit a client waits for.
#[derive(Debug, Clone)]
struct AwaitedFiles {
    inodes: Vec<InodeNumber>,
    /// Writes that are finished later are not awaited.
    began: Instant,
}

fn is_settled(table: &InodeTable) -> bool {
    let is_due = |ino| {
        table
            .inodes
            .get(ino)
            .is_some_and(|i| is_due(i, clock::now_ms()))
    };
    !table.has_batch_in_flight && table.pending.is_empty() && !table.dirty.iter().any(is_due)
}

/// Returns whether nobody has written to a dirty file since its close or `fsync`.
fn is_finished(inode: &VolumeInode) -> bool {
    inode
        .dirty
        .is_some_and(|dirty| dirty.flushed || inode.writers == 0)
}

impl Volume {
    /// Registers a mount for as long as it exists. A detached mount can still have open files.
    pub fn add_close_source(&self, source: Weak<dyn CloseSource>) {
        let mut sources = lock(&self.close_sources);
        sources.retain(|source| source.strong_count() > 0);
        sources.push(source);
    }

    /// Returns the view unless it may lack finished writes to `path`. Never blocks.
    #[must_use]
    pub fn view_if_settled(&self, path: &VolumePath) -> Option<View> {
        let table = self.table.try_lock().ok()?;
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
        self.settle_scope(&PathScope::new(paths.iter().copied()), RunningSaves::Await)
    }

    /// Like [`Self::settle`] for the whole volume, but new files wait their full time for a rename to
    /// a local name: a mirror fetches at any moment, and must not publish a save of a local file.
    pub(crate) fn settle_for_git(&self) -> VolumeResult<()> {
        self.settle_scope(&PathScope::new([VolumePath::ROOT]), RunningSaves::Skip)
    }

    fn settle_scope(&self, scope: &PathScope<'_>, saves: RunningSaves) -> VolumeResult<()> {
        let are_closes_known = self.learn_of_closes(scope)?;
        let mut table = self.lock();
        let mut awaited = self.list_awaited(&mut table, scope, saves, are_closes_known);
        if awaited.inodes.is_empty() && !table.has_changes_in(scope) {
            let has_other_writes = !is_settled(&table);
            drop(table);
            if has_other_writes {
                self.commit_other_writes();
            }
            return Ok(());
        }
        drop(table);
        // The worker serves other requests between the rounds, such as while a large file is hashed.
        loop {
            awaited = self.run_on_worker(move |worker| worker.commit_awaited(awaited))??;
            if awaited.inodes.is_empty() {
                return Ok(());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Brings the table up to date with the closes in the scope. Returns false if a file that seems
    /// open may have been closed.
    fn learn_of_closes(&self, scope: &PathScope<'_>) -> VolumeResult<bool> {
        let table = self.lock();
        let written = table.written_files_in(scope);
        let is_open = |ino| table.inodes.get(ino).is_some_and(|inode| inode.writers > 0);
        let has_open_file = written.iter().any(is_open);
        drop(table);
        let are_closes_known = !has_open_file || self.await_closes();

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
            self.run_on_worker(move |worker| {
                let mut unverified = worker.volume.due_comparisons(ComparisonUrgency::Now);
                unverified.retain(|ino| unseen.contains(ino));
                worker.volume.compare_with_commits(&unverified, &|| true);
                worker.volume.poll_passthrough_files();
            })?;
        }
        Ok(are_closes_known)
    }

    pub(crate) fn await_closes(&self) -> bool {
        let deadline = Instant::now() + CLOSES_TIMEOUT;
        let sources = lock(&self.close_sources).clone();
        let mut mounts = sources.iter().filter_map(Weak::upgrade);
        let done = mounts.try_for_each(|mount| mount.await_closes(deadline));
        done.inspect_err(|error| tracing::debug!(%error, "cannot tell which files are closed"))
            .is_ok()
    }

    fn list_awaited(
        &self,
        table: &mut InodeTable,
        scope: &PathScope<'_>,
        saves: RunningSaves,
        are_closes_known: bool,
    ) -> AwaitedFiles {
        let mut inodes = table.written_files_in(scope);
        let now = Instant::now();
        inodes.retain(|ino| {
            table.inodes.get(ino).is_some_and(|inode| {
                let was_closed = table.finished.since.contains_key(ino) || !are_closes_known;
                let is_skipped = saves == RunningSaves::Skip
                    && table.waiting.holds(*ino, now)
                    && is_temporary_name(inode.shown.name.as_bytes());
                inode.dirty.is_some()
                    && (was_closed || is_finished(inode))
                    && !is_skipped
                    && !table.waiting.is_long(*ino)
                    && inode.data.len() <= self.large.file_bytes_max()
            })
        });
        for ino in &inodes {
            table.finished.note(*ino);
        }
        AwaitedFiles {
            inodes,
            began: Instant::now(),
        }
    }

    /// Lets the version that a client is told include the writes to other paths, unless the worker is
    /// busy.
    fn commit_other_writes(&self) {
        let (done, wait) = sync_channel(1);
        let commit = WorkerRequest::run(move |w| drop(done.send(w.commit_prehashed())));
        let _stopped = self.work.send(commit);
        let _reported = wait.recv_timeout(OTHER_WRITES_TIMEOUT);
    }
}

impl VolumeWorker<'_> {
    /// Commits what is due, and the awaited files that are overdue. Returns the files still awaited.
    fn commit_awaited(&mut self, mut awaited: AwaitedFiles) -> VolumeResult<AwaitedFiles> {
        self.commit_prehashed()?;
        let volume = self.volume;
        let began = awaited.began;
        let mut table = volume.lock();
        let mut overdue = HashSet::new();
        awaited.inodes.retain(|ino| {
            let since = table.finished.since.get(ino).filter(|at| **at <= began);
            let Some(inode) = since.and_then(|_| table.inodes.get(ino)) else {
                return false;
            };
            let is_hashing = is_finished(inode) && volume.needs_prehash(inode).is_some();
            let patience = if is_hashing || table.waiting.holds(*ino, Instant::now()) {
                BACKGROUND_PATIENCE
            } else {
                REWRITE_PATIENCE
            };
            let is_overdue = began.elapsed() >= patience;
            overdue.extend(is_overdue.then(|| inode.id()));
            !is_overdue
        });
        // An open file holds back every file that shares a rename with it.
        let ids = table.files_committed_with(overdue, HashSet::new());
        let is_forced = |ino: &_| {
            table
                .inodes
                .get(ino)
                .is_some_and(|inode| ids.contains(&inode.id()))
        };
        let forced = table.dirty.iter().copied().filter(is_forced).collect();
        table.finished.forced = forced;
        drop(table);
        let done = self.commit_forced();
        volume.lock().finished.forced.clear();
        done.map(|()| awaited)
    }

    fn commit_forced(&mut self) -> VolumeResult<()> {
        for _ in 0..FORCED_COMMITS_MAX {
            if self.volume.lock().finished.forced.is_empty() {
                break;
            }
            self.commit_prehashed()?;
        }
        Ok(())
    }
}
