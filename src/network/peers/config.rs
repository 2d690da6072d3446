//! The settings with which a node joins a cell and talks to its members.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use cellfs_base::config::ReachOptions;
use cellfs_base::jobs::Jobs;
use cellfs_base::rate_limits::RateLimits;
use cellfs_base::thresholds::Thresholds;
use cellfs_base::timeouts;

use super::links::hello::PROTOCOL_VERSION;
use super::membership::key::NodeKey;

/// Settings for starting the peer network.
#[derive(Debug, Clone)]
pub struct PeerConfig {
    /// The node's key.
    pub key: NodeKey,
    /// The node's state directory. The module owns the `cell/` subdirectory.
    pub state_dir: PathBuf,
    /// The UDP address to listen on.
    pub listen: SocketAddr,
    /// The node's display name.
    pub name: String,
    /// Time between rounds of gossip while state changes.
    pub gossip_interval: Duration,
    /// The limits of the traffic at the start.
    pub rate_limits: RateLimits,
    /// Whether the node starts without links.
    pub is_paused: bool,
    /// Whether the node is that of a named cell, which marks its tickets and takes no pairing code.
    pub is_named_cell: bool,
    /// How long a dial of a join waits for an answer.
    pub join_dial_timeout: Duration,
    /// How members find and reach the node. The addresses must have ports.
    pub reach: ReachOptions,
    /// The peer protocol version. Differs from [`PROTOCOL_VERSION`] only in tests.
    pub protocol: u16,
    /// A cell with more members keeps few links, and gossips with partial digests.
    pub small_cell_members_max: usize,
    /// A link that a large cell has made on demand ends after this much time without use.
    pub link_idle_max: Duration,
    /// A member with a longer round trip gets no bulk connections, because each idles for a round trip
    /// per request.
    pub bulk_round_trip_max: Duration,
    /// Supervises the tasks that live as long as the network.
    pub jobs: Jobs,
}

impl PeerConfig {
    /// Creates a configuration with the defaults: gossip every 500 ms, and advertise the local
    /// addresses.
    #[must_use]
    pub fn new(key: NodeKey, state_dir: PathBuf, listen: SocketAddr, name: &str) -> Self {
        Self {
            key,
            state_dir,
            listen,
            name: name.to_owned(),
            gossip_interval: Duration::from_millis(500),
            rate_limits: RateLimits::default(),
            is_paused: false,
            is_named_cell: false,
            join_dial_timeout: timeouts::DIAL,
            reach: ReachOptions::default(),
            jobs: Jobs::default(),
            protocol: PROTOCOL_VERSION,
            small_cell_members_max: Thresholds::current().small_cell_members,
            link_idle_max: Duration::from_secs(30),
            bulk_round_trip_max: Duration::from_millis(10),
        }
    }
}
