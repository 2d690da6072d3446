//! What content exists, and who has it.

pub mod handover;
pub mod kinds;
pub mod search;
#[cfg(test)]
mod tests;
