//! `fsync` requests and synchronous writes, which wait for other nodes if a level applies.
//!
//! Invariant: the local sync comes first, so a failed wait loses nothing. Threads: the adapter's,
//! and a pool for the waits.

use std::time::{Duration, Instant};

use cellfs_volume::fs::FsResult;
use cellfs_volume::ordered::FlushScope;
use fuser::{INodeNo, ReplyEmpty, Request};

use super::FuseAdapter;
use super::reply::reply_empty;
use super::requester::RequestingThread;

/// After this long, an `fsync` that has not reached its level fails with `EIO`.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(30);

impl FuseAdapter {
    /// Makes a successful change of `dirs` durable on this node if the mount has `dirsync`. The
    /// kernel leaves that option to the FUSE server.
    pub(super) fn dir_sync<T>(&self, dirs: &[INodeNo], changed: FsResult<T>) -> FsResult<T> {
        if self.shared.syncs_directories && changed.is_ok() {
            for dir in dirs {
                self.fs.sync_local_entries(dir.0)?;
            }
            self.fs.fsync_dir()?;
        }
        changed
    }

    /// Returns whether the writes to a file have to reach the node instead of passing through.
    ///
    /// With passthrough, the kernel ignores the mount option `sync`, and serves `O_SYNC`, `RWF_DSYNC` and `msync`
    /// from this disk alone. The flags of an open do not tell whether a program will use the last two.
    pub(super) fn must_sync_writes(&self, ino: u64) -> bool {
        let has_level = || !matches!(self.fs.pending_sync(ino, self.shared.sync_level), Ok(None));
        self.shared.mount.is_synchronous() || has_level()
    }

    /// Does all that an `fsync` does, on a thread that may block. `withdrawals` is the count from before the write.
    pub(super) fn sync_write(&self, ino: u64, withdrawals: u64) -> FsResult<()> {
        self.fs.fsync(ino)?;

        let deadline = Instant::now() + LEVEL_TIMEOUT;
        if self.fs.is_ordered(ino) {
            self.fs
                .await_voters(ino, withdrawals, FlushScope::ClosedFiles)?;
        }
        match self.fs.pending_sync(ino, self.shared.sync_level)? {
            Some(sync) => self.fs.finish_sync(&sync, deadline),
            None => Ok(()),
        }
    }

    /// Answers an `fsync` whose local part has ended with `local`.
    pub(super) fn finish_sync(
        &self,
        req: &Request,
        ino: u64,
        local: FsResult<()>,
        reply: ReplyEmpty,
    ) {
        let withdrawals = self.fs.withdrawal_count();
        let is_ordered = self.fs.is_ordered(ino);
        let sync = match local.and_then(|()| self.fs.pending_sync(ino, self.shared.sync_level)) {
            Ok(sync) if sync.is_some() || is_ordered => sync,
            done => return reply_empty("fsync", ino, done.map(drop), reply),
        };
        let deadline = Instant::now() + LEVEL_TIMEOUT;
        let thread = RequestingThread::killable(req.pid());
        self.defer(&self.shared.syncers, thread, move |this, mut done| {
            if is_ordered {
                done = done.and_then(|()| {
                    this.fs
                        .await_voters(ino, withdrawals, FlushScope::ClosedFiles)
                });
            }
            if let Some(sync) = sync {
                done = done.and_then(|()| this.fs.finish_sync(&sync, deadline));
            }
            reply_empty("fsync", ino, done, reply);
        });
    }
}
