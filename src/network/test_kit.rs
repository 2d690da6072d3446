//! Members of a cell for unit tests: real peers over loopback, without a node.

#![expect(clippy::unwrap_used, reason = "only tests call these helpers")]

use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::id::NodeId;
use tempfile::TempDir;

use crate::peers::{CellMembership, NodeKey, PeerConfig, PeerNetwork, PeerRequestHandler};

/// Returns the settings of a member that listens on loopback and gossips quickly.
pub fn loopback_config(dir: &TempDir, name: &str) -> PeerConfig {
    let key = NodeKey::load_or_create(&dir.path().join("node.key")).unwrap();
    let listen = "127.0.0.1:0".parse().unwrap();
    let mut config = PeerConfig::new(key, dir.path().to_path_buf(), listen, name);
    config.gossip_interval = Duration::from_millis(100);
    // On a busy machine, even loopback has a long round trip.
    config.bulk_round_trip_max = Duration::MAX;
    config.reach.uses_mdns = false;
    config
}

/// Waits until a condition holds.
pub async fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed().as_secs() < 90, "timed out: {what}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// A running member.
#[derive(Debug)]
pub struct TestMember {
    /// The member's network.
    pub peers: Arc<PeerNetwork>,
    _dir: TempDir,
}

impl TestMember {
    /// Founds a cell.
    pub async fn found(handler: impl PeerRequestHandler) -> Self {
        let dir = TempDir::new().unwrap();
        let config = loopback_config(&dir, "founder");
        let cell = CellMembership::found(&config.key, dir.path(), "founder").unwrap();
        Self::start(dir, config, cell, handler).await
    }

    /// Adds a member to the cell, and waits for the link between the two.
    pub async fn admit(&self, handler: impl PeerRequestHandler) -> Self {
        Self::join(&self.peers, handler).await
    }

    /// Like [`Self::admit`], for the cell of any network.
    pub async fn join(host: &PeerNetwork, handler: impl PeerRequestHandler) -> Self {
        let dir = TempDir::new().unwrap();
        let config = loopback_config(&dir, "joiner");
        let ticket = host.invite(1, Duration::from_secs(3600)).await;
        let ticket = ticket.unwrap().to_string();
        let cell = CellMembership::join_with_ticket(&config, &ticket).await;
        let joiner = Self::start(dir, config, cell.unwrap(), handler).await;
        // A third member can pass the state on before the link is up.
        let knows =
            |a: &PeerNetwork, b: &PeerNetwork| a.has_state(b.node()) && a.is_connected(b.node());
        wait_until("a link", || {
            knows(host, &joiner.peers) && knows(&joiner.peers, host)
        })
        .await;
        joiner
    }

    async fn start(
        dir: TempDir,
        config: PeerConfig,
        cell: CellMembership,
        handler: impl PeerRequestHandler,
    ) -> Self {
        let started = PeerNetwork::start(config, cell, Arc::new(handler)).await;
        let (peers, _events) = started.unwrap();
        Self { peers, _dir: dir }
    }

    /// Returns the member's node id.
    pub fn id(&self) -> NodeId {
        self.peers.node()
    }
}
