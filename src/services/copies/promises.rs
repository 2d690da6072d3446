//! Promises between nodes to retain large files.

pub mod machine;
pub mod wire;
