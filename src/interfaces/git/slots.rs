//! Limits the number of git processes.
//!
//! Each kind of request has its own pool, so slow clones delay neither ref listings nor pushes.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{CHILDREN_MAX, GitRefusal};

/// How long a request waits for a slot. Most git versions do not retry after a 429.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(20);

/// The slots for one kind of request.
pub(super) struct ProcessPool {
    slots: Arc<Semaphore>,
    requests: &'static str,
}

impl ProcessPool {
    /// `requests` names the kind in the plural, for the refusal.
    pub(super) fn new(requests: &'static str) -> Self {
        Self {
            slots: Arc::new(Semaphore::new(CHILDREN_MAX)),
            requests,
        }
    }

    pub(super) async fn acquire(&self) -> Result<OwnedSemaphorePermit, GitRefusal> {
        match tokio::time::timeout(QUEUE_TIMEOUT, self.slots.clone().acquire_owned()).await {
            Ok(Ok(permit)) => Ok(permit),
            _ => Err(GitRefusal::Busy(format!(
                "this node is serving {CHILDREN_MAX} {} already: try again later, or use another node",
                self.requests
            ))),
        }
    }
}
