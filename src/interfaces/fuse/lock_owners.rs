//! Ends the record locks of dead processes, where the kernel does not report their end.
//!
//! A handle without `flush` tells the node nothing until its last descriptor closes, and other processes may share
//! that handle. The node therefore remembers who has locked through such a handle, and looks for the process whenever
//! its lock is in the way.
//!
//! Invariant: a lock of an open file description outlives its process. Threads: any.

use std::collections::HashMap;
use std::sync::Mutex;

use cellfs_base::process_facts::ProcessIdentity;
use cellfs_base::sync::lock;
use cellfs_volume::inodes::locks::{FileLock, LockFamily};

use super::requester::{LockScope, RequestingThread};
use super::{FuseAdapter, handle};

/// Above this many owners on a handle, each new owner makes the node look for the dead ones.
const OWNERS_MAX: usize = 256;

/// The process behind the kernel's name for an owner.
#[derive(Clone, Copy, Debug)]
struct LockOwner {
    ino: u64,
    process: ProcessIdentity,
    scope: Option<LockScope>,
}

/// The owners of record locks, by handle and by the kernel's name for the owner.
#[derive(Debug, Default)]
pub(super) struct LockOwners(Mutex<HashMap<u64, HashMap<u64, LockOwner>>>);

impl LockOwners {
    pub(super) fn forget_handle(&self, handle: u64) {
        lock(&self.0).remove(&handle);
    }

    fn find(&self, handle: u64, owner: u64) -> Option<LockOwner> {
        lock(&self.0).get(&handle)?.get(&owner).copied()
    }

    fn list(&self, handle: u64) -> Vec<u64> {
        let all = lock(&self.0);
        all.get(&handle)
            .into_iter()
            .flat_map(HashMap::keys)
            .copied()
            .collect()
    }
}

impl FuseAdapter {
    /// Remembers the process that asks for a lock, unless a `flush` will report its end.
    pub(super) fn watch_lock_owner(&self, thread: u32, ino: u64, wanted: &FileLock) {
        let (_, handle) = wanted.handle;
        let owners = &self.shared.lock_owners;
        let known = owners.find(handle, wanted.owner);
        if wanted.family != LockFamily::Range
            || !handle::lacks_flush(handle)
            || known.is_some_and(|known| known.process.pid == wanted.pid)
        {
            return;
        }

        // The kernel uses the name of a dead owner again.
        let mut suspects = owners.list(handle);
        if suspects.len() <= OWNERS_MAX {
            suspects.retain(|owner| *owner == wanted.owner);
        }
        for owner in suspects {
            self.end_if_dead(handle, owner);
        }
        if let Some(process) = ProcessIdentity::of(wanted.pid) {
            let scope = RequestingThread::killable(thread).lock_scope();
            let mut all = lock(&owners.0);
            all.entry(handle).or_default().insert(
                wanted.owner,
                LockOwner {
                    ino,
                    process,
                    scope,
                },
            );
        }
    }

    /// Ends those of the locks whose process has ended. Returns whether there was one.
    pub(super) fn end_dead_locks(&self, locks: &[FileLock]) -> bool {
        let own = locks
            .iter()
            .filter(|held| held.handle == self.fs.lock_handle(held.handle.1));
        own.filter(|held| self.end_if_dead(held.handle.1, held.owner))
            .count()
            > 0
    }

    fn end_if_dead(&self, handle: u64, owner: u64) -> bool {
        let owners = &self.shared.lock_owners;
        let is_dead = |known: &LockOwner| {
            known.scope == Some(LockScope::Process) && known.process.has_ended()
        };
        let Some(dead) = owners.find(handle, owner).filter(is_dead) else {
            return false;
        };
        self.fs.unlock_process(dead.ino, owner, dead.process.pid);
        if let Some(known) = lock(&owners.0).get_mut(&handle) {
            known.retain(|name, known| *name != owner || known.process != dead.process);
        }
        true
    }
}
