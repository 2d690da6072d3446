//! What a worker does before and after each request.

use cellfs_base::metrics::{OperationLabel, OperationTimer};

use super::{FuseAdapter, SharedMountState, gate, releases};

/// The operation that reports the last close of a handle.
pub(super) const RELEASE: &str = "release";

/// Guard held while a request is being served.
#[derive(Debug)]
pub(super) struct FuseRequestGuard<'a> {
    // Drop order matters: the request has ended before the worker parks or polls.
    _gate: gate::RequestGateGuard<'a>,
    _activity: Option<releases::WorkerActivityGuard<'a>>,
    _timer: OperationTimer,
    _turn: WorkerTurnGuard<'a>,
}

/// On drop, parks the worker or lets it poll for the next request.
#[derive(Debug)]
struct WorkerTurnGuard<'a>(&'a SharedMountState);

impl Drop for WorkerTurnGuard<'_> {
    fn drop(&mut self) {
        let device = &self.0.device;
        if !self.0.turns.end(&|| device.has_queued_request()) {
            device.poll_unless_busy(&self.0.gate);
        }
    }
}

impl FuseAdapter {
    pub(super) fn begin_request(&self, operation: &'static str) -> FuseRequestGuard<'_> {
        // This comes first, because the other steps can sleep.
        let activity = self.shared.activity.begin(operation == RELEASE);
        self.shared.turns.begin();
        FuseRequestGuard {
            _turn: WorkerTurnGuard(&self.shared),
            _activity: activity,
            _gate: self.shared.gate.enter(),
            _timer: OperationTimer::start(OperationLabel::Fuse(operation)),
        }
    }

    /// Like [`Self::begin_request`], for a request that waits for the disk.
    pub(super) fn begin_slow_request(&self, operation: &'static str) -> FuseRequestGuard<'_> {
        let guard = self.begin_request(operation);
        self.shared.turns.hand_over();
        guard
    }
}
