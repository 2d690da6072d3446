//! Keeps copies of large files.

pub mod placement;
pub mod promises;
