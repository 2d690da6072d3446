//! The rules of ordered directories: which node holds a directory's lease, and which commit is accepted.
//!
//! [`registers`] is the state machine behind the voters' log, and [`tenure`] is a node's side of one
//! lease. [`deadlock`] judges waits across directories. All are pure: callers pass in the time.
//!
//! Invariants: the accepted commits of a directory form one chain, whatever the clocks do. Two nodes
//! never use a lease at once, unless one clock runs a fifth slower than another.

use std::time::Duration;

use cellfs_base::id::{LeaseId, NodeId, Oid};
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::Dot;
use serde::{Deserialize, Serialize};

use crate::record::model::oid_bytes;

pub mod deadlock;
pub mod registers;
pub mod tenure;
#[cfg(test)]
mod tests;

/// Another node may take a lease that was not renewed for this long.
pub const LEASE_TIME: Duration = Duration::from_secs(10);
/// A holder uses a lease for this long, counted from just before the request for the renewal.
pub const USABLE_TIME: Duration = Duration::from_secs(8);

/// An ordered directory of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderedDirectory {
    /// The directory's lease. A path that is ordered again gets a new lease.
    pub lease: LeaseId,
    /// The path, which is empty if the whole volume is ordered.
    pub path: VolumePath,
}

/// A record commit, with the data that a node needs to fetch and recognize the commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct OrderedHead {
    /// The author.
    pub node: NodeId,
    /// The branch and the position.
    pub dot: Dot,
    /// The commit.
    #[serde(with = "oid_bytes")]
    pub id: Oid,
}

/// Why a lock or a change in an ordered directory failed.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum LeaseRefusal {
    /// The lease cannot be had, for the given reason. Nothing was changed.
    #[error("the ordered directory takes no locks and changes now: {0}")]
    Unavailable(String),
    /// The named node has locks in the directory. Nothing was changed.
    #[error("the ordered directory is in use on {0}")]
    InUse(String),
    /// A client may not replace a file that a program has locked. Nothing was changed.
    #[error("a program holds a lock on a file that this would change")]
    FileLocked,
    /// The change is on this node, and will be accepted or set aside later.
    #[error("the voters have not accepted the change, which may or may not take effect: {0}")]
    Unconfirmed(String),
    /// A program still holds a lock that stopped counting when another node took the lease.
    #[error("another node took the ordered directory while a program on this node held a lock")]
    LockLost,
    /// Earlier changes through the same file or request were set aside.
    #[error("another node took the ordered directory, so the latest changes were set aside")]
    SetAside,
}
