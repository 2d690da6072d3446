//! Runs a replicated set over the links: gossips its digest, and makes the offers that are due.
//!
//! The membership log is such a set. Its offers travel on the control stream, where `core` answers
//! them. Tasks: one for each set.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::sleep_until;

use super::core::PeerContext;
use super::gossip::KEY_LOG;
use crate::base::id::NodeId;
use crate::base::jobs;
use crate::network::replicated_set::schedule::OfferSchedule;
use crate::network::replicated_set::{OfferOutcome, OfferPace, ReplicatedSet, SetReplica};

/// Keeps the members' copies of a set in step with this node's, until shutdown.
pub(super) async fn replicate<R: SetReplica>(core: &PeerContext, replica: &R) {
    let mut schedule = OfferSchedule::new(R::PACE, Instant::now());
    let (mut changes, mut offers) = (core.changes.subscribe(), FuturesUnordered::new());
    loop {
        let digest = replica.digest();
        core.gossip.set_own(R::GOSSIP_KEY, Some(digest.clone()));
        let peers: BTreeMap<_, _> = core.links().iter().map(|it| (it.serial, it.node)).collect();
        let gossiped = (peers.iter())
            .map(|(link, peer)| (*link, core.gossip.value(*peer, R::GOSSIP_KEY)))
            .collect();
        let now = Instant::now();
        for link in schedule.start_due((digest, replica.offers_to_new_links()), &gossiped, now) {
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
pub(super) async fn replicate_log(core: Arc<PeerContext>) {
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
            self.0.list_statements(&link, true);
        }
        OfferOutcome::Sent
    }
}
