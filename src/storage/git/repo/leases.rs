//! Keeps the removal of objects apart from work that builds on objects which no head reaches yet.
//!
//! A fetch, push or upload holds a lease from its first look at the repository until a head or an
//! index names the result. The volume's worker needs no lease, because prunes run on the worker.

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use cellfs_base::sync::lock;

use super::BareRepo;

#[derive(Debug, Default)]
struct LeaseCounts {
    leases: usize,
    is_excluded: bool,
}

#[derive(Debug, Default)]
pub(super) struct LeaseTable {
    counts: Mutex<LeaseCounts>,
    changed: Condvar,
}

/// No object is removed while a lease lives.
#[derive(Debug)]
pub struct ObjectLease(Arc<LeaseTable>);

/// No lease exists or starts while a permit lives.
#[derive(Debug)]
pub struct PrunePermit(Arc<LeaseTable>);

impl Drop for ObjectLease {
    fn drop(&mut self) {
        lock(&self.0.counts).leases -= 1;
        self.0.changed.notify_all();
    }
}

impl Drop for PrunePermit {
    fn drop(&mut self) {
        lock(&self.0.counts).is_excluded = false;
        self.0.changed.notify_all();
    }
}

impl BareRepo {
    /// Takes a lease. Blocks during a removal.
    #[must_use]
    pub fn lease(&self) -> ObjectLease {
        let table = &self.leases;
        let counts = table
            .changed
            .wait_while(lock(&table.counts), |counts| counts.is_excluded);
        counts.unwrap_or_else(PoisonError::into_inner).leases += 1;
        ObjectLease(table.clone())
    }

    /// Holds new leases back and waits for the running ones. Returns `None` after `timeout`.
    #[must_use]
    pub fn permit_prune(&self, timeout: Duration) -> Option<PrunePermit> {
        let table = &self.leases;
        if std::mem::replace(&mut lock(&table.counts).is_excluded, true) {
            return None;
        }
        let permit = PrunePermit(table.clone());
        let wait = table
            .changed
            .wait_timeout_while(lock(&table.counts), timeout, |counts| counts.leases > 0);
        let leases = wait.unwrap_or_else(PoisonError::into_inner).0.leases;
        (leases == 0).then_some(permit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removal_waits_for_leases_and_blocks_none_after_giving_up() {
        let dir = tempfile::tempdir().unwrap();
        let repo = BareRepo::create(&dir.path().join("r")).unwrap();
        let lease = repo.lease();
        assert!(repo.permit_prune(Duration::ZERO).is_none());
        drop((lease, repo.lease()));
        let permit = repo.permit_prune(Duration::ZERO).unwrap();
        assert!(repo.permit_prune(Duration::ZERO).is_none());
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| repo.lease());
            std::thread::sleep(Duration::from_millis(20));
            assert!(!waiting.is_finished());
            drop(permit);
        });
    }
}
