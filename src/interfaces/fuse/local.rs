//! Replies to opens of local files, which use passthrough wherever the mount can.
//!
//! Invariant: all handles of an inode use the same mode, because the kernel refuses a mix. Threads:
//! the FUSE workers.

use cellfs_volume::fs::InodeStat;
use fuser::{FopenFlags, OpenFlags, ReplyCreate, ReplyOpen};

use super::open::{CREATED_HANDLE, writes};
use super::reply::{GENERATION, attr, fail};
use super::{FOREVER, FuseAdapter};

impl FuseAdapter {
    pub(super) fn open_local(&self, ino: u64, flags: OpenFlags, mut reply: ReplyOpen) {
        let backings = &self.shared.backings;
        let write = writes(flags);
        let handle = self.new_handle(ino, flags.0);
        let file = match self.fs.open_local(ino, write) {
            Ok(file) => file,
            Err(e) => return reply.error(fail("open", ino, &e)),
        };
        if backings.is_supported(ino) {
            let mode = self.local_passthrough_mode(write);
            match backings.reply_passthrough(ino, &file, handle, mode, reply) {
                Ok(()) => return,
                Err(unused) => reply = unused,
            }
        }
        let (handle, mode) = handle.with(0, FopenFlags::FOPEN_KEEP_CACHE);
        self.shared.mappable.note_open(ino, handle, flags.0);
        reply.opened(handle, mode);
    }

    /// With passthrough, the kernel ignores the mount option `sync`. A writer then has to go through the node.
    fn local_passthrough_mode(&self, write: bool) -> FopenFlags {
        if write && self.shared.mount.is_synchronous() {
            FopenFlags::FOPEN_DIRECT_IO
        } else {
            FopenFlags::empty()
        }
    }

    /// Replies for a new local file that counts as open already.
    pub(super) fn reply_local_created(&self, stat: &InodeStat, flags: i32, mut reply: ReplyCreate) {
        let backings = &self.shared.backings;
        let handle = self.new_handle(stat.ino, flags);
        if backings.is_supported(stat.ino)
            && let Ok(file) = self.fs.volume().local.writable_file(stat.ino)
        {
            let mode = self.local_passthrough_mode(writes(OpenFlags(flags)));
            match backings.reply_created(&attr(stat), handle, &file, mode, reply) {
                Ok(()) => return,
                Err(unused) => reply = unused,
            }
        }
        let (handle, mode) = handle.with(CREATED_HANDLE, FopenFlags::FOPEN_KEEP_CACHE);
        self.shared.mappable.note_open(stat.ino, handle, flags);
        reply.created(&FOREVER, &attr(stat), GENERATION, handle, mode);
    }
}
