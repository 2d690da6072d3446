//! Everything between nodes: membership and connections (`peers`), typed `request`s, the two ways to
//! replicate a collection (`replicated_set`, `feed`), the spreading of commits (`replicator`), and
//! the `transfer` of large files.

pub mod feed;
pub mod frame;
pub mod peers;
pub mod replicated_set;
pub mod replicator;
pub mod request;
#[cfg(any(test, feature = "test-kit"))]
pub mod test_kit;
pub mod transfer;
