//! The layout of a cell, and the owners of content under that layout.
//!
//! Each slot ranks the nodes by weighted rendezvous hashing, in integer arithmetic. The score of a
//! node does not depend on other nodes, so a node that comes or goes moves only its own copies.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;

use super::claims::{CopyClaim, KeepStance};
use super::{NodeCondition, PlacedContent, leading_word, mix};

/// How a node takes part in the layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StorageRole {
    /// Owns the content that the ranking gives it.
    Share,
    /// Owns everything.
    All,
    /// Owns the content that has one of its tags.
    Tagged,
    /// Owns only what it holds by a rule of its own, such as a pin.
    Voluntary,
}

/// One node of the layout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LayoutNode {
    /// The member.
    pub id: NodeId,
    /// See [`StorageRole`].
    pub role: StorageRole,
    /// The bytes of disk that the node's share is proportional to.
    pub weight: u64,
    /// The failure domain. A machine without a zone is a zone of its own.
    pub zone: Option<String>,
    /// Equal for nodes on one machine.
    pub machine: String,
    /// The node's tags.
    pub tags: Vec<String>,
    /// A draining node owns nothing.
    pub is_draining: bool,
}

impl LayoutNode {
    fn has_tag_of(&self, content: &PlacedContent<'_>) -> bool {
        content.tags.iter().any(|tag| self.tags.contains(tag))
    }
}

/// Positions of nodes in the layout, best first.
type SlotRanking = Arc<[usize]>;

/// The nodes of a cell. Other values refer to a node by its position here.
#[derive(Debug, Default)]
pub struct CellLayout {
    nodes: Vec<LayoutNode>,
    /// For each node, the position of the first node with the same zone and with the same machine.
    domains: Vec<[usize; 2]>,
    /// By slot and number of copies.
    rankings: Mutex<HashMap<(u16, u8), SlotRanking>>,
}

/// Returns `-log2(x / 2^32)` with 32 fractional bits, for `x` from 1 to 2^32.
fn negative_log2(x: u64) -> u64 {
    let whole = x.ilog2();
    let mut mantissa = u128::from(x) << (32 - whole);
    let mut log = u64::from(whole);
    for _ in 0..32 {
        mantissa = (mantissa * mantissa) >> 32;
        log <<= 1;
        if mantissa >> 33 > 0 {
            mantissa >>= 1;
            log |= 1;
        }
    }
    (32 << 32) - log
}

/// Returns a node's score for a slot. The lowest score ranks first.
fn score(node: &LayoutNode, slot: u16, copies: u8) -> u128 {
    let draw = mix(leading_word(&node.id.0) ^ mix(slot.into())) >> 32;
    // The usual score, -log(1 - draw) / weight, is proportional only for one copy: with more, heavy
    // nodes get too little. Shrinking the draw flattens the curve, which makes up for that.
    let draw = draw * 2 / (u64::from(copies.max(1)) + 1);
    (u128::from(negative_log2((1 << 32) - draw)) << 64) / u128::from(node.weight.max(1))
}

impl CellLayout {
    /// Creates a layout. The order of the nodes does not affect the owners.
    #[must_use]
    pub fn new(nodes: Vec<LayoutNode>) -> Self {
        let domains_of = |node: &LayoutNode| {
            let same_machine = |other: &LayoutNode| other.machine == node.machine;
            let same_zone = |other: &LayoutNode| {
                other.zone == node.zone && (node.zone.is_some() || same_machine(other))
            };
            let zone = nodes.iter().position(same_zone);
            [zone, nodes.iter().position(same_machine)].map(Option::unwrap_or_default)
        };
        Self {
            domains: nodes.iter().map(domains_of).collect(),
            nodes,
            rankings: Mutex::default(),
        }
    }

    /// Returns the nodes.
    #[must_use]
    pub fn nodes(&self) -> &[LayoutNode] {
        &self.nodes
    }

    fn ranking(&self, slot: u16, copies: u8) -> SlotRanking {
        let rank = || {
            let mut order: Vec<usize> = (0..self.nodes.len()).collect();
            order.retain(|at| self.nodes[*at].role == StorageRole::Share);
            order.sort_by_cached_key(|at| {
                let node = &self.nodes[*at];
                (score(node, slot, copies), node.id)
            });
            order.into()
        };
        let mut rankings = lock(&self.rankings);
        rankings.entry((slot, copies)).or_insert_with(rank).clone()
    }

    /// Returns the positions of the nodes that are to keep `content`. `conditions` and `claims` have
    /// one entry for each node. The result is shorter than the number of copies if nodes are lacking,
    /// and longer if more nodes keep the content by their own rules.
    #[must_use]
    pub fn owners(
        &self,
        content: &PlacedContent<'_>,
        conditions: &[NodeCondition],
        claims: &[CopyClaim],
    ) -> Vec<usize> {
        let is_usable = |at: usize| {
            let condition = conditions[at];
            let claim = claims[at];
            !(self.nodes[at].is_draining || condition.is_lost || condition.is_excluded)
                && claim.stance != KeepStance::Declines
                && (claim.is_held || !condition.is_full)
        };
        let keeps_by_rule = |at: usize| match self.nodes[at].role {
            StorageRole::All => true,
            StorageRole::Tagged if self.nodes[at].has_tag_of(content) => true,
            _ => claims[at].is_held && claims[at].stance == KeepStance::Keeps,
        };
        let mut owners: Vec<usize> = (0..self.nodes.len())
            .filter(|at| keeps_by_rule(*at) && is_usable(*at))
            .collect();
        let ranking = self.ranking(content.slot, content.copies);
        for needs_tag in [true, false] {
            // Prefer a new zone on a new machine, then a new machine, then a new zone, then any node.
            for distinct in [&[0, 1][..], &[1], &[0], &[]] {
                for &at in ranking.iter() {
                    if owners.len() >= content.copies.into() {
                        return owners;
                    }
                    if needs_tag && !self.nodes[at].has_tag_of(content) {
                        continue;
                    }
                    let collides = |owner: &usize| {
                        let ours = self.domains[at];
                        let theirs = self.domains[*owner];
                        *owner == at || distinct.iter().any(|kind| ours[*kind] == theirs[*kind])
                    };
                    if is_usable(at) && !owners.iter().any(collides) {
                        owners.push(at);
                    }
                }
            }
        }
        owners
    }
}
