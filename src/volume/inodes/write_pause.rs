//! Pauses the writes that reach an overlay file through the node, so that a commit can read the file at rest.
//!
//! Invariant: a writer waits without the table's lock, and every pause has a deadline. Threads: any.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cellfs_base::sync::lock;

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The deadlines of the pauses of one file.
#[derive(Debug, Default, Clone)]
pub(crate) struct WritePauses(Arc<Mutex<Vec<Instant>>>);

/// Ends its pause when dropped.
#[derive(Debug)]
pub(crate) struct WritePause {
    pauses: WritePauses,
    deadline: Instant,
}

impl WritePauses {
    /// Begins a pause. A write that holds the table's lock already still completes.
    pub(crate) fn begin(&self, longest: Duration) -> WritePause {
        let deadline = Instant::now() + longest;
        lock(&self.0).push(deadline);
        WritePause {
            pauses: self.clone(),
            deadline,
        }
    }

    pub(crate) fn is_paused(&self) -> bool {
        lock(&self.0)
            .iter()
            .any(|deadline| Instant::now() < *deadline)
    }

    pub(crate) fn await_end(&self) {
        while self.is_paused() {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for WritePause {
    fn drop(&mut self) {
        let mut deadlines = lock(&self.pauses.0);
        if let Some(index) = deadlines.iter().position(|other| *other == self.deadline) {
            deadlines.swap_remove(index);
        }
    }
}
