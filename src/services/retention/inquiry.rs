//! Questions to connected members: how far their purges are, whether they store a volume, and whether
//! they agree to a cut.
//!
//! A release without retention resets the stream, which counts as no answer. Threads: the runtime.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{RetentionService, majority};
use crate::base::id::{NodeId, VolumeName};
use crate::base::retention_policy::RetentionPolicy;
use crate::base::{clock, timeouts};
use crate::control::failure::{CommandError, CommandResult};
use crate::network::replicator::exchange::oid_to_bytes;
use crate::network::request::{
    LIST_BYTES_MAX, NAME_BYTES_MAX, PeerRequest, RequestKind, RequestTable,
};
use crate::services::blocking::Blocking;
use crate::services::mirrors::consent::allows_cut;
use crate::volume::removal::{HistoryRule, PurgeProgress};

/// The purges that a node knows, each with the volume, the note and the node's progress.
pub(crate) type PurgeList = Vec<(VolumeName, [u8; 20], PurgeProgress)>;

#[derive(Debug, Serialize, Deserialize)]
struct PurgesRequest;

impl PeerRequest for PurgesRequest {
    type Answer = PurgeList;
    const KIND: RequestKind = RequestKind::Purges;
    const BYTES_MAX: usize = 0;
    const TIMEOUT: Duration = timeouts::INQUIRY;
    const ANSWER_BYTES_MAX: usize = 4 << 20;
}

/// Asks whether the member has a volume, or is to get it.
#[derive(Debug, Serialize, Deserialize)]
struct StoresRequest(VolumeName);

impl PeerRequest for StoresRequest {
    type Answer = bool;
    const KIND: RequestKind = RequestKind::StoresVolume;
    const BYTES_MAX: usize = NAME_BYTES_MAX;
    const TIMEOUT: Duration = timeouts::INQUIRY;
}

/// Asks whether the member's own policy and clock allow a cut.
#[derive(Debug, Serialize, Deserialize)]
struct CutRequest {
    volume: VolumeName,
    policy: RetentionPolicy,
    ref_patterns: Vec<String>,
    /// The time of the latest cut point.
    point_ms: u64,
    /// The time by which the asker chose the snapshots.
    now_ms: u64,
}

impl PeerRequest for CutRequest {
    type Answer = bool;
    const KIND: RequestKind = RequestKind::MayCut;
    const BYTES_MAX: usize = LIST_BYTES_MAX;
    const TIMEOUT: Duration = timeouts::INQUIRY;
}

pub(super) fn serve_requests(service: &Arc<RetentionService>, table: &mut RequestTable) {
    table.serve(service, |it, _, PurgesRequest| async move {
        it.own_purges().await
    });
    table.serve(service, |it, _, StoresRequest(name)| async move {
        CommandResult::Ok(
            it.volumes.get(&name).is_some() || it.roles.hosts_volume(it.members.id(), &name),
        )
    });
    table.serve(service, agree_to_cut);
}

async fn agree_to_cut(
    service: Arc<RetentionService>,
    peer: NodeId,
    cut: CutRequest,
) -> CommandResult<bool> {
    let (policy, ref_patterns, own_ms) = (cut.policy, cut.ref_patterns, clock::now_ms());
    let rule = HistoryRule {
        policy,
        ref_patterns,
    };
    Ok(
        service.inventory.stored_history_rule(&cut.volume).as_ref() == Some(&rule)
        && cut.point_ms <= policy.horizon_ms(own_ms)
        // A clock that is ahead would drop the oldest snapshots early.
        && policy.day_ends_ms(cut.now_ms).last() <= policy.day_ends_ms(own_ms).last()
        && policy.month_ends_ms(cut.now_ms).last() <= policy.month_ends_ms(own_ms).last()
        && allows_cut(&service.mirrors, peer, (&cut.volume, rule), cut.point_ms).await,
    )
}

impl RetentionService {
    pub(crate) async fn own_purges(self: &Arc<Self>) -> CommandResult<PurgeList> {
        self.blocking(|this| {
            let mut all = Vec::new();
            for volume in this.volumes.all() {
                let purges = super::purge::progress::overall(this, &volume)
                    .map_err(CommandError::failed)?
                    .into_iter();
                all.extend(purges.map(|(note, progress)| {
                    (volume.name().clone(), oid_to_bytes(&note), progress)
                }));
            }
            Ok(all)
        })
        .await
    }

    /// Asks each connected member for its purges.
    pub(crate) async fn ask_for_purges(&self) -> Vec<(NodeId, Option<PurgeList>)> {
        self.members
            .call_each(self.members.connected(), &PurgesRequest)
            .await
    }

    /// Returns the connected members that have nothing of a volume.
    pub(crate) async fn members_without(&self, volume: &VolumeName) -> Vec<NodeId> {
        let (members, request) = (self.members.connected(), StoresRequest(volume.clone()));
        let answers = self.members.call_each(members, &request).await;
        let without = answers.into_iter().filter(|it| it.1 == Some(false));
        without.map(|it| it.0).collect()
    }
}

/// Asks whether commits up to `point_ms` may go under `rule` at `now_ms`. Fails with the reason
/// unless all connected members agree, and are a majority.
pub(crate) async fn ask_to_cut(
    service: &RetentionService,
    (volume, rule): (&VolumeName, &HistoryRule),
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
    let answers = service
        .members
        .call_each(service.members.connected(), &inquiry)
        .await;
    if let Some(&(peer, answer)) = answers.iter().find(|it| it.1 != Some(true)) {
        let why = match answer {
            Some(_) => "has another policy, or a clock that is behind",
            None => service.explain_silence(peer),
        };
        return Err(format!("node {} {why}", service.members.name_of(peer)));
    }
    if service.inventory.stored_history_rule(volume).as_ref() != Some(rule) {
        return Err("the policy has changed".to_owned());
    }
    majority::check(service, &Vec::from_iter(answers.iter().map(|it| it.0)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::request::{assert_answer_bytes, assert_request_bytes};

    #[test]
    fn released_requests_keep_their_bytes() {
        let volume = || "cell".parse::<VolumeName>().unwrap();
        assert_request_bytes(&PurgesRequest, &[b"\x12\0"]);
        let purges = vec![(volume(), [7; 20], PurgeProgress::Pruned)];
        assert_answer_bytes::<PurgesRequest>(purges, &[b"\x01\x04cell", &[7; 20], &[1]]);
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
        assert_request_bytes(&StoresRequest(volume()), &[b"\x12\x02\x04cell"]);
        assert_answer_bytes::<StoresRequest>(false, &[&[0]]);
    }
}
