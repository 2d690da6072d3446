//! Asks the connected members whether they still need content that has expired on this node.
//!
//! A member answers from its own view, policy, clock and open files. One wrong clock or one outdated
//! policy therefore deletes nothing.
//!
//! Invariant: a member consents only with a view that contains the view of the asking node.
//! Threads: the runtime, with surveys on blocking threads.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::stamp::Dot;
use cellfs_base::timeouts;
use cellfs_cell::blocking::Blocking;
use cellfs_control::failure::CommandResult;
use cellfs_model::lifetime::KeepReason;
use cellfs_network::request::{LIST_BYTES_MAX, PeerRequest, RequestKind};
use cellfs_storage::chunk::Sha256;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::expiry::ExpiryService;
use super::survey::{ContentSurvey, SurveyScope};

/// The most files in one request, which has at most 1 MiB.
const FILES_MAX: usize = 16_384;
/// How long a member waits for the commits of the asking node.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// The answer has a flag for each file that is still needed, or is `None` if the member lacks `heads`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ConsentRequest {
    volume: VolumeName,
    heads: Vec<Dot>,
    files: Vec<[u8; 32]>,
}

impl PeerRequest for ConsentRequest {
    type Answer = Option<Vec<bool>>;
    const KIND: RequestKind = RequestKind::Consent;
    const BYTES_MAX: usize = LIST_BYTES_MAX;
    const TIMEOUT: Duration = timeouts::HISTORY_INQUIRY;
    const ANSWER_BYTES_MAX: usize = 2 * FILES_MAX;
    const SERVED_MAX: usize = 4;
}

impl ExpiryService {
    pub(super) async fn find_needed(
        self: Arc<Self>,
        _: NodeId,
        request: ConsentRequest,
    ) -> CommandResult<Option<Vec<bool>>> {
        if !self.volumes.stores(&request.volume) {
            // This node will never get the volume, so waiting for its commits would block forever.
            return Ok(Some(vec![false; request.files.len()]));
        }
        let caught_up = || async {
            let volume = self.volumes.get(&request.volume)?;
            volume.view().contains(&request.heads).then_some(volume)
        };
        let waiting = async {
            loop {
                if let Some(volume) = self.volumes.check_or_wait(caught_up()).await {
                    return volume;
                }
            }
        };
        let Ok(volume) = timeout(CATCH_UP_TIMEOUT, waiting).await else {
            return Ok(None);
        };
        self.blocking(move |this| {
            debug_assert!(
                volume.view().contains(&request.heads),
                "consent rests on the view of the asking node"
            );
            this.presence.observe_members();
            let files = Vec::from_iter(request.files.iter().copied().map(Sha256));
            let scope = SurveyScope::BeyondFiles(&files);
            let connected = this.members.connected();
            let survey = this
                .surveyor
                .survey_stored_policy(&volume, &connected, scope)?;
            let is_needed = |sha256| {
                let reason = survey
                    .contents
                    .get(&Sha256(sha256))
                    .and_then(|content| content.reason);
                // Every node keeps its own copy of content of unknown origin.
                survey.policy.is_none()
                    || reason.is_some_and(|reason| reason != KeepReason::UnknownOrigin)
            };
            Ok(Some(request.files.into_iter().map(is_needed).collect()))
        })
        .await
    }

    /// Removes from `files` the content that a member needs or has not answered for. Returns the
    /// reason if any content was removed.
    pub(crate) async fn ask_for_consent(
        &self,
        survey: &ContentSurvey,
        members: &[NodeId],
        files: &mut Vec<Sha256>,
    ) -> Option<String> {
        let mut needed = HashSet::new();
        let mut blocked = None;
        for batch in files.chunks(FILES_MAX) {
            let request = &ConsentRequest {
                volume: survey.volume.clone(),
                heads: survey.view.head_dots(),
                files: batch.iter().map(|sha256| sha256.0).collect(),
            };
            for (peer, answer) in self.members.call_each(members.to_vec(), request).await {
                let answer = match answer {
                    Some(Some(flags)) if flags.len() == batch.len() => Ok(flags),
                    Some(None) => Err("has not received the latest commits"),
                    _ => Err("does not answer"),
                };
                let why = answer.as_ref().err().copied();
                // Missing knowledge keeps content.
                let flags = answer.unwrap_or_else(|_| vec![true; batch.len()]);
                if flags.contains(&true) {
                    let why = why.unwrap_or("still needs some of the content");
                    blocked = Some(format!("node {} {why}", self.members.name_of(peer)));
                }
                let flagged = batch.iter().zip(flags).filter(|(_, is_needed)| *is_needed);
                needed.extend(flagged.map(|(sha256, _)| *sha256));
            }
        }
        files.retain(|file| !needed.contains(file));
        blocked
    }
}

#[cfg(test)]
mod tests {
    use cellfs_base::id::BranchId;
    use cellfs_network::request::{assert_answer_bytes, assert_request_bytes};

    use super::*;

    #[test]
    fn released_requests_keep_their_bytes() {
        let volume = "cell".parse().unwrap();
        let files = vec![[8; 32]];
        let heads = vec![Dot {
            branch: BranchId(5),
            seq: 6,
        }];
        assert_request_bytes(
            &ConsentRequest {
                volume,
                heads,
                files,
            },
            &[b"\x0b\x04cell\x01\x05\x06\x01", &[8; 32]],
        );
        assert_answer_bytes::<ConsentRequest>(Some(vec![true, false]), &[&[1, 2, 1, 0]]);
        assert_answer_bytes::<ConsentRequest>(None, &[&[0]]);
    }
}
