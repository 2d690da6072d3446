//! Consistency levels.

pub mod counting;
