//! Records what each simulated node announced and heard, and when. Nodes are numbered in the order
//! of their start, and a node's name is its number. Times are milliseconds since the start.

use crate::GossipEvent;

pub(super) const UPDATE_KEY: &str = "update";
pub(super) const NEVER: u32 = u32::MAX;

/// Something that one node announced, and when each other node heard of it.
#[derive(Debug, Default)]
pub(super) struct TrackedNews {
    pub(super) author: usize,
    pub(super) at: u32,
    heard: Vec<u32>,
}

impl TrackedNews {
    pub(super) fn new(author: usize, at: u32) -> Self {
        let heard = Vec::new();
        Self { author, at, heard }
    }

    pub(super) fn heard_by(&self, node: usize) -> u32 {
        self.heard.get(node).copied().unwrap_or(NEVER)
    }

    /// Returns false if the node had heard before.
    fn hear(&mut self, node: usize, now: u32) -> bool {
        if self.heard.len() <= node {
            self.heard.resize(node + 1, NEVER);
        }
        let is_first = self.heard[node] == NEVER;
        self.heard[node] = self.heard[node].min(now);
        is_first
    }
}

/// The life of one simulated node.
#[derive(Debug)]
pub(super) struct NodeLifetime {
    pub(super) start: TrackedNews,
    /// When `start` returned.
    pub(super) ready_at: u32,
    pub(super) death: Option<TrackedNews>,
    /// The numbers of the node's updates.
    pub(super) updates: Vec<usize>,
}

impl NodeLifetime {
    pub(super) fn killed_at(&self) -> u32 {
        self.death.as_ref().map_or(NEVER, |death| death.at)
    }
}

#[derive(Debug, Default)]
pub(super) struct EvalLedger {
    pub(super) nodes: Vec<NodeLifetime>,
    pub(super) updates: Vec<TrackedNews>,
    pub(super) messages: Vec<TrackedNews>,
    /// For each message, the most links that it crossed.
    pub(super) last_hops: Vec<u32>,
    pub(super) repeated_messages: u64,
    /// Reports of a lost member that was running.
    pub(super) false_failures: u64,
}

impl EvalLedger {
    pub(super) fn record(&mut self, node: usize, event: &GossipEvent, now: u32) -> Option<()> {
        match event {
            GossipEvent::Joined(member) => {
                let life = self.nodes.get_mut(member.name.parse::<usize>().ok()?)?;
                life.start.hear(node, now);
                self.record_update(node, member.state.get(UPDATE_KEY)?, now)?;
            }
            GossipEvent::State { value, .. } => self.record_update(node, value.as_ref()?, now)?,
            GossipEvent::Lost { member } => {
                match &mut self.nodes.get_mut(member.parse::<usize>().ok()?)?.death {
                    Some(death) => drop(death.hear(node, now)),
                    None => self.false_failures += 1,
                }
            }
            GossipEvent::Message(message) => {
                let number =
                    usize::try_from(u64::from_le_bytes(*message.body.first_chunk()?)).ok()?;
                let is_first = self.messages.get_mut(number)?.hear(node, now);
                self.repeated_messages += u64::from(!is_first);
                self.last_hops[number] = self.last_hops[number].max(message.hops);
            }
            GossipEvent::Left { .. } | GossipEvent::Lagged { .. } => {}
        }
        Some(())
    }

    /// A value also stands for the earlier values that it replaced.
    fn record_update(&mut self, node: usize, value: &str, now: u32) -> Option<()> {
        let number: usize = value.parse().ok()?;
        let earlier = self.nodes[self.updates.get(number)?.author].updates.iter();
        for update in earlier.rev().filter(|update| **update <= number) {
            if !self.updates[*update].hear(node, now) {
                break;
            }
        }
        Some(())
    }
}
