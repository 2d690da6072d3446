//! Tests of the rules for keeping content.

use cellfs_base::commit_time::{ArrivingCommit, CommitTimes};
use cellfs_base::id::{BranchId, NodeId};
use cellfs_base::retention_policy::RetentionPolicy;
use cellfs_base::stamp::{Hlc, Stamp};
use cellfs_model::lifetime::{
    CatalogChange, ContentFacts, KeepReason, RetentionJudge, VersionLifetime,
};

use super::ledger::RetentionLedger;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

fn stamp(branch: u64, seq: u64, ms: u64) -> Stamp {
    Stamp {
        hlc: Hlc(ms << 16),
        branch: BranchId(branch),
        seq,
    }
}

fn judge_at(policy: Option<RetentionPolicy>, now_ms: u64) -> RetentionJudge {
    RetentionJudge::new(policy, now_ms, Vec::new(), CommitTimes::default())
}

#[test]
fn versions_are_kept_by_period_day_and_month() {
    // Day 730 is the first of January 1972. The horizon is at noon of day 770, the 10th of February.
    let judge = judge_at(Some(RetentionPolicy::NEW_CELL), 800 * DAY_MS + 12 * HOUR_MS);
    let at = |day, hour| day * DAY_MS + hour * HOUR_MS;
    for (written, removed, reason) in [
        (at(770, 1), at(770, 13), Some(KeepReason::Recent)),
        (at(770, 1), at(770, 11), None),
        (at(769, 23), at(770, 1), Some(KeepReason::Daily)),
        (at(769, 23), at(770, 0), Some(KeepReason::Daily)),
        (at(770, 0), at(770, 1), None),
        (at(710, 5), at(711, 5), Some(KeepReason::Daily)),
        (at(709, 5), at(710, 5), None),
        (at(364, 5), at(365, 5), Some(KeepReason::Monthly)),
        (at(365, 5), at(395, 5), None),
        (at(58, 5), at(59, 5), Some(KeepReason::Monthly)),
        (at(1, 5), at(58, 5), None),
    ] {
        let lifetime = VersionLifetime {
            written: [stamp(1, 1, written)].into(),
            removed: vec![stamp(1, 2, removed)],
            is_current: false,
        };
        assert_eq!(judge.judge_version(&lifetime), reason, "{lifetime:?}");
    }
}

#[test]
fn objects_and_uploads_stay_until_they_are_known_to_be_unneeded() {
    let policy = RetentionPolicy {
        keep_within: 1,
        ..RetentionPolicy::default()
    };
    let now_ms = 10 * DAY_MS;
    let change = |is_deletion| {
        Some(CatalogChange {
            is_deletion,
            time_ms: now_ms - HOUR_MS,
        })
    };
    for (object, hours_since_upload, reason) in [
        (None, None, Some(KeepReason::UnknownOrigin)),
        (None, Some(23), Some(KeepReason::Upload)),
        (None, Some(25), None),
        (change(false), Some(25), Some(KeepReason::Object)),
        (change(true), Some(2), None),
        (change(true), Some(0), Some(KeepReason::Upload)),
    ] {
        let facts = ContentFacts {
            object,
            uploaded_ms: hours_since_upload.map(|hours| now_ms - hours * HOUR_MS),
            ..ContentFacts::default()
        };
        let judge = judge_at(Some(policy), now_ms);
        assert_eq!(judge.judge_content(&facts), reason, "{facts:?}");
        assert!(judge_at(None, now_ms).judge_content(&facts).is_some());
    }
}

#[test]
fn period_counts_from_the_arrival_of_a_removal_whatever_its_stamp() {
    let policy = RetentionPolicy {
        keep_within: 86_400,
        ..RetentionPolicy::default()
    };
    for removed_ms in [DAY_MS + 1, 100 * DAY_MS, 2000 * DAY_MS] {
        let written = stamp(1, 1, DAY_MS);
        let removed = stamp(2, 1, removed_ms);
        let times = CommitTimes::default();
        for (stamp, now_ms) in [(written, DAY_MS), (removed, 100 * DAY_MS)] {
            let commit = ArrivingCommit {
                stamp,
                ..ArrivingCommit::default()
            };
            times.update(|log| log.record(&[commit], &[], now_ms, true));
        }
        let lifetime = VersionLifetime {
            written: [written].into(),
            removed: vec![removed],
            is_current: false,
        };
        let reasons = [23, 25].map(|hours| {
            let now_ms = 100 * DAY_MS + hours * HOUR_MS;
            RetentionJudge::new(Some(policy), now_ms, Vec::new(), times.clone())
                .judge_version(&lifetime)
        });
        assert_eq!(reasons, [Some(KeepReason::Recent), None], "{removed_ms}");
    }
}

#[test]
fn damaged_ledger_is_not_read() {
    let mut ledger = RetentionLedger::default();
    let node = NodeId([7; 32]);
    ledger.note_absent(node, 5);
    let bytes = ledger.encode();
    let read = RetentionLedger::decode(&bytes).unwrap();
    assert_eq!(read.last_meetings(), [(node, 5)]);
    for index in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[index] ^= 1;
        assert!(RetentionLedger::decode(&damaged).is_none(), "{index}");
        assert!(RetentionLedger::decode(&bytes[..index]).is_none());
    }
}
