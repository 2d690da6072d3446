//! Finds programs on several nodes that wait for each other's directories. Pure.
//!
//! Invariant: of the waits that form a cycle, exactly one is chosen to fail, whichever node judges.

use std::collections::BTreeSet;

use cellfs_base::id::LeaseId;
use serde::{Deserialize, Serialize};

/// A program keeps one directory on its node by a lock, and waits for a lock in another directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LeaseWait {
    /// The lease under which the program has a lock.
    pub held: LeaseId,
    /// The lease that another node holds.
    pub awaited: LeaseId,
}

impl LeaseWait {
    /// Returns whether this wait must fail: it is part of a cycle, in which it awaits the least lease.
    #[must_use]
    pub fn must_fail(self, all: &[Self]) -> bool {
        let mut seen = BTreeSet::from([self.awaited]);
        let mut unvisited = vec![self.awaited];
        while let Some(lease) = unvisited.pop() {
            for next in all.iter().filter(|wait| wait.held == lease) {
                if next.awaited > self.awaited && seen.insert(next.awaited) {
                    unvisited.push(next.awaited);
                }
            }
        }
        self.held != self.awaited && seen.contains(&self.held)
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use testkit::SeededRng;

    use super::*;

    fn is_acyclic(mut waits: Vec<LeaseWait>) -> bool {
        loop {
            let held = BTreeSet::from_iter(waits.iter().map(|wait| wait.held));
            let count = waits.len();
            waits.retain(|wait| held.contains(&wait.awaited));
            if waits.len() == count {
                return waits.is_empty();
            }
        }
    }

    #[test]
    fn the_failures_end_every_cycle_and_spare_every_other_wait() {
        let mut cycles = 0;
        for seed in 0..2000 {
            let mut rng = SeededRng::new(seed);
            let mut draw = || LeaseId(NonZeroU64::MIN.saturating_add(rng.below(5_u64)));
            let mut waits = Vec::from_iter((0..5).map(|_| LeaseWait {
                held: draw(),
                awaited: draw(),
            }));
            waits.retain(|wait| wait.held != wait.awaited);
            let mut survivors = waits.clone();
            survivors.retain(|wait| !wait.must_fail(&waits));
            assert_eq!(survivors == waits, is_acyclic(waits.clone()), "{waits:?}");
            cycles += u32::from(survivors != waits);
            assert!(is_acyclic(survivors), "{waits:?}");
        }
        assert!(cycles > 100, "{cycles}");
    }

    #[test]
    fn one_wait_of_a_cycle_fails() {
        let lease = |number| LeaseId(NonZeroU64::new(number).unwrap());
        let waits = [(2, 3), (3, 1), (1, 2)].map(|(held, awaited)| LeaseWait {
            held: lease(held),
            awaited: lease(awaited),
        });
        assert_eq!(
            waits.map(|wait| wait.must_fail(&waits)),
            [false, true, false]
        );
    }
}
