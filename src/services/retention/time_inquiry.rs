//! Two questions to connected members: what their clock shows, and which commits they have had for
//! the whole period of the policy.
//!
//! Release 0.1.0 resets the stream, which counts as no answer. Threads: the runtime.

use std::io;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;

use super::RetentionService;
use super::inquiry::ask_members;
use crate::base::id::{NodeId, VolumeName};
use crate::base::{clock, timeouts};
use crate::control::failure::CommandError;
use crate::model::lifetime::VersionVector;
use crate::network::peers::{RecvStream, SendStream, limit_silence};
use crate::services::blocking::Blocking;
use crate::services::request_wire;

/// The request kind of a [`TimeInquiry`].
pub(crate) const KIND_TIME: u8 = 31;

#[derive(Debug, Serialize, Deserialize)]
enum TimeInquiry {
    /// The answer is the member's clock in milliseconds.
    Clock,
    /// The answer is a version vector, or `None` if the member lacks the volume or does not cut it.
    ExpiredCommits(VolumeName),
}

/// Serves a member's request. The caller has already read the length and the kind.
pub(crate) async fn serve(
    service: Arc<RetentionService>,
    len: u32,
    mut request: RecvStream,
    mut reply: SendStream,
) -> io::Result<()> {
    let exchange = async {
        let answer = match request_wire::read_body(len, &mut request).await? {
            TimeInquiry::Clock => postcard::to_stdvec(&clock::now_ms()),
            TimeInquiry::ExpiredCommits(name) => {
                let expired = service.blocking(move |service| {
                    let both = service
                        .volumes
                        .get(&name)
                        .zip(service.inventory.stored_history_rule(&name));
                    both.map(|(volume, rule)| volume.expired_commits(&rule, clock::now_ms()))
                        .transpose()
                        .map_err(CommandError::failed)
                });
                postcard::to_stdvec(&expired.await.map_err(io::Error::other)?)
            }
        };
        reply.write_all(&answer.map_err(io::Error::other)?).await
    };
    limit_silence(timeouts::HISTORY_INQUIRY, exchange).await??;
    reply.finish();
    Ok(())
}

/// Returns the clock of each member that answers, minus this node's clock, in milliseconds.
pub(crate) async fn read_clock(
    service: &RetentionService,
    members: Vec<NodeId>,
) -> Vec<(NodeId, i64)> {
    let request = (KIND_TIME, &TimeInquiry::Clock);
    let answers = ask_members::<u64>(service, members, request, timeouts::INQUIRY).await;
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
    let request = (KIND_TIME, &TimeInquiry::ExpiredCommits(volume.clone()));
    let members = service.members.connected();
    let answers =
        ask_members::<Option<VersionVector>>(service, members, request, timeouts::HISTORY_INQUIRY);
    let answers = answers.await.into_iter();
    (answers.filter_map(|(peer, answer)| Some((peer, answer??)))).collect()
}
