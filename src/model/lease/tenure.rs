//! One node's side of one lease: which requests may use the lease, and when to get, renew or pass on the lease. Pure.
//!
//! Times count from the start of the machine, and include sleep.
//!
//! Invariant: a node with locks or unaccepted changes takes a lease only from itself. If the voters
//! still name the node as the holder, no other node has had the lease in between.

use std::collections::BTreeSet;
use std::time::Duration;

use cellfs_base::id::NodeId;

use super::registers::LeaseState;
use super::{LEASE_TIME, USABLE_TIME};

const RENEW_AFTER: Duration = Duration::from_secs(3);
/// A holder stops renewing a lease that nothing has used for this long.
const IDLE_AFTER: Duration = Duration::from_secs(60);
/// A wish for the lease outlasts the request by this long, because programs repeat a failed lock.
pub const WISH_TIME: Duration = Duration::from_secs(1);
/// A node keeps a new lease as long as getting the lease took, within these bounds.
const TENURE: (Duration, Duration) = (Duration::from_millis(2), Duration::from_secs(1));
/// A pause and a period. While another node waits, a program's first lock is held back during the pause at the start of
/// every period. A longer pause would deadlock a program that holds a lock and waits for its child.
const LOCK_PAUSE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(2));

/// A node's next step towards a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AcquisitionStep {
    /// Another node has had the lease, so this node's locks and unaccepted changes must go first.
    SetAside,
    /// Takes the lease from the voters.
    Take,
    /// Asks the holder.
    Ask(NodeId),
}

/// Chooses the step for a lease that was last renewed at least `age` ago.
#[must_use]
pub fn plan_acquisition(
    me: NodeId,
    state: &LeaseState,
    age: Duration,
    has_locks_or_changes: bool,
) -> AcquisitionStep {
    match state.holder {
        Some(holder) if holder == me => AcquisitionStep::Take,
        _ if has_locks_or_changes => AcquisitionStep::SetAside,
        Some(holder) if age < LEASE_TIME => AcquisitionStep::Ask(holder),
        _ => AcquisitionStep::Take,
    }
}

/// What a lease is wanted for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeasePurpose {
    /// A change, or a further lock of a program that holds a lock already.
    Work,
    /// The first lock of a program.
    FirstLock,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum TenurePhase {
    /// The accepted commit is on its way, or the lease is being passed on.
    Closed,
    /// The requests with tickets below `owed_below` have waited for this grant.
    Open {
        owed_below: u64,
        kept_until: Duration,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct HeldLease {
    fence: u64,
    /// A time before the voters got the latest renewal.
    renewed_at: Duration,
    phase: TenurePhase,
}

/// The next task of a lease's keeper.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TenureDuty {
    /// Gets the lease.
    Acquire,
    /// Passes on the lease with this fencing number.
    HandOver(u64),
    /// Waits for a change, at most until the given time.
    Wait(Option<Duration>),
}

/// See the module documentation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct LeaseTenure {
    held: Option<HeldLease>,
    /// Operations in progress.
    pub uses: u32,
    /// Files with locks that count.
    pub locks: u32,
    /// Files with locks from before another node had the lease.
    pub lost_locks: u32,
    /// The tickets of the waiting requests.
    pub waiting: BTreeSet<u64>,
    wanted_until: Duration,
    active_until: Duration,
    /// Since when, and until when, another node wants the lease.
    recall: Option<(Duration, Duration)>,
}

impl LeaseTenure {
    /// Returns the fencing number, if this node believes that it holds the lease.
    #[must_use]
    pub fn fence(&self) -> Option<u64> {
        self.held.map(|held| held.fence)
    }

    /// Returns whether the view has the accepted commit, and no other node can have the lease.
    #[must_use]
    pub fn is_usable(&self, now: Duration) -> bool {
        self.held.is_some_and(|held| {
            held.phase != TenurePhase::Closed && now < held.renewed_at + USABLE_TIME
        })
    }

    /// Returns since when another node has been waiting.
    #[must_use]
    pub fn recalled_since(&self, now: Duration) -> Option<Duration> {
        self.recall
            .filter(|(_, until)| now < *until)
            .map(|(since, _)| since)
    }

    /// Returns whether a request on this node waits for the lease, or has just stopped waiting.
    #[must_use]
    pub fn is_wanted(&self, now: Duration) -> bool {
        self.lost_locks == 0 && (!self.waiting.is_empty() || now < self.wanted_until)
    }

    /// Returns whether a request may use the lease now.
    #[must_use]
    pub fn admits(&self, purpose: LeasePurpose, ticket: Option<u64>, now: Duration) -> bool {
        let Some(TenurePhase::Open {
            owed_below,
            kept_until,
        }) = self.held.map(|held| held.phase)
        else {
            return false;
        };
        if !self.is_usable(now) || self.lost_locks > 0 {
            return false;
        }
        let Some(since) = self.recalled_since(now) else {
            return true;
        };
        let is_paused = now.saturating_sub(since).as_millis() % LOCK_PAUSE.1.as_millis()
            < LOCK_PAUSE.0.as_millis();
        now < kept_until
            || ticket.is_some_and(|ticket| ticket < owed_below)
            || self.locks > 0 && (purpose == LeasePurpose::Work || !is_paused)
    }

    /// Records the start of an operation.
    pub fn begin_use(&mut self, now: Duration) {
        self.uses += 1;
        self.active_until = now + IDLE_AFTER;
    }

    /// Records that a request has stopped waiting without having used the lease.
    pub fn keep_wish(&mut self, now: Duration) {
        self.wanted_until = now + WISH_TIME;
    }

    /// Records that another node wants the lease.
    pub fn recall(&mut self, now: Duration) {
        self.recall = Some((self.recalled_since(now).unwrap_or(now), now + WISH_TIME));
    }

    /// Forgets the wishes of other nodes.
    pub fn end_recall(&mut self) {
        self.recall = None;
    }

    /// Records a grant that was asked for at `asked_at`. The lease stays closed until [`Self::open`].
    pub fn grant(&mut self, fence: u64, asked_at: Duration) {
        let renewed_at = asked_at;
        let phase = TenurePhase::Closed;
        self.held = Some(HeldLease {
            fence,
            renewed_at,
            phase,
        });
    }

    /// Lets requests in. `took` is the time spent on getting the grant and the accepted commit.
    pub fn open(&mut self, took: Duration, now: Duration) {
        let owed_below = self.waiting.last().map_or(0, |last| last + 1);
        let kept_until = now + took.clamp(TENURE.0, TENURE.1);
        if let Some(held) = &mut self.held {
            held.phase = TenurePhase::Open {
                owed_below,
                kept_until,
            };
        }
        self.wanted_until = Duration::ZERO;
        self.active_until = now + IDLE_AFTER;
    }

    /// Keeps requests out, as before a handover.
    pub fn close(&mut self) {
        if let Some(held) = &mut self.held {
            held.phase = TenurePhase::Closed;
        }
    }

    /// Records a renewal that was asked for at `asked_at`.
    pub fn renew(&mut self, fence: u64, asked_at: Duration) {
        if let Some(held) = self.held.as_mut().filter(|held| held.fence == fence) {
            held.renewed_at = held.renewed_at.max(asked_at);
        }
    }

    /// Gives up the grant with this fencing number. The locks count again if the lease is resumed.
    pub fn lose(&mut self, fence: u64) {
        self.held.take_if(|held| held.fence == fence);
    }

    /// Records that another node has had the lease.
    pub fn lose_locks(&mut self) {
        self.lost_locks += std::mem::take(&mut self.locks);
    }

    /// Returns the fencing number to renew, and from when on.
    #[must_use]
    pub fn next_renewal(&self, now: Duration) -> Option<(u64, Duration)> {
        let held = self.held?;
        let is_active = self.uses + self.locks > 0
            || self.is_wanted(now)
            || now < self.active_until
            || held.phase == TenurePhase::Closed;
        is_active.then_some((held.fence, held.renewed_at + RENEW_AFTER))
    }

    /// Returns the next duty. `has_changes` says that some change is not accepted yet.
    #[must_use]
    pub fn next_duty(&self, has_changes: bool, now: Duration) -> TenureDuty {
        let is_recalled = self.recalled_since(now).is_some();
        let Some(held) = self.held else {
            let is_needed = self.is_wanted(now) || is_recalled || has_changes || self.locks > 0;
            // An operation that is still running could leave a change of the earlier tenure.
            return if is_needed && self.uses == 0 {
                TenureDuty::Acquire
            } else {
                TenureDuty::Wait(None)
            };
        };
        match held.phase {
            TenurePhase::Open {
                owed_below,
                kept_until,
            } if is_recalled && self.uses + self.locks == 0 => {
                let is_owed = self
                    .waiting
                    .first()
                    .is_some_and(|ticket| *ticket < owed_below);
                // A request that is kept out for another reason must not hold the lease for good.
                let until = kept_until + if is_owed { TENURE.1 } else { Duration::ZERO };
                if now < until {
                    TenureDuty::Wait(Some(until))
                } else {
                    TenureDuty::HandOver(held.fence)
                }
            }
            _ => TenureDuty::Wait(None),
        }
    }
}
