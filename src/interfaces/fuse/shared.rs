//! The state that all threads of a mount share.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, OnceLock};

use cellfs_base::consistency::ConsistencyLevel;
use cellfs_base::sync::lock;
use cellfs_volume::fs::ReaddirEntry;

use super::covered::CoveredDirectory;
use super::{
    backing, busy_poll, events, gate, lock_owners, locks, mount_state, releases, turns, wait,
};

/// State shared between the adapter and the mount handle, and carried over in a restart in place.
#[derive(Debug, Default)]
pub(super) struct SharedMountState {
    pub(super) events: Arc<events::WatchEvents>,
    pub(super) gate: gate::RequestGate,
    pub(super) activity: releases::WorkerActivity,
    pub(super) turns: Arc<turns::ReaderTurns>,
    pub(super) device: busy_poll::DeviceFd,
    pub(super) backings: backing::BackingRegistry,
    pub(super) mappable: super::mappings::MappableHandles,
    pub(super) waiters: wait::DeferredRequestPool,
    /// Serves uncached appends and new times of mapped files, which wait for the kernel but never for the network.
    pub(super) appenders: wait::DeferredRequestPool,
    /// Serves the `fsync` requests that wait for other nodes.
    pub(super) syncers: wait::DeferredRequestPool,
    /// Serves the changes that wait for the lease of an ordered directory.
    pub(super) lease_waiters: wait::DeferredRequestPool,
    pub(super) failed_reads: super::failed_reads::FailedReads,
    pub(super) lock_waiters: locks::LockWaiters,
    pub(super) lock_owners: lock_owners::LockOwners,
    /// A program outside the node's PID namespace has asked for a lock.
    pub(super) has_unseen_lockers: AtomicBool,
    /// The mount option `level`.
    pub(super) sync_level: ConsistencyLevel,
    /// The mount option `dirsync`, which no remount changes.
    pub(super) syncs_directories: bool,
    pub(super) mount: mount_state::MountState,
    /// The directory below the folder, if it is within reach.
    pub(super) covered: Mutex<Option<Arc<CoveredDirectory>>>,
    /// The node runs with `--read-only`, which no remount lifts.
    pub(super) is_node_read_only: bool,
    /// Notifier for prefilling the page cache.
    pub(super) pages: OnceLock<fuser::Notifier>,
    /// The listings of the open directories, by handle.
    pub(super) listings: Mutex<HashMap<u64, Arc<Vec<ReaddirEntry>>>>,
    /// Counter for allocating directory handles.
    pub(super) handles: AtomicU64,
    /// The capability flags offered by the kernel.
    pub(super) offered: AtomicU64,
}

impl SharedMountState {
    /// Closes the covered directory at the end of the mount, so that its disk can be unmounted.
    pub(super) fn release_covered(&self) {
        *lock(&self.covered) = None;
    }
}
