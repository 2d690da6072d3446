//! Passes new membership statements on to the links.
//!
//! A node evaluates its whole log after each arrival, so a large cell passes certificates on in batches.
//! Invariant: a statement that ends a membership never waits. Task: one job.

use std::sync::{Arc, Mutex};

use cellfs_base::id::NodeId;
use cellfs_base::jobs;
use cellfs_base::sync::lock;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::statement::SignedStatement;
use crate::peers::core::PeerContext;

/// The statements that wait for their batch, each with the member that has sent it.
#[derive(Default)]
pub(crate) struct StatementRelay {
    waiting: Mutex<Vec<(SignedStatement, Option<NodeId>)>>,
    has_waiting: Notify,
}

impl StatementRelay {
    /// Sends statements to every link but that of `from`, now or with the next batch.
    pub(crate) fn pass_on(
        &self,
        core: &PeerContext,
        statements: Vec<SignedStatement>,
        from: Option<NodeId>,
    ) {
        let admits = |statement: &SignedStatement| {
            statement
                .body()
                .is_some_and(|body| body.certificate().is_some())
        };
        let may_wait = core.demand.is_large() && statements.iter().all(admits);
        lock(&self.waiting).extend(statements.into_iter().map(|statement| (statement, from)));
        if may_wait {
            self.has_waiting.notify_one();
        } else {
            self.send_waiting(core);
        }
    }

    fn send_waiting(&self, core: &PeerContext) {
        let waiting = std::mem::take(&mut *lock(&self.waiting));
        for link in core.links() {
            let news = waiting
                .iter()
                .filter(|(_, source)| *source != Some(link.node));
            link.send_statements(news.map(|(statement, _)| statement.clone()).collect());
        }
    }
}

/// Sends the batches, until shutdown.
pub(crate) async fn send_batches(core: Arc<PeerContext>) {
    let relay = &core.relay;
    while core
        .until_stopped(relay.has_waiting.notified())
        .await
        .is_some()
    {
        relay.send_waiting(&core);
        jobs::note_run();
        // A single new member is thus known at once, and only a crowd waits.
        core.until_stopped(sleep(2 * core.demand.gathering_time()))
            .await;
    }
}
