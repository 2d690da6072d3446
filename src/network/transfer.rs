//! Transfers large-file content between nodes: network, disk and clock for the chunk scheduler.
//!
//! A reader lacking chunks calls [`TransferService::download_range`] and blocks. [`TransferService::keep`]
//! downloads whole files in the background. Chunks of retained files go into containers, and the
//! remaining chunks into packs. A changed chunk arrives as a delta (`splice`) against chunks
//! of the previous version. [`TransferService::serve_requests`] adds the handlers of members' requests.
//!
//! Invariants: only flushed chunks are advertised to peers. A chunk counts as present only after
//! the store has hashed and accepted the chunk. Memory is bounded: downloads roughly by
//! `IN_FLIGHT_BYTES_MAX`, uploads by `SERVED_MAX`, delta bases by `SPLICERS` and `WRITERS`, and
//! manifests by `LOADED_CHUNKS_MAX`, unless a single file exceeds the limit.
//!
//! Tasks, on the node's runtime: the coordinator, and a task per chunk being downloaded or uploaded.
//! Disk access runs on blocking threads, with at most `WRITERS` writing.

mod arriving;
mod coordinator;
mod delta_bases;
mod download;
mod early;
mod entry;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod repeats;
mod scheduler;
#[cfg(test)]
mod tests;
mod upload;
mod wire;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, OnceLock, RwLock};
use std::time::{Duration, Instant};

use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::CancellationToken;

use self::coordinator::StandingOrders;
use self::entry::DownloadEntry;
pub use self::scheduler::DownloadPace;
pub use self::upload::PRIORITY_BELOW_READERS;
use cellfs_base::disk_reserve::RoomUse;
use cellfs_base::id::{NodeId, Oid, VolumeName};
use cellfs_base::interrupt;
use cellfs_base::sync::{lock, read_lock, write_lock};
use cellfs_base::tasks;
use cellfs_storage::chunk::ChunkId;
use cellfs_storage::chunk::Sha256;
use cellfs_storage::chunk::store::ChunkStore;
use cellfs_storage::git::objects::ObjectStore;

use self::upload::UploadLimiter;
use crate::peers::PeerNetwork;
use crate::transfer::scheduler::chunk_set::{ChunkAvailability, ChunkSet};
use crate::transfer::scheduler::{ChunkFailure, ChunkTask, DownloadId};

/// Capacity of the coordinator's queue. Senders block when the queue is full.
const QUEUE_CAPACITY: usize = 1024;
/// Maximum number of files queued for download. Further files are skipped until requested again.
const KEEP_MAX: usize = 1 << 20;
/// Maximum number of chunk entries in memory, for active files and previous versions together.
const LOADED_CHUNKS_MAX: usize = 1 << 20;
/// Maximum number of concurrent chunk writes.
const WRITERS: usize = 4;
/// Maximum number of chunks that are compressed or turned into deltas at once.
const SPLICERS: usize = 2;
/// Extra wait past a deadline, so the caller gets the coordinator's specific error instead of a timeout.
const GRACE: Duration = Duration::from_millis(500);

/// The volumes' manifests and chunk stores, as needed by transfers.
pub trait TransferStorage: Send + Sync + 'static {
    /// Returns a volume's chunk store, if available.
    fn chunks(&self, volume: &VolumeName) -> Option<Arc<ChunkStore>>;

    /// Returns a volume's git object store, which holds the manifests.
    fn objects(&self, volume: &VolumeName) -> Option<Arc<dyn ObjectStore>>;

    /// Called when files are complete and durable.
    fn on_complete(&self, volume: &VolumeName, heads: &[Oid]);

    /// Called when `new` has become a container. The container of `old` may be released if `new`
    /// holds most of the content.
    fn on_superseded(&self, volume: &VolumeName, old: &Oid, new: &Oid);

    /// Runs `work` while the volume has no descriptor of a file's container, unless a program has the container open.
    fn unless_container_is_open(
        &self,
        volume: &VolumeName,
        sha256: &Sha256,
        work: &mut dyn FnMut(),
    );

    /// Returns whether a file is only cached. Fetched chunks then go into a container, to be
    /// evicted together.
    fn is_cached(&self, volume: &VolumeName, head: &Oid) -> bool;

    /// Returns whether the disk may take so many more bytes, and counts them if so. Blocking.
    fn claim_room(&self, purpose: RoomUse, bytes: u64) -> bool;

    /// Returns whether queued downloads are to wait, because their content may turn up on this machine.
    fn defers_downloads(&self) -> bool {
        false
    }
}

/// Why a range of a large file was not downloaded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// The content did not arrive in time, or no peer has the content.
    #[error("cannot fetch chunks of a large file: {0}")]
    Unavailable(String),
    /// A peer has sent content for which this node's disk has no room.
    #[error("the disk has no room for the chunks of a large file")]
    NoRoom,
}

/// Overall download progress.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DownloadStatus {
    /// Number of files being downloaded.
    pub files: u64,
    /// Number of queued files.
    pub waiting: u64,
    /// Bytes received since the node started. A delta or compressed chunk counts with its transmitted size.
    pub bytes_done: u64,
    /// Bytes missing from the files being downloaded.
    pub bytes_left: u64,
    /// Recent download rate, in content bytes per second.
    pub rate: u64,
    /// Per connected peer: total bytes received, and recent bytes per second.
    pub from: Vec<(NodeId, u64, u64)>,
    /// Reasons for stalled downloads.
    pub stuck: Vec<String>,
    /// For how long and why no download has advanced, although a connected node has the content.
    pub stall: Option<(Duration, &'static str)>,
    /// Progress per active file.
    pub downloads: Vec<FileDownloadStatus>,
}

/// Download progress of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileDownloadStatus {
    /// The file's volume.
    pub volume: VolumeName,
    /// The manifest head.
    pub head: Oid,
    /// Bytes missing when the download started.
    pub total: u64,
    /// Bytes still missing.
    pub left: u64,
    /// Recent rate in bytes per second.
    pub rate: u64,
    /// The reason, if the download is stalled.
    pub stuck: Option<&'static str>,
}

impl DownloadStatus {
    /// Estimates the remaining seconds at the current rate.
    pub fn seconds_left(&self) -> Option<u64> {
        (self.rate > 0 && self.bytes_left > 0).then(|| self.bytes_left.div_ceil(self.rate))
    }
}

/// Why a whole file is downloaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DownloadPurpose {
    /// The content is new or pinned, and comes at full speed.
    NewContent,
    /// An existing copy moves or heals, within the limits of [`TransferService::set_pace`].
    Rebalance,
    /// Like `Rebalance`, but the base is a later version, which keeps its container.
    OldVersion,
}

/// Identifies a large file by volume and manifest head.
type TransferKey = (VolumeName, Oid);

/// A manifest, and the chunks that this node lacks.
type LoadedFile = (Arc<DownloadEntry>, ChunkSet);

/// A message to the coordinator task.
#[derive(Debug)]
enum TransferMessage {
    Keep(VolumeName, Vec<(Oid, Option<Oid>)>, DownloadPurpose),
    Pace(DownloadPace),
    Unkeep(VolumeName, Vec<Oid>),
    ForgetVolume(VolumeName),
    ReloadReadFiles(VolumeName),
    Range(RangeRequest),
    Loaded(Vec<(TransferKey, Option<LoadedFile>)>),
    Held(NodeId, Vec<DownloadId>, Option<Vec<ChunkAvailability>>),
    /// A member of a large cell has asked for these files, and so wants them too.
    WantedBy(NodeId, Vec<TransferKey>),
    /// A chunk request finished, with the number of bytes received or a failure.
    ChunkDone(ChunkTask, Result<u32, ChunkFailure>),
    /// A chunk about to be requested is already stored locally.
    ChunkAlreadyLocal(ChunkTask),
    /// A download finished. The flag is true if the file is complete and durable.
    Finished(DownloadId, bool),
    /// A batch of small files has finished. The set has those that are complete and durable.
    BatchFinished(HashSet<TransferKey>),
    /// An attempt to turn a version into a container has ended.
    Finalized,
    Flushed(VolumeName, bool),
}

#[derive(Debug)]
struct RangeRequest {
    name: TransferKey,
    range: Range<u64>,
    silence_max: Duration,
    /// Moves while the peers that were asked for the file send bytes.
    deadline: Arc<Mutex<Instant>>,
    reply: SyncSender<Result<(), TransferError>>,
}

/// A volume's chunks that are stored but not yet durable.
#[derive(Debug, Default)]
struct UnflushedChunks {
    ids: HashSet<ChunkId>,
    bytes: u64,
    since: Option<Instant>,
    /// The chunks covered by the running flush.
    flushing: Option<HashSet<ChunkId>>,
}

/// State shared by the transfer tasks and threads.
struct TransferContext {
    storage: Arc<dyn TransferStorage>,
    peers: OnceLock<Arc<PeerNetwork>>,
    to_coordinator: mpsc::Sender<TransferMessage>,
    /// Held by the running coordinator, and taken over by the next one after a panic.
    inbox: tokio::sync::Mutex<(mpsc::Receiver<TransferMessage>, StandingOrders)>,
    unflushed: Mutex<BTreeMap<VolumeName, UnflushedChunks>>,
    /// Peers that sent bytes since the last tick.
    alive: Mutex<BTreeSet<NodeId>>,
    /// The files of which no chunk may be stored. Read-locked while a chunk is written.
    discarded: RwLock<HashSet<TransferKey>>,
    /// Bytes of chunks received since the node started.
    received_bytes: AtomicU64,
    arriving: arriving::ArrivingChunks,
    uploads: UploadLimiter,
    early: early::EarlyFiles,
    writers: Semaphore,
    splicers: Semaphore,
    status: Mutex<DownloadStatus>,
}

cellfs_base::opaque_debug!(TransferContext);

/// Handle for downloading and serving large-file content.
#[derive(Debug, Clone)]
pub struct TransferService {
    shared: Arc<TransferContext>,
}

impl TransferService {
    /// Creates the service. No transfer starts before [`TransferService::run`].
    pub fn new(storage: Arc<dyn TransferStorage>) -> Self {
        let (to_coordinator, from) = mpsc::channel(QUEUE_CAPACITY);
        let shared = TransferContext {
            storage,
            peers: OnceLock::new(),
            to_coordinator,
            inbox: (from, StandingOrders::default()).into(),
            unflushed: Mutex::default(),
            alive: Mutex::default(),
            discarded: RwLock::default(),
            received_bytes: AtomicU64::new(0),
            arriving: arriving::ArrivingChunks::default(),
            uploads: UploadLimiter::default(),
            early: early::EarlyFiles::default(),
            writers: Semaphore::new(WRITERS),
            splicers: Semaphore::new(SPLICERS),
            status: Mutex::default(),
        };
        let shared = Arc::new(shared);
        Self { shared }
    }

    /// Runs the coordinator until `stop` is cancelled. After a panic, another call goes on with the
    /// same downloads.
    pub async fn run(self, peers: Arc<PeerNetwork>, stop: CancellationToken) {
        self.shared.peers.get_or_init(|| peers);
        let (messages, orders) = &mut *self.shared.inbox.lock().await;
        let work = coordinator::run(self.shared.clone(), messages, orders);
        stop.run_until_cancelled(work).await;
        // Readers must learn of the end, instead of waiting in the queue.
        messages.close();
        while messages.try_recv().is_ok() {}
        // Flush, so the latest chunks need not be downloaded again.
        let shared = self.shared.clone();
        let work = tasks::spawn_blocking(move || {
            let volumes: Vec<VolumeName> = lock(&shared.unflushed).keys().cloned().collect();
            volumes.iter().all(|v| shared.flush(v))
        });
        if !matches!(work.await, Ok(true)) {
            tracing::warn!("final flush failed; recent chunks may be downloaded again");
        }
    }

    /// Blocks until `range` of the file with manifest `head` is in the chunk store, or until nothing
    /// has arrived for `silence_max`. Must not be called on a runtime thread.
    ///
    /// # Errors
    /// Fails if the content does not arrive, with the reason if known.
    pub fn download_range(
        &self,
        volume: &VolumeName,
        head: Oid,
        range: Range<u64>,
        silence_max: Duration,
    ) -> Result<(), TransferError> {
        self.shared.allow_storing(volume, [head].into_iter());
        let deadline = Arc::new(Mutex::new(Instant::now() + silence_max));
        let (reply, answer) = sync_channel(1);
        let fetch = RangeRequest {
            name: (volume.clone(), head),
            range,
            silence_max,
            deadline: deadline.clone(),
            reply,
        };
        // A refused message is dropped, which disconnects the answer.
        self.send_blocking(TransferMessage::Range(fetch));
        let time_left = || (*lock(&deadline) + GRACE).saturating_duration_since(Instant::now());
        let why = loop {
            match interrupt::recv_timeout(&answer, time_left()) {
                Ok(answer) => return answer,
                Err(RecvTimeoutError::Disconnected) => break "the node is shutting down",
                Err(_) if !time_left().is_zero() && !interrupt::is_requested() => {}
                Err(_) => break "the download timed out",
            }
        };
        Err(TransferError::Unavailable(why.to_owned()))
    }

    /// Downloads whole files in the background. A head may be paired with the previous version,
    /// whose local chunks serve as delta bases. Blocks while the coordinator's queue is full, so must
    /// not be called on a runtime thread.
    pub fn keep(&self, volume: &VolumeName, heads: Vec<(Oid, Option<Oid>)>) {
        self.keep_for(DownloadPurpose::NewContent, volume, heads);
    }

    /// Like [`Self::keep`], for any purpose.
    pub fn keep_for(
        &self,
        purpose: DownloadPurpose,
        volume: &VolumeName,
        heads: Vec<(Oid, Option<Oid>)>,
    ) {
        self.shared
            .allow_storing(volume, heads.iter().map(|(head, ..)| *head));
        self.send_blocking(TransferMessage::Keep(volume.clone(), heads, purpose));
    }

    /// Sets the limits of paced downloads. Must not be called on a runtime thread.
    pub fn set_pace(&self, pace: DownloadPace) {
        self.send_blocking(TransferMessage::Pace(pace));
    }

    fn send_blocking(&self, m: TransferMessage) {
        if self.shared.to_coordinator.blocking_send(m).is_err() {
            tracing::debug!("download request dropped during shutdown");
        }
    }

    /// Stops the background download of the files. Downloaded chunks stay.
    pub fn unkeep(&self, volume: &VolumeName, heads: Vec<Oid>) {
        self.send_blocking(TransferMessage::Unkeep(volume.clone(), heads));
    }

    /// Makes the files that are open only for readers look again for their missing chunks, as is needed after an eviction.
    pub fn reload_read_files(&self, volume: &VolumeName) {
        self.send_blocking(TransferMessage::ReloadReadFiles(volume.clone()));
    }

    /// Stops the background downloads of a removed volume.
    pub fn forget_volume(&self, volume: &VolumeName) {
        self.discard_early_files(volume);
        self.send_blocking(TransferMessage::ForgetVolume(volume.clone()));
    }

    /// Like [`Self::unkeep`], but once this returns, no chunk that is under way reaches the disk. That
    /// holds until the file is requested again.
    pub fn discard(&self, volume: &VolumeName, heads: Vec<Oid>) {
        let names = heads.iter().map(|head| (volume.clone(), *head));
        write_lock(&self.shared.discarded).extend(names);
        self.unkeep(volume, heads);
    }

    /// Returns the current download progress.
    pub fn status(&self) -> DownloadStatus {
        let mut status = lock(&self.shared.status).clone();
        // An idle coordinator has no ticks, and so does not see a peer go.
        if let Some(peers) = self.shared.peers.get() {
            status.from.retain(|(peer, ..)| peers.is_connected(*peer));
        }
        status
    }
}

impl TransferContext {
    fn allow_storing(&self, volume: &VolumeName, heads: impl Iterator<Item = Oid>) {
        for name in heads.map(|head| (volume.clone(), head)) {
            if read_lock(&self.discarded).contains(&name) {
                write_lock(&self.discarded).remove(&name);
            }
        }
    }

    async fn send(&self, m: TransferMessage) {
        if self.to_coordinator.send(m).await.is_err() {
            tracing::debug!("transfer message dropped during shutdown");
        }
    }

    /// Runs blocking work in the background, and sends the coordinator its result, or `None` after a panic.
    fn spawn_work<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
        report: impl FnOnce(Option<T>) -> TransferMessage + Send + 'static,
    ) {
        let shared = self.clone();
        let for_work = self.clone();
        tasks::spawn(async move {
            let result = tasks::spawn_blocking(move || work(&for_work)).await;
            let result =
                result.inspect_err(|error| tracing::error!(%error, "transfer work failed"));
            shared.send(report(result.ok())).await;
        });
    }

    /// Records a chunk about to be stored, so the chunk is not advertised before a flush.
    fn mark_unflushed(&self, volume: &VolumeName, id: ChunkId, len: u32) {
        let mut all = lock(&self.unflushed);
        let u = all.entry(volume.clone()).or_default();
        u.ids.insert(id);
        u.bytes += u64::from(len);
        u.since.get_or_insert_with(Instant::now);
    }

    /// Flushes a volume's chunk store and returns whether the flush succeeded. Blocking.
    fn flush(&self, volume: &VolumeName) -> bool {
        let Some(chunks) = self.storage.chunks(volume) else {
            return false;
        };
        chunks
            .flush()
            .inspect_err(|error| tracing::warn!(%volume, %error, "cannot flush downloaded chunks"))
            .is_ok()
    }
}
