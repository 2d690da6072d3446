//! Finds content by id: on disk, or else on the members. Also answers the members that look for content.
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

use cellfs_base::cid::Cid;
use cellfs_base::content::ContentReader;
use cellfs_base::fan_out::FanOut;
use cellfs_base::id::{NodeId, Oid, VolumeName};
use cellfs_base::limit::{FILE_BYTES_MAX, JOURNALED_COMMIT_BYTES_MAX};
use cellfs_base::path::VolumePath;
use cellfs_base::tasks;
use cellfs_base::timeouts;
use cellfs_commits::chain::CommitStorage;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_model::record::model::FileKind;
use cellfs_network::peers::{PeerNetwork, RecvStream, limit_silence};
use cellfs_network::request::{
    NAME_BYTES_MAX, PeerRequest, RequestKind, RequestStreams, RequestTable,
};
use cellfs_storage::chunk::manifest::{HEAD_BYTES, ManifestHead};
use cellfs_storage::chunk::{Sha256, manifest};
use cellfs_storage::git::objects::{GitObject, ObjectKind, ObjectStore, id_of};
use cellfs_storage::git::{incoming, pack};
use cellfs_volume::Volume;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;
use tokio::runtime::Handle;
use tokio_util::io::SyncIoBridge;

use super::{ObjectService, spread};
use crate::blocking::Blocking;
use crate::volumes::large_file_index::head_id;

/// The status bytes of a response.
const ABSENT: u8 = 0;
const GIVEN: u8 = 1;
/// Packs up to this size go to the journal first.
const SMALL_PACK_BYTES: u64 = JOURNALED_COMMIT_BYTES_MAX as u64;

#[derive(Debug, Serialize, Deserialize)]
struct FindRequest {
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
struct FindResponse {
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

fn not_found_error(id: &Cid, volume: &Volume, why: &str) -> CommandError {
    let what = format!(
        "{id} is not in volume {} of this node; {why}",
        volume.name()
    );
    CommandError::failed(what).hint("cellfs node list shows who is connected")
}

/// Reads and verifies a local git object.
fn read_git_object(volume: &Volume, id: &Oid) -> CommandResult<Option<GitObject>> {
    volume.remover.check_not_purged(FileKind::File, *id)?;
    match volume.repo.find(id).map_err(CommandError::failed)? {
        Some(o) if id_of(o.kind, &o.data) != *id => {
            let why = format!("git object {id} is damaged on this node");
            Err(CommandError::failed(why).hint("git fsck in the volume's repository tells more"))
        }
        found => Ok(found),
    }
}

/// A git object from this node or from another member.
pub struct FoundGitObject {
    pub object: GitObject,
    /// Whether this node stores the object.
    pub(crate) is_here: bool,
}

cellfs_base::opaque_debug!(FoundGitObject);

impl ObjectService {
    pub(crate) fn serve_requests(self: &Arc<Self>, table: &mut RequestTable) {
        table.serve(self, spread::serve);
        table.serve_streams(self, serve);
    }

    /// Makes the files that programs have closed findable by id, unless `id` is known already.
    pub async fn settle_unless_known(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        id: Cid,
    ) -> CommandResult<()> {
        self.blocking_with(volume, move |this, volume| {
            let is_known = match id {
                Cid::File(sha256) => {
                    let index = this.volumes.large_file_index(volume)?;
                    index.head(&Sha256(sha256)).is_some()
                }
                Cid::Git(id) => volume.repo.has(&id).map_err(CommandError::failed)?,
            };
            if is_known {
                return Ok(());
            }
            drop(volume.settled_view(VolumePath::ROOT));
            if let (Cid::File(_), Some(wiring)) = (id, this.volumes.wiring.upgrade()) {
                wiring.scan_large_files(volume)?;
            }
            Ok(())
        })
        .await
    }

    /// Opens a file by SHA-256, fetching from members if necessary.
    pub async fn open_by_sha256(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        sha256: Sha256,
    ) -> CommandResult<Box<dyn ContentReader>> {
        self.check_not_deleted(volume, sha256)?;
        let index = self.open_large_file_index(volume).await?;
        let here = index.blocking(move |index| {
            if let Some(source) = index.local_source(&sha256)? {
                return Ok(Some(Ok(source)));
            }
            let head = index.select_manifest(&sha256)?;
            Ok(head.map(|head| index.probe_peers(&head).map(|()| index.open_chunked(&head))))
        });
        let before = match here.await? {
            Some(Ok(source)) => return Ok(source),
            // The known manifest has chunks that nobody has, but a member may have another.
            Some(Err(e)) => format!("{e}; "),
            None => String::new(),
        };
        let id = Cid::File(sha256.0);
        let v = volume.clone();
        let take = move |response| {
            let head = receive_manifest(&v, sha256, response)?;
            index.fetch_and_verify(&head).map_err(error_text)?;
            Ok(index.open_chunked(&head))
        };
        let fetched = self.ask_members(volume.name(), id, take).await;
        fetched.map_err(|why| not_found_error(&id, volume, &format!("{before}{why}")))
    }

    /// Gets the manifest of a file from the connected members unless it is known here, so that the
    /// file's chunks can be fetched. The content is checked against the SHA-256 when it is read.
    pub async fn learn_manifest(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        sha256: Sha256,
    ) -> CommandResult<()> {
        let index = self.open_large_file_index(volume).await?;
        if index.head(&sha256).is_some() {
            return Ok(());
        }
        let insert = move |head| {
            let heads = std::iter::once(head_id(&head));
            index.insert_heads(heads).map_err(error_text)
        };
        self.fetch_manifest(volume, sha256, insert).await
    }

    /// Stores the first manifest of a file that a member sends and `accept` takes. `accept` may block.
    pub(super) async fn fetch_manifest<T: Send + 'static>(
        &self,
        volume: &Arc<Volume>,
        sha256: Sha256,
        accept: impl Fn(ManifestHead) -> Result<T, String> + Send + Sync + 'static,
    ) -> CommandResult<T> {
        let id = Cid::File(sha256.0);
        let v = volume.clone();
        let take = move |response| accept(receive_manifest(&v, sha256, response)?);
        let fetched = self.ask_members(volume.name(), id, take).await;
        fetched.map_err(|why| not_found_error(&id, volume, &why))
    }

    /// Gets a git object from any connected member, and checks it against its id.
    pub async fn fetch_git_object(
        &self,
        volume: &VolumeName,
        id: Oid,
    ) -> Result<GitObject, String> {
        let take = move |response| receive_object(&id, response);
        self.ask_members(volume, Cid::Git(id), take).await
    }

    /// Returns a git object, and whether the object is stored locally.
    pub async fn find_git_object(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        id: Oid,
    ) -> CommandResult<FoundGitObject> {
        if let Some(object) = volume.blocking(move |v| read_git_object(v, &id)).await? {
            return Ok(FoundGitObject {
                object,
                is_here: true,
            });
        }
        let fetched = self.fetch_git_object(volume.name(), id).await;
        let object = fetched.map_err(|why| not_found_error(&Cid::Git(id), volume, &why))?;
        Ok(FoundGitObject {
            object,
            is_here: false,
        })
    }

    /// Asks every connected member and returns the first response accepted by `take`. The error
    /// lists the members' failures. `take` may block.
    async fn ask_members<T: Send + 'static>(
        &self,
        volume: &VolumeName,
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

        let volume = volume.clone();
        let request = &FindRequest { volume, id };
        let ask = |peer| limit_silence(FindRequest::TIMEOUT, send_request(peers, peer, request));
        let mut answers = FanOut::new(connected.into_iter().map(|(peer, _)| peer), ask);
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
                    let work = tasks::spawn_blocking(move || take(response));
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
fn receive_manifest(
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
    let repo = &*volume.repo;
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
        let store = &volume.store;
        store.hold(small, objects).map_err(error_text)?;
        store.sync(store.last()).map_err(error_text)?;
    } else {
        let received =
            incoming::receive(repo, Read::chain(&small[..], response)).map_err(error_text)?;
        let store = &volume.store;
        let sync_journal = || store.sync(store.last()).map_err(io::Error::other);
        received
            .admit(repo, &want, sync_journal)
            .map_err(error_text)?;
    }
    Ok(head)
}

/// Reads and verifies a git object from a member's response.
fn receive_object(id: &Oid, response: impl Read) -> Result<GitObject, String> {
    let mut bytes = Vec::new();
    let mut response = response.take(FILE_BYTES_MAX);
    response.read_to_end(&mut bytes).map_err(error_text)?;
    let parsed = incoming::parse(&bytes).map_err(error_text)?;
    let found = parsed.into_objects().into_iter().find(|(o, _)| o == id);
    Ok(found.ok_or("the peer sent the wrong object")?.1)
}

/// Serves a member's request.
async fn serve(
    service: Arc<ObjectService>,
    _: NodeId,
    ask: FindRequest,
    RequestStreams { to: reply, .. }: RequestStreams,
) -> io::Result<()> {
    let work = tasks::spawn_blocking(move || {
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
    let repo = &*volume.repo;
    match ask.id {
        Cid::File(sha256) => {
            let index = service.volumes.large_file_index(&volume);
            let chosen = index.and_then(|index| index.select_manifest(&Sha256(sha256)));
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
            let unpurged = volume.remover.check_not_purged(FileKind::File, id);
            let found = unpurged.ok().map(|()| repo.find(&id)).transpose();
            let Some(object) = found.map_err(io::Error::other)?.flatten() else {
                return to.write_all(&[ABSENT]);
            };
            to.write_all(&[GIVEN])?;
            to.write_all(&pack::encode(&[(id, object)])?)
        }
    }
}
