//! Opens directories, and fills the replies to `readdir` and `readdirplus` from their listings.
//!
//! Invariant: each entry of a `readdirplus` reply counts as one lookup. Threads: the adapter's.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cellfs_base::sync::lock;
use cellfs_volume::error::VolumeError;
use cellfs_volume::fs::{FsResult, ReaddirEntry};
use cellfs_volume::inodes::entry_class::EntryClass;
use fuser::{
    FileHandle, FileType, FopenFlags, INodeNo, OpenFlags, ReplyDirectory, ReplyDirectoryPlus,
    ReplyOpen,
};

use super::open::RECORDS_ACCESS;
use super::reply::{GENERATION, attr, fail, file_type};
use super::{FOREVER, FuseAdapter};

impl FuseAdapter {
    /// Returns whether the folder must show no names, so that a program such as `rsync --delete` cannot take it for empty.
    pub(super) fn is_volume_lost(&self) -> bool {
        self.fs.volume().is_lost.load(Ordering::Acquire)
    }

    pub(super) fn serve_opendir(&self, ino: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        if self.is_volume_lost() {
            return reply.error(fuser::Errno::EIO);
        }
        if let Err(e) = self.fs.check_listable(ino.0) {
            return reply.error(fail("opendir", ino.0, &e));
        }
        let fh = 1 + self.shared.handles.fetch_add(1, Ordering::Relaxed);
        if self.fs.has_guarded_names(ino.0) || self.fs.is_ordered(ino.0) {
            return reply.opened(FileHandle(fh), FopenFlags::empty());
        }
        if self.is_access_due(ino.0, flags, EntryClass::Directory) {
            // Without its cached listing the kernel has to ask, which shows the read to the node.
            let fh = FileHandle(fh | RECORDS_ACCESS);
            return reply.opened(fh, FopenFlags::FOPEN_CACHE_DIR);
        }
        let flags = FopenFlags::FOPEN_CACHE_DIR | FopenFlags::FOPEN_KEEP_CACHE;
        reply.opened(FileHandle(fh), flags);
    }

    /// Returns the listing for a directory handle. Reading from offset 0 refreshes the listing.
    fn listing(&self, ino: u64, fh: u64, offset: u64) -> FsResult<Arc<Vec<ReaddirEntry>>> {
        let lock = || lock(&self.shared.listings);
        if offset > 0
            && let Some(l) = lock().get(&fh)
        {
            return Ok(l.clone());
        }
        let l = Arc::new(self.fs.list(ino)?);
        if fh & RECORDS_ACCESS != 0 {
            self.fs.record_access(ino);
        }
        lock().insert(fh, l.clone());
        Ok(l)
    }

    pub(super) fn serve_readdir(&self, ino: u64, fh: u64, offset: u64, mut reply: ReplyDirectory) {
        let list = match self.listing(ino, fh, offset) {
            Ok(l) => l,
            Err(e) => return reply.error(fail("readdir", ino, &e)),
        };
        let parent = self.fs.parent(ino).unwrap_or(ino);
        let dots = [(1, ino, "."), (2, parent, "..")];
        for (cookie, i, name) in dots.into_iter().filter(|d| d.0 > offset) {
            if reply.add(INodeNo(i), cookie, FileType::Directory, name) {
                return reply.ok();
            }
        }

        let rest = list.partition_point(|e| e.cookie <= offset);
        for e in list.iter().skip(rest) {
            let name = OsStr::from_bytes(e.name.as_bytes());
            if reply.add(INodeNo(e.ino), e.cookie, file_type(e.kind), name) {
                break;
            }
        }
        reply.ok();
    }

    pub(super) fn serve_readdirplus(
        &self,
        ino: u64,
        fh: u64,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        let list = self.listing(ino, fh, offset);
        let (list, here) = match list.and_then(|list| Ok((list, self.fs.getattr(ino)?))) {
            Ok((list, stat)) => (list, attr(&stat)),
            Err(e) => return reply.error(fail("readdirplus", ino, &e)),
        };
        // The kernel takes no reference for these two entries.
        let mut given = false;
        for (cookie, name) in [(1, "."), (2, "..")] {
            if cookie > offset && reply.add(cookie, name, &FOREVER, &here, GENERATION) {
                return reply.ok();
            }
            given |= cookie > offset;
        }

        let rest = list.partition_point(|e| e.cookie <= offset);
        for e in list.iter().skip(rest) {
            let stat = match self.fs.lookup(ino, e.name.as_bytes()) {
                Ok(Some(s)) => s,
                Ok(None) | Err(VolumeError::Denied) => continue,
                // An error reply would leak the references of the entries added so far. Reply with
                // the partial list; the next request starts at the failing entry.
                Err(_) if given => break,
                Err(e) => return reply.error(fail("readdirplus", ino, &e)),
            };
            given = true;
            let name = OsStr::from_bytes(e.name.as_bytes());
            let a = attr(&stat);
            let mut ttl = self
                .shared
                .events
                .script
                .entry_ttl(ino, name)
                .min(super::reply::cache_time(&stat));
            if self.fs.has_guarded_names(ino) {
                ttl = Duration::ZERO;
            }
            if reply.add(e.cookie, name, &ttl, &a, GENERATION) {
                self.fs.forget(stat.ino, 1);
                break;
            }
        }
        reply.ok();
    }
}
