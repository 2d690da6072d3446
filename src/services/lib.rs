//! The features of a node. Each folder has one feature's rules, jobs, requests and commands.
//!
//! Invariant: a service holds only the handles that it needs, so a test can build it without a node.

pub mod approval;
pub mod blocking;
pub(crate) mod checkout;
pub mod copies;
pub mod events;
pub mod files;
pub mod handover;
pub mod health;
pub mod history;
pub(crate) mod inventory;
pub(crate) mod leaders;
pub mod levels;
pub mod lifecycle;
pub mod limits;
pub mod members;
pub mod messages;
pub mod mirrors;
pub mod objects;
pub mod ordering;
pub mod replication;
pub mod retention;
pub(crate) mod roles;
pub(crate) mod settings;
#[cfg(test)]
mod test_kit;
pub mod tokens;
pub mod volume_removal;
pub mod volumes;
pub mod wiring;
