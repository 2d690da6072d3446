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
use tokio::time::timeout;

use crate::base::clock;
use crate::base::id::{NodeId, VolumeName};
use crate::base::retention_policy::RetentionPolicy;
use crate::control::failure::{CommandError, CommandResult};
use crate::node::{NodeInner, request_wire};
use crate::peers::{RecvStream, SendStream};
use crate::record::gaps::HistoryCut;
use crate::replicator::exchange::oid_to_bytes;
use crate::volume::gaps::PurgeProgress;

/// The request kind of a [`RemovalInquiry`].
pub(in crate::node) const KIND_INQUIRY: u8 = 18;
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(5);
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
pub(super) type PurgeList = Vec<(VolumeName, [u8; 20], PurgeProgress)>;

/// Serves a member's request. The caller has already read the length and the kind.
pub(in crate::node) async fn serve(
    node: Arc<NodeInner>,
    len: u32,
    mut request: RecvStream,
    mut reply: SendStream,
) -> io::Result<()> {
    let exchange = async {
        let answer = match request_wire::read_body(len, &mut request).await? {
            RemovalInquiry::Purges => {
                postcard::to_stdvec(&node.own_purges().await.map_err(io::Error::other)?)
            }
            RemovalInquiry::Stores(name) => postcard::to_stdvec(
                &(node.volume(&name).is_some() || node.hosts_volume(node.id(), &name)),
            ),
            RemovalInquiry::MayCut {
                volume,
                policy,
                ref_patterns,
                point_ms,
                now_ms,
            } => {
                let (own, own_ms) = (node.stored_history_rule(&volume), clock::now_ms());
                let agrees = own.is_some_and(|it| it.policy == policy && it.ref_patterns == ref_patterns)
                    && point_ms <= policy.horizon_ms(own_ms)
                    // A clock that is ahead would drop the oldest snapshots early.
                    && policy.day_ends_ms(now_ms).last() <= policy.day_ends_ms(own_ms).last()
                    && policy.month_ends_ms(now_ms).last() <= policy.month_ends_ms(own_ms).last();
                postcard::to_stdvec(&agrees)
            }
        };
        reply.write_all(&answer.map_err(io::Error::other)?).await
    };
    timeout(EXCHANGE_TIMEOUT, exchange).await??;
    reply.finish();
    Ok(())
}

impl NodeInner {
    pub(super) async fn own_purges(&self) -> CommandResult<PurgeList> {
        self.blocking(|node| {
            let mut all = Vec::new();
            for volume in node.all_volumes() {
                let purges = super::purge::progress::overall(node, &volume)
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
    pub(super) async fn ask_for_purges(&self) -> Vec<(NodeId, Option<PurgeList>)> {
        self.inquire(&RemovalInquiry::Purges).await
    }

    /// Returns the connected members that have nothing of a volume.
    pub(super) async fn members_without(&self, volume: &VolumeName) -> Vec<NodeId> {
        let answers = self
            .inquire::<bool>(&RemovalInquiry::Stores(volume.clone()))
            .await;
        let without = answers.into_iter().filter(|it| it.1 == Some(false));
        without.map(|it| it.0).collect()
    }

    /// Returns why a connected member stands against a cut, if one does.
    pub(super) async fn ask_to_cut(&self, volume: &VolumeName, cut: &HistoryCut) -> Option<String> {
        let Some(rule) = self.stored_history_rule(volume) else {
            return Some("the policy has changed".to_owned());
        };
        let inquiry = RemovalInquiry::MayCut {
            volume: volume.clone(),
            policy: rule.policy,
            ref_patterns: cut.ref_patterns.clone(),
            point_ms: cut
                .points
                .first()
                .map_or(0, |point| point.stamp.hlc.wall_ms()),
            now_ms: clock::now_ms(),
        };
        let mut answers = self.inquire::<bool>(&inquiry).await.into_iter();
        let (peer, answer) = answers.find(|(_, answer)| *answer != Some(true))?;
        let why = match answer {
            Some(_) => "has another policy, or a clock that is behind",
            None if self.supports_retention(peer) => "does not answer",
            None => "runs a release without retention; upgrade that node",
        };
        Some(format!("node {} {why}", self.name_of(peer)))
    }

    async fn inquire<T: DeserializeOwned>(
        &self,
        inquiry: &RemovalInquiry,
    ) -> Vec<(NodeId, Option<T>)> {
        let ask = |peer| async move {
            let exchange = async {
                let (mut to, mut from) = self.peers()?.request(peer).await.ok()?;
                to.write_all(&request_wire::frame(KIND_INQUIRY, inquiry).ok()?)
                    .await
                    .ok()?;
                to.finish();
                postcard::from_bytes(&from.read_all(ANSWER_BYTES_MAX).await.ok()?).ok()
            };
            (
                peer,
                timeout(EXCHANGE_TIMEOUT, exchange).await.ok().flatten(),
            )
        };
        let asks = futures::stream::iter(self.connected_members()).map(ask);
        asks.buffer_unordered(CONCURRENCY).collect().await
    }
}
