//! A node's event log: the order in which the node learned of versions and of changes of members.
//!
//! An entry about a volume names only commits. Readers compute the paths, so an event costs little
//! while nobody watches. The log is derived: the node appends the difference between its present
//! state and the [`entry::LogSummary`], so a crash delays entries and never drops a version.
//!
//! Invariant: a reader sees only durable entries, so a cursor keeps its meaning after a crash.
//! After a restore from a backup, a cursor keeps its meaning or is refused.
//! Starts no threads.

pub mod entry;
pub mod log;
pub mod members;
mod runs;
mod segment;
#[cfg(test)]
mod tests;
