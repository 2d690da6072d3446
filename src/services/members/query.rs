//! Sends one query to a member, and tells an unreachable member from one that refuses.

use std::io;

use serde::de::DeserializeOwned;
use tokio::io::AsyncWriteExt;

use super::MemberService;
use crate::base::id::NodeId;
use crate::services::levels::wire;
use crate::services::levels::wire::{KIND_REPLICAS, ReplicaQuery};

pub(crate) const REASON_UNREACHABLE: &str = "not connected";
pub(crate) const REASON_REFUSED: &str =
    "refuses the request; upgrade it if it runs an older cellfs";

/// Why a member gave no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QueryFailure {
    Unreachable,
    /// The member reset the stream, as a release without levels does.
    Refused,
}

impl QueryFailure {
    pub(crate) fn reason(self) -> &'static str {
        match self {
            Self::Unreachable => REASON_UNREACHABLE,
            Self::Refused => REASON_REFUSED,
        }
    }
}

impl MemberService {
    /// Sends a query to a member. The caller limits the time.
    pub(crate) async fn query<T: DeserializeOwned>(
        &self,
        peer: NodeId,
        query: &ReplicaQuery,
    ) -> Result<T, QueryFailure> {
        let peers = self.peers().ok_or(QueryFailure::Unreachable)?;
        let streams = peers.request(peer).await;
        let (mut to, mut from) = streams.map_err(|_| QueryFailure::Unreachable)?;
        let exchange = async {
            to.write_all(&crate::services::request_wire::frame(KIND_REPLICAS, query)?)
                .await?;
            to.finish();
            let bytes = from.read_all(wire::RESPONSE_BYTES_MAX).await?;
            postcard::from_bytes(&bytes).map_err(io::Error::other)
        };
        exchange.await.map_err(
            |_| match peers.connected().iter().any(|(node, _)| *node == peer) {
                true => QueryFailure::Refused,
                false => QueryFailure::Unreachable,
            },
        )
    }
}
