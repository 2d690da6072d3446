//! Questions to connected members: whether they agree to a cut, and which commits they have had for
//! the whole period of the policy.
//!
//! Threads: the runtime.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::retention_policy::RetentionPolicy;
use cellfs_base::{clock, timeouts};
use cellfs_cell::blocking::Blocking;
use cellfs_cell::inventory::InventoryService;
use cellfs_cell::members::MemberService;
use cellfs_cell::volumes::VolumeService;
use cellfs_control::failure::CommandResult;
use cellfs_mirrors::MirrorService;
use cellfs_mirrors::consent::allows_cut;
use cellfs_model::lifetime::VersionVector;
use cellfs_network::request::{LIST_BYTES_MAX, NAME_BYTES_MAX, PeerRequest, RequestKind};
use cellfs_removal::HistoryRule;
use serde::{Deserialize, Serialize};

use super::clocks::ClockWatch;
use super::majority;

/// How far the clock of a node that chooses snapshots may be behind that of a member: one day.
const CLOCK_LAG_MS_MAX: u64 = 86_400_000;

/// Asks and answers whether old commits may go.
pub(crate) struct CutInquiry {
    pub(crate) members: Arc<MemberService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) inventory: Arc<InventoryService>,
    pub(crate) mirrors: Arc<MirrorService>,
    pub(crate) clocks: Arc<ClockWatch>,
    pub(crate) reviews: Mutex<BTreeMap<VolumeName, LastReview>>,
}

/// Asks whether the member's own policy and clock allow a cut.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CutRequest {
    volume: VolumeName,
    policy: RetentionPolicy,
    ref_patterns: Vec<String>,
    /// The time of the latest cut point.
    point_ms: u64,
    /// The time by which the asker chose the snapshots.
    now_ms: u64,
}

impl CutRequest {
    /// Judges by the answering node's own rule and clock.
    fn is_allowed_by(&self, rule: &HistoryRule, own_ms: u64) -> bool {
        let policy = self.policy;
        // A clock that is ahead would drop the oldest snapshots early.
        let keeps_snapshots = policy.day_ends_ms(self.now_ms).last()
            <= policy.day_ends_ms(own_ms).last()
            && policy.month_ends_ms(self.now_ms).last() <= policy.month_ends_ms(own_ms).last();
        // A clock that is behind would date new snapshots too early, so that they expire too soon.
        let misdates_snapshots = (policy.keep_daily > 0 || policy.keep_monthly > 0)
            && own_ms.saturating_sub(self.now_ms) > CLOCK_LAG_MS_MAX;
        (rule.policy, &rule.ref_patterns) == (policy, &self.ref_patterns)
            && self.point_ms <= policy.horizon_ms(own_ms)
            && keeps_snapshots
            && !misdates_snapshots
    }
}

impl PeerRequest for CutRequest {
    type Answer = bool;
    const KIND: RequestKind = RequestKind::MayCut;
    const BYTES_MAX: usize = LIST_BYTES_MAX;
    const TIMEOUT: Duration = timeouts::INQUIRY;
}

/// Asks for the expired commits of a volume. `None` says that the member lacks it or does not cut it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ExpiredRequest(VolumeName);

impl PeerRequest for ExpiredRequest {
    type Answer = Option<VersionVector>;
    const KIND: RequestKind = RequestKind::ExpiredCommits;
    const BYTES_MAX: usize = NAME_BYTES_MAX;
    const TIMEOUT: Duration = timeouts::HISTORY_INQUIRY;
    const ANSWER_BYTES_MAX: usize = 4 << 20;
}

/// The last review of a volume's local history.
#[derive(Debug)]
pub(crate) struct LastReview {
    pub(super) rule: Option<HistoryRule>,
    pub(super) members: usize,
    pub(super) at: Instant,
    pub(super) pause: Duration,
}

impl CutInquiry {
    pub(super) async fn list_expired_commits(
        self: Arc<Self>,
        _: NodeId,
        ExpiredRequest(name): ExpiredRequest,
    ) -> CommandResult<Option<VersionVector>> {
        let rule = self.inventory.stored_history_rule(&name);
        let Some((volume, rule)) = self.volumes.get(&name).zip(rule) else {
            return Ok(None);
        };
        let list = move |_: &_| {
            Ok(Some(
                volume.remover.expired_commits(&rule, clock::now_ms())?,
            ))
        };
        self.blocking(list).await
    }

    pub(crate) async fn agree_to_cut(
        self: Arc<Self>,
        peer: NodeId,
        cut: CutRequest,
    ) -> CommandResult<bool> {
        let volume = &cut.volume;
        let rule = self.inventory.stored_history_rule(volume);
        let is_allowed = rule.is_some_and(|rule| cut.is_allowed_by(&rule, clock::now_ms()));
        Ok(is_allowed && allows_cut(&self.mirrors, peer, volume).await)
    }

    /// Asks whether commits up to `point_ms` may go under `rule` at `now_ms`. Fails with the reason
    /// unless all connected members agree, and are a majority.
    pub(crate) async fn ask_to_cut(
        &self,
        volume: &VolumeName,
        rule: &HistoryRule,
        point_ms: u64,
        now_ms: u64,
    ) -> Result<(), String> {
        let inquiry = CutRequest {
            volume: volume.clone(),
            policy: rule.policy,
            ref_patterns: rule.ref_patterns.clone(),
            point_ms,
            now_ms,
        };
        let answers = self
            .members
            .call_each(self.members.connected(), &inquiry)
            .await;
        if let Some(&(peer, answer)) = answers.iter().find(|(_, answer)| *answer != Some(true)) {
            let why = match answer {
                Some(_) => {
                    "has another policy, or a clock that shows another time; \
                     set the clocks by NTP, and compare `cellfs volume retention` on both nodes"
                }
                None => "does not answer",
            };
            return Err(format!("node {} {why}", self.members.name_of(peer)));
        }

        // The answers may have taken long, and a user may have changed the policy meanwhile.
        if self.inventory.stored_history_rule(volume).as_ref() != Some(rule) {
            return Err("the policy has changed".to_owned());
        }
        majority::check(
            &self.members,
            &Vec::from_iter(answers.iter().map(|(member, _)| *member)),
        )
    }

    /// Returns the commits at which each connected member allows a cut, if the member tells.
    pub(crate) async fn ask_for_expired_commits(
        &self,
        volume: &VolumeName,
    ) -> Vec<(NodeId, VersionVector)> {
        let members = self.members.connected();
        let request = ExpiredRequest(volume.clone());
        let answers = self.members.call_each(members, &request).await.into_iter();
        answers
            .filter_map(|(peer, answer)| Some((peer, answer??)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use cellfs_base::id::BranchId;
    use cellfs_network::request::{assert_answer_bytes, assert_request_bytes};

    use super::*;

    #[test]
    fn released_requests_keep_their_bytes() {
        let volume = || "cell".parse::<VolumeName>().unwrap();
        let policy = RetentionPolicy {
            keep_within: 2,
            keep_daily: 3,
            keep_monthly: 4,
        };
        let cut = CutRequest {
            volume: volume(),
            policy,
            ref_patterns: vec!["r".to_owned()],
            point_ms: 5,
            now_ms: 6,
        };
        assert_request_bytes(&cut, &[b"\x12\x01\x04cell\x02\x03\x04\x01\x01r\x05\x06"]);
        assert_answer_bytes::<CutRequest>(true, &[&[1]]);
        assert_request_bytes(&ExpiredRequest(volume()), &[b"\x1f\x01\x04cell"]);
        assert_answer_bytes::<ExpiredRequest>(Some([(BranchId(5), 6)].into()), &[&[1, 1, 5, 6]]);
    }

    #[test]
    fn a_member_refuses_a_cut_by_another_policy_or_another_clock() {
        const DAY_MS: u64 = 86_400_000;
        let policy = RetentionPolicy {
            keep_within: 86_400,
            keep_daily: 7,
            keep_monthly: 0,
        };
        let rule = HistoryRule {
            policy,
            ref_patterns: Vec::new(),
        };
        let own_ms = 100 * DAY_MS + DAY_MS / 2;
        let cut = |point_ms, now_ms| CutRequest {
            volume: "cell".parse().unwrap(),
            policy,
            ref_patterns: Vec::new(),
            point_ms,
            now_ms,
        };
        assert!(cut(own_ms - DAY_MS, own_ms).is_allowed_by(&rule, own_ms));
        assert!(!cut(own_ms - DAY_MS + 1, own_ms).is_allowed_by(&rule, own_ms));
        assert!(cut(0, own_ms - DAY_MS).is_allowed_by(&rule, own_ms));
        assert!(!cut(0, own_ms - DAY_MS - 1).is_allowed_by(&rule, own_ms));
        assert!(!cut(0, own_ms + DAY_MS).is_allowed_by(&rule, own_ms));
        let with_refs = HistoryRule {
            ref_patterns: vec!["*".to_owned()],
            ..rule
        };
        assert!(!cut(0, own_ms).is_allowed_by(&with_refs, own_ms));
    }
}
