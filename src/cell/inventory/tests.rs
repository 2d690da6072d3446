//! Tests of the kinds of content.

use cellfs_base::retention_policy::RetentionPolicy;
use cellfs_base::stamp::{Hlc, Stamp};
use cellfs_model::evidence::{ContentEvidence, SnapshotSpan};
use cellfs_model::lifetime::{CatalogChange, ContentFacts, RetentionJudge, VersionLifetime};

use super::kinds::{ContentKind, SnapshotJudge, classify};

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
        written: [stamp].into(),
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
        (
            with(&|content| content.facts.object = object),
            ContentKind::Object,
        ),
        (
            with(&|content| content.facts.uploaded_ms = Some(NOW_MS)),
            ContentKind::Upload,
        ),
        (
            with(&|content| content.is_in_ref = true),
            ContentKind::LfsFile,
        ),
        (
            with(&|content| content.is_in_former_ref = true),
            ContentKind::OldVersion,
        ),
        (
            with(&|content| content.is_in_use = true),
            ContentKind::Protected,
        ),
        (
            with(&|content| content.lacks_successor = true),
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

#[test]
fn pointer_without_an_upload_is_missing_only_while_a_host_is_away() {
    assert!(!ContentKind::LfsFile.is_missing(false, false));
    assert!(ContentKind::LfsFile.is_missing(false, true));
    assert!(ContentKind::LfsFile.is_missing(true, false));
    assert!(ContentKind::Object.is_missing(false, false));
}
