//! Decides when the objects that only the journal has go into a pack. Pure.
//!
//! A pack has a whole version of each tree in it. So the deltas of a wide tree wait for further edits, which then share
//! that version. Whatever needs git meanwhile flushes at once.

use std::time::{Duration, Instant};

use cellfs_storage::git::tail::HeldBacklog;

/// Under load, the flush happens at the latest at this age or size of unflushed data.
pub(super) const FLUSH_AFTER: Duration = Duration::from_secs(1);
const FLUSH_BYTES: usize = 4 << 20;

/// Deltas of wide trees wait so long for a further one, within these limits of the memory and of the journal.
const WIDE_TREES_WAIT: Duration = Duration::from_secs(60);
const WAITING_BYTES_MAX: usize = 48 << 20;
const WAITING_ENTRIES_MAX: u64 = 2000;

/// Returns whether even an idle worker leaves the objects in the journal, whose last entry is `last_entry`.
pub(super) fn waits_for_edits(backlog: &HeldBacklog, last_entry: u64, now: Instant) -> bool {
    backlog
        .wide_delta_at
        .is_some_and(|time| now < time + WIDE_TREES_WAIT)
        && backlog.bytes <= WAITING_BYTES_MAX
        && last_entry.saturating_sub(backlog.entry) <= WAITING_ENTRIES_MAX
}

/// Returns whether objects that do not wait for edits are to be flushed although the worker is busy.
pub(super) fn is_overdue(backlog: &HeldBacklog, now: Instant) -> bool {
    now > backlog.since + FLUSH_AFTER || backlog.bytes > FLUSH_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wide_trees_wait_within_each_limit() {
        let now = Instant::now();
        let backlog = HeldBacklog {
            entry: 10,
            since: now,
            bytes: 10 << 20,
            wide_delta_at: Some(now),
        };
        assert!(waits_for_edits(&backlog, 20, now + FLUSH_AFTER));
        assert!(!waits_for_edits(&backlog, 20, now + WIDE_TREES_WAIT));
        assert!(!waits_for_edits(&backlog, 11 + WAITING_ENTRIES_MAX, now));
        let bytes = WAITING_BYTES_MAX + 1;
        assert!(!waits_for_edits(&HeldBacklog { bytes, ..backlog }, 20, now));
        let wide_delta_at = None;
        assert!(!waits_for_edits(
            &HeldBacklog {
                wide_delta_at,
                ..backlog
            },
            20,
            now
        ));
    }
}
