//! Client and server for looking up content by id on members.
//!
//! The response to a [`FindRequest`] starts
//! with a status byte. After [`GIVEN`] follow, for a file, the manifest head and a pack of the
//! whole manifest, or, for a git object, a pack of only the object. The transfer service then
//! fetches a file's chunks from any member.
//!
//! Invariant: an accepted response is a complete manifest or hashes to the requested id. The caller
//! must verify that the manifest's chunks match the file's SHA-256. A silent member times out.

#[cfg(test)]
mod tests;

use std::io;
use std::io::{Read, Write};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;
use tokio::runtime::Handle;
use tokio_util::io::SyncIoBridge;

use super::ObjectService;
use crate::base::cid::Cid;
use crate::base::id::{NodeId, Oid, VolumeName};
use crate::base::limit::{FILE_BYTES_MAX, JOURNALED_COMMIT_BYTES_MAX};
use crate::base::timeouts;
use crate::model::record::model::FileKind;
use crate::network::peers::{PeerNetwork, RecvStream, limit_silence};
use crate::network::request::{NAME_BYTES_MAX, PeerRequest, RequestKind, RequestStreams};
use crate::storage::chunk::manifest::{HEAD_BYTES, ManifestHead};
use crate::storage::chunk::{Sha256, manifest};
use crate::storage::git::objects::{GitObject, ObjectKind, ObjectStore, id_of};
use crate::storage::git::{incoming, pack};
use crate::volume::Volume;
use crate::volume::chain::CommitStorage;

/// The status bytes of a response.
const ABSENT: u8 = 0;
const GIVEN: u8 = 1;
/// Packs up to this size go to the journal first.
const SMALL_PACK_BYTES: u64 = JOURNALED_COMMIT_BYTES_MAX as u64;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct FindRequest {
    volume: VolumeName,
    id: Cid,
}

impl PeerRequest for FindRequest {
    type Answer = RequestStreams;
    const KIND: RequestKind = RequestKind::ContentById;
    const BYTES_MAX: usize = NAME_BYTES_MAX + 128;
    const TIMEOUT: Duration = timeouts::CONTENT_QUERY;
    const SERVED_MAX: usize = 8;
}

/// The body of a response, after the status byte. Reads block, so use a blocking thread.
pub(crate) struct FindResponse {
    from: RecvStream,
    runtime: Handle,
}

impl Read for FindResponse {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let read = limit_silence(timeouts::TRANSFER, self.from.read(buf));
        let silent = || io::Error::new(io::ErrorKind::TimedOut, "the peer stopped sending");
        self.runtime.block_on(read).map_err(|_| silent())?
    }
}

async fn send_request(
    peers: &PeerNetwork,
    peer: NodeId,
    request: &FindRequest,
) -> io::Result<Option<FindResponse>> {
    let RequestStreams { mut to, mut from } = peers.open(peer, request).await?;
    to.finish();
    let runtime = Handle::current();
    Ok((from.read_u8().await? == GIVEN).then_some(FindResponse { from, runtime }))
}

impl ObjectService {
    /// Asks every connected member and returns the first response accepted by `take`. The error
    /// lists the members' failures. `take` may block.
    pub(crate) async fn ask_members<T: Send + 'static>(
        &self,
        volume: &Volume,
        id: Cid,
        take: impl Fn(FindResponse) -> Result<T, String> + Send + Sync + 'static,
    ) -> Result<T, String> {
        let Some(peers) = self.members.peers() else {
            return Err("the node is still starting".to_owned());
        };
        let connected = peers.connected();
        if connected.is_empty() {
            return Err("no other node is connected".to_owned());
        }
        let volume = volume.name().clone();
        let request = &FindRequest { volume, id };
        let one = |(peer, _)| async move {
            let answer = send_request(peers, peer, request);
            (peer, limit_silence(FindRequest::TIMEOUT, answer).await)
        };
        let mut answers: FuturesUnordered<_> = connected.into_iter().map(one).collect();
        let take = Arc::new(take);
        let mut lack = 0;
        let mut why = Vec::new();
        while let Some((peer, answer)) = answers.next().await {
            let taken = match answer {
                Err(_) => Err("it does not answer".to_owned()),
                Ok(Err(e)) => Err(e.to_string()),
                Ok(Ok(None)) => {
                    lack += 1;
                    continue;
                }
                Ok(Ok(Some(response))) => {
                    let take = take.clone();
                    let work = tokio::task::spawn_blocking(move || take(response));
                    work.await.map_err(|e| e.to_string()).flatten()
                }
            };
            match taken {
                Ok(taken) => return Ok(taken),
                Err(e) => why.push(format!("node {}: {e}", peer.short())),
            }
        }
        match lack {
            0 => {}
            1 => why.insert(0, "the one other node that answers lacks it".to_owned()),
            n => why.insert(0, format!("{n} other nodes that answer lack it")),
        }
        Err(why.join("; "))
    }
}

fn error_text(e: impl std::fmt::Display) -> String {
    e.to_string()
}

/// Durably stores a received manifest. Does not verify that the chunks match the SHA-256.
pub(crate) fn receive_manifest(
    volume: &Volume,
    sha256: Sha256,
    mut response: impl Read,
) -> Result<ManifestHead, String> {
    let mut bytes = [0; HEAD_BYTES];
    response.read_exact(&mut bytes).map_err(error_text)?;
    let head = manifest::parse_head(&bytes).map_err(error_text)?;
    if head.sha256 != sha256 {
        return Err("the peer sent the wrong file".to_owned());
    }
    let want = [id_of(ObjectKind::Blob, &bytes), head.top];
    let repo = &**volume.repo();
    let _lease = repo.lease();
    let is_here = |id| repo.has(id).map_err(error_text);
    if is_here(&want[0])? && is_here(&want[1])? {
        return Ok(head);
    }
    let mut small = Vec::new();
    let begin = response.by_ref().take(SMALL_PACK_BYTES);
    let n = { begin }.read_to_end(&mut small).map_err(error_text)?;
    if (n as u64) < SMALL_PACK_BYTES {
        let parsed = incoming::parse(&small).map_err(error_text)?;
        let objects = parsed.verified(repo, &want).map_err(error_text)?;
        let store = volume.store();
        store.hold(small, objects).map_err(error_text)?;
        store.sync(store.last()).map_err(error_text)?;
    } else {
        let received =
            incoming::receive(repo, Read::chain(&small[..], response)).map_err(error_text)?;
        let store = volume.store();
        let sync_journal = || store.sync(store.last()).map_err(io::Error::other);
        received
            .admit(repo, &want, sync_journal)
            .map_err(error_text)?;
    }
    Ok(head)
}

/// Reads and verifies a git object from a member's response.
pub(crate) fn receive_object(id: &Oid, response: impl Read) -> Result<GitObject, String> {
    let mut bytes = Vec::new();
    let mut response = response.take(FILE_BYTES_MAX);
    response.read_to_end(&mut bytes).map_err(error_text)?;
    let parsed = incoming::parse(&bytes).map_err(error_text)?;
    let found = parsed.into_objects().into_iter().find(|(o, _)| o == id);
    found
        .map(|(_, o)| o)
        .ok_or_else(|| "the peer sent the wrong object".to_owned())
}

/// Serves a member's request.
pub(super) async fn serve(
    service: Arc<ObjectService>,
    _: NodeId,
    ask: FindRequest,
    RequestStreams { to: reply, .. }: RequestStreams,
) -> io::Result<()> {
    let work = tokio::task::spawn_blocking(move || {
        let mut to = io::BufWriter::with_capacity(64 << 10, SyncIoBridge::new(reply));
        write_response(&service, &ask, &mut to)?;
        to.flush()?;
        to.into_inner()
            .map_err(io::IntoInnerError::into_error)?
            .shutdown()
    });
    work.await.map_err(io::Error::other)?
}

fn write_response(
    service: &ObjectService,
    ask: &FindRequest,
    to: &mut dyn Write,
) -> io::Result<()> {
    let Some(volume) = service.volumes.get(&ask.volume) else {
        return to.write_all(&[ABSENT]);
    };
    let repo = &**volume.repo();
    match ask.id {
        Cid::File(sha256) => {
            let index = service
                .volumes
                .large_file_index(&volume)
                .map_err(io::Error::other)?;
            let chosen = index.select_manifest(&Sha256(sha256));
            let Some(head) = chosen.map_err(io::Error::other)? else {
                return to.write_all(&[ABSENT]);
            };
            let bytes = head.encode();
            let want = [id_of(ObjectKind::Blob, &bytes), head.top];
            to.write_all(&[GIVEN])?;
            to.write_all(&bytes)?;
            let sent = incoming::send(repo, &want, &[], to);
            sent.map(drop).map_err(io::Error::other)
        }
        Cid::Git(id) => {
            let is_purged = volume
                .remover()
                .check_not_purged(FileKind::File, id)
                .is_err();
            let found = (!is_purged).then(|| repo.find(&id)).transpose();
            let Some(object) = found.map_err(io::Error::other)?.flatten() else {
                return to.write_all(&[ABSENT]);
            };
            to.write_all(&[GIVEN])?;
            to.write_all(&pack::encode(&[(id, object)])?)
        }
    }
}
