//! cellfs: a replicated folder with git as the history store.
//!
//! The module `gossip` is a public API. All other modules are internal to the `cellfs` command.
//! `docs/dev/architecture.md` describes the modules and the flow of data.

#[cfg(feature = "program")]
pub mod base;
#[cfg(feature = "program")]
pub mod control;
#[cfg(feature = "program")]
pub mod fs;
#[cfg(feature = "gossip")]
pub mod gossip;
#[cfg(feature = "program")]
pub mod interfaces;
#[cfg(feature = "program")]
pub mod model;
#[cfg(feature = "program")]
pub mod network;
#[cfg(feature = "program")]
pub mod node;
#[cfg(feature = "program")]
pub mod services;
#[cfg(feature = "program")]
pub mod storage;
#[cfg(feature = "program")]
pub mod volume;
