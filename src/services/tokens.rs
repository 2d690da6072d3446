//! Access tokens.

pub mod named;
