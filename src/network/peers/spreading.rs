//! Spreads small data to all members: gossiped state, flooded announcements and replicated sets.

pub(crate) mod announce;
pub(crate) mod flood;
pub(crate) mod gossip;
mod gossip_intake;
pub(crate) mod gossip_pace;
pub(crate) mod gossip_tasks;
pub(crate) mod large_cell;
pub(crate) mod set_sync;
