//! Nodes in network namespaces on a single machine: partitions, chains, and slow or lossy links.
//!
//! The tests need root, `ip` and `nft`, and fail otherwise. `CELLFS_NO_NETNS=1` skips the tests.

mod addresses;
mod bulk_connections;
mod converge;
mod detours;
mod drops;
mod hour;
mod levels;
mod nearby;
mod observers;
mod refusals;
mod routers;
mod streaming;
mod switch;
mod users;
mod wan;
