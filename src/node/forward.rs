//! Carries an HTTP request to the leader of its path, over the link between two members.
//!
//! The stream starts with the grant of the client's token, because not every token is valid on every
//! node. The leader accepts with one byte, and HTTP/1.1 follows in both directions.
//!
//! Invariant: no byte of the request is sent before a leader has accepted, so at most one node
//! executes the request. Threads: the runtime.

use std::io;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Semaphore;

use super::NodeInner;
use crate::base::access::{AccessGrant, AccessRights};
use crate::base::id::{NodeId, VolumeName};
use crate::base::path::VolumePath;
use crate::base::timeouts;
use crate::interfaces::api::LeaderStream;
use crate::network::peers::{RecvStream, SendStream, limit_silence};
use crate::services::levels::counting::rank_owners;
use crate::services::request_wire;

/// The request kind of a forwarded HTTP request.
pub(crate) const KIND_FORWARD: u8 = 9;
const ACCEPTED: u8 = 1;

/// Bounds the forwarded requests in progress. A further request waits.
static FORWARD_PERMITS: Semaphore = Semaphore::const_new(1024);

#[derive(Debug, Serialize, Deserialize)]
struct ForwardedGrant {
    name: String,
    may_write: bool,
    volume: VolumeName,
    path: Vec<u8>,
}

impl NodeInner {
    /// Connects to the first owner of a key that accepts. Returns `None` if this node is to answer.
    pub(super) async fn connect_to_leader(
        &self,
        grant: &AccessGrant,
        (volume, key): (&VolumeName, &[u8]),
    ) -> Option<Box<dyn LeaderStream>> {
        let forwarded = ForwardedGrant {
            name: grant.name.clone(),
            may_write: grant.rights >= AccessRights::Write,
            volume: volume.clone(),
            path: grant.path.as_bytes().to_vec(),
        };
        let members = self
            .roles
            .hosts_of(volume)
            .iter()
            .map(|it| it.node)
            .collect();
        for owner in rank_owners(volume, key, members) {
            if owner == self.members.id() && self.check_takes_writes().is_ok() {
                break;
            }
            if let Ok(Ok(stream)) =
                limit_silence(timeouts::PROMPT_ANSWER, self.offer(owner, &forwarded)).await
            {
                return Some(stream);
            }
        }
        None
    }

    async fn offer(
        &self,
        owner: NodeId,
        grant: &ForwardedGrant,
    ) -> io::Result<Box<dyn LeaderStream>> {
        let peers = self.members.require_peers().map_err(io::Error::other)?;
        let (mut to, mut from) = peers.request(owner).await.map_err(io::Error::other)?;
        to.write_all(&request_wire::frame(KIND_FORWARD, grant)?)
            .await?;
        if from.read_u8().await? != ACCEPTED {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(Box::new(tokio::io::join(from, to)))
    }
}

/// Serves a forwarded request. The caller has already read the length and the kind.
pub(super) async fn serve(
    node: Arc<NodeInner>,
    peer: NodeId,
    len: u32,
    mut request: RecvStream,
    mut reply: SendStream,
) -> io::Result<()> {
    let _permit = FORWARD_PERMITS.acquire().await.map_err(io::Error::other)?;
    let read = limit_silence(
        timeouts::PROMPT_ANSWER,
        request_wire::read_body(len, &mut request),
    );
    let forwarded: ForwardedGrant = read.await??;
    node.check_takes_writes().map_err(io::Error::other)?;
    let api = node.api.get().and_then(std::sync::Weak::upgrade);
    let api = api.ok_or_else(|| io::Error::other("the node is starting"))?;
    let rights = match forwarded.may_write && node.members.may_write(peer) {
        true => AccessRights::Write,
        false => AccessRights::Read,
    };
    let grant = AccessGrant {
        volume: Some(forwarded.volume),
        path: VolumePath::new(&forwarded.path).map_err(io::Error::other)?,
        ..AccessGrant::unscoped(&forwarded.name, rights)
    };
    reply.write_u8(ACCEPTED).await?;
    let stream = Box::new(tokio::io::join(request, reply));
    api.serve_forwarded(stream, grant).await
}
