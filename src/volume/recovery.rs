//! Opens what an earlier process has left: after a stop, a crash or a restart, or on a full disk.

pub mod backup_copy;
pub(crate) mod disk_full;
pub mod lost_objects;
mod lost_overlays;
pub mod offline;
mod packed_overlays;
pub mod recover;
pub mod restart;
pub(crate) mod startup;
pub mod surviving_writers;
