//! The settings with which a node joins a cell and talks to its members.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use super::hello::PROTOCOL_VERSION;
use super::key::NodeKey;

/// What a node is started with.
#[derive(Debug, Clone)]
pub struct Config {
    /// The node's key.
    pub key: NodeKey,
    /// The node's state directory; `cell/` in it is ours.
    pub state_dir: PathBuf,
    /// The UDP address to listen on.
    pub listen: SocketAddr,
    /// What the node wants to be called, for display.
    pub name: String,
    /// Time between rounds of gossip while state changes.
    pub gossip_interval: Duration,
    /// Addresses to tell others; empty: those this machine knows of itself.
    pub advertise: Vec<SocketAddr>,
    /// Version of the peer protocol; [`PROTOCOL_VERSION`] but in tests.
    pub protocol: u16,
}

impl Config {
    /// A configuration with the usual values: gossip each 500 ms, own addresses.
    #[must_use]
    pub fn new(key: NodeKey, state_dir: PathBuf, listen: SocketAddr, name: &str) -> Self {
        Self {
            key,
            state_dir,
            listen,
            name: name.to_owned(),
            gossip_interval: Duration::from_millis(500),
            advertise: Vec::new(),
            protocol: PROTOCOL_VERSION,
        }
    }
}
