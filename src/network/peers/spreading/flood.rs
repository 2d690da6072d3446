//! Flooding of signed announcements, with deduplication.
//!
//! Invariants: an announcement is verified before delivery or forwarding. Per author and epoch, an
//! announcement is delivered at most once, in any arrival order within a window of [`WINDOW`]
//! sequence numbers. Older announcements are dropped. Memory is bounded by the number of members.
//! Gossip repairs losses. The module runs no tasks.

use std::collections::HashMap;

use cellfs_base::id::NodeId;
use serde::{Deserialize, Serialize};

use crate::peers::membership::key::{NodeKey, SignedBytes, take_random};
use crate::peers::wire;

/// Largest payload.
pub const ANNOUNCE_BYTES_MAX: usize = 64 << 10;
/// How far an author's announcements may arrive out of order.
const WINDOW: u64 = 1024;
const WORDS: usize = 16;
/// The number of peers to which a node of a small cell passes an announcement.
const FANOUT: usize = 5;
const DOMAIN: &[u8] = b"cellfs announcement v1\0";

/// The signed part of an announcement.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct FloodBody {
    cell: NodeId,
    author: NodeId,
    /// Generation of the author's start.
    epoch: u64,
    number: u64,
    payload: Vec<u8>,
}

/// A verified announcement.
#[derive(Debug)]
pub(crate) struct VerifiedFloodMessage {
    pub(crate) author: NodeId,
    pub(crate) payload: Vec<u8>,
}

/// Signs and encodes an announcement.
pub(crate) fn sign(
    key: &NodeKey,
    cell: NodeId,
    epoch: u64,
    number: u64,
    payload: Vec<u8>,
) -> Vec<u8> {
    let body = wire::encode(&FloodBody {
        cell,
        author: key.node(),
        epoch,
        number,
        payload,
    });
    wire::encode(&SignedBytes::sign(key, DOMAIN, body))
}

/// The sequence numbers seen in an author's current epoch.
#[derive(Debug, Default)]
struct ReplayWindow {
    epoch: u64,
    newest: u64,
    bits: [u64; WORDS],
}

impl ReplayWindow {
    /// Whether the number is new.
    fn is_new(&self, epoch: u64, number: u64) -> bool {
        if epoch != self.epoch {
            return epoch > self.epoch;
        }
        number > self.newest || (self.newest - number < WINDOW && !self.bit(number))
    }

    fn mark_seen(&mut self, epoch: u64, number: u64) {
        if epoch > self.epoch {
            self.epoch = epoch;
            self.newest = number;
            self.bits = [0; WORDS];
        }
        let first = (self.newest + 1).max(number.saturating_sub(WINDOW - 1));
        for n in first..=number {
            self.set(n, false);
        }
        self.newest = self.newest.max(number);
        self.set(number, true);
    }

    fn at(number: u64) -> (usize, u64) {
        let slot = number % WINDOW;
        (usize::try_from(slot / 64).unwrap_or(0), 1 << (slot % 64))
    }

    fn bit(&self, number: u64) -> bool {
        let (word, mask) = Self::at(number);
        self.bits.get(word).is_some_and(|w| w & mask != 0)
    }

    fn set(&mut self, number: u64, on: bool) {
        let (word, mask) = Self::at(number);
        if let Some(w) = self.bits.get_mut(word) {
            *w = if on { *w | mask } else { *w & !mask };
        }
    }
}

/// The replay window per author.
#[derive(Debug, Default)]
pub(crate) struct FloodFilter(HashMap<NodeId, ReplayWindow>);

impl FloodFilter {
    /// Accepts an announcement that is well formed, for `cell`, signed by a member and not yet
    /// seen. Marks the announcement as seen.
    pub(crate) fn accept(
        &mut self,
        bytes: &[u8],
        cell: NodeId,
        is_member: impl Fn(NodeId) -> bool,
    ) -> Option<VerifiedFloodMessage> {
        let signed: SignedBytes = wire::decode(bytes).ok()?;
        let body: FloodBody = wire::decode(&signed.body).ok()?;
        let fits = body.cell == cell && body.payload.len() <= ANNOUNCE_BYTES_MAX;
        let window = self.0.get(&body.author);
        let fresh = window.is_none_or(|w| w.is_new(body.epoch, body.number));
        // Check the signature last, because verification is expensive and duplicates are common.
        if !fits || !fresh || !is_member(body.author) || !signed.is_signed_by(body.author, DOMAIN) {
            return None;
        }

        self.mark_seen(body.author, body.epoch, body.number);
        Some(VerifiedFloodMessage {
            author: body.author,
            payload: body.payload,
        })
    }

    /// Makes [`Self::accept`] refuse an announcement from now on.
    pub(crate) fn mark_seen(&mut self, author: NodeId, epoch: u64, number: u64) {
        let window = self.0.entry(author).or_default();
        if window.is_new(epoch, number) {
            window.mark_seen(epoch, number);
        }
    }

    /// Drops the windows of former members.
    pub(crate) fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.0.retain(|node, _| is_member(*node));
    }
}

/// Chooses the recipients of an announcement: the two neighbours of position `place` on the ring of
/// ids, then the nearest peers, then random peers. `peers` holds round-trip times and is sorted by
/// id.
///
/// The ring guarantees delivery in a full mesh. A purely random choice would miss one node in
/// e^fanout.
pub(crate) fn choose_recipients<T: Clone>(peers: &[(u128, T)], place: usize) -> Vec<T> {
    let count = peers.len();
    if count <= FANOUT {
        return peers.iter().map(|(_, p)| p.clone()).collect();
    }
    let mut rest: Vec<usize> = (0..count).collect();
    let mut chosen = vec![place % count, (place + count - 1) % count];
    rest.retain(|at| !chosen.contains(at));
    rest.sort_by_key(|at| peers.get(*at).map(|(rtt, _)| *rtt));
    let mut far = rest.split_off((FANOUT - chosen.len()).div_ceil(2).min(rest.len()));
    chosen.append(&mut rest);
    let random = std::iter::from_fn(|| take_random(&mut far));
    let chosen = chosen.into_iter().chain(random).take(FANOUT);
    chosen.map(|at| peers[at].1.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn announcements_are_delivered_once_in_any_order() {
        let key = NodeKey::from_seed([1; 32]);
        let cell = key.node();
        let mut flood = FloodFilter::default();
        let bytes: Vec<_> = (0..100).map(|n| sign(&key, cell, 1, n, vec![7])).collect();
        let mut heard = 0;
        for step in [7, 3, 1] {
            for at in (0..100).step_by(step).rev() {
                heard += usize::from(flood.accept(&bytes[at], cell, |_| true).is_some());
            }
        }
        assert_eq!(heard, 100);
        // A new epoch resets the window and ends the old epoch.
        assert!(
            flood
                .accept(&sign(&key, cell, 2, 0, vec![]), cell, |_| true)
                .is_some()
        );
        assert!(
            flood
                .accept(&sign(&key, cell, 1, 500, vec![]), cell, |_| true)
                .is_none()
        );
        // Far ahead, then too far behind.
        assert!(
            flood
                .accept(&sign(&key, cell, 2, 9_000, vec![]), cell, |_| true)
                .is_some()
        );
        assert!(
            flood
                .accept(&sign(&key, cell, 2, 8_500, vec![]), cell, |_| true)
                .is_some()
        );
        assert!(
            flood
                .accept(&sign(&key, cell, 2, 1, vec![]), cell, |_| true)
                .is_none()
        );
    }

    #[test]
    fn forged_and_foreign_announcements_are_dropped() {
        let key = NodeKey::from_seed([1; 32]);
        let other = NodeKey::from_seed([2; 32]);
        let cell = key.node();
        let mut flood = FloodFilter::default();
        let good = sign(&key, cell, 1, 1, vec![1, 2, 3]);
        assert!(flood.accept(&good, other.node(), |_| true).is_none());
        assert!(flood.accept(&good, cell, |_| false).is_none());
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1;
            assert!(flood.accept(&bad, cell, |_| true).is_none(), "byte {at}");
        }
        assert!(flood.accept(&good, cell, |_| true).is_some());
    }

    #[test]
    fn the_recipients_mix_near_and_far() {
        let peers: Vec<_> = (0..50_u128).map(|n| (n, n)).collect();
        let chosen = choose_recipients(&peers, 30);
        assert_eq!(chosen.len(), 5);
        assert!(chosen.starts_with(&[30, 29, 0, 1]));
        assert!(choose_recipients(&peers, 50).starts_with(&[0, 49]));
        assert_eq!(choose_recipients(&peers[..3], 1).len(), 3);
    }

    #[test]
    fn flood_reaches_every_node_in_a_full_mesh() {
        for nodes in [2_usize, 7, 12, 32] {
            let rtt = |a: usize, b: usize| ((a * 7919 + b * 104_729) % 1000) as u128;
            let mut told = vec![false; nodes];
            let mut queue = vec![0];
            told[0] = true;
            while let Some(at) = queue.pop() {
                let others = (0..nodes).filter(|o| *o != at);
                let peers: Vec<_> = others.map(|o| (rtt(at, o), o)).collect();
                for next in choose_recipients(&peers, at) {
                    if !std::mem::replace(&mut told[next], true) {
                        queue.push(next);
                    }
                }
            }
            assert!(told.iter().all(|t| *t), "{nodes} nodes");
        }
    }
}
