//! Waits for a state of this node without polling.
//!
//! Invariant: no change is missed if its author calls `notify_waiters` after making it.

use tokio::sync::Notify;

/// Waits until `condition` holds. Looks at the condition now, and after each notification.
pub async fn until(changes: &Notify, condition: impl Fn() -> bool) {
    loop {
        // The future receives `notify_waiters` from its creation on.
        let change = changes.notified();
        if condition() {
            return;
        }
        change.await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_change_during_the_look_is_not_missed() {
        let changes = Notify::new();
        let looks = Cell::new(0);
        let has_changed = || {
            changes.notify_waiters();
            looks.replace(looks.get() + 1) == 2
        };
        assert_eq!(until(&changes, has_changed).now_or_never(), Some(()));
        assert_eq!(until(&changes, || false).now_or_never(), None);
    }
}
