//! The services of a cell with one member, for unit tests. No job of theirs runs, nothing is mounted,
//! and no port serves clients.

use std::ops::Deref;
use std::sync::Arc;

use cellfs_cell::test_kit::OnlyMember;
use cellfs_replication::ReplicatorMessage;
use tempfile::TempDir;
use tokio::sync::mpsc::Receiver;

use crate::Services;

/// The services on a temporary state directory. The member is called `only`.
pub(crate) struct TestServices {
    services: Arc<Services>,
    /// The messages for the replicator. Sending blocks once the queue is full.
    _replicator_queue: Receiver<ReplicatorMessage>,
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
        let member = OnlyMember::found();
        let (services, queue) = Services::open(member.inputs()).unwrap();
        let dir = member
            .connect(&services.cell, services.request_table())
            .await;
        Self {
            services,
            _replicator_queue: queue,
            _dir: dir,
        }
    }
}
