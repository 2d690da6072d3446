//! The services that know the cell: its members, settings, volumes, tokens and objects.
//!
//! Invariant: no service here decides where content is stored.

pub mod approval;
pub mod blocking;
pub mod events;
pub mod inventory;
pub mod lifecycle;
pub mod limits;
pub mod members;
pub mod messages;
pub mod objects;
pub mod roles;
pub mod settings;
#[cfg(any(test, feature = "test-kit"))]
pub mod test_kit;
pub mod tokens;
mod upkeep;
pub mod volumes;
pub mod wiring;
