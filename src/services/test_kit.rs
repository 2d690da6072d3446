//! The services of a cell with one member, for unit tests. No job of theirs runs, nothing is mounted,
//! and no port serves clients.

use std::ops::Deref;
use std::sync::Arc;

use cellfs_base::config::ConfigLayer;
use cellfs_network::peers::{CellMembership, PeerNetwork};
use cellfs_network::test_kit::loopback_config;
use cellfs_volume::Volume;
use tempfile::TempDir;
use tokio::sync::mpsc::Receiver;

use crate::replication::ReplicatorMessage;
use crate::volumes::MountedFolders;
use crate::volumes::reports::MountStatus;
use crate::wiring::{ServiceInputs, Services};

struct NoFolders;

impl MountedFolders for NoFolders {
    fn list(&self) -> Vec<MountStatus> {
        Vec::new()
    }

    fn unmount_all(&self) {}
}

/// The services on a temporary state directory. The member is called `only`.
pub(crate) struct TestServices {
    services: Arc<Services>,
    /// The messages for the replicator. Sending blocks once the queue is full.
    pub(crate) replicator_queue: Option<Receiver<ReplicatorMessage>>,
    _dir: TempDir,
}

impl Deref for TestServices {
    type Target = Services;

    fn deref(&self) -> &Services {
        &self.services
    }
}

impl TestServices {
    pub(crate) async fn new() -> Self {
        Self::with_membership(false).await
    }

    pub(crate) async fn read_only() -> Self {
        Self::with_membership(true).await
    }

    /// Opens the node's volume. That blocks, which the thread of an async test may not.
    pub(crate) fn open_volume(&self) -> Arc<Volume> {
        let open = || self.volumes.open(&self.options.volume).unwrap();
        std::thread::scope(|scope| scope.spawn(open).join().unwrap())
    }

    async fn with_membership(is_read_only_member: bool) -> Self {
        let dir = TempDir::new().unwrap();
        let config = loopback_config(&dir, "only");
        let cell = CellMembership::found(&config.key, dir.path(), "only").unwrap();
        let layer = ConfigLayer {
            state: Some(dir.path().to_owned()),
            name: Some("only".to_owned()),
            ..ConfigLayer::default()
        };
        let inputs = ServiceInputs {
            options: layer.options(None).unwrap(),
            key: config.key.clone(),
            cell: cell.id(),
            is_read_only_member,
            folders: Arc::new(NoFolders),
            inherited_volumes: Default::default(),
        };
        let (services, queue) = Services::open(inputs).unwrap();
        let requests = Arc::new(services.request_table());
        let (peers, _events) = PeerNetwork::start(config, cell, requests).await.unwrap();
        services.members.connect(peers);
        Self {
            services,
            replicator_queue: Some(queue),
            _dir: dir,
        }
    }
}
