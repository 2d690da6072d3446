//! Two questions to connected members: how far their purges are, and whether they agree to a cut.
//!
//! A release without retention resets the stream, which counts as no answer. Threads: the runtime.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;

use super::{RetentionService, majority};
use crate::base::id::{NodeId, VolumeName};
use crate::base::retention_policy::RetentionPolicy;
use crate::base::{clock, timeouts};
use crate::control::failure::{CommandError, CommandResult};
use crate::network::peers::{RecvStream, SendStream, limit_silence};
use crate::network::replicator::exchange::oid_to_bytes;
use crate::services::blocking::Blocking;
use crate::services::mirrors::consent::allows_cut;
use crate::services::request_wire;
use crate::volume::gaps::{HistoryRule, PurgeProgress};

/// The request kind of a [`RemovalInquiry`].
pub(crate) const KIND_INQUIRY: u8 = 18;
const ANSWER_BYTES_MAX: usize = 4 << 20;
/// The members that are asked at once.
const CONCURRENCY: usize = 16;

#[derive(Debug, Serialize, Deserialize)]
enum RemovalInquiry {
    /// The answer is a [`PurgeList`].
    Purges,
    /// The answer says whether the member's own policy and clock allow the cut.
    MayCut {
        volume: VolumeName,
        policy: RetentionPolicy,
        ref_patterns: Vec<String>,
        /// The time of the latest cut point.
        point_ms: u64,
        /// The time by which the asker chose the snapshots.
        now_ms: u64,
    },
    /// The answer says whether the member has the volume, or is to get it.
    Stores(VolumeName),
}

/// The purges that a node knows, each with the volume, the note and the node's progress.
pub(crate) type PurgeList = Vec<(VolumeName, [u8; 20], PurgeProgress)>;

/// Serves a member's request. The caller has already read the length and the kind.
pub(crate) async fn serve(
    service: Arc<RetentionService>,
    peer: NodeId,
    len: u32,
    mut request: RecvStream,
    mut reply: SendStream,
) -> io::Result<()> {
    let exchange = async {
        let answer = match request_wire::read_body(len, &mut request).await? {
            RemovalInquiry::Purges => {
                postcard::to_stdvec(&service.own_purges().await.map_err(io::Error::other)?)
            }
            RemovalInquiry::Stores(name) => postcard::to_stdvec(
                &(service.volumes.get(&name).is_some()
                    || service.roles.hosts_volume(service.members.id(), &name)),
            ),
            RemovalInquiry::MayCut {
                volume,
                policy,
                ref_patterns,
                point_ms,
                now_ms,
            } => {
                let (own, own_ms) = (
                    service.inventory.stored_history_rule(&volume),
                    clock::now_ms(),
                );
                let agrees = own.is_some_and(|it| it.policy == policy && it.ref_patterns == ref_patterns)
                    && point_ms <= policy.horizon_ms(own_ms)
                    // A clock that is ahead would drop the oldest snapshots early.
                    && policy.day_ends_ms(now_ms).last() <= policy.day_ends_ms(own_ms).last()
                    && policy.month_ends_ms(now_ms).last() <= policy.month_ends_ms(own_ms).last();
                let rule = HistoryRule {
                    policy,
                    ref_patterns,
                };
                postcard::to_stdvec(
                    &(agrees
                        && allows_cut(&service.mirrors, peer, (&volume, rule), point_ms).await),
                )
            }
        };
        reply.write_all(&answer.map_err(io::Error::other)?).await
    };
    limit_silence(timeouts::INQUIRY, exchange).await??;
    reply.finish();
    Ok(())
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
        self.inquire(&RemovalInquiry::Purges).await
    }

    /// Returns the connected members that have nothing of a volume.
    pub(crate) async fn members_without(&self, volume: &VolumeName) -> Vec<NodeId> {
        let answers = self
            .inquire::<bool>(&RemovalInquiry::Stores(volume.clone()))
            .await;
        let without = answers.into_iter().filter(|it| it.1 == Some(false));
        without.map(|it| it.0).collect()
    }

    async fn inquire<T: DeserializeOwned>(
        &self,
        inquiry: &RemovalInquiry,
    ) -> Vec<(NodeId, Option<T>)> {
        let members = self.members.connected();
        ask_members(self, members, (KIND_INQUIRY, inquiry), timeouts::INQUIRY).await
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
    let inquiry = RemovalInquiry::MayCut {
        volume: volume.clone(),
        policy: rule.policy,
        ref_patterns: rule.ref_patterns.clone(),
        point_ms,
        now_ms,
    };
    let answers = service.inquire::<bool>(&inquiry).await;
    if let Some(&(peer, answer)) = answers.iter().find(|it| it.1 != Some(true)) {
        let why = match answer {
            Some(_) => "has another policy, or a clock that is behind",
            None if service.supports_retention(peer) => "does not answer",
            None => "runs a release without retention; upgrade that node",
        };
        return Err(format!("node {} {why}", service.members.name_of(peer)));
    }
    if service.inventory.stored_history_rule(volume).as_ref() != Some(rule) {
        return Err("the policy has changed".to_owned());
    }
    majority::check(service, &Vec::from_iter(answers.iter().map(|it| it.0)))
}

/// Sends a request of the given kind to each member. `None` stands for a missing answer.
pub(crate) async fn ask_members<T: DeserializeOwned>(
    service: &RetentionService,
    members: Vec<NodeId>,
    (kind, body): (u8, &(impl Serialize + Sync)),
    limit: Duration,
) -> Vec<(NodeId, Option<T>)> {
    let ask = |peer| async move {
        let exchange = async {
            let (mut to, mut from) = service.members.peers()?.request(peer).await.ok()?;
            to.write_all(&request_wire::frame(kind, body).ok()?)
                .await
                .ok()?;
            to.finish();
            postcard::from_bytes(&from.read_all(ANSWER_BYTES_MAX).await.ok()?).ok()
        };
        (peer, limit_silence(limit, exchange).await.ok().flatten())
    };
    let asks = futures::stream::iter(members).map(ask);
    asks.buffer_unordered(CONCURRENCY).collect().await
}
