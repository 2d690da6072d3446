//! Asks the connected members whether they still need content that has expired on this node.
//!
//! A member answers from its own view, policy, clock and open files. One wrong clock or one outdated
//! policy therefore deletes nothing. A release without retention resets the stream, which counts as
//! a refusal.
//!
//! Invariant: a member consents only with a view that contains the view of the asking node.
//! Threads: the runtime, with surveys on blocking threads.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::RetentionService;
use super::survey::ContentSurvey;
use crate::base::id::{NodeId, VolumeName};
use crate::base::stamp::Dot;
use crate::base::timeouts;
use crate::control::failure::CommandResult;
use crate::model::lifetime::KeepReason;
use crate::network::peers::{RecvStream, SendStream, limit_silence};
use crate::services::blocking::Blocking;
use crate::services::request_wire;
use crate::storage::chunk::Sha256;

/// The request kind of a [`ConsentRequest`].
pub(crate) const KIND_CONSENT: u8 = 11;
/// The most files in one request, which has at most 1 MiB.
const FILES_MAX: usize = 16_384;
/// How long a member waits for the commits of the asking node.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// The members that are asked at once.
const CONCURRENCY: usize = 16;

/// Bounds the requests that are answered at once. Further requests wait.
static ANSWER_PERMITS: Semaphore = Semaphore::const_new(4);

/// The answer has a flag for each file that is still needed, or is `None` if the member lacks `heads`.
#[derive(Debug, Serialize, Deserialize)]
struct ConsentRequest {
    volume: VolumeName,
    heads: Vec<Dot>,
    files: Vec<[u8; 32]>,
}

/// Serves a member's request. The caller has already read the length and the kind.
pub(crate) async fn serve(
    service: Arc<RetentionService>,
    len: u32,
    mut request: RecvStream,
    mut reply: SendStream,
) -> io::Result<()> {
    let exchange = async {
        let _permit = ANSWER_PERMITS.acquire().await.map_err(io::Error::other)?;
        let request = request_wire::read_body(len, &mut request).await?;
        let needed = service
            .find_needed(request)
            .await
            .map_err(io::Error::other)?;
        let answer = postcard::to_stdvec(&needed).map_err(io::Error::other)?;
        reply.write_all(&answer).await
    };
    limit_silence(timeouts::HISTORY_INQUIRY, exchange).await??;
    reply.finish();
    Ok(())
}

impl RetentionService {
    async fn find_needed(
        self: &Arc<Self>,
        request: ConsentRequest,
    ) -> CommandResult<Option<Vec<bool>>> {
        if self.volumes.get(&request.volume).is_none()
            && !self.roles.hosts_volume(self.members.id(), &request.volume)
        {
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
            this.observe_members();
            let survey = this.survey_stored_policy(&volume, &this.members.connected())?;
            let is_needed = |sha256| {
                let reason = survey
                    .contents
                    .get(&Sha256(sha256))
                    .and_then(|it| it.reason);
                // Every node keeps its own copy of content of unknown origin.
                survey.policy.is_none() || reason.is_some_and(|it| it != KeepReason::UnknownOrigin)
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
        let (mut needed, mut blocked) = (HashSet::new(), None);
        for batch in files.chunks(FILES_MAX) {
            let request = &ConsentRequest {
                volume: survey.volume.clone(),
                heads: survey.view.head_dots(),
                files: batch.iter().map(|it| it.0).collect(),
            };
            let ask = |peer| async move { (peer, self.ask_member(peer, request).await) };
            let asks = futures::stream::iter(members.to_vec()).map(ask);
            let mut answers = asks.buffer_unordered(CONCURRENCY);
            while let Some((peer, answer)) = answers.next().await {
                let why = answer.as_ref().err().copied();
                let flags = answer.unwrap_or_else(|_| vec![true; batch.len()]);
                if flags.contains(&true) {
                    let why = why.unwrap_or("still needs some of the content");
                    blocked = Some(format!("node {} {why}", self.members.name_of(peer)));
                }
                let flagged = batch.iter().zip(flags).filter(|(_, is_needed)| *is_needed);
                needed.extend(flagged.map(|(sha256, _)| *sha256));
            }
        }
        files.retain(|it| !needed.contains(it));
        blocked
    }

    /// Returns a flag for each file of the request, or why the member has not answered.
    async fn ask_member(
        &self,
        peer: NodeId,
        request: &ConsentRequest,
    ) -> Result<Vec<bool>, &'static str> {
        let exchange = async {
            let peers = self.members.require_peers().map_err(io::Error::other)?;
            let (mut to, mut from) = peers.request(peer).await.map_err(io::Error::other)?;
            to.write_all(&request_wire::frame(KIND_CONSENT, request)?)
                .await?;
            to.finish();
            let bytes = from.read_all(2 * FILES_MAX).await?;
            postcard::from_bytes::<Option<Vec<bool>>>(&bytes).map_err(io::Error::other)
        };
        match limit_silence(timeouts::HISTORY_INQUIRY, exchange).await {
            Ok(Ok(Some(flags))) if flags.len() == request.files.len() => Ok(flags),
            Ok(Ok(None)) => Err("has not received the latest commits"),
            _ if !self.supports_retention(peer) => {
                Err("runs a release without retention; upgrade that node")
            }
            _ => Err("does not answer"),
        }
    }
}
