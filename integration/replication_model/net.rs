//! The simulated network: connections, gossip, partitions, one-way cuts, and lost, duplicated or
//! reordered announcements.

use std::sync::Arc;

use cellfs_base::id::NodeId;
use cellfs_network::peers::STATE_VALUE_BYTES_MAX;
use cellfs_network::replicator::HeadAnnouncement;
use cellfs_network::replicator::machine::ReplicationEvent;

use super::node::SimGossipState;
use super::world::{SimEvent, SimMessage, SimWorld};

impl SimWorld {
    pub(super) fn reaches(&self, from: usize, to: usize) -> bool {
        self.group[from] == self.group[to] && !self.cuts.contains(&(from, to))
    }

    pub(super) fn is_connected(&self, a: usize, b: usize) -> bool {
        self.up.contains_key(&(a.min(b), a.max(b)))
    }

    pub(super) fn send(&mut self, from: usize, to: usize, message: SimMessage) {
        let mean = self.plan.latency;
        let mut pause = 1 + self.rng.below(2 * mean);
        if self.rng.permille(20) {
            pause += self.rng.below(20 * mean);
        }
        let start = self.nodes[to].starts;
        let deliver = SimEvent::Deliver {
            from,
            to,
            start,
            message,
        };
        self.after(pause, deliver);
    }

    /// Sends an announcement to the connected members, subject to loss and duplication.
    pub(super) fn flood(&mut self, m: usize, head: &HeadAnnouncement, pack: Option<Arc<Vec<u8>>>) {
        if self.rng.permille(self.plan.announcement_loss) {
            return;
        }
        let from = self.nodes[m].id();
        for to in 0..self.nodes.len() {
            if to == m || !self.is_connected(m, to) || self.rng.permille(self.plan.loss) {
                continue;
            }
            let message = SimMessage::Announce {
                from,
                head: head.clone(),
                pack: pack.clone(),
            };
            if self.rng.permille(self.plan.doubled) {
                self.send(m, to, message.clone());
            }
            self.send(m, to, message);
        }
    }

    /// Sets a node's gossiped heads, truncated to the size limit.
    pub(super) fn set_state(&mut self, m: usize, mut heads: Vec<HeadAnnouncement>) {
        self.nodes[m].disk.store_announcements(&heads);
        let size = |h: &Vec<HeadAnnouncement>| {
            let bytes = postcard::to_vec(h).map_or(usize::MAX, |b| b.len() + 1);
            bytes.div_ceil(3).saturating_mul(4)
        };
        while size(&heads) > STATE_VALUE_BYTES_MAX {
            heads.pop();
        }
        let n = &mut self.nodes[m];
        let id = n.id();
        let start = n.starts;
        let Some(run) = &mut n.run else { return };
        let before = run.states.get(&id).map_or(0, |s| s.version.1);
        let state = SimGossipState {
            version: (start, before + 1),
            heads: Arc::new(heads),
        };
        run.states.insert(id, state);
    }

    pub(super) fn gossip(&mut self, m: usize, start: u64) {
        self.after(self.plan.gossip_every, SimEvent::Gossip(m, start));
        let Some(run) = &self.nodes[m].run else {
            return;
        };
        let states: Vec<(NodeId, SimGossipState)> =
            run.states.iter().map(|(n, s)| (*n, s.clone())).collect();
        let states = Arc::new(states);
        let count = self.nodes.len();
        for _ in 0..2 {
            let to = self.rng.below(count);
            // Gossip is a two-way exchange.
            if to != m && self.is_connected(m, to) && !self.rng.permille(self.plan.loss) {
                self.send(m, to, SimMessage::States(states.clone()));
                if let Some(run) = &self.nodes[to].run {
                    let theirs = run.states.iter().map(|(n, s)| (*n, s.clone()));
                    let theirs = SimMessage::States(Arc::new(theirs.collect()));
                    self.send(to, m, theirs);
                }
            }
        }
    }

    pub(super) fn learn(
        &mut self,
        m: usize,
        states: &[(NodeId, SimGossipState)],
    ) -> Result<(), String> {
        let me = self.nodes[m].id();
        let mut news = Vec::new();
        if let Some(run) = &mut self.nodes[m].run {
            for (node, s) in states.iter().filter(|(n, _)| *n != me) {
                let known = run.states.get(node).map(|k| k.version);
                if known.is_none_or(|k| k < s.version) {
                    run.states.insert(*node, s.clone());
                    news.push((*node, s.heads.clone()));
                }
            }
        }
        for (from, heads) in news {
            let heads = heads.as_ref().clone();
            self.dispatch(m, ReplicationEvent::Gossiped { from, heads })?;
        }
        Ok(())
    }

    pub(super) fn sweep(&mut self, m: usize) -> Result<(), String> {
        let me = self.nodes[m].id();
        let Some(run) = &self.nodes[m].run else {
            return Ok(());
        };
        let all = run.states.iter().filter(|(n, _)| **n != me);
        let all: Vec<(NodeId, Arc<Vec<HeadAnnouncement>>)> =
            all.map(|(n, s)| (*n, s.heads.clone())).collect();
        for (from, heads) in all {
            let heads = heads.as_ref().clone();
            self.dispatch(m, ReplicationEvent::Gossiped { from, heads })?;
        }
        Ok(())
    }

    pub(super) fn update_connection_later(&mut self, a: usize, b: usize) {
        let pause = self.rng.between(20, 4_000);
        self.after(pause, SimEvent::UpdateConnection(a.min(b), a.max(b)));
    }

    /// Opens or closes a connection to match reachability, and notifies the endpoints.
    pub(super) fn update_connection(&mut self, a: usize, b: usize) -> Result<(), String> {
        let id_a = self.nodes[a].id();
        let id_b = self.nodes[b].id();
        if id_a == id_b {
            return Ok(());
        }
        let both = self.nodes[a].is_up() && self.nodes[b].is_up();
        let should = both && self.reaches(a, b) && self.reaches(b, a);
        let starts = (self.nodes[a].starts, self.nodes[b].starts);
        let is = self.up.get(&(a, b)).copied();
        if is == Some(starts) && should {
            return Ok(());
        }
        if is.is_some() {
            self.up.remove(&(a, b));
            // A clone with the same node id may still be connected.
            for (m, other) in [(a, id_b), (b, id_a)] {
                let same = self.ids.get(&other).cloned().unwrap_or_default();
                if !same.iter().any(|p| self.is_connected(m, *p)) {
                    self.dispatch(m, ReplicationEvent::Down(other))?;
                }
            }
        }
        if should {
            self.up.insert((a, b), starts);
            for (m, other) in [(a, id_b), (b, id_a)] {
                if !self.nodes[m].membership.gone.contains(&other) {
                    self.dispatch(m, ReplicationEvent::Up(other))?;
                }
            }
        }
        Ok(())
    }

    pub(super) fn update_connections(&mut self, m: usize, soon: bool) {
        for other in 0..self.nodes.len() {
            if other == m {
                continue;
            }
            if soon {
                let pause = self.rng.between(5, 300);
                self.after(
                    pause,
                    SimEvent::UpdateConnection(m.min(other), m.max(other)),
                );
            } else {
                self.update_connection_later(m, other);
            }
        }
    }

    pub(super) fn partition(&mut self, on: bool) {
        let old = self.group.clone();
        for g in &mut self.group {
            *g = u8::from(on && self.rng.permille(500));
        }
        for a in 0..old.len() {
            for b in 0..a {
                if (old[a] == old[b]) != (self.group[a] == self.group[b]) {
                    self.update_connection_later(a, b);
                }
            }
        }
        let next = if on {
            self.rng.between(500, 8_000)
        } else {
            self.rng.below(2 * self.plan.partition_every)
        };
        self.after(next, SimEvent::Partition(!on));
    }

    /// Temporarily drops traffic in one direction between two machines.
    pub(super) fn cut(&mut self) {
        let next = self.rng.below(2 * self.plan.cut_every);
        self.after(next, SimEvent::Cut);
        let count = self.nodes.len();
        let a = self.rng.below(count);
        let b = self.rng.below(count);
        if a != b {
            self.cuts.insert((a, b));
            self.update_connection_later(a, b);
            let pause = self.rng.between(300, 6_000);
            self.after(pause, SimEvent::Mend(a, b));
        }
    }
}
