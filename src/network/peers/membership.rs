//! Which nodes belong to the cell: keys, signed statements, and the log that replicates them.

pub(crate) mod cell;
pub(crate) mod clones;
pub(crate) mod files;
pub(crate) mod key;
pub(crate) mod member_changes;
pub(crate) mod members;
pub(crate) mod membership_log;
pub(crate) mod revocation;
pub(crate) mod revocation_exchange;
pub(crate) mod role;
pub(crate) mod secret;
pub(crate) mod statement;
pub(crate) mod statement_relay;
