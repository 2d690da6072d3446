//! The features of a node. Each folder has one feature's rules, jobs, requests and commands.
//! The lower services are in the crates `cell` and `replicas`, and other layers reach them through this crate.
//!
//! Invariant: a service holds only the handles that it needs, so a test can build it without a node.

pub mod adoption;
pub mod backups;
pub(crate) mod checkout;
pub mod conversion;
pub mod files;
pub mod handover;
pub mod health;
pub mod history;
pub mod link_targets;
pub mod mirrors;
pub mod retention;
pub mod space;
#[cfg(test)]
mod state_tests;
#[cfg(test)]
mod test_kit;
pub mod uploads;
pub mod volume_removal;
pub mod wiring;

pub use cellfs_services_cell::{
    approval, blocking, events, lifecycle, limits, members, messages, objects, tokens, volumes,
};
use cellfs_services_cell::{inventory, roles, settings};
use cellfs_services_replicas::leaders;
pub use cellfs_services_replicas::{copies, levels, ordering, replication};
