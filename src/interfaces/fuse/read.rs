//! Read requests. Under a lock in an ordered directory, a read needs the lease like a change.

use fuser::ReplyData;

use super::FuseAdapter;
use super::reply::fail;
use super::requester::RequestingThread;
use crate::fs::FsResult;
use crate::volume::error::VolumeError;

impl FuseAdapter {
    pub(super) fn serve_read(
        &self,
        thread: u32,
        (ino, fh, owner): (u64, u64, Option<u64>),
        (offset, size): (u64, u32),
        reply: ReplyData,
    ) {
        let thread = RequestingThread::killable(thread);
        let answer = move |this: &Self, admitted: FsResult<()>| {
            // A file that another node has deleted stays readable.
            let admitted = admitted.or_else(|e| {
                if matches!(e, VolumeError::Stale) {
                    Ok(())
                } else {
                    Err(e)
                }
            });
            match admitted.and_then(|()| this.fs.read_handle(ino, fh, offset, size)) {
                Ok(bytes) => reply.data(&bytes),
                Err(e) => reply.error(fail("read", ino, &e)),
            }
        };
        match self.fs.lease_of(ino) {
            Err(error) => answer(self, Err(error)),
            Ok(Some(_)) if self.fs.reads_under_lock(ino, fh, owner) => {
                self.run_change(thread, (ino, Some(ino)), answer);
            }
            Ok(_) => self.run_or_defer(thread, ino, answer),
        }
    }
}
