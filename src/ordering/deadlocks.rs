//! Ends the deadlocks of programs on several nodes that lock ordered directories in opposite order.
//!
//! Any lock keeps its whole directory on a node, so such programs wait for each other even if they lock different
//! files. [`cellfs_model::lease::deadlock`] chooses the wait that fails. Threads: the runtime, and blocking threads.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::fan_out::FanOut;
use cellfs_base::{clock, process_facts};
use cellfs_cell::blocking::Blocking;
use cellfs_control::failure::CommandResult;
use cellfs_model::lease::deadlock::LeaseWait;
use cellfs_volume::Volume;
use cellfs_volume::inodes::locks::LockFamily;
use cellfs_volume::ordered::board::WaitingLocker;

use super::OrderingService;
use super::wire::LockWaitsRequest;

/// A shorter wait is left out, because the members' answers are from different moments.
const WAIT_MIN: Duration = Duration::from_secs(2);

/// A waiting program that keeps another directory on this node.
struct NestedWait {
    wait: LeaseWait,
    volume: Arc<Volume>,
    locker: WaitingLocker,
}

impl OrderingService {
    fn list_long_waits(&self) -> Vec<(Arc<Volume>, WaitingLocker)> {
        let mut waits = Vec::new();
        for volume in self.volumes.all() {
            for locker in volume.ordered.board().list_waiting_lockers() {
                if locker.since + WAIT_MIN <= clock::since_boot() {
                    waits.push((volume.clone(), locker));
                }
            }
        }
        waits
    }

    /// Lists the waits of programs that have a lock: their own, a parent's, or one on an inherited descriptor.
    /// Blocking.
    fn list_nested_waits(&self) -> Vec<NestedWait> {
        let volumes = self.volumes.all();
        let locks = Vec::from_iter(
            volumes
                .iter()
                .flat_map(|volume| volume.ordered.list_locks()),
        );
        let mut nested = Vec::new();
        for (volume, locker) in self.list_long_waits() {
            let lineage = process_facts::list_lineage(locker.pid);
            let open_inodes = process_facts::list_open_inodes(locker.pid);
            let own_locks = locks.iter().filter(|(_, ino, lock)| {
                lineage.contains(&lock.pid)
                    || lock.family == LockFamily::Flock && open_inodes.contains(ino)
            });
            for held in BTreeSet::from_iter(own_locks.map(|(lease, ..)| *lease)) {
                let awaited = locker.lease;
                nested.push(NestedWait {
                    wait: LeaseWait { held, awaited },
                    volume: volume.clone(),
                    locker,
                });
            }
        }
        nested
    }

    /// Answers a [`LockWaitsRequest`].
    pub(super) async fn serve_lock_waits(self: &Arc<Self>) -> CommandResult<Vec<LeaseWait>> {
        let nested = self.blocking(|this| Ok(this.list_nested_waits())).await?;
        let waits = BTreeSet::from_iter(nested.iter().map(|nested| nested.wait));
        Ok(Vec::from_iter(waits))
    }

    /// Fails this node's waits that close a cycle. Asks other nodes only while a program with a lock waits.
    pub(super) async fn end_deadlocks(self: &Arc<Self>) -> CommandResult<()> {
        let Some(config) = self.config().filter(|_| !self.list_long_waits().is_empty()) else {
            return Ok(());
        };
        let own = self.blocking(|this| Ok(this.list_nested_waits())).await?;
        if own.is_empty() {
            return Ok(());
        }

        // Without a majority, the waits fail by themselves.
        let states = self.group.read(config.leases()).await.unwrap_or_default();
        let holders = states.into_iter().filter_map(|state| state?.0.holder);
        let holders = BTreeSet::from_iter(holders.filter(|holder| *holder != self.members.id()));
        let asked = FanOut::new(holders, |holder| {
            self.members.call(holder, &LockWaitsRequest)
        });
        let mut all = Vec::new();
        for (_, waits) in asked.all().await {
            all.extend(waits.unwrap_or_default());
        }
        all.extend(own.iter().map(|nested| nested.wait));
        for nested in own.iter().filter(|nested| nested.wait.must_fail(&all)) {
            nested.volume.ordered.board().end_deadlock(&nested.locker);
        }
        Ok(())
    }
}
