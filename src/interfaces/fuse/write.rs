//! Write requests: appends, synchronous writes, and the set-id bits that a write removes.
//!
//! The kernel computes the offset of an append from the length that its own mount saw last, so the
//! node ignores that offset. Invariant: cached pages are never invalidated on an adapter thread,
//! because a locked page may be waiting for one. Threads: the adapter's, and the waiting threads.

use cellfs_volume::committing::mapped_stores::note_lost_stores;
use cellfs_volume::fs::{FsResult, VolumeFs};
use fuser::{INodeNo, OpenFlags, ReplyWrite, WriteFlags};

use super::FuseAdapter;
use super::open::{UNCACHED_APPEND_HANDLE, UNCACHED_CREATED_HANDLE};
use super::reply::fail;
use super::requester::RequestingThread;

/// A write request without its data.
#[derive(Clone, Copy, Debug)]
pub(super) struct WriteRequest {
    pub(super) thread: u32,
    pub(super) ino: u64,
    pub(super) handle: u64,
    pub(super) offset: u64,
    pub(super) write_flags: WriteFlags,
    pub(super) flags: OpenFlags,
}

impl WriteRequest {
    /// Whether the kernel writes back mapped pages, which it does through any writable handle.
    fn is_writeback(self) -> bool {
        self.write_flags.contains(WriteFlags::FUSE_WRITE_CACHE)
    }

    /// Whether the data must be durable before the answer. `O_SYNC`, `RWF_DSYNC` and the mount option `sync` all
    /// make the kernel set this flag.
    pub(super) fn is_synchronous(self) -> bool {
        self.flags.0 & libc::O_DSYNC != 0 && !self.is_writeback()
    }

    fn apply(self, fs: &VolumeFs, data: &[u8]) -> FsResult<u32> {
        if self.flags.0 & libc::O_APPEND != 0 && !self.is_writeback() {
            fs.append(self.ino, self.offset, data)
        } else {
            fs.write(self.ino, self.offset, data)
        }
    }
}

impl FuseAdapter {
    /// Drops the kernel's cached attributes. Never blocks, so it is safe while serving a request.
    pub(super) fn invalidate_attributes(&self, ino: u64) {
        self.invalidate_from(ino, -1);
    }

    /// Drops the cached pages from an offset on. The kernel first writes back those that programs have stored to.
    pub(super) fn invalidate_from(&self, ino: u64, offset: i64) {
        self.invalidate_range(ino, offset, 0);
    }

    /// A length of 0 reaches to the end of the file.
    fn invalidate_range(&self, ino: u64, offset: i64, len: i64) {
        if let Some(kernel) = self.shared.pages.get()
            && let Err(error) = kernel.inval_inode(INodeNo(ino), offset, len)
        {
            tracing::debug!(ino, %error, "the kernel refused an invalidation");
        }
    }

    /// Removes a file's capabilities, and its set-id bits if `ids`, from the kernel's cache too.
    pub(super) fn end_privileges(&self, ino: u64, ids: bool) -> FsResult<()> {
        if self.fs.clear_privileges(ino, ids)? {
            self.invalidate_attributes(ino);
        }
        Ok(())
    }

    /// Serves a synchronous write that bypasses the page cache. The kernel sends an `fsync` only after a cached write.
    pub(super) fn serve_synchronous_write(
        &self,
        request: WriteRequest,
        data: &[u8],
        reply: ReplyWrite,
    ) {
        let ino = request.ino;
        let pool = if self.fs.is_ordered(ino) {
            &self.shared.lease_waiters
        } else if self.fs.may_need_fetch(ino) {
            &self.shared.waiters
        } else {
            &self.shared.syncers
        };
        // A program repeats a write that a signal has interrupted, and so would append the data twice.
        let thread = RequestingThread::killable(request.thread);
        let data = data.to_vec();

        // One job writes and syncs, because a restart between two jobs would make the kernel resend the write.
        self.defer(pool, thread, move |this, admitted| {
            match admitted.and_then(|()| this.write_and_sync(request, &data)) {
                Ok(written) => reply.written(written),
                Err(error) => reply.error(fail("write", ino, &error)),
            }
        });
    }

    fn write_and_sync(&self, request: WriteRequest, data: &[u8]) -> FsResult<u32> {
        let ino = request.ino;
        let ids = request
            .write_flags
            .contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID);

        let guard = self.fs.use_lease(ino)?;
        let withdrawals = self.fs.withdrawal_count();
        self.fs.check_current(ino)?;
        self.end_privileges(ino, ids)?;
        let written = request.apply(&self.fs, data)?;
        drop(guard);

        // Another handle may have cached the old bytes.
        self.invalidate_from(ino, i64::try_from(request.offset).unwrap_or(0));
        self.sync_write(ino, withdrawals)?;
        Ok(written)
    }

    /// Drops the pages of a write that has failed. The kernel fills them before it asks the node.
    fn forget_refused_bytes(&self, request: WriteRequest, len: usize) {
        let ino = request.ino;
        if request.is_writeback() {
            return note_lost_stores(self.fs.volume(), ino);
        }
        let offset = i64::try_from(request.offset).unwrap_or(0);
        let len = i64::try_from(len).unwrap_or(0);
        let thread = RequestingThread::default();
        self.defer(&self.shared.appenders, thread, move |this, admitted| {
            // A rejected job runs on the adapter's thread.
            if admitted.is_ok() {
                this.invalidate_range(ino, offset, len);
            }
        });
    }

    pub(super) fn serve_write(&self, request: WriteRequest, data: &[u8], reply: ReplyWrite) {
        let ino = request.ino;
        let len = data.len();
        let finish = move |this: &Self, result: FsResult<u32>| match result {
            Ok(n) => reply.written(n),
            Err(e) => {
                this.forget_refused_bytes(request, len);
                reply.error(fail("write", ino, &e));
            }
        };
        let ids = request
            .write_flags
            .contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID);
        let thread = if request.is_writeback() {
            RequestingThread::default()
        } else {
            RequestingThread::interruptible(request.thread)
        };
        if self.fs.is_ordered(ino) {
            let data = data.to_vec();
            return self.run_change(thread, ino, Some(ino), move |this, admitted| {
                let cleared = admitted.and_then(|()| this.end_privileges(ino, ids));
                finish(this, cleared.and_then(|()| request.apply(&this.fs, &data)));
            });
        }
        if let Err(e) = self.end_privileges(ino, ids) {
            return finish(self, Err(e));
        }

        let is_direct = matches!(
            request.handle,
            UNCACHED_APPEND_HANDLE | UNCACHED_CREATED_HANDLE
        );
        let is_uncached = is_direct && !request.is_writeback();
        if is_uncached && request.handle == UNCACHED_CREATED_HANDLE && self.fs.has_had_one_open(ino)
        {
            let result = request.apply(&self.fs, data);
            // A program that opens the file from now on reads the new bytes.
            if self.fs.has_had_one_open(ino) {
                return finish(self, result);
            }
            return self.defer(
                &self.shared.appenders,
                RequestingThread::default(),
                move |this, _| {
                    this.invalidate_from(ino, i64::try_from(request.offset).unwrap_or(0));
                    finish(this, result);
                },
            );
        }

        let pool = match (self.fs.may_need_fetch(ino), is_uncached) {
            (true, _) => &self.shared.waiters,
            (false, true) => &self.shared.appenders,
            (false, false) => return finish(self, request.apply(&self.fs, data)),
        };
        let data = data.to_vec();
        self.defer(pool, thread, move |this, may| {
            let result = may.and_then(|()| request.apply(&this.fs, &data));
            if is_uncached && result.is_ok() {
                // A reader may have cached the last page, with zeros where the new bytes are.
                this.invalidate_from(ino, i64::try_from(request.offset).unwrap_or(0));
            }
            finish(this, result);
        });
    }
}
