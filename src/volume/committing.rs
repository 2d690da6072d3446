//! Turns the writes of mounts and clients into commits, on the worker thread of the volume.

pub(crate) mod apply_changes;
pub mod capture;
pub(crate) mod clients;
pub(crate) mod commit;
pub(crate) mod compare;
pub(crate) mod correction;
pub(crate) mod damaged_edits;
pub mod databases;
pub(crate) mod demand;
mod flush_schedule;
pub(crate) mod groups;
pub mod holds;
pub mod journal_trim;
pub(crate) mod level_wait;
pub(crate) mod mode;
pub(crate) mod passthrough;
pub(crate) mod plan;
pub(crate) mod prehash;
mod repositories;
pub(crate) mod room;
mod round;
pub mod rule_switch;
mod scope;
pub(crate) mod separation;
pub(crate) mod settle;
pub(crate) mod show;
pub(crate) mod worker;
