//! Keeps copies of large files and objects.
//!
//! `keep` applies this node's own rules, and `placement` the cell's number of copies, by the pure
//! `rules`. A copy goes only on the strength of `promises`. `scrub` verifies what is stored.

pub mod commands;
pub mod keep;
pub mod pass_trigger;
pub mod placement;
pub mod promises;
pub mod reports;
pub mod rules;
pub mod scan_queue;
pub mod scrub;
