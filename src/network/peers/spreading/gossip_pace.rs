//! Decides how often a node gossips, and which members without a link count as alive.
//!
//! A change starts a burst of fast rounds on every node that learns of the change. Between bursts,
//! rounds only repair losses. The cost of a round grows with the cell, so the pause grows too.
//! In a small cell whose members are all linked, one round with each carries a change to all.
//! The logic is pure: the caller passes the time.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use cellfs_base::id::NodeId;

/// Number of peers receiving a local state change immediately.
pub(crate) const PUSH_PEERS: usize = 3;
/// A burst reaches 12 random peers from each node, so it misses one node in e^12.
const BURST_ROUNDS: u32 = 4;
/// The longest pause between rounds, in gossip intervals.
const IDLE_INTERVALS_MAX: usize = 60;
/// The pause in a small, fully linked cell. chitchat forgets a node after about seven minutes without
/// a heartbeat.
const QUIET_INTERVALS: usize = 240;
/// A heartbeat stays recent for this many gossip intervals, plus one for each member.
const RECENT_INTERVALS: usize = 12;

/// The schedule of gossip rounds.
#[derive(Debug)]
pub(crate) struct GossipPace {
    interval: Duration,
    next_round: Instant,
    burst_left: u32,
    /// Whether the node has a link to every member, and pushes each change to all of them.
    is_fully_linked: bool,
}

impl GossipPace {
    /// Starts with a burst; `interval` is the pause between the rounds of a burst.
    pub(crate) fn new(interval: Duration, now: Instant) -> Self {
        Self {
            interval,
            next_round: now + interval,
            burst_left: BURST_ROUNDS,
            is_fully_linked: false,
        }
    }

    /// When the next round is due.
    pub(crate) fn next_round(&self) -> Instant {
        self.next_round
    }

    /// Starts or extends a burst. A stream of changes never postpones a round.
    pub(crate) fn note_change(&mut self, now: Instant) {
        self.burst_left = BURST_ROUNDS;
        self.next_round = self.next_round.min(now + self.interval);
    }

    /// Takes the numbers of links and of other members.
    pub(crate) fn note_links(&mut self, links: usize, others: usize, now: Instant) {
        let is_fully_linked = links == others && links <= PUSH_PEERS;
        if std::mem::replace(&mut self.is_fully_linked, is_fully_linked) != is_fully_linked {
            self.note_change(now);
        }
    }

    /// Like [`Self::note_change`], for a change that its author pushes to its peers. A member that
    /// lacks a link to the author is not fully linked, and goes on asking.
    pub(crate) fn note_pushed_change(&mut self, now: Instant) {
        if !self.is_fully_linked {
            self.note_change(now);
        }
    }

    /// Schedules the next round and returns the number of peers for the current round.
    pub(crate) fn take_round(&mut self, now: Instant, links: usize, alive: usize) -> usize {
        let peers = if self.burst_left > 0 { PUSH_PEERS } else { 1 };
        self.burst_left = self.burst_left.saturating_sub(1);
        // Only heartbeats show that a member without a link is still alive.
        let intervals = if self.burst_left > 0 || alive > links {
            1
        } else if links == 0 {
            IDLE_INTERVALS_MAX
        } else if self.is_fully_linked {
            QUIET_INTERVALS
        } else {
            (2 * links + 2).min(IDLE_INTERVALS_MAX)
        };
        self.next_round = now + scale(self.interval, intervals);
        peers.min(links)
    }
}

/// The generation of a node's start, and the heartbeat counter within that generation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HeartbeatCount {
    /// Comes first, so that a restart outranks any counter.
    pub(crate) generation: u64,
    pub(crate) counter: u64,
}

/// The newest known heartbeat of a node.
#[derive(Debug, Default)]
struct LatestHeartbeat {
    count: HeartbeatCount,
    advanced_at: Option<Instant>,
    was_alive: bool,
    /// Whether the next heartbeat may have been on its way when the node was lost.
    may_be_late: bool,
}

/// The newest heartbeat of each node, and when the heartbeat last advanced.
#[derive(Debug, Default)]
pub(crate) struct HeartbeatLog(HashMap<NodeId, LatestHeartbeat>);

impl HeartbeatLog {
    /// Records a heartbeat. The first one proves nothing, because its age is unknown.
    pub(crate) fn record(&mut self, node: NodeId, count: HeartbeatCount, now: Instant) {
        let latest = self.0.entry(node).or_insert_with(|| LatestHeartbeat {
            count,
            ..LatestHeartbeat::default()
        });
        if count > latest.count {
            latest.count = count;
            if !std::mem::take(&mut latest.may_be_late) {
                latest.advanced_at = Some(now);
            }
        }
    }

    /// Takes the members that count as alive, and the number of links.
    ///
    /// The first heartbeat after the loss of a member does not revive the member. Without links no
    /// heartbeat does, because it can only have waited in a queue.
    pub(crate) fn note_alive(&mut self, alive: &BTreeSet<NodeId>, links: usize) {
        for (node, latest) in &mut self.0 {
            let is_alive = alive.contains(node);
            if is_alive {
                latest.may_be_late = false;
            } else if latest.was_alive || links == 0 {
                latest.may_be_late = true;
            }
            latest.was_alive = is_alive;
        }
    }

    /// The nodes whose heartbeat advanced recently. Heartbeats travel longer in a larger cell.
    pub(crate) fn recent(
        &self,
        now: Instant,
        interval: Duration,
        members: usize,
    ) -> impl Iterator<Item = NodeId> {
        let window = scale(interval, RECENT_INTERVALS + members);
        self.0
            .iter()
            .filter(move |(_, latest)| latest.advanced_at.is_some_and(|at| now < at + window))
            .map(|(node, _)| *node)
    }
}

fn scale(interval: Duration, factor: usize) -> Duration {
    interval.saturating_mul(u32::try_from(factor).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(500);

    fn exchanges_in_ten_minutes(links: usize, alive: usize) -> usize {
        let start = Instant::now();
        let mut pace = GossipPace::new(INTERVAL, start);
        let mut exchanges = 0;
        while pace.next_round() <= start + 1200 * INTERVAL {
            exchanges += pace.take_round(pace.next_round(), links, alive);
        }
        exchanges
    }

    #[test]
    fn an_idle_node_gossips_rarely_unless_a_live_member_has_no_link() {
        assert_eq!(exchanges_in_ten_minutes(0, 0), 0);
        assert!((20..40).contains(&exchanges_in_ten_minutes(47, 47)));
        assert!(exchanges_in_ten_minutes(46, 47) >= 1200);
    }

    #[test]
    fn a_small_cell_with_all_links_stays_quiet_until_a_link_ends() {
        let now = Instant::now();
        let mut pace = GossipPace::new(INTERVAL, now);
        pace.note_links(2, 2, now);
        for _ in 0..BURST_ROUNDS {
            pace.take_round(now, 2, 2);
        }
        pace.note_pushed_change(now);
        assert_eq!(pace.next_round(), now + 240 * INTERVAL);
        pace.note_links(1, 2, now);
        assert_eq!(pace.next_round(), now + INTERVAL);
    }

    #[test]
    fn a_change_ends_the_pause_and_further_changes_do_not_delay_the_round() {
        let now = Instant::now();
        let mut pace = GossipPace::new(INTERVAL, now);
        while pace.take_round(now, 47, 47) > 1 {}
        pace.note_change(now);
        pace.note_change(now + INTERVAL / 2);
        assert_eq!(pace.next_round(), now + INTERVAL);
        assert_eq!(pace.take_round(now, 47, 47), PUSH_PEERS);
    }

    /// Loses a member, and returns how many further heartbeats revive it, if ten are enough.
    fn count_heartbeats_until_revival(links: usize) -> Option<u64> {
        let node = NodeId([1; 32]);
        let now = Instant::now();
        let mut log = HeartbeatLog::default();
        let heartbeat = |counter| HeartbeatCount {
            generation: 1,
            counter,
        };
        log.record(node, heartbeat(0), now);
        log.note_alive(&BTreeSet::from([node]), links + 1);

        (1..=10).find(|count| {
            log.note_alive(&BTreeSet::new(), links);
            log.record(node, heartbeat(*count), now);
            log.recent(now, INTERVAL, 2).next().is_some()
        })
    }

    #[test]
    fn a_late_heartbeat_does_not_revive_a_lost_member() {
        assert_eq!(count_heartbeats_until_revival(0), None);
        assert_eq!(count_heartbeats_until_revival(1), Some(2));
    }
}
