//! The cell's settings.

pub mod map;
