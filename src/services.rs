//! The features of a node. Each folder has one feature's rules, jobs, requests and commands.
//!
//! Invariant: a service holds only the handles that it needs, so a test can build it without a node.

pub mod copies;
pub mod events;
pub mod inventory;
pub mod levels;
pub mod mirrors;
pub mod retention;
pub mod settings;
pub mod tokens;
pub mod volumes;
