//! Runs a replicated set over the links: gossips its digest, and makes the offers that are due.
//!
//! The membership log is such a set. Its offers travel on the control stream, where `core` answers
//! them. Tasks: one for each set.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::id::NodeId;
use cellfs_base::jobs;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::sleep_until;

use super::gossip::KEY_LOG;
use crate::peers::core::PeerContext;
use crate::replicated_set::schedule::OfferSchedule;
use crate::replicated_set::{OfferOutcome, OfferPace, ReplicatedSet, SetReplica};

/// Keeps the members' copies of a set in step with this node's, until shutdown.
pub(crate) async fn replicate<R: SetReplica>(core: &PeerContext, replica: &R) {
    let mut schedule = OfferSchedule::new(R::PACE, Instant::now());
    let mut changes = core.changes.subscribe();
    let mut offers = FuturesUnordered::new();
    loop {
        let digest = replica.digest();
        core.gossip.set_own(R::GOSSIP_KEY, Some(digest.clone()));
        let peers: BTreeMap<_, _> = core
            .links()
            .iter()
            .map(|link| (link.serial, link.node))
            .collect();
        let gossiped = peers
            .iter()
            .map(|(link, peer)| (*link, core.gossip.value(*peer, R::GOSSIP_KEY)))
            .collect();
        let now = Instant::now();
        for link in schedule.start_due(digest, replica.offers_to_new_links(), &gossiped, now) {
            let peer = peers[&link];
            offers.push(async move { (link, replica.offer(peer).await) });
        }
        jobs::note_run();
        tokio::select! {
            () = core.stopped() => return,
            _ = changes.changed() => {}
            () = replica.changed() => {}
            () = sleep_until(schedule.next_look(now).into()) => {}
            Some((link, outcome)) = offers.next() => schedule.finish(link, outcome, Instant::now()),
        }
    }
}

/// Repairs the membership log. A new statement spreads by itself, but a full queue can lose it.
pub(crate) async fn replicate_log(core: Arc<PeerContext>) {
    replicate(&core, &LogReplica(&core)).await;
}

struct LogReplica<'a>(&'a PeerContext);

impl SetReplica for LogReplica<'_> {
    const GOSSIP_KEY: &'static str = KEY_LOG;
    const PACE: OfferPace = OfferPace {
        settle: Duration::from_secs(2),
        retry: Duration::from_secs(10),
        // A `Forget` protects only the members that know it.
        fan_out: usize::MAX,
    };

    fn digest(&self) -> String {
        self.0.with_log(ReplicatedSet::gossiped_digest)
    }

    fn offers_to_new_links(&self) -> bool {
        // The handshake carries a fresh digest, and starts an offer if that differs.
        false
    }

    async fn offer(&self, peer: NodeId) -> OfferOutcome {
        if let Some(link) = self.0.link(peer) {
            self.0.exchange_statements(&link);
        }
        OfferOutcome::Sent
    }
}
