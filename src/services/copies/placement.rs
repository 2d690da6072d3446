//! Keeps the number of copies.

pub mod rules;
