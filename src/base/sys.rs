//! System calls without a safe library wrapper. Contains the only unsafe code in the product.
//!
//! Invariant: every unsafe block has a soundness argument. Starts no threads.

#![expect(unsafe_code, reason = "see the module")]

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::time::Duration;

/// Returns whether any process can write to the file, through a descriptor or through a mapping
/// that outlived the descriptor. `file` must be open read-only. The result holds until the file is
/// opened again.
///
/// # Errors
/// Fails if `fcntl` fails, for example on a file system without leases.
pub fn has_writers(file: &File) -> io::Result<bool> {
    // SAFETY: `file` keeps the descriptor open, and F_SETLEASE takes an integer argument.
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

/// Starts writing a range of a file to disk, without waiting. A later sync reports any failure.
pub fn start_writeback(file: &File, range: std::ops::Range<u64>) {
    let (Ok(start), Ok(len)) = (range.start.try_into(), (range.end - range.start).try_into())
    else {
        return;
    };
    // SAFETY: `file` keeps the descriptor open, and the other arguments are integers.
    unsafe { libc::sync_file_range(file.as_raw_fd(), start, len, libc::SYNC_FILE_RANGE_WRITE) };
}

/// Writes a whole message to a device with one call. The caller keeps the descriptor open.
///
/// # Errors
/// Fails if the device refuses the message.
pub fn write_message(device: RawFd, message: &[u8]) -> io::Result<()> {
    // SAFETY: the kernel reads only the bytes of `message`.
    match unsafe { libc::write(device, message.as_ptr().cast(), message.len()) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// Returns the processor time that the threads of this process have used.
#[must_use]
pub fn processor_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Duration::try_from(time).unwrap_or_default()
}

/// Gives the allocator's free pages back to the kernel. glibc keeps all that lie below a used one.
pub fn release_free_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes an integer, and locks each arena while it works on it.
    unsafe {
        libc::malloc_trim(0)
    };
}

/// Keeps the allocator from holding much free memory. Call it before most threads start.
pub fn limit_free_memory() {
    #[cfg(target_env = "gnu")]
    for (limit, value) in [
        // By default glibc raises these two limits with the largest block that was ever freed, and each of its
        // arenas then keeps up to 64 MiB, which `release_free_memory` does not reach.
        (libc::M_MMAP_THRESHOLD, 2 << 20),
        (libc::M_TRIM_THRESHOLD, 2 << 20),
        // A thread can reuse only the free memory of its own arena. With the default of eight arenas for each core,
        // a long `git add` takes half as much memory again.
        (libc::M_ARENA_MAX, 2),
    ] {
        // SAFETY: the call takes integers, and other threads see either the old or the new limit.
        unsafe { libc::mallopt(limit, value) };
    }
}

fn check_return(returned: libc::c_int) -> io::Result<()> {
    match returned {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// Takes ownership of a descriptor inherited across `exec`.
///
/// # Errors
/// Fails if the descriptor is not open.
pub fn inherit(number: RawFd) -> io::Result<OwnedFd> {
    // SAFETY: F_SETFD takes an integer argument and fails cleanly on a closed descriptor.
    check_return(unsafe { libc::fcntl(number, libc::F_SETFD, libc::FD_CLOEXEC) })?;
    // SAFETY: the descriptor is open, and the previous process image guarantees exclusive
    // ownership.
    Ok(unsafe { OwnedFd::from_raw_fd(number) })
}

/// Keeps a descriptor open across `exec`.
///
/// # Errors
/// Fails if the descriptor is not open.
pub fn clear_cloexec(number: RawFd) -> io::Result<()> {
    // SAFETY: F_SETFD takes an integer argument and fails cleanly on a closed descriptor.
    check_return(unsafe { libc::fcntl(number, libc::F_SETFD, 0) })
}

/// Duplicates a descriptor.
///
/// # Errors
/// Fails if the descriptor is not open or the descriptor limit is reached.
pub fn duplicate(number: RawFd) -> io::Result<OwnedFd> {
    // SAFETY: F_DUPFD_CLOEXEC takes an integer argument and fails cleanly on a closed descriptor.
    let new = unsafe { libc::fcntl(number, libc::F_DUPFD_CLOEXEC, 0) };
    check_return(new)?;
    // SAFETY: the descriptor was just created and has no owner yet.
    Ok(unsafe { OwnedFd::from_raw_fd(new) })
}

/// Returns whether a descriptor is readable or closed, without blocking.
pub fn is_ready(number: RawFd) -> bool {
    poll_now(number, libc::POLLIN)
}

/// Whether a descriptor has a `POLLPRI` event, as the mount table has once after each change.
pub fn has_priority_event(file: BorrowedFd<'_>) -> bool {
    poll_now(file.as_raw_fd(), libc::POLLPRI)
}

fn poll_now(number: RawFd, events: libc::c_short) -> bool {
    let mut poll_fd = libc::pollfd {
        fd: number,
        events,
        revents: 0,
    };
    // SAFETY: the pointer refers to exactly one `pollfd`, and `poll` accepts any descriptor number.
    unsafe { libc::poll(&raw mut poll_fd, 1, 0) != 0 }
}

/// Makes `target` refer to the same open file as `source`.
///
/// # Errors
/// Fails if `dup3` fails.
pub fn replace(target: BorrowedFd<'_>, source: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: both descriptors are open. `target` stays open; only the underlying file changes.
    check_return(unsafe { libc::dup3(source.as_raw_fd(), target.as_raw_fd(), libc::O_CLOEXEC) })
}

/// Unregisters a passthrough backing file from a FUSE connection.
///
/// # Errors
/// Fails if the backing id is unknown.
pub fn close_backing(connection: BorrowedFd<'_>, number: u32) -> io::Result<()> {
    /// `_IOW(229, 2, u32)`.
    const CLOSE: libc::Ioctl = 0x4004_e502;
    // SAFETY: the descriptor is open, and the ioctl reads a single `u32`.
    check_return(unsafe { libc::ioctl(connection.as_raw_fd(), CLOSE, &raw const number) })
}

/// Wraps a backing id already registered with the FUSE connection, for use in an open reply.
#[must_use]
pub fn known_backing(reply: &fuser::ReplyOpen, number: u32) -> fuser::BackingId {
    // SAFETY: only the returned value closes the id. An invalid id merely makes the kernel reject
    // the reply.
    unsafe { reply.wrap_backing(number) }
}

/// Reads `CLOCK_BOOTTIME`.
#[must_use]
pub fn read_boot_clock() -> Duration {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the pointer is valid for the call, which cannot fail for this clock.
    unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut time) };
    let nanos = u32::try_from(time.tv_nsec).unwrap_or(0);
    Duration::new(time.tv_sec.try_into().unwrap_or(0), nanos)
}
