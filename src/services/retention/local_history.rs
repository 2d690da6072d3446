//! Decides by which rule this node lets go of the commits that a cut has removed, and when it looks
//! at its local history again.
//!
//! Invariant: without the agreement of a majority on the policy and the clock, all commits stay.
//! Threads: the runtime.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::history::{RETRY_PAUSE_MAX, cut_pause};
use super::inquiry::ask_to_cut;
use super::{RetentionService, TICK, clocks};
use crate::base::clock;
use crate::base::id::VolumeName;
use crate::base::sync::lock;
use crate::volume::Volume;
use crate::volume::removal::HistoryRule;

/// This node's clock may be this far ahead of the members that confirm it.
const CLOCK_MARGIN_MS: u64 = 300_000;

/// The last review of a volume's local history.
#[derive(Debug)]
struct LastReview {
    rule: Option<HistoryRule>,
    members: usize,
    at: Instant,
    pause: Duration,
}

/// When the local history of each volume is next examined.
#[derive(Debug, Default)]
pub(crate) struct ReviewSchedule(Mutex<BTreeMap<VolumeName, LastReview>>);

impl ReviewSchedule {
    /// Makes the next review due at once.
    pub(crate) fn reset(&self, volume: &VolumeName) {
        lock(&self.0).remove(volume);
    }
}

/// Returns whether the policy, the connected members or the time may release more commits by now.
pub(crate) fn is_review_due(service: &RetentionService, volume: &VolumeName) -> bool {
    let (rule, members) = (
        service.inventory.stored_history_rule(volume),
        service.members.connected(),
    );
    let reviews = lock(&service.state.reviews.0);
    reviews.get(volume).is_none_or(|last| {
        last.rule != rule || last.members < members.len() || last.at.elapsed() >= last.pause
    })
}

/// Returns the rule by which commits may leave this node's disk, if the members confirm that rule
/// and this node's clock. Schedules the next review.
pub(crate) async fn confirmed_rule(
    service: &RetentionService,
    volume: &Volume,
) -> Option<HistoryRule> {
    let (name, members) = (volume.name(), service.members.connected().len());
    let rule = service.inventory.stored_history_rule(name);
    let (mut confirmed, mut pause) = (None, Duration::MAX);
    if let Some(rule) = &rule {
        let now_ms = clock::now_ms().saturating_sub(CLOCK_MARGIN_MS);
        let answer = ask_to_cut(
            service,
            (name, rule),
            rule.policy.horizon_ms(now_ms),
            now_ms,
        )
        .await;
        match answer.and_then(|()| clocks::check_own_clock(service, volume, true)) {
            Ok(()) => (confirmed, pause) = (Some(rule.clone()), cut_pause(rule)),
            Err(why) => {
                tracing::info!(volume = %name, "cut commits stay on this node for now: {why}");
                let last = lock(&service.state.reviews.0).get(name).map(|it| it.pause);
                let last = last.filter(|it| *it <= RETRY_PAUSE_MAX);
                pause = last.map_or(TICK / 2, |it| (it * 2).clamp(TICK / 2, RETRY_PAUSE_MAX));
            }
        }
    }
    let review = LastReview {
        rule,
        members,
        at: Instant::now(),
        pause,
    };
    lock(&service.state.reviews.0).insert(name.clone(), review);
    confirmed
}
