//! Hands content over when a node goes.

pub mod rules;
