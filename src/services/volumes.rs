//! The volumes of this node.

pub mod git_setup;
