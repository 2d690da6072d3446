//! Translates the file system's open mode into a FUSE reply, and releases the handle.
//!
//! Invariant: every successful open reply matches a handle counted by [`VolumeFs`]. Threads: the
//! FUSE workers and the threads of deferred requests.

use std::sync::Arc;

use cellfs_volume::error::VolumeError;
use cellfs_volume::fs::CallerCredentials;
use cellfs_volume::fs::{OpenAccess, OpenMode, VolumeFs};
use cellfs_volume::inodes::entry_class::EntryClass;
use cellfs_volume::inodes::overlay_file::OverlayFile;
use cellfs_volume::local::is_local_inode;
use fuser::{Errno, ReplyCreate};
use fuser::{FileHandle, FopenFlags, INodeNo, OpenFlags, ReplyOpen};

use super::ordered::NameWait;
use super::reply::fail;
use super::reply::{GENERATION, attr, cache_time, name_cache_time};
use super::requester::RequestingThread;
use super::{FuseAdapter, backing, handle};

/// The handle from `create`.
pub(super) const CREATED_HANDLE: u64 = 1;
/// The handle of an appender that bypasses the page cache.
pub(super) const UNCACHED_APPEND_HANDLE: u64 = 3;
/// The handle of a reader whose new access time the kernel learns at the release.
pub(super) const PREFILLED_HANDLE: u64 = 4;
/// The handle from `create` of a program that only writes. It bypasses the page cache, which saves a copy and a request.
pub(super) const UNCACHED_CREATED_HANDLE: u64 = 5;
/// A bit in the handle of a directory: listing it updates its access time.
pub(super) const RECORDS_ACCESS: u64 = 1 << 63;
/// The cached pages of files up to this size are dropped in order to see the next read.
const REREAD_BYTES_MAX: u64 = 1 << 20;

pub(super) fn writes(flags: OpenFlags) -> bool {
    flags.0 & libc::O_ACCMODE != libc::O_RDONLY
}

/// Whether a handle has to bypass the page cache. The cache splits a write at page boundaries, and
/// an append through another folder could land between the parts.
pub(super) fn appends_uncached(fs: &VolumeFs, flags: i32) -> bool {
    flags & (libc::O_ACCMODE | libc::O_APPEND) == libc::O_WRONLY | libc::O_APPEND
        && fs.volume().mounts.count() > 1
}

/// The arguments of a request to create and open a file.
pub(super) struct FileCreation {
    pub(super) dir: INodeNo,
    pub(super) name: Vec<u8>,
    pub(super) mode: u32,
    /// The flags of `open(2)`.
    pub(super) flags: i32,
}

impl FuseAdapter {
    /// Whether a read through a handle with these flags has to update the access time.
    pub(super) fn is_access_due(&self, ino: u64, flags: OpenFlags, class: EntryClass) -> bool {
        flags.0 & (libc::O_NOATIME | libc::O_WRONLY) == 0
            && self.fs.is_access_due(ino)
            && self.shared.mount.records_access(class.is_dir())
    }

    /// Updates the access time of a file that is being read, if the time is due.
    pub(super) fn note_read(&self, ino: u64, flags: OpenFlags) {
        if self.is_access_due(ino, flags, EntryClass::NonDirectory) {
            self.fs.record_access(ino);
        }
    }

    pub(super) fn release_handle(&self, ino: INodeNo, fh: FileHandle, flags: OpenFlags) {
        self.fs.unlock_handle(ino.0, fh.0);
        self.shared.lock_owners.forget_handle(fh.0);
        self.shared.mappable.note_release(ino.0, fh);
        let kind = handle::kind_of(fh.0);
        // A handle from `create` counts as a writer regardless of the flags.
        let write = writes(flags) || kind == CREATED_HANDLE;
        if kind == PREFILLED_HANDLE {
            self.invalidate_attributes(ino.0);
        }
        if kind == backing::PASSTHROUGH_HANDLE {
            self.shared.backings.release(ino.0);
        }
        self.fs.release_handle(ino.0, fh.0, write);
    }

    pub(super) fn serve_open(&self, thread: u32, ino: u64, flags: OpenFlags, reply: ReplyOpen) {
        // A file that became local by a rename may have handles of either mode, and keeps that mode.
        if is_local_inode(ino) || self.fs.is_local(ino) && self.shared.backings.is_used_by(ino) {
            return self.open_local(ino, flags, reply);
        }
        if let Err(e) = self.fs.require_unmixed(ino) {
            return reply.error(fail("open", ino, &e));
        }
        if self.fs.is_ordered(ino) {
            let access = OpenAccess {
                write: writes(flags),
                ..OpenAccess::default()
            };
            let mode = self.ordered_open_flags(ino);
            let opened = self.fs.open_with_access(ino, access);
            return match opened.map(|_| self.new_handle(ino, flags.0).with(0, mode)) {
                Ok((handle, mode)) => reply.opened(handle, mode),
                Err(e) => reply.error(fail("open", ino, &e)),
            };
        }

        let thread = RequestingThread::interruptible(thread);
        let read_write = flags.0 & libc::O_ACCMODE == libc::O_RDWR;
        let passthrough = self.shared.backings.is_supported(ino);
        let mut access = OpenAccess {
            write: writes(flags),
            keeps_content: read_write || flags.0 & libc::O_APPEND != 0,
            passthrough,
            is_supervised: passthrough && writes(flags) && self.must_sync_writes(ino),
        };
        // A truncating open discards the content, so it neither waits for the content nor copies it.
        if access.write && access.keeps_content && self.fs.is_chunked(ino) {
            let truncates = thread.truncates();
            access.keeps_content = !truncates.unwrap_or_else(|| self.fs.may_need_fetch(ino));
        }

        let needs_source = (!access.write || access.keeps_content)
            && self.fs.volume().holds.replaceable_content(ino).is_some();
        let answer = move |this: &Self, mut admitted: Result<(), VolumeError>| {
            if needs_source && admitted.is_ok() {
                admitted = this.fs.volume().holds.confirm_source(ino);
            }
            match admitted {
                Ok(()) => this.open_file(ino, flags, access, reply),
                Err(e) => reply.error(fail("open", ino, &e)),
            }
        };
        let may_wait = !access.write && self.fs.may_fill_index(ino);
        if needs_source || may_wait {
            self.defer(&self.shared.waiters, thread, answer);
        } else if access.write && access.keeps_content && access.passthrough {
            self.run_or_defer(thread, ino, answer);
        } else {
            answer(self, Ok(()));
        }
    }

    fn open_file(&self, ino: u64, flags: OpenFlags, access: OpenAccess, reply: ReplyOpen) {
        let uncached = FopenFlags::FOPEN_DIRECT_IO;
        let mut opened = self.fs.open_with_access(ino, access);
        if opened.is_ok() && self.fs.reveal_growth(ino, access.write) {
            self.invalidate_attributes(ino);
            if matches!(opened, Ok(OpenMode::Cached)) {
                opened = Ok(OpenMode::DropCache);
            }
        }

        let (handle, mode) = match opened {
            Ok(OpenMode::Cached | OpenMode::DropCache) if appends_uncached(&self.fs, flags.0) => {
                (UNCACHED_APPEND_HANDLE, uncached)
            }
            Ok(OpenMode::Cached) => self.prepare_cache(ino, flags),
            Ok(OpenMode::DropCache) => (0, FopenFlags::empty()),
            Ok(OpenMode::Uncached) => (0, uncached),
            Ok(OpenMode::Generated(handle)) => return reply.opened(FileHandle(handle), uncached),
            Ok(OpenMode::Passthrough(file)) => {
                return self.pass_through(ino, flags, file, FopenFlags::empty(), reply);
            }
            Ok(OpenMode::Supervised(file)) => {
                return self.pass_through(ino, flags, file, uncached, reply);
            }
            Err(e) => return reply.error(fail("open", ino, &e)),
        };
        let (handle, mode) = self.new_handle(ino, flags.0).with(handle, mode);
        self.shared.mappable.note_open(ino, handle, flags.0);
        reply.opened(handle, mode);
    }

    pub(super) fn serve_create(
        &self,
        thread: u32,
        caller: CallerCredentials,
        new: FileCreation,
        reply: ReplyCreate,
    ) {
        let FileCreation {
            dir,
            name,
            mode,
            flags,
        } = new;
        let is_exclusive = flags & libc::O_EXCL != 0;
        let wait = if is_exclusive {
            NameWait::VotersWithHandle
        } else {
            NameWait::Lease
        };
        let new_name = self.fs.is_ordered(dir.0).then(|| name.clone());
        let create = move |this: &Self| {
            let created = this
                .fs
                .for_thread(thread)
                .create(dir.0, &name, mode, caller);
            if created.is_ok() {
                this.fs.note_creator(dir.0, &name, thread);
            }
            this.dir_sync(&[dir], created)
        };
        self.change_names(
            thread,
            dir.0,
            wait,
            new_name,
            create,
            move |this, created| match created {
                Ok(s) if is_local_inode(s.ino) => this.reply_local_created(&s, flags, reply),
                Ok(s) => {
                    let uncached = FopenFlags::FOPEN_DIRECT_IO;
                    let (kind, mode) = if s.is_ordered {
                        (CREATED_HANDLE, this.ordered_open_flags(s.ino))
                    } else if appends_uncached(&this.fs, flags) {
                        (UNCACHED_APPEND_HANDLE, uncached)
                    } else if flags & (libc::O_ACCMODE | libc::O_APPEND) == libc::O_WRONLY {
                        (UNCACHED_CREATED_HANDLE, uncached)
                    } else {
                        (CREATED_HANDLE, FopenFlags::FOPEN_KEEP_CACHE)
                    };
                    // The creation is a change even if the program only reads.
                    let access = if s.is_ordered { libc::O_RDWR } else { flags };
                    let (handle, mode) = this.new_handle(s.ino, access).with(kind, mode);
                    if !s.is_ordered {
                        this.shared.mappable.note_open(s.ino, handle, flags);
                    }
                    let valid = name_cache_time(&this.fs, dir.0).min(cache_time(&s));
                    reply.created(&valid, &attr(&s), GENERATION, handle, mode);
                }
                // Another folder or node created the name first. ESTALE makes the kernel look it up.
                Err(VolumeError::Exists) if !is_exclusive => reply.error(Errno::ESTALE),
                Err(e) => reply.error(fail("create", dir.0, &e)),
            },
        );
    }

    /// Decides whether the kernel keeps its cached pages, and fills them for a first reader.
    fn prepare_cache(&self, ino: u64, flags: OpenFlags) -> (u64, FopenFlags) {
        // Remote versions get new inodes, so the inode's cached pages stay valid.
        let keep = FopenFlags::FOPEN_KEEP_CACHE;
        let is_due = self.is_access_due(ino, flags, EntryClass::NonDirectory);
        let due = is_due.then(|| self.fs.getattr(ino).ok()).flatten();
        // Prefilling counts as a read, which is too inexact for an access time that a program set.
        let may_prefill = !writes(flags) && due.is_none_or(|s| s.attr.atime == s.attr.mtime);
        let mut is_prefilled = false;
        if may_prefill && let Some(kernel) = self.shared.pages.get() {
            self.fs
                .prefill_page_cache(ino, |bytes| match kernel.store(INodeNo(ino), 0, bytes) {
                    Ok(()) => is_prefilled = true,
                    Err(e) => tracing::debug!(ino, error = %e, "cannot prefill the page cache"),
                });
        }
        match due {
            Some(_) if is_prefilled => {
                self.fs.record_access(ino);
                (PREFILLED_HANDLE, keep)
            }
            // The node sees a read only if the cache cannot answer it.
            Some(stat) if stat.size <= REREAD_BYTES_MAX => (0, FopenFlags::empty()),
            Some(_) if !writes(flags) => {
                self.fs.record_access(ino);
                self.invalidate_attributes(ino);
                (0, keep)
            }
            _ => (0, keep),
        }
    }

    /// Hands the overlay file to the kernel, or opens the file again without passthrough.
    fn pass_through(
        &self,
        ino: u64,
        flags: OpenFlags,
        overlay: Arc<OverlayFile>,
        mode: FopenFlags,
        reply: ReplyOpen,
    ) {
        let write = writes(flags);
        let file = match overlay.file() {
            Ok(file) => file,
            Err(e) => {
                self.fs.release(ino, write);
                return reply.error(fail("open", ino, &e.into()));
            }
        };
        drop(overlay);
        // The node sees no reads of this handle. The kernel asks for the time after the first one.
        if !write {
            self.note_read(ino, flags);
        }

        let backings = &self.shared.backings;
        if let Err(reply) =
            backings.reply_passthrough(ino, &file, self.new_handle(ino, flags.0), mode, reply)
        {
            self.fs.cancel_passthrough(ino, write);
            let access = OpenAccess {
                write,
                ..OpenAccess::default()
            };
            self.open_file(ino, flags, access, reply);
        }
    }
}
