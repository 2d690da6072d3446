//! Everything between nodes: membership and connections ([`peers`]), the spreading of commits
//! ([`replicator`]), and the [`transfer`] of large files.

pub mod peers;
pub mod replicator;
pub mod transfer;
