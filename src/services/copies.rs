//! Keeps copies of large files and objects.
//!
//! `keep` applies this node's own rules, and `placement` the cell's number of copies, by the pure
//! `rules`. A copy goes only on the strength of `promises`. `scrub` verifies what is stored.

pub mod commands;
pub mod keep;
pub(crate) mod pass_trigger;
pub mod placement;
pub mod promises;
pub mod reports;
pub mod rules;
pub(crate) mod scan_queue;
pub(crate) mod scrub;
