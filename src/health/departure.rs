//! Tells whether this machine may be switched off, by the check that guards `cellfs node forget`.
//!
//! Invariants: the check visits every large file, so one runs at a time, and its result is reused.
//! A result is never used after the heads, the connected peers or their need for content have changed.
//! Threads: the runtime.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cellfs_base::sync::lock;
use cellfs_base::tasks;
use cellfs_control::failure::CommandResult;
use cellfs_handover::losses::LossFinder;
use cellfs_handover::reports::LossReport;

use super::commands::VerdictAge;
use super::reports::{DepartureVerdict, NodeStatus, TrafficReport};

/// How long a report waits for a running check.
const PATIENCE: Duration = Duration::from_secs(1);
/// The next check waits this many times the duration of the last one.
const REST_FACTOR: u32 = 20;
/// Limits the rest after a check that was slow because it waited for the network.
const REST_MAX: Duration = Duration::from_secs(5);

struct DepartureResult {
    /// The heads, the connected peers and the number that lack something, at the start of the check.
    situation: Vec<String>,
    report: CommandResult<LossReport>,
    next_check: Instant,
}

/// Finds what only this node has.
pub struct DepartureCheck {
    losses: Arc<LossFinder>,
    running: Arc<tokio::sync::Mutex<()>>,
    last: Mutex<Option<DepartureResult>>,
}

cellfs_base::opaque_debug!(DepartureCheck);

fn rest_after(check: Duration) -> Duration {
    (check * REST_FACTOR).min(REST_MAX).max(check)
}

impl DepartureCheck {
    /// Begins without a result.
    pub fn new(losses: Arc<LossFinder>) -> Arc<Self> {
        Arc::new(Self {
            losses,
            running: Arc::default(),
            last: Mutex::default(),
        })
    }

    pub(super) async fn judge(
        self: &Arc<Self>,
        status: &NodeStatus,
        traffic: &TrafficReport,
        age: VerdictAge,
    ) -> DepartureVerdict {
        if status.members().next().is_none() {
            return DepartureVerdict::OnlyNode;
        }
        if let files @ 1.. = status.volumes.iter().map(|volume| volume.dirty).sum() {
            return DepartureVerdict::Unsaved(files);
        }

        let heads = status.volumes.iter().flat_map(|volume| &volume.heads);
        let online = status.members().filter(|peer| peer.path.is_some());
        let mut situation = Vec::from_iter(heads.map(|head| head.id.clone()));
        situation.extend(online.map(|peer| peer.node.clone()));
        situation.push(traffic.sending.len().to_string());
        if age == VerdictAge::Fresh {
            let Ok(_turn) = tokio::time::timeout(PATIENCE, self.running.lock()).await else {
                return DepartureVerdict::Checking;
            };
            *lock(&self.last) = None;
        }
        match self.report(situation).await {
            Some(Ok(report)) if report.lost.is_empty() => DepartureVerdict::Safe(report),
            Some(Ok(report)) => DepartureVerdict::OnlyHere(report),
            Some(Err(failure)) => DepartureVerdict::Unknown(failure.what),
            None => DepartureVerdict::Checking,
        }
    }

    /// Returns what only this node has, or `None` while that is being checked.
    async fn report(self: &Arc<Self>, situation: Vec<String>) -> Option<CommandResult<LossReport>> {
        let is_due = lock(&self.last)
            .as_ref()
            .is_none_or(|check| check.situation != situation || check.next_check <= Instant::now());
        if is_due && let Ok(turn) = self.running.clone().try_lock_owned() {
            let this = self.clone();
            let situation = situation.clone();
            tasks::spawn(async move {
                let started = Instant::now();
                let report = this.losses.list_sole_copies().await;
                let next_check = Instant::now() + rest_after(started.elapsed());
                *lock(&this.last) = Some(DepartureResult {
                    situation,
                    report,
                    next_check,
                });
                drop(turn);
            });
        }

        let _ = tokio::time::timeout(PATIENCE, self.running.lock()).await;
        let last = lock(&self.last);
        last.as_ref()
            .filter(|check| check.situation == situation)
            .map(|check| check.report.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_check_is_not_shown_for_minutes() {
        let rests = [10, 1_000, 30_000].map(|ms| rest_after(Duration::from_millis(ms)).as_millis());
        assert_eq!(rests, [200, 5_000, 30_000]);
    }
}
