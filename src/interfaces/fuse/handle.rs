//! The handles of open regular files: a kind, flags, and a number that tells two opens apart.
//!
//! A lock ends with the handle through which the lock was taken. Generated files, directories and the helper
//! have handles without these parts.

use std::sync::atomic::Ordering;

use fuser::{FileHandle, FopenFlags};

use super::FuseAdapter;

const NUMBERED: u64 = 1 << 62;
const KIND_MASK: u64 = 0xff;
/// The handle may write.
const WRITER: u64 = 1 << 8;
/// The kernel sends no `flush` for the handle.
const WITHOUT_FLUSH: u64 = 1 << 61;
/// Writes through the handle bypass the page cache.
const UNCACHED: u64 = 1 << 60;
const NUMBER_SHIFT: u32 = 9;

/// Returns the constant that says how a file was opened.
pub(super) fn kind_of(handle: u64) -> u64 {
    match handle & NUMBERED {
        0 => handle,
        _ => handle & KIND_MASK,
    }
}

pub(super) fn is_writer(handle: u64) -> bool {
    handle & (NUMBERED | WRITER) == NUMBERED | WRITER
}

pub(super) fn lacks_flush(handle: u64) -> bool {
    handle & (NUMBERED | WITHOUT_FLUSH) == NUMBERED | WITHOUT_FLUSH
}

pub(super) fn is_uncached(handle: u64) -> bool {
    handle & (NUMBERED | UNCACHED) == NUMBERED | UNCACHED
}

/// The reply to one open, except for the I/O mode.
#[derive(Clone, Copy, Debug)]
pub(super) struct NewHandle {
    bits: u64,
    flags: FopenFlags,
}

impl NewHandle {
    pub(super) fn with(self, kind: u64, flags: FopenFlags) -> (FileHandle, FopenFlags) {
        let uncached = if flags.contains(FopenFlags::FOPEN_DIRECT_IO) {
            UNCACHED
        } else {
            0
        };
        (FileHandle(self.bits | uncached | kind), self.flags | flags)
    }
}

impl FuseAdapter {
    /// Numbers a handle that is opened with `open_flags`.
    ///
    /// Only `flush` reports that a process has closed a descriptor, and such a close ends the process's `fcntl` locks.
    /// A `flush` request would slow every program down, so rarely locked handles do without. For those,
    /// [`super::lock_owners`] watches the processes.
    pub(super) fn new_handle(&self, ino: u64, open_flags: i32) -> NewHandle {
        let access = open_flags & libc::O_ACCMODE;
        let number = self.shared.handles.fetch_add(1, Ordering::Relaxed);
        let writer = if access == libc::O_RDONLY { 0 } else { WRITER };
        let flushes = access == libc::O_RDWR || self.fs.is_ordered(ino) || self.fs.is_locked(ino);
        let bits = NUMBERED | ((number << NUMBER_SHIFT) % UNCACHED) | writer;
        if flushes {
            let flags = FopenFlags::empty();
            NewHandle { bits, flags }
        } else {
            NewHandle {
                bits: bits | WITHOUT_FLUSH,
                flags: FopenFlags::FOPEN_NOFLUSH,
            }
        }
    }
}
