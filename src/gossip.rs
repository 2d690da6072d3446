//! Membership, per-node state and typed broadcasts for any program, without a server.
//!
#![doc = include_str!("../docs/gossip-library.md")]

mod address;
mod builder;
mod config;
mod driver;
mod error;
#[cfg(feature = "gossip-eval")]
pub mod eval;
mod event;
pub(crate) mod hash;
mod joining;
pub mod limits;
mod node;
mod protocol;
pub(crate) mod router;
mod seeds;
pub(crate) mod state;
mod status;
pub(crate) mod table;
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
