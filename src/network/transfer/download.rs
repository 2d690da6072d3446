//! Requests chunks from members and stores the responses.
//!
//! Invariant: a fully received chunk is stored and reported to the coordinator even if the request was
//! cancelled, so the chunk is never sent twice. A delta is applied to verified local chunks, and
//! the result is hashed like any chunk. If a delta base has disappeared, the chunk is requested
//! again in full.

mod response;

use std::collections::HashSet;
use std::fs::File as DiskFile;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use cellfs_base::disk_reserve::RoomUse;
use cellfs_base::id::{NodeId, Oid, VolumeName};
use cellfs_base::sha256::Sha256Hasher;
use cellfs_base::sync::{lock, read_lock};
use cellfs_base::tasks;
use cellfs_storage::chunk::store::{ChunkError, ChunkStore, OpenedContainer};
use cellfs_storage::chunk::{ChunkRef, Sha256};
use cellfs_storage::splice;

use self::response::{ReceivedChunk, read_response};
use super::arriving::{ArrivalKey, ChunkArrival};
use super::entry::{DownloadEntry, read_head};
use super::{TransferContext, TransferKey, TransferMessage};
use crate::frame;
use crate::peers::{PeerNetwork, RecvStream, limit_silence};
use crate::replicator::exchange::oid_to_bytes;
use crate::request::{PeerRequest, RequestStreams};
use crate::transfer::scheduler::{ChunkFailure, ChunkTask, DownloadId, RequestClass};
use crate::transfer::wire::{
    AvailabilityQuery, ChunkRequest, availability_bytes_max, read_availability,
};

/// Buffer size for hashing a file.
const HASHED_BYTES: usize = 1 << 20;
/// So many of the latest replaced versions are examined for a container.
pub(super) const TRIED_VERSIONS_MAX: usize = 64;

/// The connection used for a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ChunkRoute {
    /// The main QUIC connection to the member.
    Link,
    /// A bulk connection, if available.
    Bulk { is_urgent: bool },
}

async fn send_request(
    peers: &PeerNetwork,
    peer: NodeId,
    route: ChunkRoute,
    request: &impl PeerRequest,
) -> io::Result<RecvStream> {
    let RequestStreams { mut to, from } = match route {
        ChunkRoute::Link => peers.open(peer, request).await?,
        ChunkRoute::Bulk { is_urgent } => peers.open_bulk(peer, request, is_urgent).await?,
    };
    to.finish();
    Ok(from)
}

/// Asks a peer for its chunks of some files of a volume.
pub(super) async fn query_availability(
    shared: Arc<TransferContext>,
    peer: NodeId,
    volume: VolumeName,
    files: Vec<(DownloadId, Arc<DownloadEntry>)>,
) {
    let (files, entries): (Vec<_>, Vec<_>) = files.into_iter().unzip();
    let ask = async {
        let peers = shared.peers.get().ok_or(io::ErrorKind::NotConnected)?;
        let heads = entries
            .iter()
            .map(|entry| oid_to_bytes(&entry.name.1))
            .collect();
        let query = AvailabilityQuery { volume, heads };
        let mut answer = send_request(peers, peer, ChunkRoute::Link, &query).await?;
        let count = |entry: &Arc<DownloadEntry>| u32::try_from(entry.chunks.len()).unwrap_or(0);
        let counts: Vec<u32> = entries.iter().map(count).collect();
        let most = counts.iter().copied().map(availability_bytes_max).sum();
        let bytes = frame::read_rest(&mut answer, most).await?;
        let mut rest = bytes.as_slice();
        let read = |count| read_availability(&mut rest, count).map_err(io::Error::other);
        counts.into_iter().map(read).collect::<io::Result<Vec<_>>>()
    };
    let held = limit_silence(AvailabilityQuery::TIMEOUT, ask).await;
    let held = held.unwrap_or_else(|silent| Err(silent.into()));
    if let Err(error) = &held {
        tracing::debug!(peer = %peer.short(), %error, "availability query failed");
    }
    let report = TransferMessage::Held(peer, files, held.ok());
    shared.send(report).await;
}

/// Why a received chunk was not stored.
enum StoreChunkError {
    Failed(ChunkFailure),
    /// A delta base is no longer stored locally, or the stored beginning of the chunk may be wrong.
    BaseMissing,
}

/// A request to a peer for a chunk of a file.
#[derive(Clone)]
struct ChunkDownload {
    task: ChunkTask,
    entry: Arc<DownloadEntry>,
    chunk: ChunkRef,
    class: RequestClass,
}

/// Downloads a chunk from a peer into the store.
pub(super) async fn download_chunk(
    shared: Arc<TransferContext>,
    task: ChunkTask,
    entry: Arc<DownloadEntry>,
    class: RequestClass,
) {
    let Some(chunk) = entry.chunks.get(task.chunk as usize).copied() else {
        return;
    };
    let key = ArrivalKey {
        peer: task.peer,
        volume: entry.name.0.clone(),
        chunk: chunk.id,
    };
    // A reader does not wait for a request that may be at the end of the peer's queue.
    let arrival = match class {
        RequestClass::Background => Some(shared.arriving.begin_in_turn(key).await),
        RequestClass::Urgent | RequestClass::Ahead => shared.arriving.try_begin(key).ok(),
    };

    let chunks = shared.storage.chunks(&entry.name.0);
    let is_here = |id: &_| chunks.as_ref().is_some_and(|c| c.has(id));
    let bases = entry
        .delta_bases
        .select(&entry.byte_range(task.chunk), is_here);
    let asked = ChunkDownload {
        task,
        entry,
        chunk,
        class,
    };
    // The chunk may have arrived meanwhile for a different file or version.
    if is_here(&asked.chunk.id) && reuse_local_chunk(&shared, &asked).await {
        return shared.send(TransferMessage::ChunkAlreadyLocal(task)).await;
    }
    match request_chunk(&shared, &asked, &bases).await {
        // Store in a separate task, so cancelling the request cannot discard a received chunk.
        Ok(received) => _ = tasks::spawn(store_and_report(shared, asked, received, arrival)),
        Err(why) => {
            let report = TransferMessage::ChunkDone(task, Err(why));
            shared.send(report).await;
        }
    }
}

/// Copies a local chunk into the file's container if necessary. Returns whether the chunk is in
/// place.
async fn reuse_local_chunk(shared: &Arc<TransferContext>, of: &ChunkDownload) -> bool {
    if !of.entry.in_container {
        return true;
    }
    let Ok(_permit) = shared.writers.acquire().await else {
        return false;
    };
    let shared = shared.clone();
    let of = of.clone();
    let work = tasks::spawn_blocking(move || {
        let volume = &of.entry.name.0;
        let chunks = shared.storage.chunks(volume)?;
        shared.mark_unflushed(volume, of.chunk.id, of.chunk.len);
        // On failure the chunk is downloaded normally, and the download reports the error.
        match chunks.fill_from_store(&of.entry.sha256, of.task.chunk) {
            Err(ChunkError::NoSuchContainer(..)) => Some(chunks.has_successor(&of.entry.sha256)),
            filled => filled.ok(),
        }
    });
    matches!(work.await, Ok(Some(true)))
}

async fn request_chunk(
    shared: &Arc<TransferContext>,
    of: &ChunkDownload,
    bases: &[ChunkRef],
) -> Result<ReceivedChunk, ChunkFailure> {
    let peers = shared.peers.get().ok_or(ChunkFailure::Interrupted)?;
    let is_urgent = of.class == RequestClass::Urgent;
    let mut route = ChunkRoute::Bulk { is_urgent };
    loop {
        // An interrupted delta leaves an empty beginning, because only a plain chunk can go on.
        let beginning = response::read_beginning(shared, of).await;
        let bases = if beginning.is_some() { &[] } else { bases };
        let beginning = beginning.unwrap_or_default();
        let base_ids: Vec<_> = bases.iter().map(|base| base.id).collect();
        let mut request =
            ChunkRequest::new(of.entry.name.0.clone(), of.class, of.chunk.id, &base_ids);
        request.offset = u32::try_from(beginning.len()).map_err(|_| ChunkFailure::Corrupt)?;
        let answer = send_request(peers, of.task.peer, route, &request).await;
        let is_bulk = answer.as_ref().is_ok_and(RecvStream::is_bulk);
        let received = match answer {
            Ok(answer) => read_response(shared, of, bases, beginning, answer).await,
            Err(e) => Err(interrupted(of.task.peer, &e)),
        };
        // A broken bulk connection does not mean the member is down. Retry over the main
        // connection.
        if !(is_bulk && matches!(received, Err(ChunkFailure::Interrupted))) {
            return received;
        }
        peers.suspend_bulk_connections(of.task.peer);
        // The time lost on TCP must not count as silence of the peer.
        lock(&shared.alive).insert(of.task.peer);
        route = ChunkRoute::Link;
    }
}

fn interrupted(peer: NodeId, e: &io::Error) -> ChunkFailure {
    tracing::debug!(peer = %peer.short(), error = %e, "chunk download interrupted");
    ChunkFailure::Interrupted
}

async fn store_and_report(
    shared: Arc<TransferContext>,
    of: ChunkDownload,
    received: ReceivedChunk,
    arrival: Option<ChunkArrival>,
) {
    let done = match store_received(&shared, &of, received).await {
        Err(StoreChunkError::BaseMissing) => match request_chunk(&shared, &of, &[]).await {
            Ok(received) => store_received(&shared, &of, received).await,
            Err(why) => Err(StoreChunkError::Failed(why)),
        },
        done => done,
    };
    drop(arrival);
    let done = done.map_err(|e| match e {
        StoreChunkError::Failed(why) => why,
        StoreChunkError::BaseMissing => ChunkFailure::Interrupted,
    });
    shared.send(TransferMessage::ChunkDone(of.task, done)).await;
}

/// Stores a received chunk. Returns the number of bytes transmitted.
async fn store_received(
    shared: &Arc<TransferContext>,
    of: &ChunkDownload,
    received: ReceivedChunk,
) -> Result<u32, StoreChunkError> {
    let permit = shared.writers.acquire().await;
    let _permit = permit.map_err(|_| StoreChunkError::Failed(ChunkFailure::Disk))?;
    let shared = shared.clone();
    let of = of.clone();
    let work = tasks::spawn_blocking(move || {
        let chunks = shared.storage.chunks(&of.entry.name.0);
        let chunks = chunks.ok_or(StoreChunkError::Failed(ChunkFailure::Disk))?;
        let is_resumed =
            matches!(&received, ReceivedChunk::Rest(rest) if !rest.beginning.is_empty());
        let (received, bytes) = match received {
            ReceivedChunk::Rest(rest) => (rest.body.len(), rest.into_content(of.chunk.len)),
            ReceivedChunk::Spliced { bases, splice } => {
                let made = apply_delta(&chunks, &bases, &splice, of.chunk.len)?;
                (splice.len(), made)
            }
        };
        let received = u32::try_from(received).unwrap_or(u32::MAX);
        let done = store(&shared, &chunks, &of, &bytes);
        if !matches!(done, Err(ChunkFailure::Disk | ChunkFailure::NoRoom)) {
            chunks.partial.remove(&of.chunk.id);
        }
        match done {
            // This peer need not have sent the wrong bytes.
            Err(ChunkFailure::Corrupt) if is_resumed => Err(StoreChunkError::BaseMissing),
            done => done.map_err(StoreChunkError::Failed).map(|()| received),
        }
    });
    let done = work.await;
    done.unwrap_or(Err(StoreChunkError::Failed(ChunkFailure::Disk)))
}

/// Reconstructs a chunk from a delta and local bases. Blocking.
fn apply_delta(
    chunks: &ChunkStore,
    of: &[ChunkRef],
    splice: &[u8],
    len: u32,
) -> Result<Vec<u8>, StoreChunkError> {
    let mut like = Vec::new();
    for p in of {
        let base = chunks
            .read(&p.id)
            .inspect_err(|error| tracing::warn!(chunk = %p.id, %error, "cannot read a delta base"));
        like.extend_from_slice(&base.ok().flatten().ok_or(StoreChunkError::BaseMissing)?);
    }
    splice::apply(&like, splice, len).map_err(|e| {
        tracing::debug!(error = %e, "invalid delta");
        StoreChunkError::Failed(ChunkFailure::Corrupt)
    })
}

/// Writes a chunk to the file's container or to a pack. Blocking.
fn store(
    shared: &TransferContext,
    chunks: &ChunkStore,
    of: &ChunkDownload,
    bytes: &[u8],
) -> Result<(), ChunkFailure> {
    let entry = &of.entry;
    let chunk = of.chunk;
    let volume = &of.entry.name.0;
    let purpose = match of.class {
        RequestClass::Urgent | RequestClass::Ahead => RoomUse::Read,
        RequestClass::Background => RoomUse::Download,
    };
    let lack_of_room = match of.class {
        RequestClass::Urgent => ChunkFailure::NoRoom,
        RequestClass::Ahead | RequestClass::Background => ChunkFailure::Disk,
    };
    if !shared.storage.claim_room(purpose, chunk.len.into()) {
        return Err(lack_of_room);
    }
    let discarded = read_lock(&shared.discarded);
    if discarded.contains(&entry.name) {
        return Err(ChunkFailure::Disk);
    }

    // Mark before writing, so the chunk is never advertised before being durable.
    shared.mark_unflushed(volume, chunk.id, chunk.len);
    let put = || chunks.put(&chunk.id, bytes).map(drop);
    let fill = || chunks.fill(&entry.sha256, of.task.chunk, bytes);
    let filled = if entry.in_container {
        match fill() {
            Err(ChunkError::NoSuchContainer(..)) if chunks.has_successor(&entry.sha256) => {
                let at = entry.byte_range(of.task.chunk).start;
                chunks.fill_successor(&entry.sha256, &chunk, at, bytes)
            }
            // The container was evicted meanwhile.
            Err(ChunkError::NoSuchContainer(..)) => chunks
                .create_container(entry.sha256, &entry.chunks)
                .and_then(|owns_container| if owns_container { fill() } else { put() }),
            filled => filled,
        }
    } else {
        put()
    };
    let done = match filled {
        // Either the bytes are wrong, or a different file now holds the container's name. Storing
        // to a pack tells the cases apart.
        Err(ChunkError::Mismatch(_)) => put(),
        done => done,
    };
    done.map_err(|e| match e {
        ChunkError::Mismatch(_) => ChunkFailure::Corrupt,
        e => {
            tracing::warn!(%volume, error = %e, "cannot store a downloaded chunk");
            if matches!(e, ChunkError::Full) {
                lack_of_room
            } else {
                ChunkFailure::Disk
            }
        }
    })
}

/// Copies the remaining local chunks into the container and flushes. Returns whether the file is
/// complete. If a different file holds the container's name, the chunks stay in packs. Blocking.
pub(super) fn finish(shared: &TransferContext, entry: &DownloadEntry) -> bool {
    let Some(chunks) = shared.storage.chunks(&entry.name.0) else {
        return false;
    };
    if let Err(e) = fill_container(&chunks, entry) {
        tracing::warn!(volume = %entry.name.0, error = %e, "cannot complete a container");
        return false;
    }
    let is_whole =
        chunks.missing_chunks(&entry.chunks, 1).is_empty() && shared.flush(&entry.name.0);
    if is_whole {
        shared.storage.on_complete(&entry.name.0, &[entry.name.1]);
    }
    is_whole
}

/// Like [`finish`], for files that stay in packs, with one flush for each volume. Returns the complete files. Blocking.
pub(super) fn finish_packed(
    shared: &TransferContext,
    mut entries: Vec<Arc<DownloadEntry>>,
) -> HashSet<TransferKey> {
    let mut finished = HashSet::new();
    entries.sort_by(|a, b| a.name.cmp(&b.name));
    for batch in entries.chunk_by(|a, b| a.name.0 == b.name.0) {
        let volume = &batch[0].name.0;
        let Some(chunks) = shared.storage.chunks(volume) else {
            continue;
        };
        let has_chunks =
            |entry: &&Arc<DownloadEntry>| chunks.missing_chunks(&entry.chunks, 1).is_empty();
        let mut whole = Vec::from_iter(batch.iter().filter(has_chunks));
        if !shared.flush(volume) {
            continue;
        }
        // A failed flush of another thread drops chunks.
        whole.retain(has_chunks);
        let heads = Vec::from_iter(whole.iter().map(|entry| entry.name.1));
        shared.storage.on_complete(volume, &heads);
        finished.extend(whole.iter().map(|entry| entry.name.clone()));
    }
    finished
}

fn fill_container(chunks: &ChunkStore, entry: &DownloadEntry) -> Result<(), ChunkError> {
    let stays_packed =
        entry.defer_container || !entry.in_container && chunks.stays_packed(entry.len());
    let has_given_way = || entry.in_container && chunks.has_successor(&entry.sha256);
    if stays_packed || chunks.is_lent(&entry.sha256) {
        return Ok(());
    }
    let has_container = chunks.has_container(&entry.sha256, &entry.chunks);
    if !has_container && (has_given_way() || !claim_container(chunks, entry)?) {
        return Ok(());
    }
    let count = u32::try_from(entry.chunks.len()).unwrap_or(0);
    for index in 0..count {
        match chunks.fill_from_store(&entry.sha256, index) {
            Ok(true) => {}
            Err(ChunkError::NoSuchContainer(..)) if has_given_way() => break,
            filled => return filled.map(drop),
        }
    }
    Ok(())
}

/// Gives a version the container of one of the versions that it replaces, if that needs no copy. Blocking.
pub(super) fn take_over_container(
    shared: &TransferContext,
    chunks: &ChunkStore,
    entry: &DownloadEntry,
    olds: &[Oid],
) -> bool {
    let volume = &entry.name.0;
    let objects = shared.storage.objects(volume);
    let Some(objects) = objects.filter(|_| !chunks.stays_packed(entry.len())) else {
        return false;
    };
    olds.iter().rev().take(TRIED_VERSIONS_MAX).any(|old| {
        let Ok(head) = read_head(&*objects, old) else {
            return false;
        };
        let mut taken = Ok(false);
        let mut take = || taken = chunks.take_over_container(&head.sha256, entry.sha256, &entry.chunks);
        if chunks.container_head(&head.sha256) == Some(*old) {
            shared.storage.unless_container_is_open(volume, &head.sha256, &mut take);
        }
        taken
            .inspect_err(|error| tracing::warn!(%volume, %error, "cannot reuse the container of an earlier version"))
            .unwrap_or(false)
    })
}

/// Turns a complete version into a container and releases the containers of superseded versions.
/// Blocking.
pub(super) fn finalize_version(shared: &TransferContext, name: &TransferKey, olds: &[Oid]) {
    let (volume, head) = name;
    let work = || {
        let Some(chunks) = shared.storage.chunks(volume) else {
            return Ok(());
        };
        let entry = match DownloadEntry::load(&*shared.storage, name, None) {
            Ok((entry, missing)) if missing.is_empty() => entry,
            // The version was evicted, or will be downloaded again.
            _ => return Ok(()),
        };
        // Without room for a second copy, the version stays in packs.
        if !take_over_container(shared, &chunks, &entry, olds)
            && !chunks.has_container(&entry.sha256, &entry.chunks)
            && !shared.storage.claim_room(RoomUse::Download, entry.len())
        {
            return Ok(());
        }
        fill_container(&chunks, &entry)?;
        chunks.flush()?;
        for old in olds.iter().filter(|o| *o != head) {
            shared.storage.on_superseded(volume, old, head);
        }
        // Reclaim the pack space of chunks now in the container.
        chunks.reclaim().map(drop)
    };
    if let Err(e) = work() {
        tracing::warn!(%volume, %head, error = %e, "cannot turn a version into a container");
    }
}

/// Claims the container name for a complete file. An existing container with different chunks is
/// replaced only if the container fails the SHA-256 check and `entry` passes.
fn claim_container(chunks: &ChunkStore, entry: &DownloadEntry) -> Result<bool, ChunkError> {
    let sha256 = &entry.sha256;
    if chunks.create_container(*sha256, &entry.chunks)? {
        return Ok(true);
    }
    let (volume, head) = &entry.name;
    let mut hash = Sha256Hasher::default();
    for p in &entry.chunks {
        let bytes = chunks.read(&p.id)?;
        hash.update(bytes.ok_or(ChunkError::Missing(p.id))?);
    }
    if *sha256 != Sha256(hash.finish()) {
        tracing::warn!(%volume, %head, "large file does not match the SHA-256 in its manifest");
        return Ok(false);
    }
    if let Some(file) = chunks
        .container(sha256)?
        .and_then(OpenedContainer::into_complete)
        && matches_sha256(&file, sha256)
    {
        return Ok(false);
    }
    tracing::warn!(%volume, %head, "replacing a container that does not match its SHA-256");
    match chunks.evict(sha256, &mut |_| true) {
        Ok(_) | Err(ChunkError::NoSuchContainer(..)) => {}
        Err(e) => return Err(e),
    }
    chunks.create_container(*sha256, &entry.chunks)
}

/// Returns whether a file hashes to `sha256`. An unreadable file does not match.
fn matches_sha256(file: &DiskFile, sha256: &Sha256) -> bool {
    let mut hash = Sha256Hasher::default();
    let mut step = vec![0; HASHED_BYTES];
    let mut at = 0;
    loop {
        match file.read_at(&mut step, at) {
            Ok(0) => return *sha256 == Sha256(hash.finish()),
            Ok(n) => {
                hash.update(step.get(..n).unwrap_or_default());
                at += n as u64;
            }
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => {
                tracing::warn!(error = %e, "a container cannot be read");
                return false;
            }
        }
    }
}
