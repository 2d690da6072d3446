//! Replies to opens of local files, which use passthrough wherever the mount can.
//!
//! Invariant: all handles of an inode use the same mode, because the kernel refuses a mix. Threads:
//! the FUSE workers.

use fuser::{FileHandle, FopenFlags, ReplyCreate, ReplyOpen};

use super::open::CREATED_HANDLE;
use super::reply::{GENERATION, attr, fail};
use super::{FOREVER, FuseAdapter};
use crate::fs::InodeStat;

impl FuseAdapter {
    pub(super) fn open_local(&self, ino: u64, write: bool, mut reply: ReplyOpen) {
        let backings = &self.shared.backings;
        let file = match self.fs.open_local(ino, write) {
            Ok(file) => file,
            Err(e) => return reply.error(fail("open", ino, &e)),
        };
        if backings.is_supported(ino) {
            match backings.reply_passthrough(ino, &file, FopenFlags::empty(), reply) {
                Ok(()) => return,
                Err(unused) => reply = unused,
            }
        }
        reply.opened(FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE);
    }

    /// Replies for a new local file that counts as open already.
    pub(super) fn reply_local_created(&self, stat: &InodeStat, mut reply: ReplyCreate) {
        let backings = &self.shared.backings;
        if backings.is_supported(stat.ino)
            && let Ok(file) = self.fs.volume().local().file(stat.ino, true)
        {
            match backings.reply_created(&attr(stat), &file, reply) {
                Ok(()) => return,
                Err(unused) => reply = unused,
            }
        }
        let (handle, flags) = (FileHandle(CREATED_HANDLE), FopenFlags::FOPEN_KEEP_CACHE);
        reply.created(&FOREVER, &attr(stat), GENERATION, handle, flags);
    }
}
