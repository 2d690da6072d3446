//! Nodes in network namespaces on a single machine: partitions, chains, and slow or lossy links.
//!
//! The tests need root, `ip` and `nft`, and fail otherwise. `CELLFS_NO_NETNS=1` skips the tests.

mod converge;
mod drops;
mod film;
mod hour;
mod lanes;
mod net;
mod people;
mod refusals;
mod switch;
mod wan;
