//! Sends a new large file to one nearby member while a program is still writing it.
//!
//! The member puts the chunks at their offsets into a file without a name. When the commit arrives, that
//! file becomes the container, and the usual download brings the rest. Nothing depends on an early
//! upload, so any failure just ends it.
//!
//! Invariants: early content is in no store and on no list until a manifest names it, so no node relies
//! on it. It disappears after [`IDLE_MAX`], with a purge, and with the process. Tasks: one for each
//! upload, on both sides.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::time::{Duration, Instant};

use cellfs_base::disk_space::DiskSpace;
use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::sync::{lock, read_lock, write_lock};
use cellfs_base::tasks;
use cellfs_base::tasks::spawn_blocking;
use cellfs_base::timeouts;
use cellfs_storage::chunk::manifest::PositionedChunk;
use cellfs_storage::chunk::store::{ChunkError, ChunkStore};
use cellfs_storage::chunk::{CHUNK_BYTES_MAX, ChunkId, ChunkRef, FILE_BYTES_MAX};
use futures::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;

use super::entry::DownloadEntry;
use super::{LOADED_CHUNKS_MAX, TransferContext, TransferService};
use crate::frame;
use crate::peers::{PeerNetwork, limit_silence};
use crate::request::{NAME_BYTES_MAX, PeerRequest, RequestKind, RequestStreams, RequestTable};

/// On a longer path, the head start is nothing beside the transfer.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(if cfg!(test) { 60_000 } else { 20 });
/// An upload ends if a request takes longer, because a download compresses and has more sources.
const REQUEST_TIME_MAX: Duration = Duration::from_millis(if cfg!(test) { 60_000 } else { 500 });
const ASKED_MEMBERS_MAX: usize = 3;
const REQUEST_CHUNKS_MAX: usize = 4;
const RUNNING_REQUESTS_MAX: usize = 4;
/// The most early files that a node has at once.
const FILES_MAX: usize = 4;
const IDLE_MAX: Duration = Duration::from_secs(if cfg!(test) { 15 } else { 60 });

/// Chunks of an upload. Without chunks, it asks the member to begin. The chunks' bytes follow, and the
/// answer is a byte: 1 to go on, or 0.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct EarlyChunks {
    pub(super) volume: VolumeName,
    /// Tells apart the uploads of one node.
    pub(super) upload: u64,
    /// The offset of the first chunk.
    pub(super) at: u64,
    /// The ids and lengths of consecutive chunks.
    pub(super) chunks: Vec<([u8; 32], u32)>,
}

impl PeerRequest for EarlyChunks {
    type Answer = RequestStreams;
    const KIND: RequestKind = RequestKind::EarlyChunks;
    const BYTES_MAX: usize = NAME_BYTES_MAX + 32 + REQUEST_CHUNKS_MAX * 40;
    const TIMEOUT: Duration = timeouts::REQUEST;
    const SERVED_MAX: usize = FILES_MAX * RUNNING_REQUESTS_MAX;
}

/// Says whether this node keeps every large file of a volume. Blocking.
pub(crate) type KeepsAllFn = Box<dyn Fn(&VolumeName) -> bool + Send + Sync>;

/// What has arrived of one upload.
struct EarlyFile {
    volume: VolumeName,
    /// `None` once the upload is over. Read-locked during a write.
    file: RwLock<Option<File>>,
    /// The written chunks by offset, and the time of the last request.
    written: Mutex<(HashMap<u64, ChunkRef>, Instant)>,
}

/// Identifies an upload by its sender and the sender's number for the upload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct EarlyUploadKey {
    peer: NodeId,
    upload: u64,
}

/// The state of this node's early uploads, in both directions.
#[derive(Default)]
pub(super) struct EarlyFiles {
    /// The uploads that this node receives, by sender and number.
    files: Mutex<HashMap<EarlyUploadKey, Arc<EarlyFile>>>,
    /// Counts this node's commits.
    commits: AtomicU64,
    keeps_all: std::sync::OnceLock<KeepsAllFn>,
}

impl TransferService {
    /// Sends the chunks of `file` that `hashed` lists, until it ends or the member has the commit.
    pub async fn upload_early(
        self,
        volume: VolumeName,
        file: Arc<File>,
        hashed: mpsc::Receiver<Vec<PositionedChunk>>,
    ) {
        if let Err(error) = upload(&self.shared, volume, file, hashed).await {
            tracing::debug!(%error, "an early upload has ended");
        }
    }

    /// Ends the running uploads, which would slow down the edits that tend to follow a commit.
    pub fn note_commit(&self) {
        self.shared.early.commits.fetch_add(1, Ordering::Relaxed);
    }

    /// Adds the handler of early uploads.
    pub fn serve_early_uploads(&self, table: &mut RequestTable, keeps_all: KeepsAllFn) {
        self.shared.early.keeps_all.get_or_init(|| keeps_all);
        table.serve_streams(&self.shared, receive);
    }

    /// Deletes what has arrived of a volume's files that are in no commit.
    pub fn discard_early_files(&self, volume: &VolumeName) {
        lock(&self.shared.early.files).retain(|_, spool| spool.volume != *volume);
    }
}

/// Returns whether the member wants more.
pub(super) async fn send(
    peers: &PeerNetwork,
    peer: NodeId,
    request: &EarlyChunks,
    bytes: &[u8],
) -> io::Result<bool> {
    let is_urgent = false;
    let RequestStreams { mut to, mut from } = peers.open_bulk(peer, request, is_urgent).await?;
    let exchange = async {
        to.write_all(bytes).await?;
        to.shutdown().await?;
        frame::read_rest(&mut from, 1).await
    };
    Ok(limit_silence(EarlyChunks::TIMEOUT, exchange).await?? == [1])
}

async fn upload(
    shared: &TransferContext,
    volume: VolumeName,
    file: Arc<File>,
    mut hashed: mpsc::Receiver<Vec<PositionedChunk>>,
) -> io::Result<()> {
    let peers = shared.peers.get().ok_or(io::ErrorKind::NotConnected)?;
    let count_commits = || shared.early.commits.load(Ordering::Relaxed);
    let commits = count_commits();
    let storage = shared.storage.clone();
    let name = volume.clone();
    let store = spawn_blocking(move || storage.chunks(&name)).await?;
    let store = store.ok_or(io::ErrorKind::NotFound)?;
    let upload = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
    let describe = |chunks: &[PositionedChunk]| EarlyChunks {
        volume: volume.clone(),
        upload,
        at: chunks.first().map_or(0, |chunk| chunk.at),
        chunks: Vec::from_iter(
            chunks
                .iter()
                .map(|chunk| (chunk.chunk.id.0, chunk.chunk.len)),
        ),
    };
    // The member has probably what this node has, and gets a changed copy as a delta.
    let is_new =
        |chunks: &Vec<PositionedChunk>| !chunks.iter().any(|chunk| store.has(&chunk.chunk.id));
    let Some(first) = hashed.recv().await.filter(is_new) else {
        return Ok(());
    };
    let Some(peer) = find_receiver(peers, &describe(&[])).await else {
        return Ok(());
    };
    let send_chunks = async |chunks: Vec<PositionedChunk>| {
        if count_commits() != commits {
            return Err(io::Error::other("the node has made a commit"));
        }
        let request = describe(&chunks);
        let file = file.clone();
        let at = request.at;
        let len = request.len();
        let read = spawn_blocking(move || {
            let mut bytes = vec![0; len];
            file.read_exact_at(&mut bytes, at).map(|()| bytes)
        });
        let bytes = read.await??;
        let began = Instant::now();
        if !send(peers, peer, &request, &bytes).await? {
            return Err(io::Error::other("the member wants no more"));
        }
        if began.elapsed() > REQUEST_TIME_MAX {
            return Err(io::Error::other("the link is slow"));
        }
        Ok(())
    };
    let later = stream::poll_fn(|context| hashed.poll_recv(context));
    let steps =
        stream::iter([first]).chain(later.take_while(|chunk| std::future::ready(is_new(chunk))));
    let mut requests = steps.flat_map(split_into_requests).boxed();
    // The first request goes alone, so a slow link carries little.
    if let Some(chunks) = requests.next().await {
        send_chunks(chunks).await?;
    }
    requests
        .map(Ok)
        .try_for_each_concurrent(RUNNING_REQUESTS_MAX, |chunks| send_chunks(chunks))
        .await
}

fn split_into_requests(
    chunks: Vec<PositionedChunk>,
) -> stream::Iter<std::vec::IntoIter<Vec<PositionedChunk>>> {
    stream::iter(Vec::from_iter(
        chunks.chunks(REQUEST_CHUNKS_MAX).map(<[_]>::to_vec),
    ))
}

/// Returns the nearest member that accepts an upload.
async fn find_receiver(peers: &PeerNetwork, offer: &EarlyChunks) -> Option<NodeId> {
    let mut nearby = peers.connected();
    nearby.retain(|(_, rtt)| *rtt <= ROUND_TRIP_MAX && !peers.is_large_cell());
    for (peer, _) in nearby.into_iter().take(ASKED_MEMBERS_MAX) {
        if send(peers, peer, offer, &[]).await.unwrap_or(false) {
            return Some(peer);
        }
    }
    None
}

impl EarlyChunks {
    fn len(&self) -> usize {
        self.chunks.iter().map(|(_, len)| *len as usize).sum()
    }

    fn is_valid(&self) -> bool {
        self.chunks.len() <= REQUEST_CHUNKS_MAX
            && self
                .chunks
                .iter()
                .all(|(_, len)| (1..=CHUNK_BYTES_MAX).contains(len))
            && self.at.saturating_add(self.len() as u64) <= FILE_BYTES_MAX
    }
}

async fn receive(
    shared: Arc<TransferContext>,
    peer: NodeId,
    request: EarlyChunks,
    RequestStreams { mut to, mut from }: RequestStreams,
) -> io::Result<()> {
    if !request.is_valid()
        || !shared
            .peers
            .get()
            .is_some_and(|peers| peers.may_write(peer))
    {
        return Err(frame::malformed("the early chunks are not acceptable"));
    }
    let mut bytes = vec![0; request.len()];
    let read = async {
        from.read_exact(&mut bytes).await?;
        frame::read_rest(&mut from, 0).await
    };
    limit_silence(timeouts::TRANSFER, read).await??;
    shared
        .received_bytes
        .fetch_add(bytes.len() as u64, Ordering::Relaxed);
    let key = EarlyUploadKey {
        peer,
        upload: request.upload,
    };
    let is_offer = request.chunks.is_empty();
    let for_work = shared.clone();
    let work = spawn_blocking(move || {
        if is_offer {
            for_work.begin_early_file(key, request.volume)
        } else {
            let file = lock(&for_work.early.files).get(&key).cloned();
            file.map_or(Ok(false), |spool| spool.write(&request, &bytes))
        }
    });
    let goes_on = work.await??;
    if is_offer && goes_on {
        tasks::spawn(delete_when_idle(shared, key));
    }
    limit_silence(timeouts::TRANSFER, to.write_all(&[goes_on.into()])).await??;
    to.finish();
    Ok(())
}

async fn delete_when_idle(shared: Arc<TransferContext>, key: EarlyUploadKey) {
    let files = &shared.early.files;
    let deadline = || Some(lock(&lock(files).get(&key)?.written).1 + IDLE_MAX);
    while let Some(deadline) = deadline().filter(|deadline| *deadline > Instant::now()) {
        tokio::time::sleep_until(deadline.into()).await;
    }
    // Closing the file frees its blocks, which takes time.
    let file = lock(files).remove(&key);
    spawn_blocking(|| drop(file));
}

fn is_disk_low(file: &File) -> io::Result<bool> {
    let disk = rustix::fs::fstatvfs(file)?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
    Ok(DiskSpace::next_report(None, bytes(disk.f_bavail), bytes(disk.f_blocks)).is_low)
}

impl EarlyFile {
    /// Verifies and writes chunks. Returns whether more may come. Blocking.
    fn write(&self, request: &EarlyChunks, bytes: &[u8]) -> io::Result<bool> {
        let mut chunks = Vec::new();
        let mut at = request.at;
        let mut rest = bytes;
        for (id, len) in request.chunks.iter().map(|&(id, len)| (ChunkId(id), len)) {
            // The writer may have changed the bytes since they were hashed.
            if rest.split_off(..len as usize).map(ChunkId::of) != Some(id) {
                return Ok(false);
            }
            chunks.push((at, ChunkRef { id, len }));
            at += u64::from(len);
        }

        let file = read_lock(&self.file);
        let Some(file) = file.as_ref() else {
            return Ok(false);
        };
        let count = lock(&self.written).0.len();
        if count >= LOADED_CHUNKS_MAX || is_disk_low(file)? {
            return Ok(false);
        }

        // Starts no writeback, because each sync of the journal would then wait behind these bytes.
        file.write_all_at(bytes, request.at)?;
        let (written, time) = &mut *lock(&self.written);
        written.extend(chunks);
        *time = Instant::now();
        Ok(true)
    }

    /// Returns the indexes of a file's chunks that are in place, if they are most of what has arrived.
    fn find_present(&self, entry: &DownloadEntry) -> Option<Vec<u32>> {
        let written = &lock(&self.written).0;
        let is_in_place = |(index, chunk): &(u32, &ChunkRef)| {
            written.get(&entry.byte_range(*index).start) == Some(chunk)
        };
        // The download brings the last chunk, because only a download ends with the file being retained.
        let present = (0..).zip(entry.chunks.split_last()?.1).filter(is_in_place);
        let present: Vec<u32> = present.map(|(index, _)| index).collect();
        (2 * present.len() > written.len()).then_some(present)
    }

    /// Returns whether no chunk was written over another, which only a faulty member does.
    fn has_disjoint_chunks(&self) -> bool {
        let written = &lock(&self.written).0;
        let mut ranges = Vec::from_iter(
            written
                .iter()
                .map(|(at, chunk)| (*at, u64::from(chunk.len))),
        );
        ranges.sort_unstable();
        ranges.is_sorted_by(|a, b| a.0 + a.1 <= b.0)
    }
}

impl TransferContext {
    /// Returns whether this node accepts an upload. Blocking.
    fn begin_early_file(&self, key: EarlyUploadKey, volume: VolumeName) -> io::Result<bool> {
        let is_wanted = self
            .early
            .keeps_all
            .get()
            .is_some_and(|keeps_all| keeps_all(&volume));
        let Some(store) = is_wanted.then(|| self.storage.chunks(&volume)).flatten() else {
            return Ok(false);
        };
        let file = store.create_nameless_file()?;
        let mut files = lock(&self.early.files);
        if files.len() >= FILES_MAX || files.contains_key(&key) || is_disk_low(&file)? {
            return Ok(false);
        }

        let file = EarlyFile {
            volume,
            file: RwLock::new(Some(file)),
            written: Mutex::new((HashMap::new(), Instant::now())),
        };
        files.insert(key, Arc::new(file));
        Ok(true)
    }

    /// Makes the early upload of a file its container. Returns whether there was one. Blocking.
    pub(super) fn adopt_early_file(
        &self,
        store: &ChunkStore,
        entry: &DownloadEntry,
    ) -> Result<bool, ChunkError> {
        let volume = &entry.name.0;
        let is_match =
            |spool: &EarlyFile| spool.volume == *volume && spool.find_present(entry).is_some();
        let found = lock(&self.early.files)
            .extract_if(|_, spool| is_match(spool))
            .next();
        let Some((_, early)) = found else {
            return Ok(false);
        };
        let file = write_lock(&early.file).take();
        let present = early.find_present(entry);
        let Some((file, present)) = file.zip(present).filter(|_| early.has_disjoint_chunks())
        else {
            return Ok(false);
        };
        for chunk in present.iter().map(|index| entry.chunks[*index as usize]) {
            self.mark_unflushed(volume, chunk.id, chunk.len);
        }
        store.create_container_from(entry.sha256, &entry.chunks, Some((file, &present)))
    }
}
