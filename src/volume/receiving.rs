//! Moves the inode table and the mounts to a new view.
//!
//! The worker calls this module after it has admitted heads or made a commit.

pub(crate) mod growth;
mod kept_locks;
mod next_version;
pub(crate) mod open_databases;
pub(crate) mod reconcile;
pub(crate) mod refresh;
