//! Two questions to connected members: what their clock shows, and which commits they have had for
//! the whole period of the policy.
//!
//! Release 0.1.0 resets the stream, which counts as no answer. Threads: the runtime.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::RetentionService;
use crate::base::id::{NodeId, VolumeName};
use crate::base::{clock, timeouts};
use crate::control::failure::{CommandError, CommandResult};
use crate::model::lifetime::VersionVector;
use crate::network::request::{NAME_BYTES_MAX, PeerRequest, RequestKind, RequestTable};
use crate::services::blocking::Blocking;

/// Asks for the member's clock, in milliseconds.
#[derive(Debug, Serialize, Deserialize)]
struct ClockRequest;

impl PeerRequest for ClockRequest {
    type Answer = u64;
    const KIND: RequestKind = RequestKind::Clock;
    const BYTES_MAX: usize = 0;
    const TIMEOUT: Duration = timeouts::INQUIRY;
}

/// Asks for the expired commits of a volume. `None` says that the member lacks it or does not cut it.
#[derive(Debug, Serialize, Deserialize)]
struct ExpiredRequest(VolumeName);

impl PeerRequest for ExpiredRequest {
    type Answer = Option<VersionVector>;
    const KIND: RequestKind = RequestKind::ExpiredCommits;
    const BYTES_MAX: usize = NAME_BYTES_MAX;
    const TIMEOUT: Duration = timeouts::HISTORY_INQUIRY;
    const ANSWER_BYTES_MAX: usize = 4 << 20;
}

pub(super) fn serve_requests(service: &Arc<RetentionService>, table: &mut RequestTable) {
    table.serve(service, |_, _, ClockRequest| async {
        CommandResult::Ok(clock::now_ms())
    });
    table.serve(service, |service, _, ExpiredRequest(name)| async move {
        let find = move |it: &Arc<RetentionService>| {
            let both = it
                .volumes
                .get(&name)
                .zip(it.inventory.stored_history_rule(&name));
            let expired =
                both.map(|(volume, rule)| volume.remover().expired_commits(&rule, clock::now_ms()));
            expired.transpose().map_err(CommandError::failed)
        };
        service.blocking(find).await
    });
}

/// Returns the clock of each member that answers, minus this node's clock, in milliseconds.
pub(crate) async fn read_clock(
    service: &RetentionService,
    members: Vec<NodeId>,
) -> Vec<(NodeId, i64)> {
    let answers = service.members.call_each(members, &ClockRequest).await;
    let now_ms = clock::now_ms();
    let skew = |ms: u64| i64::try_from(i128::from(ms) - i128::from(now_ms)).ok();
    let answers = answers.into_iter();
    (answers.filter_map(|(peer, ms)| Some((peer, skew(ms?)?)))).collect()
}

/// Returns the commits at which each connected member allows a cut, if the member tells.
pub(crate) async fn ask_for_expired_commits(
    service: &RetentionService,
    volume: &VolumeName,
) -> Vec<(NodeId, VersionVector)> {
    let (members, request) = (service.members.connected(), ExpiredRequest(volume.clone()));
    let answers = service
        .members
        .call_each(members, &request)
        .await
        .into_iter();
    (answers.filter_map(|(peer, answer)| Some((peer, answer??)))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::BranchId;
    use crate::network::request::{assert_answer_bytes, assert_request_bytes};

    #[test]
    fn released_requests_keep_their_bytes() {
        assert_request_bytes(&ClockRequest, &[b"\x1f\0"]);
        assert_answer_bytes::<ClockRequest>(300, &[b"\xac\x02"]);
        assert_request_bytes(
            &ExpiredRequest("cell".parse().unwrap()),
            &[b"\x1f\x01\x04cell"],
        );
        assert_answer_bytes::<ExpiredRequest>(Some([(BranchId(5), 6)].into()), &[&[1, 1, 5, 6]]);
    }
}
