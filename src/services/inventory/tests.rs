//! Tests of the kinds of content, of the choice of takers, and of the search for copies.

use cellfs_base::id::NodeId;
use cellfs_base::retention_policy::RetentionPolicy;
use cellfs_base::stamp::{Hlc, Stamp};
use cellfs_model::evidence::{ContentEvidence, SnapshotSpan};
use cellfs_model::lifetime::{CatalogChange, ContentFacts, RetentionJudge, VersionLifetime};

use super::kinds::CopyHolding::{Cached, Incomplete, Retained};
use super::kinds::{ContentKind, SnapshotJudge, classify};
use crate::handover::rules::{
    HandoverCandidate, HandoverGoal, HandoverObstacle, HandoverStep, HandoverWait, PassEnd,
    WaitVerdict, next_step,
};
use crate::handover::search::{ContentSafety, CopySearch};

const DAY_MS: u64 = 86_400_000;
const NOW_MS: u64 = 20_000 * DAY_MS + 1000;
const WEEK: Option<RetentionPolicy> = Some(RetentionPolicy {
    keep_within: 86_400,
    keep_daily: 7,
    keep_monthly: 0,
});

fn kind_of(evidence: &ContentEvidence<'_>, policy: Option<RetentionPolicy>) -> ContentKind {
    let judge = RetentionJudge::new(policy, NOW_MS, Vec::new(), Default::default());
    classify(evidence, &judge, &SnapshotJudge::new(policy, NOW_MS)).0
}

/// Returns a version that one commit of `days_ago` had.
fn version(days_ago: u64, is_current: bool) -> VersionLifetime {
    let stamp = Stamp {
        hlc: Hlc::default().tick(NOW_MS - days_ago * DAY_MS),
        ..Stamp::default()
    };
    VersionLifetime {
        written: vec![stamp],
        removed: vec![stamp],
        is_current,
    }
}

fn in_history(lifetime: &VersionLifetime) -> ContentEvidence<'_> {
    ContentEvidence {
        facts: ContentFacts {
            lifetimes: vec![lifetime],
            ..ContentFacts::default()
        },
        has_manifest: true,
        ..ContentEvidence::default()
    }
}

#[test]
fn each_source_alone_makes_content_survive() {
    let old = version(90, false);
    let now = version(90, true);
    let recent = version(0, false);
    assert_eq!(kind_of(&in_history(&old), WEEK), ContentKind::Expired);
    let spans = [SnapshotSpan {
        from_ms: NOW_MS - 90 * DAY_MS,
        until_ms: NOW_MS - 3 * DAY_MS,
    }];
    let with = |change: &dyn Fn(&mut ContentEvidence<'_>)| {
        let mut evidence = in_history(&old);
        change(&mut evidence);
        evidence
    };
    let object = Some(CatalogChange {
        is_deletion: false,
        time_ms: 0,
    });
    let in_snapshot = ContentEvidence {
        snapshots: &spans,
        ..in_history(&old)
    };
    let cases = [
        (in_history(&now), ContentKind::File),
        (in_history(&recent), ContentKind::OldVersion),
        (in_snapshot, ContentKind::OldVersion),
        (with(&|it| it.facts.object = object), ContentKind::Object),
        (
            with(&|it| it.facts.uploaded_ms = Some(NOW_MS)),
            ContentKind::Upload,
        ),
        (with(&|it| it.is_in_ref = true), ContentKind::LfsFile),
        (
            with(&|it| it.is_in_former_ref = true),
            ContentKind::OldVersion,
        ),
        (with(&|it| it.is_in_use = true), ContentKind::Protected),
        (
            with(&|it| it.lacks_successor = true),
            ContentKind::Protected,
        ),
        (ContentEvidence::default(), ContentKind::Unnamed),
    ];
    for (evidence, kind) in cases {
        assert_eq!(kind_of(&evidence, WEEK), kind, "{evidence:?}");
        assert!(kind.rules().must_survive, "{kind:?}");
        assert!(
            kind_of(&evidence, None).rules().must_survive,
            "{evidence:?}"
        );
    }
}

#[test]
fn unreadable_content_holds_no_node_back() {
    let old = version(90, false);
    let now = version(90, true);
    let purged = |lifetime| ContentEvidence {
        is_purged: true,
        ..in_history(lifetime)
    };
    assert_eq!(kind_of(&purged(&old), None), ContentKind::Purged);
    assert_eq!(kind_of(&purged(&now), None), ContentKind::File);
    let mut deleted = ContentEvidence::default();
    deleted.facts.object = Some(CatalogChange {
        is_deletion: true,
        time_ms: 0,
    });
    assert_eq!(kind_of(&deleted, None), ContentKind::Expired);
    let outdated_snapshot = ContentEvidence {
        snapshots: &[SnapshotSpan {
            from_ms: NOW_MS - 90 * DAY_MS,
            until_ms: NOW_MS - 20 * DAY_MS,
        }],
        ..in_history(&old)
    };
    assert_eq!(kind_of(&outdated_snapshot, WEEK), ContentKind::Expired);
}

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
        let keeps = |it: &HandoverCandidate| !it.is_going && it.holding == Some(Retained);
        let takes = |it: &HandoverCandidate| !it.is_going && it.may_take && it.holding.is_some();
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
    assert_eq!(search.results().filter(|it| it.1.is_none()).count(), 1);
}

#[test]
fn pointer_without_an_upload_is_missing_only_while_a_host_is_away() {
    assert!(!ContentKind::LfsFile.is_missing(false, false));
    assert!(ContentKind::LfsFile.is_missing(false, true));
    assert!(ContentKind::LfsFile.is_missing(true, false));
    assert!(ContentKind::Object.is_missing(false, false));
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
