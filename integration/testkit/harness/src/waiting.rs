//! Polling for conditions. A time limit here only ends a hang.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::RunningNode;

/// Returns the pause after a poll. A costly poll must leave processor time to the nodes that it waits
/// for, and leaves more with each second of the wait. A cheap poll stays frequent.
fn choose_pause(poll_began: Instant, wait_began: Instant) -> Duration {
    let factor = 1.0 + 2.0 * wait_began.elapsed().as_secs_f64();
    let pause = poll_began.elapsed().mul_f64(factor);
    pause.clamp(Duration::from_millis(10), Duration::from_millis(250))
}

/// Waits until `condition` holds. On timeout, panics with the message from `otherwise`.
pub fn wait_until(
    within: Duration,
    mut what: impl FnMut() -> bool,
    otherwise: impl FnOnce() -> String,
) -> Duration {
    let begin = Instant::now();
    loop {
        let poll = Instant::now();
        if what() {
            return begin.elapsed();
        }
        assert!(
            begin.elapsed() < within,
            "not within {within:?}: {}",
            otherwise()
        );
        std::thread::sleep(choose_pause(poll, begin));
    }
}

/// Waits until the nodes show the same commit of a volume, with nothing left to commit or fetch.
pub fn wait_converged(nodes: &[&RunningNode], volume: &str, within: Duration) -> Duration {
    wait_for_agreement(nodes, volume, within, |behind| behind == 0)
}

/// Like [`wait_converged`], for nodes that are cut off from others. They may have heard of a commit that they cannot fetch.
pub fn wait_converged_apart(nodes: &[&RunningNode], volume: &str, within: Duration) -> Duration {
    wait_for_agreement(nodes, volume, within, |_| true)
}

fn wait_for_agreement(
    nodes: &[&RunningNode],
    volume: &str,
    within: Duration,
    may_be_behind: fn(u64) -> bool,
) -> Duration {
    let mut last = Vec::new();
    let mut agreed_before = false;
    let begin = Instant::now();
    loop {
        let poll = Instant::now();
        last.clear();
        last.extend(nodes.iter().map(|n| n.volume(volume)));
        // A commit that changes only empty directories or metadata leaves the view's id as it is.
        let heads =
            |at: usize| -> BTreeSet<_> { last[at].heads.iter().map(|head| &head.id).collect() };
        let same = last.iter().enumerate().all(|(at, v)| {
            v.view.is_some()
                && v.view == last[0].view
                && heads(at) == heads(0)
                && v.dirty == 0
                && may_be_behind(v.behind)
        });
        // One pass is no snapshot: the first node may change while the last is queried.
        if same && agreed_before {
            return begin.elapsed();
        }
        agreed_before = same;
        assert!(
            same || begin.elapsed() < within,
            "no agreement within {within:?}:\n{}",
            last.iter()
                .zip(nodes)
                .map(|(v, n)| format!(
                    "{}: view {:?} dirty {} behind {} heads {:?}",
                    n.name(),
                    v.view,
                    v.dirty,
                    v.behind,
                    v.heads
                        .iter()
                        .map(|h| (&h.node[..6], h.seq, &h.id[..8]))
                        .collect::<Vec<_>>()
                ))
                .collect::<Vec<_>>()
                .join("\n")
        );
        std::thread::sleep(choose_pause(poll, begin).max(Duration::from_millis(30)));
    }
}
