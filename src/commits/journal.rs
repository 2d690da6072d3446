//! The write-ahead log for local changes that are not committed yet.
//!
//! Invariants: an entry is appended before the kernel gets a reply, and is durable before an
//! `fsync` returns. Recovery yields a prefix of the appended entries, never a damaged entry. A
//! failed write or fsync poisons the log and stops further appends, because the kernel may have
//! dropped the unwritten pages. Damaged segments are moved to `journal/damaged`, never deleted.
//!
//! Threads: any. A mutex serializes appends, and concurrent syncs share a system call.
//!
//! On disk: segments named `journal/<first number, 16 hex digits>.log`. A segment is `"cellfsJ1"`
//! followed by frames `length u32 le | crc32 u32 le | postcard entry`. An entry's number is the
//! segment's first number plus the entry's index.

pub mod entry;
mod log;
mod segment;
#[cfg(test)]
mod tests;

pub use entry::{HeadRecord, JournalEntry, JournalPatch, ProposalRecord, ProposalTerms};
pub use log::{Journal, JournalError, RecoveredJournal};
