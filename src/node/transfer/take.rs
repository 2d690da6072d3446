//! Requests chunks from members and stores the responses.
//!
//! Invariant: a fully received chunk is stored and reported to the driver even if the request was
//! cancelled, so the chunk is never sent twice. A delta is applied to verified local chunks, and
//! the result is hashed like any chunk. If a delta base has disappeared, the chunk is requested
//! again in full.

use std::fs::File as DiskFile;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::entry::Entry;
use super::{Message, Name, Shared, lock};
use crate::base::id::{NodeId, Oid};
use crate::base::sha256::Sha256Hasher;
use crate::chunk::store::{ChunkError, Chunks};
use crate::chunk::{Piece, Sha256, splice};
use crate::peers::RecvStream;
use crate::swarm::pieces::Holding;
use crate::swarm::wire::{
    ABSENT, AskHeld, AskPiece, BUSY, GIVEN, Request, SPLICED, SplicedHead, holding_bytes_max,
    take_holding,
};
use crate::swarm::{Class, Failure, File};

/// Timeout for an availability query.
const ANSWER: Duration = Duration::from_secs(9);
/// Bytes per read. Every completed read marks the peer as alive.
const STEP_BYTES: usize = 128 << 10;
/// Buffer size for hashing a file.
const HASHED_BYTES: usize = 1 << 20;

/// The connection used for a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    /// The main QUIC connection to the member.
    Link,
    /// A bulk connection, if available.
    Lane { is_urgent: bool },
}

async fn open(
    shared: &Shared,
    peer: NodeId,
    request: &Request,
    way: Way,
) -> io::Result<RecvStream> {
    let peers = shared
        .peers
        .get()
        .ok_or_else(|| io::Error::other("no peers yet"))?;
    let opened = match way {
        Way::Link => peers.request(peer).await,
        Way::Lane { is_urgent } => peers.request_bytes(peer, is_urgent).await,
    };
    let (mut to, answer) = opened.map_err(io::Error::other)?;
    to.write_all(&request.encode()).await?;
    to.finish();
    Ok(answer)
}

/// Asks a peer for its chunks of the files. The files must belong to the same volume.
pub(super) async fn ask_held(shared: Arc<Shared>, peer: NodeId, files: Vec<(File, Arc<Entry>)>) {
    let asked = timeout(ANSWER, read_held(&shared, peer, &files)).await;
    let told = match asked {
        Ok(Ok(told)) => Some(told),
        Ok(Err(e)) => {
            tracing::debug!(peer = %peer.short(), error = %e, "availability query failed");
            None
        }
        Err(_) => None,
    };
    let files = files.into_iter().map(|(file, _)| file).collect();
    shared.tell(Message::Held(peer, files, told)).await;
}

async fn read_held(
    shared: &Shared,
    peer: NodeId,
    files: &[(File, Arc<Entry>)],
) -> io::Result<Vec<Holding>> {
    let Some((_, first)) = files.first() else {
        return Ok(Vec::new());
    };
    let raw = |id: &Oid| <[u8; 20]>::try_from(id.as_slice()).unwrap_or([0; 20]);
    let ask = AskHeld {
        volume: first.name.0.clone(),
        heads: files.iter().map(|(_, e)| raw(&e.name.1)).collect(),
    };
    let mut answer = open(shared, peer, &Request::Held(ask), Way::Link).await?;
    let counts = files
        .iter()
        .map(|(_, e)| u32::try_from(e.pieces.len()).unwrap_or(0));
    let most = counts.clone().map(holding_bytes_max).sum();
    let bytes = answer.read_all(most).await?;
    let mut rest = bytes.as_slice();
    let told = counts.map(|n| take_holding(&mut rest, n));
    let told: Result<Vec<_>, _> = told.collect();
    told.map_err(io::Error::other)
}

/// A chunk as received from a peer.
enum Came {
    Whole(Vec<u8>),
    /// A delta against local chunks.
    Spliced {
        of: Vec<Piece>,
        splice: Vec<u8>,
    },
}

/// Why a received chunk was not stored.
enum NotStored {
    Failed(Failure),
    /// A delta base is no longer stored locally.
    LikeIsGone,
}

/// A request to a peer for a chunk of a file.
#[derive(Clone)]
struct Asked {
    peer: NodeId,
    file: File,
    entry: Arc<Entry>,
    index: u32,
    piece: Piece,
    class: Class,
}

/// Downloads a chunk from a peer into the store.
pub(super) async fn ask_piece(
    shared: Arc<Shared>,
    peer: NodeId,
    (file, entry): (File, Arc<Entry>),
    index: u32,
    class: Class,
) {
    let Some(piece) = entry.pieces.get(index as usize).copied() else {
        return;
    };
    let chunks = shared.library.chunks(&entry.name.0);
    let is_here = |id: &_| chunks.as_ref().is_some_and(|c| c.has(id));
    let likes = entry.likes.of(&entry.place(index), is_here);
    let asked = Asked {
        peer,
        file,
        entry,
        index,
        piece,
        class,
    };
    // The chunk may have arrived meanwhile for a different file or version.
    if is_here(&asked.piece.id) && is_taken_from_here(&shared, &asked).await {
        let m = Message::Here(peer, file, index);
        return shared.tell(m).await;
    }
    match read_piece(&shared, &asked, &likes).await {
        // Store in a separate task, so cancelling the request cannot discard a received chunk.
        Ok(came) => {
            tokio::spawn(take_in(shared, asked, came));
        }
        Err(why) => tell(&shared, &asked, Err(why)).await,
    }
}

/// Copies a local chunk into the file's container if necessary. Returns whether the chunk is in
/// place.
async fn is_taken_from_here(shared: &Arc<Shared>, of: &Asked) -> bool {
    if !of.entry.in_container {
        return true;
    }
    let Ok(_place) = shared.writers.acquire().await else {
        return false;
    };
    let (shared, of) = (shared.clone(), of.clone());
    let work = tokio::task::spawn_blocking(move || {
        let volume = &of.entry.name.0;
        let chunks = shared.library.chunks(volume)?;
        shared.comes(volume, of.piece.id, of.piece.len);
        // On failure the chunk is downloaded normally, and the download reports the error.
        chunks.fill_from_here(&of.entry.sha256, of.index).ok()
    });
    matches!(work.await, Ok(Some(true)))
}

async fn tell(shared: &Shared, of: &Asked, done: Result<u32, Failure>) {
    let m = Message::Piece(of.peer, of.file, of.index, done);
    shared.tell(m).await;
}

async fn read_piece(shared: &Shared, of: &Asked, likes: &[Piece]) -> Result<Came, Failure> {
    let plain = AskPiece::new(of.entry.name.0.clone(), of.class, of.piece.id);
    let request = Request::Piece(plain.like(likes.iter().map(|p| p.id)));
    let is_urgent = of.class == Class::Urgent;
    let mut way = Way::Lane { is_urgent };
    loop {
        let answer = open(shared, of.peer, &request, way).await;
        let is_lane = answer.as_ref().is_ok_and(RecvStream::is_lane);
        let came = match answer {
            Ok(answer) => read_answer(shared, of, likes, answer).await,
            Err(e) => Err(cut(of.peer, &e)),
        };
        // A broken bulk connection does not mean the member is down. Retry over the main
        // connection.
        if !(is_lane && matches!(came, Err(Failure::Cut))) {
            return came;
        }
        if let Some(peers) = shared.peers.get() {
            peers.suspend_bulk_connections(of.peer);
        }
        // The time lost on TCP must not count as silence of the peer.
        lock(&shared.alive).insert(of.peer);
        way = Way::Link;
    }
}

fn cut(peer: NodeId, e: &io::Error) -> Failure {
    tracing::debug!(peer = %peer.short(), error = %e, "chunk download interrupted");
    Failure::Cut
}

async fn read_answer(
    shared: &Shared,
    of: &Asked,
    likes: &[Piece],
    mut answer: RecvStream,
) -> Result<Came, Failure> {
    let (peer, entry, len) = (of.peer, &of.entry, of.piece.len);
    let cut = |e: io::Error| cut(peer, &e);
    let came = match answer.read_u8().await.map_err(cut)? {
        GIVEN => {
            let bytes = read_bytes(shared, peer, &mut answer, len).await;
            if !likes.is_empty() {
                entry.likes.told(false);
            }
            Came::Whole(bytes.map_err(cut)?)
        }
        SPLICED => {
            let mut head = [0; SplicedHead::BYTES];
            answer.read_exact(&mut head).await.map_err(cut)?;
            let head = SplicedHead::decode(head, likes.len(), len).map_err(|e| {
                tracing::debug!(peer = %peer.short(), error = %e, "invalid chunk response");
                Failure::Lie
            })?;
            let splice = read_bytes(shared, peer, &mut answer, head.len).await;
            let splice = splice.map_err(cut)?;
            entry.likes.told(true);
            let used = likes.iter().enumerate();
            let used = used.filter(|(n, _)| head.used >> n & 1 == 1);
            let of = used.map(|(_, p)| *p).collect();
            Came::Spliced { of, splice }
        }
        ABSENT => return Err(Failure::Absent),
        BUSY => return Err(Failure::Busy),
        _ => return Err(Failure::Lie),
    };
    match answer.read(&mut [0]).await.map_err(cut)? {
        0 => Ok(came),
        _ => Err(Failure::Lie),
    }
}

async fn read_bytes(
    shared: &Shared,
    peer: NodeId,
    answer: &mut RecvStream,
    len: u32,
) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; len as usize];
    for step in bytes.chunks_mut(STEP_BYTES) {
        answer.read_exact(step).await?;
        lock(&shared.alive).insert(peer);
    }
    Ok(bytes)
}

async fn take_in(shared: Arc<Shared>, of: Asked, came: Came) {
    let done = match put(&shared, &of, came).await {
        Err(NotStored::LikeIsGone) => match read_piece(&shared, &of, &[]).await {
            Ok(came) => put(&shared, &of, came).await,
            Err(why) => Err(NotStored::Failed(why)),
        },
        done => done,
    };
    let done = done.map_err(|e| match e {
        NotStored::Failed(why) => why,
        NotStored::LikeIsGone => Failure::Cut,
    });
    tell(&shared, &of, done).await;
}

/// Stores a received chunk. Returns the number of bytes transmitted.
async fn put(shared: &Arc<Shared>, of: &Asked, came: Came) -> Result<u32, NotStored> {
    let place = shared.writers.acquire().await;
    let _place = place.map_err(|_| NotStored::Failed(Failure::Disk))?;
    let (shared, of) = (shared.clone(), of.clone());
    let work = tokio::task::spawn_blocking(move || {
        let chunks = shared.library.chunks(&of.entry.name.0);
        let chunks = chunks.ok_or(NotStored::Failed(Failure::Disk))?;
        let (bytes, came) = match came {
            Came::Whole(bytes) => (bytes, of.piece.len),
            Came::Spliced { of: like, splice } => {
                let made = make(&chunks, &like, &splice, of.piece.len)?;
                (made, u32::try_from(splice.len()).unwrap_or(u32::MAX))
            }
        };
        let done = store(&shared, &chunks, &of.entry, of.index, &bytes);
        done.map_err(NotStored::Failed).map(|()| came)
    });
    let done = work.await;
    done.unwrap_or(Err(NotStored::Failed(Failure::Disk)))
}

/// Reconstructs a chunk from a delta and local bases. Blocking.
fn make(chunks: &Chunks, of: &[Piece], splice: &[u8], len: u32) -> Result<Vec<u8>, NotStored> {
    let mut like = Vec::new();
    for p in of {
        match chunks.read(&p.id) {
            Ok(Some(bytes)) => like.extend_from_slice(&bytes),
            Ok(None) => return Err(NotStored::LikeIsGone),
            Err(e) => {
                tracing::warn!(chunk = %p.id, error = %e, "cannot read a delta base");
                return Err(NotStored::LikeIsGone);
            }
        }
    }
    splice::apply(&like, splice, len).map_err(|e| {
        tracing::debug!(error = %e, "invalid delta");
        NotStored::Failed(Failure::Lie)
    })
}

/// Writes a chunk to the file's container or to a pack. Blocking.
fn store(
    shared: &Shared,
    chunks: &Chunks,
    entry: &Entry,
    index: u32,
    bytes: &[u8],
) -> Result<(), Failure> {
    let volume = &entry.name.0;
    let piece = entry.pieces.get(index as usize).ok_or(Failure::Disk)?;
    // Mark before writing, so the chunk is never advertised before being durable.
    shared.comes(volume, piece.id, piece.len);
    let put = || chunks.put(&piece.id, bytes).map(drop);
    let fill = || chunks.fill(&entry.sha256, index, bytes);
    let filled = match entry.in_container {
        false => put(),
        true => match fill() {
            // The container was evicted meanwhile.
            Err(ChunkError::Absent(..)) => chunks
                .begin(entry.sha256, &entry.pieces)
                .and_then(|is_its_own| if is_its_own { fill() } else { put() }),
            filled => filled,
        },
    };
    let done = match filled {
        // Either the bytes are wrong, or a different file now holds the container's name. Storing
        // to a pack tells the cases apart.
        Err(ChunkError::Mismatch(_)) => put(),
        done => done,
    };
    done.map_err(|e| match e {
        ChunkError::Mismatch(_) => Failure::Lie,
        e => {
            tracing::warn!(%volume, error = %e, "cannot store a downloaded chunk");
            Failure::Disk
        }
    })
}

/// Copies the remaining local chunks into the container and flushes. Returns whether the file is
/// complete. If a different file holds the container's name, the chunks stay in packs. Blocking.
pub(super) fn finish(shared: &Shared, entry: &Entry) -> bool {
    let Some(chunks) = shared.library.chunks(&entry.name.0) else {
        return false;
    };
    let done = match entry.is_late {
        true => Ok(()),
        false => complete(&chunks, entry),
    };
    if let Err(e) = done {
        tracing::warn!(volume = %entry.name.0, error = %e, "cannot complete a container");
        return false;
    }
    let is_whole = chunks.lacks(&entry.pieces, 1).is_empty() && shared.flush(&entry.name.0);
    if is_whole {
        shared.library.is_whole(&entry.name.0, &entry.name.1);
    }
    is_whole
}

fn complete(chunks: &Chunks, entry: &Entry) -> Result<(), ChunkError> {
    if !claim(chunks, entry)? {
        return Ok(());
    }
    let count = u32::try_from(entry.pieces.len()).unwrap_or(0);
    for index in 0..count {
        if !chunks.fill_from_here(&entry.sha256, index)? {
            break;
        }
    }
    Ok(())
}

/// Turns a complete version into a container and releases the containers of superseded versions.
/// Blocking.
pub(super) fn ripen(shared: &Shared, name: &Name, olds: &[Oid]) {
    let (volume, head) = name;
    let work = || {
        let Some(chunks) = shared.library.chunks(volume) else {
            return Ok(());
        };
        let entry = match Entry::load(&*shared.library, name, None) {
            Ok((entry, lacking)) if lacking.is_empty() => entry,
            // The version was evicted, or will be downloaded again.
            _ => return Ok(()),
        };
        complete(&chunks, &entry)?;
        chunks.flush()?;
        for old in olds.iter().filter(|o| *o != head) {
            shared.library.replaces(volume, old, head);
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
fn claim(chunks: &Chunks, entry: &Entry) -> Result<bool, ChunkError> {
    let sha256 = &entry.sha256;
    if chunks.begin(*sha256, &entry.pieces)? {
        return Ok(true);
    }
    let (volume, head) = &entry.name;
    let mut hash = Sha256Hasher::default();
    for p in &entry.pieces {
        let bytes = chunks.read(&p.id)?;
        hash.update(bytes.ok_or(ChunkError::Lacking(p.id))?);
    }
    if *sha256 != Sha256(hash.finish()) {
        tracing::warn!(%volume, %head, "large file does not match the SHA-256 in its manifest");
        return Ok(false);
    }
    if let Some((file, true)) = chunks.container(sha256)?
        && is_file(&file, sha256)
    {
        return Ok(false);
    }
    tracing::warn!(%volume, %head, "replacing a container that does not match its SHA-256");
    match chunks.evict(sha256, &mut |_| true) {
        Ok(_) | Err(ChunkError::Absent(..)) => {}
        Err(e) => return Err(e),
    }
    chunks.begin(*sha256, &entry.pieces)
}

/// Returns whether a file hashes to `sha256`. An unreadable file does not match.
fn is_file(file: &DiskFile, sha256: &Sha256) -> bool {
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
