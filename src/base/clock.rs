//! The crate's only access to the wall clock.

use std::time::{SystemTime, UNIX_EPOCH};

/// Returns nanoseconds since 1970, negative for earlier times.
#[must_use]
pub fn now_ns() -> i64 {
    match SystemTime::now().duration_since(UNIX_EPOCH) {
        Ok(d) => i64::try_from(d.as_nanos()).unwrap_or(i64::MAX),
        Err(e) => i64::try_from(e.duration().as_nanos()).map_or(i64::MIN, |n| -n),
    }
}

/// Returns milliseconds since 1970, or 0 for earlier times.
#[must_use]
pub fn now_ms() -> u64 {
    u64::try_from(now_ns() / 1_000_000).unwrap_or(0)
}

/// Returns the time since the machine started. Unlike [`std::time::Instant`], it goes on during sleep.
#[must_use]
pub fn since_boot() -> std::time::Duration {
    crate::sys::read_boot_clock()
}
