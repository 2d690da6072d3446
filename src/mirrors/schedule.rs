//! Decides which node works on a mirror, and when. Pure: the caller passes the time.
//!
//! Invariant: nodes that see the same members choose the same single worker, unless all candidates
//! fail. After any change or webhook, a round starts later and is repeated until it succeeds.
//! Rounds that push are an interval apart, and wait at most that long for a quiet volume.

use cellfs_base::backoff::Backoff;
use cellfs_base::id::NodeId;

/// Only this many members try a mirror, so that a large cell cannot flood a failing server.
const CANDIDATES_MAX: usize = 3;
/// The pause between rounds.
const PAUSE_MS: u64 = 1_000;
/// The pauses after failed rounds.
const RETRIES: Backoff = Backoff::from_millis(PAUSE_MS, 300_000);
/// The server is asked this often without a webhook, because webhooks get lost.
const POLL_MS: u64 = 300_000;
/// The default time between pushes. GitHub recommends at most 6 pushes a minute.
const INTERVAL_MS: u64 = 10_000;
/// A volume is quiet this long after its last change. A project that is being copied into the
/// folder should get its `.gitignore` before any of its commits is published.
const QUIET_MS: u64 = 2_000;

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
    /// The server wants no request for this many milliseconds.
    Paused(u64),
    /// The round ended.
    Finished(RoundOutcome),
}

/// How a round ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoundOutcome {
    /// The round succeeded without a push.
    Done,
    /// The round sent something to the server.
    Pushed,
    /// The round left its push to the next one.
    Deferred,
    /// The round failed.
    Failed,
}

/// What a round is to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoundPlan {
    /// Whether the server may have news. If not, the round ends early unless the volume has news.
    pub must_ask: bool,
    /// Whether the round may publish the volume's commits and push them.
    pub may_push: bool,
    /// Whether changes have waited for a whole interval, so that the push must not be deferred.
    pub is_overdue: bool,
}

/// What the node does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MirrorStep {
    /// Start a round.
    Run(RoundPlan),
    /// Wait for an input, or until the given time.
    Wait(Option<u64>),
}

/// The timers of one mirror on one node.
#[derive(Debug, Default)]
pub struct MirrorSchedule {
    pulls: bool,
    /// The time between pushes, if the mirror pushes.
    interval_ms: Option<u64>,
    poll_ms: u64,
    is_worker: bool,
    /// When the wait for a quiet volume began, if the server may lack changes.
    unsent_since: Option<u64>,
    /// The value of `unsent_since` that the running round is to push.
    sending_since: Option<u64>,
    /// A round without a push must not hide that the push fails.
    is_push_failing: bool,
    quiet_at: u64,
    ask_at: u64,
    push_after: u64,
    not_before: u64,
    paused_until: u64,
    failures: u32,
}

impl MirrorSchedule {
    /// Starts as a node that is no worker. Without pushes, the interval is the time between pulls.
    #[must_use]
    pub fn new(pulls: bool, pushes: bool, interval_ms: Option<u64>) -> Self {
        Self {
            pulls,
            interval_ms: pushes.then(|| interval_ms.unwrap_or(INTERVAL_MS)),
            poll_ms: interval_ms.filter(|_| !pushes).unwrap_or(POLL_MS),
            ..Self::default()
        }
    }

    /// Returns whether the last round says too little, because changes wait or the node rests.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.unsent_since.is_some() || !self.is_worker
    }

    /// Takes an input.
    pub fn handle(&mut self, input: MirrorInput, now_ms: u64) {
        match input {
            MirrorInput::Turn(is_worker) => {
                if is_worker && !self.is_worker {
                    // The previous worker may have left anything undone.
                    self.ask_at = now_ms;
                    self.unsent_since = None;
                    self.handle(MirrorInput::Changed, now_ms);
                }
                self.is_worker = is_worker;
            }
            MirrorInput::Changed if self.interval_ms.is_some() => {
                self.unsent_since.get_or_insert(now_ms);
                self.quiet_at = now_ms + QUIET_MS;
            }
            MirrorInput::Changed => {}
            MirrorInput::Hooked => {
                self.ask_at = now_ms;
                // A webhook shows that the server is back, and may bring the fix.
                self.not_before = self.not_before.min(now_ms + PAUSE_MS);
                self.unsent_since = self.unsent_since.map(|since| since.min(now_ms));
            }
            MirrorInput::Paused(pause_ms) => self.paused_until = now_ms + pause_ms,
            MirrorInput::Finished(outcome) => self.finish(outcome, now_ms),
        }
    }

    fn finish(&mut self, outcome: RoundOutcome, now_ms: u64) {
        let sending_since = self.sending_since.take();
        if outcome == RoundOutcome::Failed {
            self.not_before = now_ms + RETRIES.after_ms(self.failures);
            self.failures = self.failures.saturating_add(1);
            self.ask_at = now_ms;
            self.is_push_failing = sending_since.is_some();
            if self.is_push_failing {
                // The next attempt waits for a quiet volume afresh.
                self.unsent_since = Some(self.not_before);
            }
            return;
        }
        self.failures = 0;
        self.is_push_failing = false;
        self.not_before = now_ms + PAUSE_MS;
        match outcome {
            RoundOutcome::Pushed => self.push_after = now_ms + self.interval_ms.unwrap_or(0),
            RoundOutcome::Deferred => self.unsent_since = sending_since.or(self.unsent_since),
            RoundOutcome::Done | RoundOutcome::Failed => {}
        }
    }

    /// Returns the next step. After `Run`, the caller must report `Finished`.
    pub fn next_step(&mut self, now_ms: u64) -> MirrorStep {
        let deadline = self
            .unsent_since
            .zip(self.interval_ms)
            .map(|(since, wait)| since + wait);
        let push_at = deadline.map_or(0, |deadline| deadline.min(self.quiet_at));
        let push_at = push_at.max(self.push_after);
        let due = match deadline {
            None => self.ask_at,
            Some(_) if self.pulls && !self.is_push_failing => self.ask_at.min(push_at),
            Some(_) => push_at,
        };
        let due = due.max(self.not_before).max(self.paused_until);
        if !self.is_worker || due > now_ms {
            return MirrorStep::Wait(self.is_worker.then_some(due));
        }

        let plan = RoundPlan {
            must_ask: self.ask_at <= now_ms,
            may_push: self.interval_ms.is_some() && push_at <= now_ms,
            is_overdue: deadline.is_some_and(|deadline| deadline <= now_ms),
        };
        if plan.must_ask {
            self.ask_at = now_ms + self.poll_ms;
        }
        if plan.may_push {
            self.sending_since = Some(self.unsent_since.take().unwrap_or(now_ms));
        }
        MirrorStep::Run(plan)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Feeds a worker for a minute, and returns the times of the rounds with and without a push.
    fn simulate(input_at: impl Fn(u64) -> Vec<MirrorInput>) -> (Vec<u64>, Vec<u64>) {
        let mut schedule = MirrorSchedule::new(true, true, None);
        let mut pushes = Vec::new();
        let mut pulls = Vec::new();
        schedule.handle(MirrorInput::Turn(true), 0);
        for now in (0..=60_000).step_by(500) {
            input_at(now)
                .into_iter()
                .for_each(|input| schedule.handle(input, now));
            if let MirrorStep::Run(plan) = schedule.next_step(now) {
                let (times, outcome) = if plan.may_push {
                    (&mut pushes, RoundOutcome::Pushed)
                } else {
                    (&mut pulls, RoundOutcome::Done)
                };
                times.push(now);
                schedule.handle(MirrorInput::Finished(outcome), now);
            }
        }
        (pushes, pulls)
    }

    #[test]
    fn steady_writes_are_pushed_once_an_interval_while_webhooks_pull_at_once() {
        let (pushes, pulls) = simulate(|_| vec![MirrorInput::Changed, MirrorInput::Hooked]);
        assert_eq!(pushes, [10_000, 21_000, 32_000, 43_000, 54_000]);
        assert_eq!(pulls.len() + pushes.len(), 61);
    }

    #[test]
    fn a_push_waits_for_the_end_of_a_burst_and_for_the_interval() {
        let is_written = |now| now <= 3_000 || now == 6_000;
        let writes = |now| Vec::from_iter(is_written(now).then_some(MirrorInput::Changed));
        assert_eq!(simulate(writes), (vec![5_000, 15_000], vec![0]));
    }

    #[test]
    fn nothing_shortens_the_pause_that_the_server_asks_for() {
        let (pushes, pulls) = simulate(|now| match now {
            0 => vec![MirrorInput::Paused(60_000)],
            _ => vec![MirrorInput::Changed, MirrorInput::Hooked],
        });
        assert_eq!((pushes, pulls), (vec![60_000], vec![]));
    }

    proptest! {
        /// Five nodes come and go, and lose and regain their way to the server. Once a candidate
        /// can reach the server, the last change arrives, and then only polls follow.
        #[test]
        fn one_node_delivers_the_last_change(
            steps in prop::collection::vec((0..5_usize, 0..4_u8, 0..3000_u64), 60),
            lucky in 0..3_usize,
        ) {
            let ids = [1, 2, 3, 4, 5].map(|n| NodeId([n; 32]));
            let index = |node: NodeId| usize::from(node.0[0] - 1);
            let mut nodes = ids.map(|_| MirrorSchedule::new(false, true, None));
            let mut is_up = [true; 5];
            let mut can_reach = [true; 5];
            let mut is_failing = [false; 5];
            let mut version = 1;
            let mut mirrored = 0;
            let mut now = 0;
            let calm = [(0, 4, 0)].into_iter().chain([(0, 5, RETRIES.after_ms(u32::MAX)); 12]);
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
                prop_assert!(workers.len() < 2 || workers.iter().all(|worker| is_failing[index(*worker)]));
                for (at, node) in nodes.iter_mut().enumerate() {
                    node.handle(MirrorInput::Turn(workers.contains(&ids[at])), now);
                    if let MirrorStep::Run(plan) = node.next_step(now) {
                        prop_assert!(workers.contains(&ids[at]));
                        is_failing[at] = !can_reach[at];
                        let outcome = match (can_reach[at], plan.may_push) {
                            (true, true) => RoundOutcome::Pushed,
                            (true, false) => RoundOutcome::Done,
                            (false, _) => RoundOutcome::Failed,
                        };
                        mirrored = if outcome == RoundOutcome::Pushed { version } else { mirrored };
                        node.handle(MirrorInput::Finished(outcome), now);
                        prop_assert!(matches!(node.next_step(now), MirrorStep::Wait(_)));
                    }
                }
            }
            prop_assert_eq!(mirrored, version);
            prop_assert!(nodes.iter().any(|schedule| !schedule.is_behind() && schedule.ask_at == now + POLL_MS));
        }
    }
}
