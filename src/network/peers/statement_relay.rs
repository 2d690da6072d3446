//! Passes new membership statements on to the links.
//!
//! A node evaluates its whole log after each arrival, so a large cell passes certificates on in batches.
//! Invariant: a statement that ends a membership never waits. Task: one job.

use std::sync::{Arc, Mutex};

use tokio::sync::Notify;
use tokio::time::sleep;

use super::core::PeerContext;
use super::statement::SignedStatement;
use crate::base::id::NodeId;
use crate::base::jobs;
use crate::base::sync::lock;

/// The statements that wait for their batch, each with the member that has sent it.
#[derive(Default)]
pub(super) struct StatementRelay {
    waiting: Mutex<Vec<(SignedStatement, Option<NodeId>)>>,
    has_waiting: Notify,
}

impl StatementRelay {
    /// Sends statements to every link but that of `from`, now or with the next batch.
    pub(super) fn pass_on(
        &self,
        core: &PeerContext,
        statements: Vec<SignedStatement>,
        from: Option<NodeId>,
    ) {
        let admits = |it: &SignedStatement| it.body().is_some_and(|it| it.certificate().is_some());
        let may_wait = core.demand.is_large() && statements.iter().all(admits);
        lock(&self.waiting).extend(statements.into_iter().map(|it| (it, from)));
        match may_wait {
            true => self.has_waiting.notify_one(),
            false => self.send_waiting(core),
        }
    }

    fn send_waiting(&self, core: &PeerContext) {
        let waiting = std::mem::take(&mut *lock(&self.waiting));
        for link in core.links() {
            let news = waiting.iter().filter(|it| it.1 != Some(link.node));
            link.send_statements(news.map(|it| it.0.clone()).collect());
        }
    }
}

/// Sends the batches, until shutdown.
pub(super) async fn send_batches(core: Arc<PeerContext>) {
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
