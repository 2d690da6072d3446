//! Decides which node works on a mirror, and when. Pure: the caller passes the time.
//!
//! Invariant: nodes that see the same members choose the same single worker, unless all candidates
//! fail. After any change or webhook, a round starts later and is repeated until it succeeds.

use crate::base::id::NodeId;

/// Only this many members try a mirror, so that a large cell cannot flood a failing server.
const CANDIDATES_MAX: usize = 3;
/// The pause between rounds, which doubles with each failure.
const PAUSE_MS: u64 = 1_000;
const PAUSE_MS_MAX: u64 = 300_000;
/// A mirror is pulled this often without a webhook, because webhooks get lost.
const POLL_MS: u64 = 300_000;

/// Returns the members that work on a mirror: the first candidate whose last round did not fail,
/// or else all candidates.
pub fn choose_workers(
    mirror: &str,
    mut members: Vec<NodeId>,
    is_failing: impl Fn(NodeId) -> bool,
) -> Vec<NodeId> {
    members.sort_by_cached_key(|node| *blake3::keyed_hash(&node.0, mirror.as_bytes()).as_bytes());
    members.truncate(CANDIDATES_MAX);
    match members.iter().find(|node| !is_failing(**node)) {
        Some(worker) => vec![*worker],
        None => members,
    }
}

/// What the schedule learns.
#[derive(Clone, Copy, Debug)]
pub enum MirrorInput {
    /// Whether this node is a worker now.
    Turn(bool),
    /// The volume has changed.
    Changed,
    /// Some node received a webhook.
    Hooked,
    /// The round ended, with or without success.
    Finished(bool),
}

/// What the node does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MirrorStep {
    /// Start a round. Unless `must_ask`, the round may end early if the volume has no news.
    Run {
        /// Whether the server may have news.
        must_ask: bool,
    },
    /// Wait for an input, or until the given time.
    Wait(Option<u64>),
}

/// The timers of one mirror on one node.
#[derive(Debug, Default)]
pub struct MirrorSchedule {
    pulls: bool,
    is_worker: bool,
    is_changed: bool,
    ask_at: Option<u64>,
    not_before: u64,
    failures: u32,
}

impl MirrorSchedule {
    /// Starts as a node that is no worker.
    #[must_use]
    pub fn new(pulls: bool) -> Self {
        Self {
            pulls,
            ..Self::default()
        }
    }

    /// Takes an input.
    pub fn handle(&mut self, input: MirrorInput, now_ms: u64) {
        match input {
            MirrorInput::Turn(is_worker) => {
                if is_worker && !self.is_worker {
                    // The previous worker may have left anything undone.
                    self.ask_at = Some(now_ms);
                }
                self.is_worker = is_worker;
            }
            MirrorInput::Changed => self.is_changed = true,
            MirrorInput::Hooked => {
                self.ask_at = Some(now_ms);
                // A webhook shows that the server is back, and may bring the fix.
                self.not_before = self.not_before.min(now_ms + PAUSE_MS);
            }
            MirrorInput::Finished(true) => {
                (self.failures, self.not_before) = (0, now_ms + PAUSE_MS);
            }
            MirrorInput::Finished(false) => {
                self.not_before = now_ms + (PAUSE_MS << self.failures.min(16)).min(PAUSE_MS_MAX);
                self.failures = self.failures.saturating_add(1);
                self.ask_at = Some(now_ms);
            }
        }
    }

    /// Returns the next step. After `Run`, the caller must report `Finished`.
    pub fn next_step(&mut self, now_ms: u64) -> MirrorStep {
        let due = self.is_changed.then_some(now_ms).or(self.ask_at);
        let due = due.filter(|_| self.is_worker);
        let due = due.map(|due| due.max(self.not_before));
        if due.is_none_or(|due| due > now_ms) {
            return MirrorStep::Wait(due);
        }
        let must_ask = self.ask_at.is_some_and(|at| at <= now_ms);
        if must_ask {
            self.ask_at = self.pulls.then_some(now_ms + POLL_MS);
        }
        self.is_changed = false;
        MirrorStep::Run { must_ask }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Five nodes come and go, and lose and regain their way to the server. Once a candidate
        /// can reach the server, the last change arrives, and then all nodes rest.
        #[test]
        fn one_node_delivers_the_last_change(
            steps in prop::collection::vec((0..5_usize, 0..4_u8, 0..3000_u64), 60),
            lucky in 0..3_usize,
        ) {
            let ids = [1, 2, 3, 4, 5].map(|n| NodeId([n; 32]));
            let index = |node: NodeId| usize::from(node.0[0] - 1);
            let mut nodes = ids.map(|_| MirrorSchedule::new(false));
            let (mut is_up, mut can_reach, mut is_failing) = ([true; 5], [true; 5], [false; 5]);
            let (mut version, mut mirrored, mut now, mut last_run) = (1, 0, 0, 0);
            let calm = [(0, 4, 0)].into_iter().chain([(0, 5, PAUSE_MS_MAX); 8]);
            for (target, action, pause) in steps.into_iter().chain(calm) {
                now += pause;
                match action {
                    0 => is_up[target] ^= true,
                    1 | 2 => can_reach[target] ^= true,
                    3 => {
                        version += 1;
                        nodes.iter_mut().for_each(|node| node.handle(MirrorInput::Changed, now));
                    }
                    4 => {
                        is_up = [true; 5];
                        can_reach[index(choose_workers("m", ids.to_vec(), |_| true)[lucky])] = true;
                    }
                    _ => {}
                }
                let up = ids.into_iter().filter(|node| is_up[index(*node)]).collect();
                let workers = choose_workers("m", up, |node| is_failing[index(node)]);
                prop_assert!(workers.len() < 2 || workers.iter().all(|it| is_failing[index(*it)]));
                for (at, node) in nodes.iter_mut().enumerate() {
                    node.handle(MirrorInput::Turn(workers.contains(&ids[at])), now);
                    if let MirrorStep::Run { .. } = node.next_step(now) {
                        prop_assert!(workers.contains(&ids[at]));
                        (is_failing[at], last_run) = (!can_reach[at], now);
                        mirrored = if can_reach[at] { version } else { mirrored };
                        node.handle(MirrorInput::Finished(can_reach[at]), now);
                        prop_assert!(matches!(node.next_step(now), MirrorStep::Wait(_)));
                    }
                }
            }
            prop_assert_eq!(mirrored, version);
            prop_assert!(last_run < now - PAUSE_MS_MAX);
        }
    }
}
