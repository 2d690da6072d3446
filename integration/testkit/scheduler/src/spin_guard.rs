//! Takes the turn from a thread that spins on a lock, whose holder could otherwise never run.
//!
//! A spinning thread changes nothing, so the moment of the interruption does not change the run.

use std::cell::Cell;
use std::ffi::c_int;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::turns;

/// The processor time between two signals.
const TICK: libc::timeval = libc::timeval {
    tv_sec: 1,
    tv_usec: 0,
};
/// No computation takes so many ticks without reading a clock or waiting.
const TICKS_MAX: u32 = 3;
/// The virtual time for which a spinning thread waits.
const PAUSE: Duration = Duration::from_secs(1);

static SILENT_TICKS: AtomicU32 = AtomicU32::new(0);

thread_local! {
    static AWAITS_TURN: Cell<bool> = const { Cell::new(false) };
}

pub(crate) fn note_progress() {
    SILENT_TICKS.store(0, Ordering::Relaxed);
}

pub(crate) fn set_awaits_turn(awaits_turn: bool) {
    AWAITS_TURN.set(awaits_turn);
}

extern "C" fn on_tick(_: c_int) {
    if let Some(id) = turns::own_id().filter(|_| !AWAITS_TURN.get())
        && SILENT_TICKS.fetch_add(1, Ordering::Relaxed) >= TICKS_MAX
    {
        turns::wait(id, None, turns::deadline_after(PAUSE));
    }
}

/// Starts the timer, whose signal Linux sends to the running thread.
pub(crate) fn start() {
    let timer = libc::itimerval {
        it_interval: TICK,
        it_value: TICK,
    };
    // SAFETY: the handler has the right type, and the timer outlives the call.
    unsafe {
        libc::signal(libc::SIGVTALRM, on_tick as *const () as libc::sighandler_t);
        libc::setitimer(libc::ITIMER_VIRTUAL, &raw const timer, std::ptr::null_mut());
    }
}
