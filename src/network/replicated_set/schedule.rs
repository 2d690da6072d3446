//! Decides which links get an offer of a replicated set, without I/O.
//!
//! Invariants: a link has at most one running offer. While the node's digest stays, a link gets at most one
//! offer in each [`OfferPace::retry`], and none if the member has confirmed that digest or gossips no
//! digest at all.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The most offers that run at once.
const RUNNING_MAX: usize = 8;

/// Identifies a link. A member that connects again has a new link, of which nothing is known.
pub(crate) type LinkSerial = u64;

/// How eagerly a set is offered to members whose digest differs.
#[derive(Clone, Copy, Debug)]
pub struct OfferPace {
    /// The wait after a change. If the change also spreads in another way, digests differ only until
    /// gossip has caught up.
    pub settle: Duration,
    /// The pause before an offer is repeated, and between two looks at the gossiped digests.
    pub retry: Duration,
    /// The most links that get an offer of one digest within `retry`.
    pub fan_out: usize,
}

/// How an offer has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OfferOutcome {
    /// The member has all items on its disk. Its digest may still differ, by items of its own.
    Stored,
    /// Only the member's digest can show the effect, so the offer is repeated while that differs.
    Sent,
    /// The member may show the items without having them on its disk, so the offer is repeated whatever
    /// its digest is.
    Failed,
}

#[derive(Debug)]
struct LastOffer {
    /// The node's digest when the offer began.
    digest: String,
    /// When the offer began or ended.
    at: Instant,
    /// `None` while the offer runs.
    outcome: Option<OfferOutcome>,
}

/// The offers of one set on one node.
#[derive(Debug)]
pub(crate) struct OfferSchedule {
    pace: OfferPace,
    digest: String,
    changed_at: Instant,
    last: BTreeMap<LinkSerial, LastOffer>,
}

impl OfferSchedule {
    pub(crate) fn new(pace: OfferPace, now: Instant) -> Self {
        Self {
            pace,
            digest: String::new(),
            changed_at: now,
            last: BTreeMap::new(),
        }
    }

    /// Takes the node's digest, and all links with the digests that their members gossip. Returns the
    /// links whose offers begin. The caller reports the end of each with [`Self::finish`].
    pub(crate) fn start_due(
        &mut self,
        digest: String,
        offers_to_new_links: bool,
        links: &BTreeMap<LinkSerial, Option<String>>,
        now: Instant,
    ) -> Vec<LinkSerial> {
        if digest != self.digest {
            self.digest = digest;
            self.changed_at = now;
        }
        self.last.retain(|link, _| links.contains_key(link));
        let mut due = Vec::new();
        let mut repairs = Vec::new();
        for (&link, gossiped) in links {
            match self.last.get(&link) {
                None if offers_to_new_links => due.push(link),
                None => self.note(link, Some(OfferOutcome::Sent), now),
                Some(last) if self.is_due(last, gossiped.as_deref(), now) => {
                    repairs.push((last.at, link));
                }
                Some(_) => {}
            }
        }

        // The longest wait goes first, so members that never converge cannot use up the fan-out.
        repairs.sort_unstable();
        let is_recent = |attempt: &&LastOffer| {
            attempt.digest == self.digest && now < attempt.at + self.pace.retry
        };
        let fan_out = self
            .pace
            .fan_out
            .saturating_sub(self.last.values().filter(is_recent).count());
        due.extend(repairs.into_iter().take(fan_out).map(|(_, link)| link));
        let running = self
            .last
            .values()
            .filter(|attempt| attempt.outcome.is_none());
        due.truncate(RUNNING_MAX.saturating_sub(running.count()));
        for &link in &due {
            self.note(link, None, now);
        }
        due
    }

    fn is_due(&self, last: &LastOffer, gossiped: Option<&str>, now: Instant) -> bool {
        let differs = gossiped != Some(&self.digest) && now >= self.changed_at + self.pace.settle;
        // A member that gossips no digest yet is still starting, and would refuse every repetition.
        let may_repeat = gossiped.is_some() && now >= last.at + self.pace.retry;
        match last.outcome {
            None => false,
            Some(OfferOutcome::Failed) => may_repeat,
            Some(_) if last.digest != self.digest => differs,
            Some(OfferOutcome::Stored) => false,
            Some(OfferOutcome::Sent) => differs && may_repeat,
        }
    }

    fn note(&mut self, link: LinkSerial, outcome: Option<OfferOutcome>, at: Instant) {
        let digest = self.digest.clone();
        let offer = LastOffer {
            digest,
            at,
            outcome,
        };
        self.last.insert(link, offer);
    }

    /// Records the end of an offer, unless its link has ended too.
    pub(crate) fn finish(&mut self, link: LinkSerial, outcome: OfferOutcome, now: Instant) {
        if let Some(last) = self.last.get_mut(&link) {
            last.outcome = Some(outcome);
            last.at = now;
        }
    }

    /// Returns when to call [`Self::start_due`] again if nothing changes.
    pub(crate) fn next_look(&self, now: Instant) -> Instant {
        let settled = self.changed_at + self.pace.settle;
        if now < settled {
            settled
        } else {
            now + self.pace.retry
        }
    }
}
