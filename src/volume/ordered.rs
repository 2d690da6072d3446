//! Ordered directories in a volume: proposes commits to the voters, and admits them or sets them aside.
//!
//! Changes in ordered directories go into separate commits, on a second branch. Until the voters accept such a
//! proposal, only this node's folders show the changes. Peers, clients and ordinary commits use the shared view, which
//! [`crate::Volume::view`] returns. `docs/dev/ordering.md` has the design.
//!
//! Invariant: no ordinary commit descends from a proposal that is not accepted.
//! Threads: any that may block, and the worker.

mod commits;
mod directories;
mod handle;
pub mod set_aside;

pub use handle::{FlushScope, OrderedAccess, OrderedDirectories, ProposalSnapshot};

pub use crate::committing::mode::CommitMode;
pub use crate::inodes::ordering::board;
