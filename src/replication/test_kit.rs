//! The services of this crate in a cell with one member, for unit tests. No job of theirs runs.

use std::sync::Arc;

use cellfs_cell::test_kit::TestCellServices;
use cellfs_content::promises::book::PromiseBook;
use cellfs_content::wiring::ContentServices;
use tokio::sync::mpsc;

use crate::wiring::ReplicaServices;
use crate::{QUEUE_CAPACITY, ReplicatorMessage};

pub(crate) struct TestReplicaServices {
    pub(crate) replicas: ReplicaServices,
    /// The messages for the replicator. Sending blocks once the queue is full.
    pub(crate) replicator_queue: Option<mpsc::Receiver<ReplicatorMessage>>,
    pub(crate) cell: TestCellServices,
}

impl TestReplicaServices {
    pub(crate) async fn new() -> Self {
        let cell = TestCellServices::new().await;
        let promise_book = PromiseBook::open(PromiseBook::path_in(&cell.options.state)).unwrap();
        let content = ContentServices::new(&cell, Arc::new(promise_book));
        let (queue, messages) = mpsc::channel(QUEUE_CAPACITY);
        Self {
            replicas: ReplicaServices::new(&cell, &content, queue),
            replicator_queue: Some(messages),
            cell,
        }
    }
}
