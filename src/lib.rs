//! cellfs: a replicated folder with git as the history store.
//!
//! The module `gossip` is a public API. All other modules are internal to the `cellfs` command.
//! `docs/dev/architecture.md` describes the modules and the flow of data.

#[cfg(feature = "program")]
pub mod base;
#[cfg(feature = "program")]
pub mod chunk;
#[cfg(feature = "program")]
pub mod cli;
#[cfg(feature = "program")]
pub mod config;
#[cfg(feature = "program")]
pub mod consistency;
#[cfg(feature = "program")]
pub mod control;
#[cfg(feature = "program")]
pub mod copies;
#[cfg(feature = "program")]
pub mod driver;
#[cfg(feature = "program")]
pub mod events;
#[cfg(feature = "program")]
pub mod fs;
#[cfg(feature = "program")]
pub mod fuse;
#[cfg(feature = "program")]
pub mod gateways;
#[cfg(feature = "gossip")]
pub mod gossip;
#[cfg(feature = "program")]
pub mod history;
#[cfg(feature = "program")]
pub mod journal;
#[cfg(feature = "program")]
pub mod merge;
#[cfg(feature = "program")]
pub mod mirror;
#[cfg(feature = "program")]
pub mod node;
#[cfg(feature = "program")]
pub mod peers;
#[cfg(feature = "program")]
pub mod record;
#[cfg(feature = "program")]
pub mod replicator;
#[cfg(feature = "program")]
pub mod retention;
#[cfg(feature = "program")]
pub mod settings;
#[cfg(feature = "program")]
pub mod store;
#[cfg(feature = "program")]
pub mod transfer;
#[cfg(feature = "program")]
pub mod volume;
