//! Serves lookups, and finds out who is asking below `.cellfs`. Threads: the adapter's.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use cellfs_volume::fs::{InodeStat, is_snapshot_inode};
use fuser::{INodeNo, ReplyEntry, Request};

use super::reply::{self, GENERATION, attr, fail};
use super::requester::RequestingThread;
use super::{FOREVER, FuseAdapter};

impl FuseAdapter {
    /// Returns the adapter that serves a request to read an inode. Below `.cellfs`, the answer depends on the user.
    pub(super) fn for_reader(&self, req: &Request, ino: INodeNo) -> Cow<'_, Self> {
        if !is_snapshot_inode(ino.0) || req.uid() == Some(0) {
            return Cow::Borrowed(self);
        }
        let reader = RequestingThread::killable(req.pid()).describe_reader(req.uid(), req.gid());
        Cow::Owned(Self {
            fs: self.fs.for_reader(reader),
            shared: self.shared.clone(),
        })
    }

    pub(super) fn serve_lookup(&self, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let valid = reply::name_cache_time(&self.fs, parent.0);
        match self.fs.lookup(parent.0, name.as_bytes()) {
            // Inode number 0 makes the kernel cache a negative entry.
            Ok(found) => {
                let stat = found.unwrap_or_else(|| InodeStat {
                    is_ordered: self.fs.is_ordered(parent.0),
                    ..InodeStat::absent()
                });
                let name_ttl = valid.min(reply::cache_time(&stat));
                // The attributes of the past never change.
                let attr_ttl = if self.fs.has_guarded_names(parent.0) {
                    FOREVER
                } else {
                    name_ttl
                };
                reply.entry_with_ttls(&attr_ttl, &name_ttl, &attr(&stat), GENERATION);
            }
            Err(e) => reply.error(fail("lookup", parent.0, &e)),
        }
    }
}
