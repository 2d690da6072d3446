//! Replaces the calls that make a change of the disk durable or visible, and the times and locks of files.
//!
//! Before each such call, the thread can lose its turn and its process can be killed.

use std::collections::BTreeMap;
use std::ffi::{CStr, c_char, c_int, c_uint};
use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use libc::timespec;

use crate::original::{call_original, last_errno};
use crate::process::{Process, ProcessEnd};
use crate::turns::{self, own_id, with_world};

/// No run lasts so many real seconds.
const RUN_SECONDS_MAX: i64 = 24 * 3600;

/// The virtual time between two tries to lock a file.
const LOCK_PAUSE: Duration = Duration::from_millis(10);

/// One of the times of a file, as the kernel has set it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RealFileTime {
    device: (u32, u32),
    inode: u64,
    field: usize,
    seconds: i64,
    nanoseconds: u32,
}

/// Gives each time that the kernel sets the virtual time at which it is first read.
#[derive(Debug)]
pub(crate) struct FileTimes {
    real_seconds: Range<i64>,
    known: BTreeMap<RealFileTime, timespec>,
}

impl FileTimes {
    pub(crate) fn new() -> Self {
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        let now = now.as_secs() as i64;
        Self {
            real_seconds: now - RUN_SECONDS_MAX..now + RUN_SECONDS_MAX,
            known: BTreeMap::new(),
        }
    }

    fn translate(&mut self, file: &mut libc::statx, now: timespec) {
        let times = [
            &mut file.stx_atime,
            &mut file.stx_btime,
            &mut file.stx_ctime,
            &mut file.stx_mtime,
        ];
        for (field, time) in times.into_iter().enumerate() {
            if self.real_seconds.contains(&time.tv_sec) {
                let real = RealFileTime {
                    device: (file.stx_dev_major, file.stx_dev_minor),
                    inode: file.stx_ino,
                    field,
                    seconds: time.tv_sec,
                    nanoseconds: time.tv_nsec,
                };
                let shown = self.known.entry(real).or_insert(now);
                time.tv_sec = shown.tv_sec;
                time.tv_nsec = shown.tv_nsec as u32;
            }
        }
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn statx(
    dir: c_int,
    path: *const c_char,
    flags: c_int,
    mask: c_uint,
    file: *mut libc::statx,
) -> c_int {
    // SAFETY: the caller vouches for the pointers, and a call that succeeds has filled the buffer.
    unsafe {
        let result = call_original!(c"statx": fn(c_int, *const c_char, c_int, c_uint, *mut libc::statx) -> c_int, dir, path, flags, mask, file);
        if let Some(id) = own_id().filter(|_| result == 0) {
            with_world(|world| {
                let now = world.read_clock(id, libc::CLOCK_REALTIME);
                world.file_times.translate(&mut *file, now);
            });
        }
        result
    }
}

fn name_descriptor(fd: c_int) -> String {
    let path = std::fs::read_link(format!("/proc/self/fd/{fd}")).unwrap_or_default();
    path.to_string_lossy().into_owned()
}

/// # Safety
/// `path` must point to a C string.
unsafe fn name_path(path: *const c_char) -> String {
    // SAFETY: the caller vouches for the pointer.
    unsafe { CStr::from_ptr(path) }
        .to_string_lossy()
        .into_owned()
}

fn begin_disk_call(name_file: impl FnOnce() -> String) {
    let Some(id) = own_id() else {
        return;
    };
    let is_last = with_world(|world| {
        let process = world.process_of(id);
        if process.disk_calls_left.is_none() || !name_file().contains(process.crash_place) {
            return false;
        }
        let left = &mut process.disk_calls_left;
        let is_last = *left == Some(0);
        *left = left.and_then(|count| count.checked_sub(1));
        is_last
    });
    if is_last {
        Process::current().end(ProcessEnd::Killed);
        turns::freeze(id);
    }
    turns::allow_preemption(id);
}

#[unsafe(no_mangle)]
extern "C" fn fsync(fd: c_int) -> c_int {
    begin_disk_call(|| name_descriptor(fd));
    // SAFETY: the call takes no pointer.
    unsafe { call_original!(c"fsync": fn(c_int) -> c_int, fd) }
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(fd: c_int) -> c_int {
    begin_disk_call(|| name_descriptor(fd));
    // SAFETY: the call takes no pointer.
    unsafe { call_original!(c"fdatasync": fn(c_int) -> c_int, fd) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn rename(from: *const c_char, to: *const c_char) -> c_int {
    // SAFETY: the caller vouches for the path.
    begin_disk_call(|| unsafe { name_path(to) });
    // SAFETY: the caller vouches for the paths.
    unsafe { call_original!(c"rename": fn(*const c_char, *const c_char) -> c_int, from, to) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn unlink(path: *const c_char) -> c_int {
    // SAFETY: the caller vouches for the path.
    begin_disk_call(|| unsafe { name_path(path) });
    // SAFETY: the caller vouches for the path.
    unsafe { call_original!(c"unlink": fn(*const c_char) -> c_int, path) }
}

/// A thread that waited in the kernel would keep its turn, and the holder of the lock could never run.
#[unsafe(no_mangle)]
unsafe extern "C" fn flock(file: c_int, operation: c_int) -> c_int {
    // SAFETY: the call takes integers.
    let lock =
        |operation| unsafe { call_original!(c"flock": fn(c_int, c_int) -> c_int, file, operation) };
    let Some(id) = own_id().filter(|_| operation & libc::LOCK_NB == 0) else {
        return lock(operation);
    };
    loop {
        let result = lock(operation | libc::LOCK_NB);
        if result == 0 || last_errno() != libc::EWOULDBLOCK {
            return result;
        }
        turns::wait(id, None, turns::deadline_after(LOCK_PAUSE));
    }
}
