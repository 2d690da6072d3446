//! Ends a blocking wait early when the program that caused the wait is interrupted.
//!
//! The FUSE adapter and the table of commands install a check on the thread that serves a request, and the waits for
//! other nodes poll the check. Threads without a check are never interrupted.

use std::cell::RefCell;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

thread_local! {
    static CHECK: RefCell<Option<Box<dyn Fn() -> bool>>> = const { RefCell::new(None) };
}

/// Runs `work`, whose waits end as soon as `check` returns true.
pub fn with_check<T>(check: impl Fn() -> bool + 'static, work: impl FnOnce() -> T) -> T {
    /// Removes the check also after a panic, because a pool keeps the thread.
    struct CheckRemover;
    impl Drop for CheckRemover {
        fn drop(&mut self) {
            CHECK.set(None);
        }
    }

    CHECK.set(Some(Box::new(check)));
    let _remover = CheckRemover;
    work()
}

/// Whether the current thread should stop waiting.
#[must_use]
pub fn is_requested() -> bool {
    CHECK.with_borrow(|check| check.as_ref().is_some_and(|check| check()))
}

/// Receives a message like [`Receiver::recv_timeout`], but times out early on an interrupt.
///
/// # Errors
/// On a timeout, an interrupt or a closed channel.
pub fn recv_timeout<T>(receiver: &Receiver<T>, timeout: Duration) -> Result<T, RecvTimeoutError> {
    let start = Instant::now();
    loop {
        let left = timeout.saturating_sub(start.elapsed());
        match receiver.recv_timeout(left.min(POLL_INTERVAL)) {
            Err(RecvTimeoutError::Timeout) if left > POLL_INTERVAL && !is_requested() => {}
            result => return result,
        }
    }
}
