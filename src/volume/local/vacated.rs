//! Remembers the names that local files have just left, because a save may put the next version there.
//!
//! Pure: callers pass in the time.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use super::LocalName;

/// How long a name stays local without a file.
const RESERVED_FOR: Duration = Duration::from_secs(10);

/// See the module documentation.
#[derive(Debug, Default)]
pub(crate) struct VacatedLocalNames {
    deadlines: HashMap<LocalName, Instant>,
    next_sweep: Option<Instant>,
}

impl VacatedLocalNames {
    pub(crate) fn insert(&mut self, name: LocalName, now: Instant) {
        self.sweep(now);
        self.deadlines.insert(name, now + RESERVED_FOR);
    }

    pub(crate) fn contains(&mut self, name: &LocalName, now: Instant) -> bool {
        self.sweep(now);
        self.deadlines.get(name).is_some_and(|end| now < *end)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.deadlines.is_empty()
    }

    fn sweep(&mut self, now: Instant) {
        if self.next_sweep.is_none_or(|due| due <= now) {
            self.deadlines.retain(|_, end| now < *end);
            self.next_sweep = Some(now + RESERVED_FOR);
        }
    }
}
