//! Fetches the git objects of announced heads from a peer.
//!
//! A peer sends only the heads that it has, because no single peer may have every concurrent head.
//! Invariant: received objects stay in quarantine until the closure is complete and every head
//! matches its signed announcement.

use std::io::{self, Read};
use std::sync::Arc;

use tokio_util::io::SyncIoBridge;

use super::NodeInner;
use super::fetching::{FetchHandle, FetchReader};
use super::request_wire::{ClosureRequest, read_ids, send_request};
use crate::base::id::VolumeName;
use crate::replicator::HeadAnnouncement;
use crate::replicator::exchange::{self, ExchangeError, HaveSet, VerifiedHeads, oid_to_bytes};
use crate::replicator::machine::WantedHead;
use crate::store::incoming::{self, IncomingError};
use crate::store::objects::{MemoryStore, ObjectError, ObjectStore};
use crate::volume::Volume;
use crate::volume::chain::CommitStorage;
use crate::volume::error::VolumeError;

/// Why a fetch failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    #[error("connection: {0}")]
    Io(#[from] io::Error),
    #[error("peer: {0}")]
    Peer(#[from] crate::peers::PeersError),
    #[error("the fetch was given up")]
    GivenUp,
    #[error("the peer has none of the wanted heads")]
    NotHere,
    #[error("the peer has yet to merge a cut or purge of the history")]
    Outdated,
    #[error("{0}")]
    Incoming(#[from] IncomingError),
    #[error("{0}")]
    Exchange(#[from] ExchangeError),
    #[error("{0}")]
    Volume(#[from] VolumeError),
    #[error("{0}")]
    Node(String),
}

impl FetchError {
    /// Returns whether the response lacked required objects.
    fn is_incomplete_response(&self) -> bool {
        let incomplete = matches!(self, Self::Incoming(IncomingError::Objects(_)));
        // The note of a cut is read before the closure is checked.
        let lacks_note = matches!(self, Self::Volume(VolumeError::Records(_)));
        incomplete || lacks_note || matches!(self, Self::Exchange(_))
    }
}

/// Adds the wanted heads to the view. Uses the announced packs where sufficient, and otherwise
/// fetches the closure from a peer.
pub(super) async fn fetch(
    node: &Arc<NodeInner>,
    name: &VolumeName,
    want: Vec<WantedHead>,
    under_way: &Arc<FetchHandle>,
) -> Result<(), FetchError> {
    let opened = match node.volume(name) {
        Some(v) => Ok(v),
        None => {
            let name = name.clone();
            node.blocking(move |n| n.open_volume(&name)).await
        }
    };
    let volume = opened.map_err(|f| FetchError::Node(f.to_string()))?;
    let done = fetch_into(node, &volume, want, under_way).await;
    match &done {
        Ok(()) => volume.set_warning("receive", None),
        Err(FetchError::Incoming(IncomingError::Objects(cause))) => {
            let peer = under_way.from.short();
            volume.set_warning(
                "receive",
                Some(format!("cannot accept changes from node {peer}: {cause}")),
            );
        }
        Err(_) => {}
    }
    // Even a failed fetch may have admitted some heads.
    node.scans.request(name);
    node.arrivals.notify_waiters();
    done
}

async fn fetch_into(
    node: &Arc<NodeInner>,
    volume: &Arc<Volume>,
    want: Vec<WantedHead>,
    under_way: &Arc<FetchHandle>,
) -> Result<(), FetchError> {
    let (v, noted) = (Arc::clone(volume), Arc::clone(under_way));
    let rest = tokio::task::spawn_blocking(move || admit_inline_packs(&v, want, &noted))
        .await
        .map_err(|e| FetchError::Node(e.to_string()))??;
    if rest.is_empty() {
        return Ok(());
    }
    fetch_from_peer(node, Arc::clone(volume), rest, under_way).await
}

/// Admits the heads announced with a usable pack. Returns the remaining heads.
fn admit_inline_packs(
    volume: &Volume,
    want: Vec<WantedHead>,
    under_way: &FetchHandle,
) -> Result<Vec<HeadAnnouncement>, FetchError> {
    let _lease = volume.repo().lease();
    let mut here = Vec::new();
    let mut rest = Vec::new();
    for WantedHead { head, pack } in want {
        let Some(pack) = pack else {
            rest.push(head);
            continue;
        };
        match store_inline_pack(volume, pack, &head) {
            Ok(judged) => {
                here.extend(judged.valid);
                under_way.record_false_announcements(judged.refuted);
            }
            Err(e) => {
                // Usually the parents have not arrived yet.
                tracing::debug!(head = %head.id, error = %e, "cannot use the announced pack");
                rest.push(head);
            }
        }
    }
    if !here.is_empty() {
        volume.admit(here)?;
    }
    Ok(rest)
}

/// Stores a small pack that completes the closure of `head`.
fn store_inline_pack(
    volume: &Volume,
    pack: Vec<u8>,
    head: &HeadAnnouncement,
) -> Result<VerifiedHeads, FetchError> {
    let repo = &**volume.repo();
    if repo.has(&head.id).unwrap_or(false) {
        return Ok(exchange::verify_heads(repo, volume.cache(), &[head])?);
    }
    let (objects, judged) = exchange::verify_pack(&pack, repo, volume.cache(), &[head])?;
    let arrived = MemoryStore::over(volume.repo().clone());
    objects
        .iter()
        .for_each(|(id, object)| arrived.insert(*id, object.clone()));
    volume.screen_heads(&arrived, &judged.valid)?;
    volume.hold(pack, objects)?;
    Ok(judged)
}

/// Receives and stores a pack that completes the closure of `heads`.
fn receive_pack(
    volume: &Volume,
    from: impl Read,
    heads: &[&HeadAnnouncement],
    under_way: &FetchHandle,
) -> Result<VerifiedHeads, FetchError> {
    let repo = volume.repo();
    under_way.mark_heads_confirmed();
    let came = incoming::receive_with_progress(repo, from, &under_way.pack)?;
    under_way.mark_received();
    let judged = exchange::verify_heads(&came.layered_over(repo), volume.cache(), heads)?;
    let gaps = volume.screen_heads(&came.layered_over(repo), &judged.valid)?;
    let held_lasts = || volume.sync(volume.last()).map_err(io::Error::other);
    match came.admit_around(repo, &judged.roots, &gaps.objects, held_lasts) {
        // Asking for more would make the peer send the history that the cut has removed.
        Err(IncomingError::Objects(ObjectError::Missing(_))) if gaps.predates_cut => {
            Err(FetchError::Outdated)
        }
        admitted => Ok(admitted.map(|()| judged)?),
    }
}

/// Fetches the closure of the wanted heads from a peer and admits the heads.
async fn fetch_from_peer(
    node: &NodeInner,
    volume: Arc<Volume>,
    want: Vec<HeadAnnouncement>,
    under_way: &Arc<FetchHandle>,
) -> Result<(), FetchError> {
    let view = volume.view();
    let have = HaveSet::new(view.heads.iter().map(|h| h.id), view.seen());
    // Sequence numbers mislead the peer if two commits share a dot. Heads mislead the peer if it
    // has not received the same cuts. A request that names less gets more.
    let nothing = (!volume.gaps()?.is_empty()).then(HaveSet::default);
    let mut fallbacks = have.without_seen().into_iter().chain(nothing);
    let mut done = request_closure(node, &volume, &want, have, under_way).await;
    while let Some(error) = done.as_ref().err().filter(|it| it.is_incomplete_response())
        && let Some(have) = fallbacks.next()
    {
        tracing::debug!(%error, "incomplete response; asking for more");
        under_way.reset();
        done = request_closure(node, &volume, &want, have, under_way).await;
    }
    done
}

async fn request_closure(
    node: &NodeInner,
    volume: &Arc<Volume>,
    want: &[HeadAnnouncement],
    have: HaveSet,
    under_way: &Arc<FetchHandle>,
) -> Result<(), FetchError> {
    let (volume, want) = (Arc::clone(volume), want.to_vec());
    let peers = node
        .peers()
        .ok_or_else(|| FetchError::Node("no peers yet".to_owned()))?;
    let (to, answer) = tokio::select! {
        opened = peers.request(under_way.from) => opened?,
        () = under_way.cancelled() => return Err(FetchError::GivenUp),
    };
    let answer = FetchReader::new(answer, under_way.clone());
    let under_way = under_way.clone();
    let request = ClosureRequest {
        volume: volume.name().clone(),
        want: want.iter().map(|w| oid_to_bytes(&w.id)).collect(),
        have,
    };
    let work = tokio::task::spawn_blocking(move || {
        let mut to = SyncIoBridge::new(to);
        send_request(&mut to, &request)?;
        to.shutdown()?;
        let mut answer = SyncIoBridge::new(answer);
        let ids = read_ids(&mut answer, want.len())?;
        if ids.is_empty() {
            return Err(FetchError::NotHere);
        }
        let repo = &**volume.repo();
        let _lease = repo.lease();
        let (heads, missing) = exchange::match_offered_heads(repo, &ids, &want)?;
        let judged = if missing {
            receive_pack(&volume, answer, &heads, &under_way)?
        } else {
            exchange::verify_heads(repo, volume.cache(), &heads)?
        };
        under_way.mark_received();
        under_way.record_false_announcements(judged.refuted);
        volume.admit(judged.valid)?;
        Ok(())
    });
    work.await.map_err(|e| FetchError::Node(e.to_string()))?
}
