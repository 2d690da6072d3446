//! Tests of the choice of takers, of waits, and of the search for copies.

use cellfs_base::id::NodeId;
use cellfs_cell::inventory::kinds::CopyHolding::{Cached, Incomplete, Retained};

use super::rules::{
    HandoverCandidate, HandoverGoal, HandoverObstacle, HandoverStep, HandoverWait, PassEnd,
    WaitVerdict, next_step,
};
use super::search::{ContentSafety, CopySearch};

fn node(n: u8) -> NodeId {
    NodeId([n; 32])
}

#[test]
fn a_handover_relies_only_on_enough_members_that_stay() {
    let mut seen = [0; 3];
    for seed in 0..5_000 {
        let mut random = fastrand::Rng::with_seed(seed);
        let needed = random.usize(1..4);
        let candidates: Vec<_> = (0..random.u8(0..6))
            .map(|n| HandoverCandidate {
                node: node(n),
                holding: [None, Some(Incomplete), Some(Cached), Some(Retained)][random.usize(..4)],
                is_going: random.u8(..4) == 0,
                may_take: random.bool(),
                has_base: random.bool(),
            })
            .collect();
        let of = |id: &NodeId| candidates[usize::from(id.0[0])];
        let keeps =
            |member: &HandoverCandidate| !member.is_going && member.holding == Some(Retained);
        let takes = |member: &HandoverCandidate| {
            !member.is_going && member.may_take && member.holding.is_some()
        };
        let keepers = candidates
            .iter()
            .filter(|candidate| keeps(candidate))
            .count();
        match next_step(&candidates, needed) {
            HandoverStep::Promise(nodes) => {
                seen[0] += 1;
                assert!(nodes.len() >= needed && nodes.iter().all(|id| keeps(&of(id))));
            }
            HandoverStep::Offer(nodes) => {
                seen[1] += 1;
                assert_eq!(keepers + nodes.len(), needed, "seed {seed}");
                assert!(nodes.iter().all(|id| takes(&of(id)) && !keeps(&of(id))));
            }
            HandoverStep::Blocked(obstacle) => {
                seen[2] += 1;
                let usable = candidates
                    .iter()
                    .filter(|candidate| keeps(candidate) || takes(candidate));
                assert!(usable.count() < needed, "seed {seed}");
                if let HandoverObstacle::TakerAway(id) = obstacle {
                    assert_eq!(of(&id).holding, None);
                }
            }
        }
    }
    assert!(seen.iter().all(|count| *count > 200), "{seen:?}");
}

#[test]
fn a_wait_is_longer_for_a_link_that_has_broken_under_it() {
    let verdicts = |has_lost_link: bool| {
        let mut wait = HandoverWait::new(HandoverGoal::NothingLeft);
        if has_lost_link {
            wait.note_lost_link();
        }
        [0, 20_000, 30_000].map(|ms| wait.observe(None, ms) == WaitVerdict::Stuck)
    };
    assert_eq!(verdicts(false), [false, true, true]);
    assert_eq!(verdicts(true), [false, false, true]);
}

#[test]
fn a_wait_ignores_earlier_passes_and_ends_only_without_progress() {
    use WaitVerdict::{Done, Stuck, Wait};
    let mut wait = HandoverWait::new(HandoverGoal::NothingLeft);
    let mut observe =
        |begun, number, end, s: u64| wait.observe(Some((begun, Some((number, end)))), s * 1000);
    assert_eq!(observe(5, 4, PassEnd::Complete, 0), Wait);
    assert_eq!(observe(6, 5, PassEnd::Complete, 1), Wait);
    assert_eq!(observe(7, 6, PassEnd::Delayed, 2), Wait);
    assert_eq!(observe(8, 7, PassEnd::Cleared, 86_400), Wait);
    assert_eq!(observe(9, 8, PassEnd::Delayed, 86_401), Wait);
    assert_eq!(observe(9, 8, PassEnd::Delayed, 86_420), Stuck);
    // The node has restarted.
    assert_eq!(observe(1, 1, PassEnd::Complete, 86_421), Wait);
    assert_eq!(observe(2, 2, PassEnd::Complete, 86_422), Done);
    assert_eq!([0, 60_000].map(|ms| wait.observe(None, ms)), [Wait, Stuck]);
}

#[test]
fn content_is_searched_again_when_its_keeper_disconnects() {
    let a = node(1);
    let b = node(2);
    let judge = |own, answer| ContentSafety::judge(own, &[(a, answer)], 1);
    assert_eq!(
        judge(Incomplete, Some(Incomplete)),
        ContentSafety::Unavailable
    );
    for (own, answer) in [
        (Cached, Some(Incomplete)),
        (Incomplete, Some(Cached)),
        (Incomplete, None),
    ] {
        assert_eq!(judge(own, answer), ContentSafety::Scarce);
    }

    let mut search = CopySearch::default();
    for key in search.begin(0..10_000, &[a, b]) {
        let keeper = if key == 7_777 { b } else { a };
        search.record(key, ContentSafety::Kept(vec![keeper]));
    }
    assert_eq!(search.begin(0..10_000, &[a, b]).len(), 256);
    assert_eq!(search.begin(0..10_000, &[a])[0], 7_777);
    assert_eq!(
        search.results().filter(|result| result.1.is_none()).count(),
        1
    );
}

#[test]
fn an_old_version_goes_to_the_member_that_keeps_its_successor() {
    let candidate = |n: u8, has_base| HandoverCandidate {
        node: NodeId([n; 32]),
        holding: Some(Incomplete),
        is_going: false,
        may_take: true,
        has_base,
    };
    let candidates = [candidate(1, false), candidate(2, true)];
    assert_eq!(
        next_step(&candidates, 1),
        HandoverStep::Offer(vec![NodeId([2; 32])])
    );
}
