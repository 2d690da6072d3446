//! Replaces the clocks, the sleeps and the source of random bytes.

use std::ffi::{c_int, c_uint};

use libc::{clockid_t, timespec};

use crate::original::{call_original, system_call};
use crate::turns::{self, own_id, with_world};
use crate::world::{Nanoseconds, SECOND, ThreadId, World};

/// The wall clock begins in the year 2040, so that no real time of a file passes for a virtual one.
const EPOCH_SECONDS: i64 = 2_208_988_800;
/// Reading a clock takes time, so that a loop that watches the clock ends.
const READING_TIME: Nanoseconds = 50;

pub(crate) fn read_nanoseconds(time: &timespec) -> Nanoseconds {
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    seconds
        .saturating_mul(SECOND)
        .saturating_add(time.tv_nsec as u64)
}

impl World {
    /// Returns the time that a thread reads from a clock.
    pub(crate) fn read_clock(&mut self, thread: ThreadId, clock: clockid_t) -> timespec {
        self.now += READING_TIME;
        let offset = match clock {
            libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => {
                EPOCH_SECONDS + self.process_of(thread).setup.clock_error_seconds
            }
            _ => 0,
        };
        timespec {
            tv_sec: (self.now / SECOND) as i64 + offset,
            tv_nsec: (self.now % SECOND) as i64,
        }
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    // SAFETY: the caller vouches for the pointer.
    unsafe {
        let Some(id) = own_id() else {
            return call_original!(c"clock_gettime": fn(clockid_t, *mut timespec) -> c_int, clock, time);
        };
        *time = with_world(|world| world.read_clock(id, clock));
    }
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_nanosleep(
    clock: clockid_t,
    flags: c_int,
    time: *const timespec,
    left: *mut timespec,
) -> c_int {
    let Some(id) = own_id() else {
        // SAFETY: the caller vouches for the pointers.
        return unsafe {
            call_original!(c"clock_nanosleep": fn(clockid_t, c_int, *const timespec, *mut timespec) -> c_int, clock, flags, time, left)
        };
    };
    // SAFETY: the caller vouches for the pointer.
    let mut deadline = read_nanoseconds(unsafe { &*time });
    if flags != libc::TIMER_ABSTIME {
        deadline = with_world(|world| world.now.saturating_add(deadline));
    }
    turns::wait(id, None, deadline);
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nanosleep(time: *const timespec, left: *mut timespec) -> c_int {
    // SAFETY: the caller vouches for the pointers.
    match unsafe { clock_nanosleep(libc::CLOCK_MONOTONIC, 0, time, left) } {
        0 => 0,
        errno => crate::original::fail(errno),
    }
}

#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn getrandom(buffer: *mut u8, len: usize, flags: c_uint) -> isize {
    // SAFETY: the caller vouches for the buffer.
    unsafe {
        if own_id().is_none() || len == 0 {
            return system_call(
                libc::SYS_getrandom,
                [buffer as usize, len, flags as usize, 0, 0, 0],
            ) as isize;
        }
        let bytes = std::slice::from_raw_parts_mut(buffer, len);
        with_world(|world| world.rng.fill(bytes));
    }
    len as isize
}
