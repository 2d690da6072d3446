//! System calls for which no library has a safe function. The only unsafe code of the product.
//!
//! Invariant: each block says why it is sound. No threads.

#![expect(unsafe_code, reason = "see the module")]

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

/// Whether anybody can write to a file: by a descriptor, or by a mapping whose descriptor is
/// closed. `file` must be open for reading only. The answer stays true while nobody opens the file.
///
/// # Errors
/// As `fcntl`; file systems without leases have none.
pub fn has_writers(file: &File) -> io::Result<bool> {
    // SAFETY: the descriptor is open as long as `file` is, and F_SETLEASE takes a number.
    let set = |to: libc::c_int| match unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, to) }
    {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    };
    match set(libc::F_RDLCK) {
        Ok(()) => {
            set(libc::F_UNLCK)?;
            Ok(false)
        }
        Err(e) if e.kind() == io::ErrorKind::WouldBlock => Ok(true),
        Err(e) => Err(e),
    }
}

fn done(returned: libc::c_int) -> io::Result<()> {
    match returned {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// A descriptor that the process before this one, of the same id, left open for it.
///
/// # Errors
/// When it is not open.
pub fn inherit(number: RawFd) -> io::Result<OwnedFd> {
    // SAFETY: F_SETFD takes a number, and fails for one that is not open.
    done(unsafe { libc::fcntl(number, libc::F_SETFD, libc::FD_CLOEXEC) })?;
    // SAFETY: it is open, and who left it says that nobody else knows of it.
    Ok(unsafe { OwnedFd::from_raw_fd(number) })
}

/// Leaves a descriptor open for the program that this process will become.
///
/// # Errors
/// When it is not open.
pub fn bequeath(number: RawFd) -> io::Result<()> {
    // SAFETY: F_SETFD takes a number, and fails for one that is not open.
    done(unsafe { libc::fcntl(number, libc::F_SETFD, 0) })
}

/// Another descriptor of what this one is of.
///
/// # Errors
/// When it is not open, or there are too many.
pub fn duplicate(number: RawFd) -> io::Result<OwnedFd> {
    // SAFETY: F_DUPFD_CLOEXEC takes a number, and fails for one that is not open.
    let new = unsafe { libc::fcntl(number, libc::F_DUPFD_CLOEXEC, 0) };
    done(new)?;
    // SAFETY: it was made just now.
    Ok(unsafe { OwnedFd::from_raw_fd(new) })
}

/// Whether a descriptor has something to read, or is closed. Does not wait.
pub fn is_ready(number: RawFd) -> bool {
    poll_now(number, libc::POLLIN)
}

/// Whether a descriptor has a `POLLPRI` event, as the mount table has once after each change.
pub fn has_priority_event(file: BorrowedFd<'_>) -> bool {
    poll_now(file.as_raw_fd(), libc::POLLPRI)
}

fn poll_now(number: RawFd, events: libc::c_short) -> bool {
    let mut one = libc::pollfd {
        fd: number,
        events,
        revents: 0,
    };
    // SAFETY: it is one, and poll takes any number.
    unsafe { libc::poll(&raw mut one, 1, 0) != 0 }
}

/// From now on a descriptor is of what another one is.
///
/// # Errors
/// As `dup3`.
pub fn replace(this: BorrowedFd<'_>, by: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: both are open, and `this` stays so: its owner notices nothing but what it is of.
    done(unsafe { libc::dup3(by.as_raw_fd(), this.as_raw_fd(), libc::O_CLOEXEC) })
}

/// The kernel's connection of a mount forgets a file that it was handed.
///
/// # Errors
/// When it has none of this number.
pub fn close_backing(connection: BorrowedFd<'_>, number: u32) -> io::Result<()> {
    /// `_IOW(229, 2, u32)`.
    const CLOSE: libc::Ioctl = 0x4004_e502;
    // SAFETY: the descriptor is open, and the request reads a number of four bytes.
    done(unsafe { libc::ioctl(connection.as_raw_fd(), CLOSE, &raw const number) })
}

/// What the kernel's connection of a mount knows by this number already, to answer with.
#[must_use]
pub fn known_backing(reply: &fuser::ReplyOpen, number: u32) -> fuser::BackingId {
    // SAFETY: it is closed once, by what is returned; a number that is none only makes the kernel
    // refuse the answer.
    unsafe { reply.wrap_backing(number) }
}
