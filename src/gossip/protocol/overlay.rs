//! Chooses and watches a node's neighbours.
//!
//! The neighbours are HyParView's active view (Leitão et al., 2007), and the two adjacent members
//! on the ring of keys. The member table serves as the passive view, so no shuffle is needed. The
//! ring guarantees that every member is watched, and that healed partitions grow together.
//!
//! A link of the active view that is not on the ring is *quiet*. A quiet link leaves out most
//! heartbeats, and its failure detector allows for that.
//!
//! Invariant: a link exists while at least one end claims it. Only an end that claims a link
//! suspects the other end. Pure logic.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use fastrand::Rng;
use serde::{Deserialize, Serialize};

use super::MemberTable;
use super::pace::{LinkPace, quiet_time};
use super::phi::PhiDetector;
use super::probe::RingProbe;
use crate::config::GossipConfig;

/// A node asks random members until its active view has this size.
const VIEW_MIN: usize = 4;
/// Above this size, a node disconnects a random member of its active view.
const VIEW_MAX: usize = 6;
/// A neighbour whose heartbeat is late gets a ping in each tick. A doubt needs this many
/// unanswered pings, and this many ticks of suspicion.
pub(super) const PINGS_MIN: u8 = 4;
const SUSPECTED_TICKS_MIN: u8 = 3;
/// A heartbeat is late after this many intervals beyond the mean pause.
const LATE: f64 = 0.5;
/// A node whose neighbours are all this late replaces its active view.
const ALL_LATE: f64 = 0.3;
/// The intervals between two replacements. Overload silences neighbours too, and links add load.
const REPLACEMENT_INTERVALS: u32 = 10;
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
    peer_claim: LinkClaim,
    /// Whether the neighbour's last heartbeat showed a different member table.
    pub(super) differs: bool,
    /// The checksum in that heartbeat.
    pub(super) checksum: [u8; 4],
    pub(super) pace: LinkPace,
    /// Whether the link was quiet at the last tick.
    was_quiet: bool,
    detector: PhiDetector,
    pings: u8,
    suspected_ticks: u8,
}

impl OverlayLink {
    pub(super) fn is_quiet(&self) -> bool {
        let view_only = LinkClaim {
            is_ring: false,
            view: ViewState::Active,
        };
        self.claim == view_only && self.peer_claim == view_only
    }

    /// Returns whether the neighbour's member table is worth a comparison.
    pub(super) fn differs_from(&self, checksum: [u8; 4]) -> bool {
        // A quiet neighbour does not tell again when the local table has caught up.
        self.differs && !(self.is_quiet() && self.checksum == checksum)
    }

    /// Takes a heartbeat or a pong as a sign of life.
    fn hear(&mut self, now: Duration) {
        if !self.was_quiet && !self.is_quiet() {
            self.detector.hear(now);
        }
        self.excuse(now);
    }

    fn excuse(&mut self, now: Duration) {
        self.detector.excuse(now);
        self.pings = 0;
        self.suspected_ticks = 0;
    }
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
    /// A quiet link repeats a heartbeat after this time.
    pub(super) quiet_pause: Duration,
    /// Forwards and backwards on the ring.
    probes: [RingProbe; 2],
    next_replacement: Duration,
    pub(super) links: BTreeMap<u64, OverlayLink>,
    /// Whether the set of links has changed since the router last saw it.
    pub(super) is_changed: bool,
}

impl NeighborOverlay {
    pub(super) fn new(config: &GossipConfig) -> Self {
        Self {
            interval: config.heartbeat,
            phi_threshold: config.phi_threshold,
            // The extra half lets the beacon of an idle tree come first.
            quiet_pause: quiet_time(config.heartbeat) + config.heartbeat / 2,
            probes: Default::default(),
            next_replacement: Duration::ZERO,
            links: BTreeMap::new(),
            is_changed: false,
        }
    }

    fn link(&mut self, key: u64, addr: SocketAddr, now: Duration) -> &mut OverlayLink {
        self.is_changed |= !self.links.contains_key(&key);
        self.links.entry(key).or_insert_with(|| OverlayLink {
            addr,
            claim: LinkClaim::default(),
            peer_claim: LinkClaim::default(),
            differs: false,
            checksum: [0; 4],
            pace: LinkPace::default(),
            was_quiet: false,
            detector: PhiDetector::new(self.interval, now),
            pings: 0,
            suspected_ticks: 0,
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
        let others = |from| others_after(table, from);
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
        key: u64,
        addr: SocketAddr,
        claim: LinkClaim,
        rng: &mut Rng,
        now: Duration,
    ) -> Option<SocketAddr> {
        let may_add = claim.is_claimed() && self.links.len() < LINKS_MAX;
        if !may_add && !self.links.contains_key(&key) {
            return None;
        }
        let link = self.link(key, addr, now);
        link.hear(now);
        link.peer_claim = claim;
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
        for probe in &mut self.probes {
            probe.hear_pong(key);
        }
        if let Some(link) = self.links.get_mut(&key) {
            link.hear(now);
            // A live neighbour without heartbeats may know another process under this node's name.
            link.differs = true;
        }
    }

    /// Forgets all silences, after this node itself was paused.
    pub(super) fn excuse_all(&mut self, now: Duration) {
        for link in self.links.values_mut() {
            link.excuse(now);
        }
    }

    /// Drops unclaimed and dead links, and says which members to ping or to doubt.
    pub(super) fn check(&mut self, table: &MemberTable, now: Duration) -> OverlayVerdicts {
        let mut verdicts = OverlayVerdicts::default();
        let count = self.links.len();
        self.links.retain(|key, link| {
            let is_quiet = link.is_quiet();
            if std::mem::replace(&mut link.was_quiet, is_quiet) && !is_quiet {
                link.excuse(now);
            }
            let judged_at = now.saturating_sub(self.quiet_pause * u32::from(is_quiet));
            let is_suspected = link.detector.phi(judged_at) > self.phi_threshold;
            if !link.claim.is_claimed() {
                return link.peer_claim.is_claimed() && !is_suspected;
            }
            if link.suspected_ticks >= SUSPECTED_TICKS_MIN && link.pings >= PINGS_MIN {
                verdicts.doubt.push(*key);
                return false;
            }
            link.suspected_ticks += u8::from(is_suspected);
            if is_suspected || link.detector.lateness(judged_at) > LATE {
                link.pings = link.pings.saturating_add(1);
                verdicts.ping.push(link.addr);
            }
            true
        });
        self.is_changed |= self.links.len() != count;
        self.replace_silent_view(table, now);
        let unanswered = |key| self.links.get(&key).map_or(0, |link| link.pings);
        let ring = || others_after(table, table.own_key());
        self.probes[0].check(ring(), unanswered, &mut verdicts);
        self.probes[1].check(ring().rev(), unanswered, &mut verdicts);
        verdicts
    }

    /// Makes room for new neighbours if all neighbours are silent. After a mass failure, a node
    /// without a live neighbour would otherwise get no broadcast until its first doubt.
    fn replace_silent_view(&mut self, table: &MemberTable, now: Duration) {
        let is_silent = |link: &OverlayLink| link.detector.lateness(now) > ALL_LATE;
        let has_strangers = table.undoubted_count() > self.links.len() + 1;
        let is_isolated = !self.links.is_empty() && self.links.values().all(is_silent);
        if is_isolated && has_strangers && now >= self.next_replacement {
            self.next_replacement = now + self.interval * REPLACEMENT_INTERVALS;
            let claims = self.links.values_mut().map(|link| &mut link.claim);
            for claim in claims.filter(|claim| claim.view == ViewState::Active) {
                claim.view = ViewState::Outside;
            }
        }
    }
}

/// Returns the undoubted other members in ring order, starting after the key `from`.
fn others_after(
    table: &MemberTable,
    from: u64,
) -> impl DoubleEndedIterator<Item = (u64, SocketAddr)> {
    let ring = table.ring_after(from);
    let ring = ring.filter(|(key, record)| *key != table.own_key() && !record.is_doubted);
    ring.map(|(key, record)| (key, record.identity.addr))
}
