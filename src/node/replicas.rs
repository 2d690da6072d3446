//! Consistency levels on a running node: asks members to confirm writes and to name versions.
//!
//! [`confirm`] waits until a write is durable on enough nodes, [`versions`] brings newer versions
//! here before a read, [`sync`] serves the command, and [`answer`] is the side of the asked member. [`crate::services::levels::counting`] does
//! the counting.
//!
//! Invariants: no wait outlasts its deadline, and giving up changes nothing. Threads: the runtime,
//! with disk access on blocking threads.

mod answer;
pub(super) mod confirm;
pub(super) mod sync;
mod versions;
pub(super) mod wire;

use std::io;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

pub(super) use self::answer::serve;
use self::wire::{KIND_REPLICAS, ReplicaQuery};
use super::NodeInner;
use crate::base::id::NodeId;
use crate::control::wire::LackingNode;
use crate::network::peers::{MemberInfo, MemberState};

/// Pause before a member is asked again after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The most nodes that a report names.
const NAMED_MAX: usize = 32;

const REASON_UNREACHABLE: &str = "not connected";
const REASON_SILENT: &str = "no answer yet";
const REASON_REFUSED: &str = "refuses the request; upgrade it if it runs an older cellfs";
const REASON_BEHIND: &str = "still receiving";

/// Why a member gave no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QueryFailure {
    Unreachable,
    /// The member reset the stream, as a release without levels does.
    Refused,
}

impl QueryFailure {
    fn reason(self) -> &'static str {
        match self {
            Self::Unreachable => REASON_UNREACHABLE,
            Self::Refused => REASON_REFUSED,
        }
    }
}

impl NodeInner {
    /// Returns the current members, including this node.
    pub(super) fn current_members(&self) -> Vec<MemberInfo> {
        let mut members = self.peers().map(|p| p.members()).unwrap_or_default();
        members.retain(|member| {
            use MemberState::{Alive, Unreachable, Us};
            matches!(member.state, Us | Alive | Unreachable)
        });
        members
    }

    /// Sends a query to a member. The caller limits the time.
    pub(super) async fn query_member<T: DeserializeOwned>(
        &self,
        peer: NodeId,
        query: &ReplicaQuery,
    ) -> Result<T, QueryFailure> {
        let peers = self.peers().ok_or(QueryFailure::Unreachable)?;
        let streams = peers.request(peer).await;
        let (mut to, mut from) = streams.map_err(|_| QueryFailure::Unreachable)?;
        let exchange = async {
            to.write_all(&super::request_wire::frame(KIND_REPLICAS, query)?)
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

    /// Waits for new commits or content, or for a moment. `check` runs after the wait is armed, so
    /// no change is missed; the wait is skipped if `check` returns a value.
    pub(super) async fn check_or_wait<T>(
        &self,
        check: impl Future<Output = Option<T>>,
    ) -> Option<T> {
        let mut arrival = std::pin::pin!(self.arrivals.notified());
        arrival.as_mut().enable();
        let found = check.await;
        if found.is_none() {
            let _checked_again = timeout(RETRY_DELAY, arrival).await;
        }
        found
    }
}

/// Lists the members for which `reason` gives one.
fn name_lacking(
    members: &[MemberInfo],
    reason: impl Fn(NodeId) -> Option<&'static str>,
) -> Vec<LackingNode> {
    let describe = |member: &MemberInfo| {
        Some(LackingNode {
            reason: reason(member.node)?.to_owned(),
            node: member.node.to_string(),
            name: member.name.clone(),
        })
    };
    members
        .iter()
        .filter_map(describe)
        .take(NAMED_MAX)
        .collect()
}
