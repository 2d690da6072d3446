//! Chooses and watches a node's neighbours.
//!
//! The neighbours are HyParView's active view (Leitão et al., 2007), and the two adjacent members
//! on the ring of keys. The member table serves as the passive view, so no shuffle is needed. The
//! ring guarantees that every member is watched, and that healed partitions grow together.
//!
//! Invariant: a link exists while at least one end claims it. Only an end that claims a link
//! suspects the other end. Pure logic.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use fastrand::Rng;
use serde::{Deserialize, Serialize};

use super::MemberTable;
use super::phi::PhiDetector;
use crate::gossip::config::GossipConfig;

/// A node asks random members until its active view has this size.
const VIEW_MIN: usize = 4;
/// Above this size, a node disconnects a random member of its active view.
const VIEW_MAX: usize = 6;
/// Unanswered pings, one in each tick, after which a suspected neighbour is doubted.
const PINGS_MAX: u8 = 4;
/// Links that other nodes can make this node keep.
const LINKS_MAX: usize = 256;

/// Whether a link belongs to the active view.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
enum ViewState {
    #[default]
    Outside,
    /// HyParView's NEIGHBOR request with high priority, repeated until the answer arrives.
    Requested,
    Active,
}

/// Why one end wants a link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LinkClaim {
    is_ring: bool,
    view: ViewState,
}

impl LinkClaim {
    fn is_claimed(self) -> bool {
        self != Self::default()
    }
}

#[derive(Debug)]
pub(super) struct OverlayLink {
    pub(super) addr: SocketAddr,
    pub(super) claim: LinkClaim,
    is_claimed_by_peer: bool,
    /// Whether the neighbour's last heartbeat showed a different member table.
    pub(super) differs: bool,
    detector: PhiDetector,
    pings: u8,
}

/// What the failure detectors ask for.
#[derive(Debug, Default)]
pub(super) struct OverlayVerdicts {
    pub(super) ping: Vec<SocketAddr>,
    pub(super) doubt: Vec<u64>,
}

#[derive(Debug)]
pub(super) struct NeighborOverlay {
    interval: Duration,
    phi_threshold: f64,
    pub(super) links: BTreeMap<u64, OverlayLink>,
    /// Whether the set of links has changed since the router last saw it.
    pub(super) is_changed: bool,
}

impl NeighborOverlay {
    pub(super) fn new(config: &GossipConfig) -> Self {
        Self {
            interval: config.heartbeat,
            phi_threshold: config.phi_threshold,
            links: BTreeMap::new(),
            is_changed: false,
        }
    }

    fn link(&mut self, key: u64, addr: SocketAddr, now: Duration) -> &mut OverlayLink {
        self.is_changed |= !self.links.contains_key(&key);
        self.links.entry(key).or_insert_with(|| OverlayLink {
            addr,
            claim: LinkClaim::default(),
            is_claimed_by_peer: false,
            differs: false,
            detector: PhiDetector::new(self.interval, now),
            pings: 0,
        })
    }

    pub(super) fn remove(&mut self, key: u64) {
        self.is_changed |= self.links.remove(&key).is_some();
    }

    fn view(&self) -> Vec<u64> {
        let is_in = |(_, link): &(_, &OverlayLink)| link.claim.view != ViewState::Outside;
        self.links.iter().filter(is_in).map(|(k, _)| *k).collect()
    }

    /// Claims the ring neighbours, and fills the active view.
    pub(super) fn refresh(&mut self, table: &MemberTable, rng: &mut Rng, now: Duration) {
        let own = table.own_key();
        let others = |from| {
            let ring = table.ring_after(from);
            let ring = ring.filter(move |(key, record)| *key != own && !record.is_doubted);
            ring.map(|(key, record)| (key, record.identity.addr))
        };
        for link in self.links.values_mut() {
            link.claim.is_ring = false;
        }
        let adjacent = [others(own).next(), others(own).next_back()];
        for (key, addr) in adjacent.into_iter().flatten() {
            self.link(key, addr, now).claim.is_ring = true;
        }
        for _ in self.view().len()..VIEW_MIN {
            let unlinked = others(rng.u64(..)).find(|(key, _)| !self.links.contains_key(key));
            if let Some((key, addr)) = unlinked {
                self.link(key, addr, now).claim.view = ViewState::Requested;
            }
        }
    }

    /// Handles a heartbeat. Returns the address of a node that must leave this node's active view.
    pub(super) fn hear(
        &mut self,
        (key, addr): (u64, SocketAddr),
        claim: LinkClaim,
        rng: &mut Rng,
        now: Duration,
    ) -> Option<SocketAddr> {
        let may_add = claim.is_claimed() && self.links.len() < LINKS_MAX;
        if !may_add && !self.links.contains_key(&key) {
            return None;
        }
        let link = self.link(key, addr, now);
        link.detector.hear(now);
        (link.pings, link.is_claimed_by_peer) = (0, claim.is_claimed());
        match (claim.view, link.claim.view) {
            (ViewState::Outside, _) => return None,
            (ViewState::Active, ViewState::Outside) => return Some(addr),
            _ => link.claim.view = ViewState::Active,
        }
        let mut view = self.view();
        view.retain(|other| *other != key);
        if view.len() < VIEW_MAX {
            return None;
        }
        let evicted = self.links.get_mut(&rng.choice(view)?)?;
        evicted.claim.view = ViewState::Outside;
        Some(evicted.addr)
    }

    /// Handles HyParView's DISCONNECT.
    pub(super) fn hear_disconnect(&mut self, key: u64) {
        if let Some(link) = self.links.get_mut(&key) {
            link.claim.view = ViewState::Outside;
        }
    }

    pub(super) fn hear_pong(&mut self, key: u64, now: Duration) {
        if let Some(link) = self.links.get_mut(&key) {
            link.detector.hear(now);
            // A live neighbour without heartbeats may know another process under this node's name.
            (link.pings, link.differs) = (0, true);
        }
    }

    /// Forgets all silences, after this node itself was paused.
    pub(super) fn excuse_all(&mut self, now: Duration) {
        for link in self.links.values_mut() {
            link.detector.excuse(now);
            link.pings = 0;
        }
    }

    /// Drops unclaimed and dead links, and says which neighbours to ping or to doubt.
    pub(super) fn check(&mut self, now: Duration) -> OverlayVerdicts {
        let (mut verdicts, count) = (OverlayVerdicts::default(), self.links.len());
        self.links.retain(|key, link| {
            let is_suspected = link.detector.phi(now) > self.phi_threshold;
            if !link.claim.is_claimed() {
                return link.is_claimed_by_peer && !is_suspected;
            }
            if is_suspected && link.pings == PINGS_MAX {
                verdicts.doubt.push(*key);
                return false;
            }
            if is_suspected {
                link.pings += 1;
                verdicts.ping.push(link.addr);
            }
            true
        });
        self.is_changed |= self.links.len() != count;
        verdicts
    }
}
