//! Finds deadlocks of record locks that span several mounts of this node.
//!
//! The kernel gives a process another lock owner in each mount, so only the process id connects its waits.
//! Threads: any. No other lock is taken under the table's lock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use cellfs_base::sync::lock;

/// Each wait by its number, with the waiting process and the processes in its way.
static WAITS: Mutex<BTreeMap<u64, (u32, Vec<u32>)>> = Mutex::new(BTreeMap::new());
static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);

/// The wait of a process for a record lock. Dropping the value ends the wait.
#[derive(Debug)]
pub(super) struct ProcessWait(u64);

impl ProcessWait {
    /// Begins a wait. Returns `None` if the processes in the way wait for `pid` themselves.
    pub(super) fn begin(pid: u32, holders: Vec<u32>) -> Option<Self> {
        let mut waits = lock(&WAITS);
        // A thread can wait for another thread's lock on an open file, which is no deadlock.
        let mut unvisited = Vec::from_iter(holders.iter().copied().filter(|holder| *holder != pid));
        let mut seen = BTreeSet::new();
        while let Some(holder) = unvisited.pop() {
            if holder == pid {
                return None;
            }
            if seen.insert(holder) {
                let own = waits.values().filter(|(waiter, _)| *waiter == holder);
                unvisited.extend(own.flat_map(|(_, holders)| holders));
            }
        }
        let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
        waits.insert(number, (pid, holders));
        Some(Self(number))
    }

    /// Replaces the processes that are in the way.
    pub(super) fn set_holders(&self, holders: Vec<u32>) {
        if let Some(wait) = lock(&WAITS).get_mut(&self.0) {
            wait.1 = holders;
        }
    }
}

impl Drop for ProcessWait {
    fn drop(&mut self) {
        lock(&WAITS).remove(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_wait_that_closes_a_cycle_is_refused() {
        let first = ProcessWait::begin(1, vec![2]).unwrap();
        let second = ProcessWait::begin(2, vec![3, 4]).unwrap();
        assert!(ProcessWait::begin(4, vec![1]).is_none());
        assert!(ProcessWait::begin(5, vec![1, 5]).is_some());
        second.set_holders(vec![3]);
        assert!(ProcessWait::begin(4, vec![1]).is_some());
        drop(first);
        assert!(ProcessWait::begin(3, vec![1]).is_some());
    }
}
