//! The stored history of a volume: its commits, the view that they add up to, and the paths in that view.

pub(crate) mod ancestry;
mod attribute_files;
pub mod chain;
pub mod changes;
pub mod counters;
pub mod deletion_guard;
pub mod derive;
pub(crate) mod lease_scope;
pub mod path_levels;
pub mod paths;
pub mod store;
pub(crate) mod threshold;
mod unsettled;
pub mod view;
pub(crate) mod warnings;
pub(crate) mod writer;

/// Begins the message of an undo. Such a commit has a content commit even if git sees no change, because only the message
/// tells it from the writes around it.
pub const UNDO_SUBJECT: &str = "undo ";
