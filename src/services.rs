//! The features of a node. Each folder has one feature's rules, jobs, requests and commands.
//!
//! Invariant: a service holds only the handles that it needs, so a test can build it without a node.

pub(crate) mod approval;
pub(crate) mod blocking;
pub(crate) mod copies;
pub(crate) mod events;
pub(crate) mod files;
pub(crate) mod handover;
pub(crate) mod health;
pub(crate) mod history;
pub(crate) mod inventory;
pub(crate) mod levels;
pub(crate) mod members;
pub(crate) mod messages;
pub(crate) mod mirrors;
pub(crate) mod objects;
pub(crate) mod replication;
pub(crate) mod retention;
pub(crate) mod roles;
pub(crate) mod settings;
#[cfg(test)]
mod test_kit;
pub(crate) mod tokens;
pub mod volumes;
pub(crate) mod wiring;
