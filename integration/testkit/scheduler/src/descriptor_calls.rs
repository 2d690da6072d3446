//! Replaces the calls that wait for a descriptor, and those that tie a descriptor to a process.
//!
//! Sockets are real. A call that would block tries without waiting, and then lets the scheduler poll.

use std::ffi::{c_int, c_short, c_void};
use std::time::Duration;

use libc::{epoll_event, sockaddr, socklen_t};

use crate::original::{call_original, fail, last_errno};
use crate::process::OwnedSocket;
use crate::turns::{self, deadline_after, own_id, with_world};
use crate::world::{NEVER, Nanoseconds, WaitReason};

#[unsafe(no_mangle)]
unsafe extern "C" fn epoll_wait(
    fd: c_int,
    events: *mut epoll_event,
    most: c_int,
    timeout_ms: c_int,
) -> c_int {
    // SAFETY: the caller vouches for the buffer.
    let collect = |timeout_ms| unsafe {
        call_original!(c"epoll_wait": fn(c_int, *mut epoll_event, c_int, c_int) -> c_int, fd, events, most, timeout_ms)
    };
    let Some(id) = own_id() else {
        return collect(timeout_ms);
    };
    let deadline =
        u64::try_from(timeout_ms).map_or(NEVER, |ms| deadline_after(Duration::from_millis(ms)));
    let reason = WaitReason::Descriptor(fd, libc::POLLIN);
    loop {
        let count = collect(0);
        if count != 0 || timeout_ms == 0 || !turns::wait(id, Some(reason), deadline) {
            return count;
        }
    }
}

/// Returns when a call on a socket gives up, by the socket's option `SO_RCVTIMEO` or `SO_SNDTIMEO`.
fn read_deadline(fd: c_int, option: c_int) -> Nanoseconds {
    let mut time = libc::timeval {
        tv_sec: 0,
        tv_usec: 0,
    };
    let mut len = size_of::<libc::timeval>() as socklen_t;
    // SAFETY: the pointers are valid for the call, and `len` is the size of `time`.
    unsafe {
        libc::getsockopt(
            fd,
            libc::SOL_SOCKET,
            option,
            (&raw mut time).cast(),
            &raw mut len,
        )
    };
    let time = Duration::from_secs(time.tv_sec as u64) + Duration::from_micros(time.tv_usec as u64);
    if time.is_zero() {
        NEVER
    } else {
        deadline_after(time)
    }
}

/// Repeats a call on a socket until the call no longer blocks. `attempt` gets the flags.
fn call_blocking(
    fd: c_int,
    flags: c_int,
    events: c_short,
    attempt: impl Fn(c_int) -> isize,
) -> isize {
    let Some(id) = own_id().filter(|_| flags & libc::MSG_DONTWAIT == 0) else {
        return attempt(flags);
    };
    let option = if events == libc::POLLIN {
        libc::SO_RCVTIMEO
    } else {
        libc::SO_SNDTIMEO
    };
    loop {
        let result = attempt(flags | libc::MSG_DONTWAIT);
        if result >= 0 || last_errno() != libc::EAGAIN {
            return result;
        }
        // SAFETY: the call takes no pointer.
        let may_wait = unsafe { libc::fcntl(fd, libc::F_GETFL) } & libc::O_NONBLOCK == 0;
        let reason = WaitReason::Descriptor(fd, events);
        if !may_wait || !turns::wait(id, Some(reason), read_deadline(fd, option)) {
            return fail(libc::EAGAIN) as isize;
        }
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn recv(fd: c_int, buffer: *mut c_void, len: usize, flags: c_int) -> isize {
    // SAFETY: the caller vouches for the buffer.
    let attempt = |flags| unsafe {
        call_original!(c"recv": fn(c_int, *mut c_void, usize, c_int) -> isize, fd, buffer, len, flags)
    };
    call_blocking(fd, flags, libc::POLLIN, attempt)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn send(fd: c_int, buffer: *const c_void, len: usize, flags: c_int) -> isize {
    // SAFETY: the caller vouches for the buffer.
    let attempt = |flags| unsafe {
        call_original!(c"send": fn(c_int, *const c_void, usize, c_int) -> isize, fd, buffer, len, flags)
    };
    call_blocking(fd, flags, libc::POLLOUT, attempt)
}

/// Collects the standard output and the standard error of each process.
#[unsafe(no_mangle)]
unsafe extern "C" fn write(fd: c_int, buffer: *const libc::c_void, len: usize) -> isize {
    let is_standard = [libc::STDOUT_FILENO, libc::STDERR_FILENO].contains(&fd);
    let writer =
        own_id().filter(|id| is_standard && with_world(|world| world.threads[*id].process != 0));
    // SAFETY: the caller vouches for the buffer.
    unsafe {
        let Some(id) = writer else {
            return call_original!(c"write": fn(c_int, *const libc::c_void, usize) -> isize, fd, buffer, len);
        };
        let bytes = std::slice::from_raw_parts(buffer.cast::<u8>(), len);
        with_world(|world| world.process_of(id).output.append(fd, bytes));
    }
    len as isize
}

/// Lets the end of the caller's process close a new socket.
fn note_socket(fd: c_int) -> c_int {
    if let Some(id) = own_id().filter(|_| fd >= 0) {
        with_world(|world| {
            world
                .process_of(id)
                .sockets
                .insert(fd, OwnedSocket::new(fd))
        });
    }
    fd
}

#[unsafe(no_mangle)]
extern "C" fn socket(family: c_int, kind: c_int, protocol: c_int) -> c_int {
    // SAFETY: the call takes no pointer.
    note_socket(unsafe {
        call_original!(c"socket": fn(c_int, c_int, c_int) -> c_int, family, kind, protocol)
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn accept4(
    fd: c_int,
    address: *mut sockaddr,
    len: *mut socklen_t,
    flags: c_int,
) -> c_int {
    // SAFETY: the caller vouches for the pointers.
    note_socket(unsafe {
        call_original!(c"accept4": fn(c_int, *mut sockaddr, *mut socklen_t, c_int) -> c_int, fd, address, len, flags)
    })
}
