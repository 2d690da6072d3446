//! x

pub mod git;
pub mod groups;
pub mod idle;
pub mod sqlite;
pub mod stores;
