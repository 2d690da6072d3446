//! The FUSE adapter: translates kernel requests into calls to [`cellfs_volume::fs`], which holds the
//! semantics.
//!
//! Invariants: the kernel caches attributes and names indefinitely, and every change is invalidated
//! explicitly. A dedicated thread per mount sends the invalidations; sending under a lock or while
//! serving a request would deadlock. The page cache is prefilled only for a file's sole opener
//! ([`VolumeFs::prefill_page_cache`]).
//!
//! Threads: the FUSE workers and the notifier.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::event_helper::RECOGNIZED;
use cellfs_base::sync::lock;
use cellfs_model::record::model::FileKind;
use cellfs_volume::error::VolumeError;
use cellfs_volume::fs::{RawFolderName, RenameMode, SeekTarget, SetAttr, SetXattrMode, VolumeFs};
use cellfs_volume::inodes::locks::LockFamily;
use fuser::{
    Errno, FallocateFlags, FileHandle, FileType, Filesystem, INodeNo, KernelConfig, LockOwner,
    LockType, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCopyFileRange, ReplyCreate,
    ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyLseek, ReplyOpen,
    ReplyStatfs, ReplyWrite, ReplyXattr, Request, SecurityContext, TimeOrNow, Whence, WriteFlags,
    XattrFlags,
};

use self::locks::{KernelLock, LockReply};

mod attributes;
mod backing;
mod busy_poll;
mod capabilities;
mod copy;
mod covered;
mod dead_binds;
mod events;
mod failed_reads;
pub mod folders;
mod gate;
mod handle;
mod hidden_markers;
mod last_writes;
mod listing;
mod local;
mod lock_owners;
mod locks;
mod lookup;
mod mappings;
mod mount;
mod mount_failure;
mod mount_state;
mod notify;
mod open;
mod ordered;
mod process_waits;
mod read;
mod releases;
mod reply;
mod request_guard;
mod requester;
mod resume;
mod script;
mod shared;
mod sync;
mod turns;
mod wait;
mod write;

use reply::{caller, fail, ns, reply_attr, reply_empty, reply_xattr};
use request_guard::RELEASE;
use requester::RequestingThread;
use script::HELPER_HANDLE;
use shared::SharedMountState;

pub use covered::CoveredDirectory;
pub use mount::{FuseMount, MountRestartState};

/// Cache lifetime of entries that are invalidated explicitly.
const FOREVER: Duration = Duration::from_secs(365 * 24 * 3600);

/// Implements the FUSE operations for a mount. See the module documentation.
#[derive(Debug, Clone)]
struct FuseAdapter {
    fs: VolumeFs,

    shared: Arc<SharedMountState>,
}

impl FuseAdapter {
    /// Returns whether a request only serves to raise an inotify event; see [`events`].
    fn is_event_helper(&self, req: &Request) -> bool {
        self.shared.events.script.is_helper(req)
    }
}

impl Filesystem for FuseAdapter {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        self.negotiate_capabilities(config);
        let mount = Arc::downgrade(&self.shared);
        self.fs.volume().mounts.add_close_source(mount);
        Ok(())
    }

    fn destroy(&self) {
        self.shared.mount.note_end();
        self.end_locks();
        self.shared.release_covered();
    }

    // The kernel sends the next three requests no more after `ENOSYS`. fuser's own answers would log a warning.
    fn interrupt(&self, _req: &Request, _request: fuser::RequestId) -> Result<(), Errno> {
        Err(Errno::ENOSYS)
    }

    fn statx(
        &self,
        _req: &Request,
        _ino: INodeNo,
        _fh: Option<FileHandle>,
        _mask: fuser::StatxMask,
        reply: fuser::ReplyStatx,
    ) {
        reply.error(Errno::ENOSYS);
    }

    fn tmpfile(
        &self,
        _req: &Request,
        _parent: INodeNo,
        _mode: Mode,
        _umask: Mode,
        _flags: OpenFlags,
        _kill_suid_gid: bool,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        reply.error(Errno::ENOSYS);
    }

    fn lookup(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let _guard = self.begin_request("lookup");
        if self.is_volume_lost() {
            return reply.error(Errno::EIO);
        }
        let script = &self.shared.events.script;
        let Some(reply) = script.lookup(&self.fs, req, parent.0, name, reply) else {
            return;
        };
        self.for_reader(req, parent)
            .serve_lookup(parent, name, reply);
    }

    fn forget(&self, _req: &Request, ino: INodeNo, nlookup: u64) {
        self.fs.forget(ino.0, nlookup);
    }

    fn getattr(&self, req: &Request, ino: INodeNo, _fh: Option<FileHandle>, reply: ReplyAttr) {
        let _guard = self.begin_request("getattr");
        if self.is_event_helper(req) {
            return script::reply_unchanged(&self.fs, ino.0, reply);
        }
        reply_attr("getattr", ino.0, self.fs.getattr(ino.0), reply);
    }

    fn setattr(
        &self,
        req: &Request,
        ino: INodeNo,
        changes: fuser::SetAttr,
        fh: Option<FileHandle>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let _guard = self.begin_request("setattr");
        if self.is_volume_lost() {
            return reply.error(Errno::EIO);
        }
        if self.is_event_helper(req) {
            return script::reply_unchanged(&self.fs, ino.0, reply);
        }
        // Resizing already sets the mtime to now.
        let by_size = changes.size.is_some() && matches!(changes.mtime, Some(TimeOrNow::Now));
        let set = SetAttr {
            mode: changes.mode.map(|mode| mode.bits().into()),
            uid: changes.uid,
            gid: changes.gid,
            size: changes.size,
            is_by_path: fh.is_none(),
            atime: changes.atime.map(ns),
            mtime: changes.mtime.filter(|_| !by_size).map(ns),
        };
        self.serve_setattr(req, ino.0, set, reply);
    }

    fn readlink(&self, req: &Request, ino: INodeNo, reply: ReplyData) {
        let _guard = self.begin_request("readlink");
        self.note_read(ino.0, OpenFlags(0));
        match self.for_reader(req, ino).fs.readlink(ino.0) {
            Ok(target) => reply.data(&target),
            Err(e) => reply.error(fail("readlink", ino.0, &e)),
        }
    }

    fn mknod(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        rdev: u32,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let _guard = self.begin_request("mknod");
        if self.is_event_helper(req) {
            return script::reply_placeholder(&self.fs, FileKind::File, reply);
        }
        let kind = match kind {
            FileType::RegularFile => Ok(FileKind::File),
            FileType::NamedPipe => Ok(FileKind::Fifo),
            FileType::Socket => Ok(FileKind::Socket),
            FileType::CharDevice => Ok(FileKind::CharDevice(rdev)),
            FileType::BlockDevice => Ok(FileKind::BlockDevice(rdev)),
            FileType::Directory | FileType::Symlink => {
                Err(VolumeError::Invalid("unknown file type for mknod"))
            }
        };
        let name = name.as_bytes().to_vec();
        let caller = caller(owner, umask);
        self.add_entry("mknod", req, parent, reply, move |fs| {
            fs.mknod(parent.0, &name, kind?, mode.bits().into(), caller)
        });
    }

    fn mkdir(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let _guard = self.begin_request("mkdir");
        if self.is_event_helper(req) {
            return script::reply_directory(&self.fs, parent.0, name, reply);
        }
        let name = name.as_bytes().to_vec();
        let caller = caller(owner, umask);
        self.add_entry("mkdir", req, parent, reply, move |fs| {
            fs.mkdir(parent.0, &name, mode.bits().into(), caller)
        });
    }

    fn unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let _guard = self.begin_request("unlink");
        if self.is_event_helper(req) {
            return reply.ok();
        }
        let name = name.as_bytes().to_vec();
        if let Err(error) = self.check_ending(
            req.pid(),
            parent.0,
            &name,
            failed_reads::FileEnding::Deletion,
        ) {
            return reply.error(fail("unlink", parent.0, &error));
        }
        self.fs.prepare_removal(parent.0);
        self.alter_entries("unlink", req, [parent; 2], reply, move |fs| {
            fs.unlink(parent.0, &name)
        });
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let _guard = self.begin_request("rmdir");
        if self.is_event_helper(req) {
            return reply.ok();
        }
        let name = name.as_bytes().to_vec();
        self.fs.prepare_removal(parent.0);
        self.alter_entries("rmdir", req, [parent; 2], reply, move |fs| {
            fs.rmdir(parent.0, &name)
        });
    }

    fn symlink(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let _guard = self.begin_request("symlink");
        let name = name.as_bytes().to_vec();
        let target = target.as_os_str().as_bytes().to_vec();
        let caller = caller(owner, Mode::empty());
        self.add_entry("symlink", req, parent, reply, move |fs| {
            fs.symlink(parent.0, &name, &target, caller)
        });
    }

    fn link(
        &self,
        req: &Request,
        ino: INodeNo,
        newparent: INodeNo,
        newname: &OsStr,
        reply: ReplyEntry,
    ) {
        let _guard = self.begin_request("link");
        let name = newname.as_bytes().to_vec();
        self.add_entry("link", req, newparent, reply, move |fs| {
            fs.link(ino.0, newparent.0, &name)
        });
    }

    fn rename(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        _owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let _guard = self.begin_request("rename");
        if self.is_event_helper(req) {
            return reply.ok();
        }
        let name = name.as_bytes().to_vec();
        let newname = newname.as_bytes().to_vec();
        if let Err(error) = self.check_rename(req.pid(), [parent.0, newparent.0], [&name, &newname])
        {
            return reply.error(fail("rename", parent.0, &error));
        }
        self.alter_entries("rename", req, [parent, newparent], reply, move |fs| {
            let from = RawFolderName::new(parent.0, &name[..]);
            let to = RawFolderName::new(newparent.0, &newname[..]);
            match flags {
                f if f.is_empty() => fs.rename(from, to, RenameMode::Replace),
                RenameFlags::RENAME_NOREPLACE => fs.rename(from, to, RenameMode::NoReplace),
                RenameFlags::RENAME_EXCHANGE => fs.exchange(from, to),
                _ => Err(VolumeError::Invalid("unknown rename flags")),
            }
        });
    }

    fn open(
        &self,
        req: &Request,
        ino: INodeNo,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        reply: ReplyOpen,
    ) {
        let _guard = self.begin_request("open");
        if self.is_event_helper(req) {
            return reply.opened(FileHandle(HELPER_HANDLE), script::OPEN_FLAGS);
        }
        self.for_reader(req, ino)
            .serve_open(req.pid(), ino.0, flags, reply);
    }

    fn create(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let _guard = self.begin_request("create");
        let new = open::FileCreation {
            dir: parent,
            name: name.as_bytes().to_vec(),
            mode: mode.bits().into(),
            flags: flags.0,
        };
        self.serve_create(req.pid(), caller(owner, umask), new, reply);
    }

    fn read(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        size: u32,
        flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let _guard = self.begin_request("read");
        // The kernel reads ahead with several requests at once.
        if size >= read::READ_AHEAD_BYTES_MIN {
            self.shared.turns.hand_over();
        }
        self.note_read(ino.0, flags);
        let owner = lock_owner.map(|LockOwner(owner)| owner);
        let source = read::ReadSource {
            ino: ino.0,
            fh: fh.0,
            owner,
        };
        self.serve_read(req.pid(), source, offset, size, reply);
    }

    fn write(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let _guard = self.begin_request("write");
        let request = write::WriteRequest {
            thread: req.pid(),
            ino: ino.0,
            handle: handle::kind_of(fh.0),
            offset,
            write_flags,
            flags,
        };
        if handle::is_uncached(fh.0) && request.is_synchronous() {
            self.serve_synchronous_write(request, data, reply);
        } else {
            self.serve_write(request, data, reply);
        }
    }

    fn fallocate(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let _guard = self.begin_request("fallocate");
        let what = reply::allocation_of(mode.bits());
        let ino = ino.0;
        let thread = RequestingThread::interruptible(req.pid());
        let ends_ids = req.uid() != Some(0);
        self.run_change(thread, ino, Some(ino), move |this, admitted| {
            let what = admitted
                .and(what)
                .and_then(|what| this.end_privileges(ino, ends_ids).map(|()| what));
            let done = what.and_then(|what| this.fs.allocate(ino, what, offset, length));
            reply_empty("fallocate", ino, done, reply);
        });
    }

    fn flush(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        let _guard = self.begin_request("flush");
        match fh.0 {
            HELPER_HANDLE => reply.ok(),
            handle => self.serve_flush(req.pid(), ino.0, handle, owner.0, reply),
        }
    }

    fn getlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        kind: LockType,
        reply: fuser::ReplyLock,
    ) {
        let _guard = self.begin_request("getlk");
        let request = KernelLock {
            ino: ino.0,
            handle: fh.0,
            owner: owner.0,
            family: LockFamily::Range,
            range: (start, end),
            kind,
            pid: 0,
        };
        self.serve_lock(req, request, LockReply::Query(reply));
    }

    fn setlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        kind: LockType,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let _guard = self.begin_request("setlk");
        let request = KernelLock {
            ino: ino.0,
            handle: fh.0,
            owner: owner.0,
            family: LockFamily::Range,
            range: (start, end),
            kind,
            pid,
        };
        self.serve_lock(req, request, LockReply::for_change(waits, reply));
    }

    fn flock(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        kind: LockType,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let _guard = self.begin_request("setlk");
        let request = KernelLock {
            ino: ino.0,
            handle: fh.0,
            owner: owner.0,
            family: LockFamily::Flock,
            range: locks::WHOLE_FILE,
            kind,
            pid,
        };
        self.serve_lock(req, request, LockReply::for_change(waits, reply));
    }

    fn release(
        &self,
        _req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        let _guard = self.begin_request(RELEASE);
        if fh.0 == HELPER_HANDLE {
            return reply.ok();
        }
        self.release_handle(ino, fh, flags);
        reply.ok();
    }

    fn fsync(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        _datasync: bool,
        reply: ReplyEmpty,
    ) {
        let _guard = self.begin_slow_request("fsync");
        self.finish_sync(req, ino.0, self.fs.fsync(ino.0), reply);
    }

    fn fsyncdir(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        _datasync: bool,
        reply: ReplyEmpty,
    ) {
        let _guard = self.begin_slow_request("fsyncdir");
        let local = self.fs.sync_local_entries(ino.0);
        let synced = local.and_then(|()| self.fs.fsync_dir());
        self.finish_sync(req, ino.0, synced, reply);
    }

    fn opendir(&self, req: &Request, ino: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        let _guard = self.begin_request("opendir");
        self.for_reader(req, ino).serve_opendir(ino, flags, reply);
    }

    fn releasedir(
        &self,
        _req: &Request,
        _ino: INodeNo,
        fh: FileHandle,
        _flags: OpenFlags,
        reply: ReplyEmpty,
    ) {
        let _guard = self.begin_request("releasedir");
        lock(&self.shared.listings).remove(&fh.0);
        reply.ok();
    }

    fn readdir(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        reply: ReplyDirectory,
    ) {
        let _guard = self.begin_request("readdir");
        self.for_reader(req, ino)
            .serve_readdir(ino.0, fh.0, offset, reply);
    }

    fn readdirplus(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        reply: ReplyDirectoryPlus,
    ) {
        let _guard = self.begin_request("readdirplus");
        self.for_reader(req, ino)
            .serve_readdirplus(ino.0, fh.0, offset, reply);
    }

    fn getxattr(&self, req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let _guard = self.begin_request("getxattr");
        match self.for_reader(req, ino).fs.xattr(ino.0, name.as_bytes()) {
            Ok(value) => reply_xattr(&value, size, reply),
            Err(e) => reply.error(fail("getxattr", ino.0, &e)),
        }
    }

    fn listxattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let _guard = self.begin_request("listxattr");
        match self
            .for_reader(req, ino)
            .fs
            .xattrs(ino.0, req.uid() == Some(0))
        {
            Ok(names) => reply_xattr(&names, size, reply),
            Err(e) => reply.error(fail("listxattr", ino.0, &e)),
        }
    }

    fn setxattr(
        &self,
        req: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _position: u32,
        _kill_sgid: bool,
        reply: ReplyEmpty,
    ) {
        let _guard = self.begin_request("setxattr");
        let how = match flags.bits() {
            libc::XATTR_CREATE => SetXattrMode::Create,
            libc::XATTR_REPLACE => SetXattrMode::Replace,
            _ => SetXattrMode::Any,
        };
        let name = name.as_bytes().to_vec();
        let value = value.to_vec();
        self.run_change(
            RequestingThread::interruptible(req.pid()),
            ino.0,
            None,
            move |this, admitted| {
                let done = admitted.and_then(|()| this.fs.set_xattr(ino.0, &name, &value, how));
                reply_empty("setxattr", ino.0, done, reply);
            },
        );
    }

    fn removexattr(&self, req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let _guard = self.begin_request("removexattr");
        let name = name.as_bytes().to_vec();
        self.run_change(
            RequestingThread::interruptible(req.pid()),
            ino.0,
            None,
            move |this, admitted| {
                let done = admitted.and_then(|()| this.fs.remove_xattr(ino.0, &name));
                reply_empty("removexattr", ino.0, done, reply);
            },
        );
    }

    fn lseek(
        &self,
        _req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        let _guard = self.begin_request("lseek");
        let what = match whence {
            Whence::Data => SeekTarget::Data,
            Whence::Hole => SeekTarget::Hole,
        };
        match self.fs.seek(ino.0, fh.0, what, offset) {
            Ok(n) => reply.offset(n),
            Err(e) => reply.error(fail("lseek", ino.0, &e)),
        }
    }

    fn copy_file_range(
        &self,
        req: &Request,
        ino_in: INodeNo,
        fh_in: FileHandle,
        offset_in: u64,
        ino_out: INodeNo,
        _fh_out: FileHandle,
        offset_out: u64,
        len: u64,
        _flags: fuser::CopyFileRangeFlags,
        reply: ReplyCopyFileRange,
    ) {
        let _guard = self.begin_request("copy_file_range");
        let request = copy::RangeCopyRequest {
            from: ino_in.0,
            handle: fh_in.0,
            offset_in,
            to: ino_out.0,
            offset_out,
            len,
        };
        self.serve_copy(req, request, reply);
    }

    fn ioctl(
        &self,
        _req: &Request,
        _ino: INodeNo,
        _fh: FileHandle,
        _flags: fuser::IoctlFlags,
        _cmd: u32,
        _in_data: &[u8],
        _out_size: u32,
        reply: fuser::ReplyIoctl,
    ) {
        let _guard = self.begin_request("ioctl");
        reply.error(Errno::ENOTTY);
    }

    fn statfs(&self, req: &Request, _ino: INodeNo, reply: ReplyStatfs) {
        let _guard = self.begin_request("statfs");
        if self.is_event_helper(req) {
            return reply.error(Errno::from_i32(RECOGNIZED.raw_os_error()));
        }
        match self.fs.statfs() {
            Ok(s) => {
                let block = u32::try_from(s.f_bsize).unwrap_or(4096);
                let fragment = u32::try_from(s.f_frsize).unwrap_or(block);
                reply.statfs(
                    s.f_blocks, s.f_bfree, s.f_bavail, s.f_files, s.f_ffree, block, 255, fragment,
                );
            }
            Err(e) => reply.error(fail("statfs", 0, &e)),
        }
    }
}
