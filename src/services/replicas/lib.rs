//! The services that bring commits and content to other members, and that wait for their agreement.

pub mod copies;
pub mod leaders;
pub mod levels;
pub mod ordering;
pub mod receipt;
pub mod replication;
#[cfg(test)]
mod test_kit;
pub mod wiring;

use cellfs_services_cell::{
    blocking, events, inventory, members, messages, objects, roles, settings, volumes,
};
