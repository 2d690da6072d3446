//! Serves `copy_file_range`. Threads: the adapter's, and its pools.

use fuser::{ReplyCopyFileRange, Request};

use super::FuseAdapter;
use super::reply::fail;
use super::requester::RequestingThread;

/// The most that one `copy_file_range` copies, as on a kernel that counts the bytes in 32 bits.
const COPIED_BYTES_MAX: u64 = 0xffff_f000;

/// The fields of a request to copy.
#[derive(Clone, Copy, Debug)]
pub(super) struct RangeCopyRequest {
    pub(super) from: u64,
    /// The handle of the source.
    pub(super) handle: u64,
    pub(super) offset_in: u64,
    pub(super) to: u64,
    pub(super) offset_out: u64,
    pub(super) len: u64,
}

impl FuseAdapter {
    pub(super) fn serve_copy(
        &self,
        req: &Request,
        request: RangeCopyRequest,
        reply: ReplyCopyFileRange,
    ) {
        let RangeCopyRequest {
            from,
            handle,
            offset_in,
            to,
            offset_out,
            len,
        } = request;
        let len = len.min(COPIED_BYTES_MAX);
        let ends_ids = req.uid() != Some(0);
        let waits = self.fs.may_need_fetch(to)
            || self.fs.may_need_fetch(from)
            || self.fs.copy_needs_check(from);
        let thread = RequestingThread::interruptible(req.pid());
        self.run_under_lease(thread, to, waits, move |this, admitted| {
            let allowed = admitted.and_then(|()| this.end_privileges(to, ends_ids));
            match allowed.and_then(|()| {
                this.fs
                    .copy_range(from, handle, offset_in, to, offset_out, len)
            }) {
                Ok(n) => reply.copied(n.into()),
                Err(e) => reply.error(fail("copy_file_range", to, &e)),
            }
        });
    }
}
