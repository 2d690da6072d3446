//! The questions about content that members ask each other.
//!
//! A request is one postcard value, and so is its answer. Reports for people travel as JSON text, so
//! that they can gain fields. Release 0.1.0 resets the stream. Threads: the runtime.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::take::TakeOffer;
use super::{HandoverService, availability, holdings, losses, take};
use crate::base::id::{NodeId, Oid, VolumeName};
use crate::base::stamp::Dot;
use crate::base::timeouts;
use crate::network::peers::{RecvStream, SendStream, limit_silence};
use crate::network::replicator::exchange::oid_to_bytes;
use crate::services::blocking::Blocking;
use crate::services::inventory::InventoryItem;
use crate::services::replication::traffic;
use crate::services::{handover, request_wire};

/// The request kind of an [`InventoryQuery`].
pub(crate) const KIND_INVENTORY: u8 = 30;
/// While it works, the member sends [`WORKING`] at this interval. The answer follows [`ANSWER`].
const HEARTBEAT: Duration = Duration::from_secs(3);
const WORKING: u8 = 0;
const ANSWER: u8 = 1;
const ANSWER_BYTES_MAX: usize = 4 << 20;

/// Bounds the requests that are answered at once. Further requests wait.
static ANSWER_PERMITS: Semaphore = Semaphore::const_new(128);

/// Identifies content to a member that may lack its manifest, or the entry for its SHA-256.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct ContentName {
    pub(crate) sha256: [u8; 32],
    head: Option<[u8; 20]>,
}

impl ContentName {
    pub(crate) fn of(item: &InventoryItem) -> Self {
        Self {
            sha256: item.sha256.0,
            head: item.head.as_ref().map(oid_to_bytes),
        }
    }

    pub(crate) fn head(&self) -> Option<Oid> {
        self.head.map(Oid::from)
    }
}

/// A question to a member.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum InventoryQuery {
    /// Asks for a `CopyHolding` for each piece of content.
    Holdings {
        volume: VolumeName,
        contents: Vec<ContentName>,
        /// Whether the member is to read its copies first, and to retain those that are intact.
        verifies: bool,
    },
    /// Asks the member to fetch and keep content. The answer is a `TakeAnswer`.
    Take(TakeOffer),
    /// Asks the member to copy the catalog of objects, and for a `CommitHolding` of these heads.
    Commits {
        volume: VolumeName,
        heads: Vec<Dot>,
        /// Whether the member is to verify and repair its packs first.
        verifies: bool,
    },
    /// Asks for the `HandoverStatus`, as JSON.
    Handover,
    /// Asks for the `LossReport` of a node, as JSON: of one volume, or of all that the member has.
    Losses(NodeId, Option<VolumeName>),
    /// Asks for the count of a volume's current content that the member cannot reach, and an example.
    Unavailable(VolumeName),
    /// Asks for the member's `Option<Backlog>`, as JSON.
    Backlog,
}

/// Asks a member. Fails if the member is not connected, falls silent or does not know the request.
pub(crate) async fn ask<T: DeserializeOwned>(
    service: &HandoverService,
    peer: NodeId,
    query: &InventoryQuery,
) -> io::Result<T> {
    let peers = service.members.require_peers().map_err(io::Error::other)?;
    let streams = limit_silence(timeouts::TRANSFER, peers.request(peer)).await?;
    let (mut to, mut from) = streams.map_err(io::Error::other)?;
    let frame = request_wire::frame(KIND_INVENTORY, query)?;
    limit_silence(timeouts::TRANSFER, to.write_all(&frame)).await??;
    to.finish();
    while limit_silence(timeouts::TRANSFER, from.read_u8()).await?? == WORKING {}
    let mut bytes = Vec::new();
    while limit_silence(timeouts::TRANSFER, from.read_buf(&mut bytes)).await?? > 0 {
        if bytes.len() > ANSWER_BYTES_MAX {
            return Err(io::Error::other("the answer is too long"));
        }
    }
    postcard::from_bytes(&bytes).map_err(io::Error::other)
}

/// Like [`ask`], for an answer in JSON.
pub(crate) async fn ask_for_report<T: DeserializeOwned>(
    service: &HandoverService,
    peer: NodeId,
    query: &InventoryQuery,
) -> io::Result<T> {
    Ok(serde_json::from_str(
        &ask::<String>(service, peer, query).await?,
    )?)
}

/// Serves a member's request. The caller has already read the length and the kind.
pub(crate) async fn serve(
    service: Arc<HandoverService>,
    peer: NodeId,
    len: u32,
    mut request: RecvStream,
    mut reply: SendStream,
) -> io::Result<()> {
    let mut work = std::pin::pin!(async {
        let _permit = ANSWER_PERMITS.acquire().await.map_err(io::Error::other)?;
        // The asking node gives up after a silence, which fails the next heartbeat.
        answer(
            &service,
            peer,
            request_wire::read_body(len, &mut request).await?,
        )
        .await
    });
    let bytes = loop {
        match timeout(HEARTBEAT, &mut work).await {
            Ok(bytes) => break bytes?,
            Err(_) => limit_silence(timeouts::TRANSFER, reply.write_all(&[WORKING])).await??,
        }
    };
    limit_silence(timeouts::TRANSFER, reply.write_all(&bytes)).await??;
    reply.finish();
    Ok(())
}

fn encode(value: &impl Serialize) -> io::Result<Vec<u8>> {
    postcard::to_extend(value, vec![ANSWER]).map_err(io::Error::other)
}

async fn answer(
    service: &Arc<HandoverService>,
    peer: NodeId,
    query: InventoryQuery,
) -> io::Result<Vec<u8>> {
    match query {
        InventoryQuery::Holdings {
            volume,
            contents,
            verifies,
        } => {
            let verifies = verifies && service.members.may_write(peer);
            let list = move |service: &Arc<HandoverService>| {
                Ok(holdings::list_own(service, &volume, &contents, verifies))
            };
            encode(&service.blocking(list).await.map_err(io::Error::other)?)
        }
        InventoryQuery::Take(offer) => {
            let answer = take::take_content(service, peer, offer).await;
            encode(&answer.unwrap_or_else(|error| take::TakeAnswer::Refused(error.what)))
        }
        InventoryQuery::Commits {
            volume,
            heads,
            verifies,
        } => {
            let holding = take::confirm_commits(service, peer, volume, (heads, verifies)).await;
            encode(&holding.map_err(io::Error::other)?)
        }
        InventoryQuery::Backlog => encode(&serde_json::to_string(&traffic::own_backlog(
            &service.replication,
        ))?),
        InventoryQuery::Handover => encode(&serde_json::to_string(&handover::own_status(service))?),
        InventoryQuery::Losses(subject, volume) => {
            let report = losses::list_in_own_volumes(service, subject, volume).await;
            encode(&serde_json::to_string(&report.map_err(io::Error::other)?)?)
        }
        InventoryQuery::Unavailable(volume) => {
            let found = availability::search(service)
                .await
                .map_err(io::Error::other)?;
            encode(&found.get(&volume).and_then(|it| it.unavailable.clone()))
        }
    }
}
