//! cellfs: a replicated folder with git as the history store.
//!
//! The module `gossip` is a public API. All other modules and crates are internal to the `cellfs`
//! command. `docs/dev/architecture.md` describes the crates and the flow of data.

#[cfg(feature = "program")]
pub mod cli;
#[cfg(feature = "program")]
mod migrate;
#[cfg(feature = "program")]
pub mod node;

#[cfg(feature = "gossip")]
pub mod gossip {
    //! Membership, per-node state and typed broadcasts for any program, without a server.
    //!
    #![doc = include_str!("../docs/programs/gossip-library.md")]

    #[doc(inline)]
    pub use cellfs_gossip::*;
}
