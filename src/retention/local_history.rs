//! Decides by which rule this node lets go of the commits that a cut has removed, and when it looks
//! at its local history again.
//!
//! Invariant: without the agreement of a majority on the policy and the clock, all commits stay.
//! Threads: the runtime.

use std::time::{Duration, Instant};

use cellfs_base::backoff::Backoff;
use cellfs_base::clock;
use cellfs_base::id::VolumeName;
use cellfs_base::sync::lock;
use cellfs_removal::HistoryRule;
use cellfs_volume::Volume;

use super::clocks::TICK;
use super::inquiry::{CutInquiry, LastReview};

/// This node's clock may be this far ahead of the members that confirm it.
const CLOCK_MARGIN_MS: u64 = 300_000;
/// Each cut makes every node repack, so cuts are this many times rarer than the kept period.
const CUTS_PER_PERIOD: u32 = 8;
const CUT_PAUSE_MAX: Duration = Duration::from_secs(86_400);
/// The longest pause after a failure, or after a member's refusal.
pub(crate) const RETRY_PAUSE_MAX: Duration = Duration::from_secs(600);

pub(crate) fn cut_pause(rule: &HistoryRule) -> Duration {
    (Duration::from_secs(rule.policy.keep_within) / CUTS_PER_PERIOD).min(CUT_PAUSE_MAX)
}

impl CutInquiry {
    /// Returns whether the policy, the connected members or the time may release more commits by now.
    pub(crate) fn is_review_due(&self, volume: &VolumeName) -> bool {
        let rule = self.inventory.stored_history_rule(volume);
        let members = self.members.connected();
        let reviews = lock(&self.reviews);
        reviews.get(volume).is_none_or(|last| {
            last.rule != rule || last.members < members.len() || last.at.elapsed() >= last.pause
        })
    }

    /// Returns the rule by which commits may leave this node's disk, if the members confirm that rule
    /// and this node's clock. Schedules the next review.
    pub(crate) async fn confirmed_rule(&self, volume: &Volume) -> Option<HistoryRule> {
        let name = volume.name();
        let members = self.members.connected().len();
        let rule = self.inventory.stored_history_rule(name);
        let mut confirmed = None;
        let mut pause = Duration::MAX;
        if let Some(rule) = &rule {
            // Members whose clocks are a little behind must not refuse forever.
            let now_ms = clock::now_ms().saturating_sub(CLOCK_MARGIN_MS);
            let answer = self
                .ask_to_cut(name, rule, rule.policy.horizon_ms(now_ms), now_ms)
                .await;
            match answer.and_then(|()| self.clocks.check_own_clock(volume)) {
                Ok(()) => {
                    confirmed = Some(rule.clone());
                    pause = cut_pause(rule);
                }
                Err(why) => {
                    tracing::info!(volume = %name, "pruned commits stay on this node for now: {why}");
                    let last = lock(&self.reviews).get(name).map(|review| review.pause);
                    let last = last.filter(|pause| *pause <= RETRY_PAUSE_MAX);
                    pause = Backoff::new(TICK / 2, RETRY_PAUSE_MAX).next(last.unwrap_or_default());
                }
            }
        }

        let review = LastReview {
            rule,
            members,
            at: Instant::now(),
            pause,
        };
        lock(&self.reviews).insert(name.clone(), review);
        confirmed
    }
}
