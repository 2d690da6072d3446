//! Membership, per-node state and typed broadcasts for any program, without a server.
//!
//! Use this crate through `cellfs::gossip`, which has the manual. The hidden modules serve the other
//! crates of cellfs, and may change in any release.
//!
//! Log events name their targets, so that filters can use the public path `cellfs::gossip`.

mod address;
mod builder;
mod config;
mod driver;
mod error;
#[cfg(feature = "eval")]
pub mod eval;
mod event;
#[doc(hidden)]
pub mod hash;
mod joining;
pub mod limits;
mod node;
mod protocol;
#[doc(hidden)]
pub mod router;
mod seeds;
#[doc(hidden)]
pub mod state;
mod status;
#[doc(hidden)]
pub mod table;
#[cfg(test)]
mod tests;
pub mod transport;
mod typed;

pub use cellfs_derive::Broadcast;

pub use self::builder::NodeBuilder;
pub use self::config::{GossipConfig, GossipConfig as Config};
pub use self::error::{GossipError, GossipError as Error};
pub use self::event::{
    BroadcastReceipt, GossipEvent, GossipEvent as Event, GossipMember, GossipMetrics,
    MemberLiveness, ReceivedMessage,
};
pub use self::node::{EventReader, GossipNode, GossipNode as Node, OwnState, PendingBroadcast};
pub use self::seeds::SeedSource;
pub use self::status::{
    GossipHealth, GossipHealth as Health, GossipStatus, GossipStatus as Status,
};
pub use self::typed::Broadcast;
