//! Read requests. Under a lock in an ordered directory, a read needs the lease like a change.

use cellfs_volume::error::VolumeError;
use cellfs_volume::fs::FsResult;
use fuser::ReplyData;

use super::FuseAdapter;
use super::reply::fail;
use super::requester::RequestingThread;

/// A read of this size is probably one of many.
pub(super) const READ_AHEAD_BYTES_MIN: u32 = 128 << 10;

/// The open file that a program reads.
#[derive(Clone, Copy)]
pub(super) struct ReadSource {
    pub(super) ino: u64,
    pub(super) fh: u64,
    /// The lock owner, if the kernel names one.
    pub(super) owner: Option<u64>,
}

impl FuseAdapter {
    pub(super) fn serve_read(
        &self,
        thread: u32,
        source: ReadSource,
        offset: u64,
        size: u32,
        reply: ReplyData,
    ) {
        let ReadSource { ino, fh, owner } = source;
        let thread = RequestingThread::killable(thread);
        let finish = move |this: &Self, read: FsResult<Vec<u8>>, reply: ReplyData| match read {
            Ok(bytes) => {
                this.shared
                    .failed_reads
                    .note_success(thread, ino, offset, size);
                reply.data(&bytes);
                // With passthrough, the next reader will get the container's pages.
                if !this.shared.backings.is_supported(ino) {
                    let read = offset..offset + bytes.len() as u64;
                    let _only_advice = this.fs.drop_pages_behind(ino, &read);
                }
            }
            Err(e) => {
                this.shared.failed_reads.note_failure(thread, ino, offset);
                reply.error(fail("read", ino, &e));
            }
        };

        let lease = self.fs.lease_of(ino);
        let is_under_lock =
            matches!(lease, Ok(Some(_))) && self.fs.reads_under_lock(ino, fh, owner);
        if lease.is_ok() && !is_under_lock && !self.fs.may_need_fetch(ino) {
            // The repair of a damaged chunk waits for other nodes, which must not hold up other requests.
            let read = self.fs.read_handle_at_once(ino, fh, offset, size);
            if !matches!(read, Err(VolumeError::ContentMissing { .. })) {
                return finish(self, read, reply);
            }
        }

        let answer = move |this: &Self, admitted: FsResult<()>| {
            // A file that another node has deleted stays readable.
            let admitted = admitted.or_else(|e| {
                if matches!(e, VolumeError::Stale) {
                    Ok(())
                } else {
                    Err(e)
                }
            });
            let read = admitted.and_then(|()| this.fs.read_handle(ino, fh, offset, size));
            finish(this, read, reply);
        };
        match lease {
            Err(error) => answer(self, Err(error)),
            Ok(_) if is_under_lock => self.run_change(thread, ino, Some(ino), answer),
            Ok(_) => self.defer(&self.shared.waiters, thread, answer),
        }
    }
}
