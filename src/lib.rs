//! cellfs: a replicated folder with git as the history store.
//!
//! `docs/dev/architecture.md` describes the modules and the flow of data.

pub mod base;
pub mod chunk;
pub mod cli;
pub mod config;
pub mod consistency;
pub mod control;
pub mod copies;
pub mod driver;
pub mod events;
pub mod fs;
pub mod fuse;
pub mod gateways;
pub mod history;
pub mod journal;
pub mod merge;
pub mod mirror;
pub mod node;
pub mod peers;
pub mod record;
pub mod replicator;
pub mod retention;
pub mod settings;
pub mod store;
pub mod transfer;
pub mod volume;
