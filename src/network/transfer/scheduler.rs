//! Schedules chunk downloads from many peers. A deterministic state machine without I/O:
//! `handle(input, now) -> outputs`.
//!
//! Chunks that block a reader are requested first, from the peer expected to deliver soonest, and
//! from a second peer when late. Read-ahead comes next, then the rarest chunks of background
//! downloads. Every peer has a request window (`peer.rs`). A silent, failing or lying peer is
//! suspended for a while, and its requests are reassigned.
//!
//! Invariants: a chunk is requested from a single peer at a time, or from two peers if urgent and
//! late. Bytes in flight, per peer and in total, and memory are bounded. A wanted chunk eventually
//! arrives if an honest holder stays connected. The scheduler has no persistent state: after a
//! restart, the caller reports the missing chunks.
//!
//! A chunk may arrive as a smaller delta. Bytes in flight, windows and rates count the full chunk
//! length, so a window holds as many chunks as arrive in the window's time. Per-peer totals count
//! the transmitted bytes.
//!
//! A single task owns the scheduler, supplies monotonic time in milliseconds, and sends
//! [`SchedulerInput::Tick`] about every 50 ms, and less often in a large cell.
//! [`upload_queue`] orders uploads.

pub(crate) mod chunk_set;
mod file;
mod pace;
mod peer;
mod plan;
mod search;
#[cfg(test)]
mod tests;
pub(crate) mod upload_queue;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use cellfs_base::id::NodeId;

use chunk_set::{ChunkAvailability, ChunkSet};
use file::ScheduledFile;
pub use pace::DownloadPace;
use pace::DownloadPacer;
use peer::ScheduledPeer;

/// A caller-assigned file number. Lower numbers are downloaded first.
pub(crate) type DownloadId = u64;
/// A caller-assigned number for a reader waiting for part of a file.
pub(crate) type ReaderId = u64;

/// Maximum number of open files. The caller queues further files.
pub(crate) const FILES_MAX: usize = 64;
/// Maximum number of waiting readers.
pub(crate) const READERS_MAX: usize = 256;
/// Maximum bytes in flight across peers.
pub(crate) const IN_FLIGHT_BYTES_MAX: u64 = 32 << 20;
/// Additional bytes in flight allowed for urgent chunks.
pub(crate) const URGENT_BYTES_MAX: u64 = 8 << 20;
/// Maximum number of files per availability query.
pub(crate) const QUERY_FILES_MAX: usize = 64;
/// Maximum number of tracked peers.
const PEERS_MAX: usize = 4096;

/// The priority of a chunk request, most urgent first. The discriminant travels in the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RequestClass {
    /// A reader is blocked on the chunk.
    Urgent,
    /// Read-ahead.
    Ahead,
    /// Part of a background download.
    Background,
}

/// Why a chunk request failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChunkFailure {
    /// The peer does not have the chunk.
    Absent,
    /// The peer's upload queue is full.
    Busy,
    /// The response was malformed or failed the hash check.
    Corrupt,
    /// The connection or the response broke off.
    Interrupted,
    /// Writing the chunk to the local disk failed.
    Disk,
    /// The local disk has no room for a chunk on which a reader is blocked.
    NoRoom,
}

/// A chunk of a file, and the peer that is asked for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct ChunkTask {
    pub peer: NodeId,
    pub file: DownloadId,
    /// The index of the chunk in the file.
    pub chunk: u32,
}

/// An event for the scheduler.
#[derive(Debug, Clone)]
pub(crate) enum SchedulerInput {
    /// Registers a file. Without `keep`, only chunks needed by readers are downloaded.
    Open {
        /// The file.
        file: DownloadId,
        /// The chunk lengths.
        lens: Arc<[u32]>,
        /// The chunks missing locally.
        missing: ChunkSet,
        /// Whether to download the whole file.
        keep: bool,
    },
    /// Turns the background download of a file on or off.
    Keep {
        /// The file.
        file: DownloadId,
        /// Whether to download the file in the background.
        keep: bool,
    },
    /// Subjects the background download of a file to the pace, or frees the download.
    Paced {
        /// The file.
        file: DownloadId,
        /// Whether the pace limits the download.
        is_paced: bool,
    },
    /// Sets the limits of paced downloads.
    Pace(DownloadPace),
    /// Removes a file and its readers.
    Drop(DownloadId),
    /// A reader waits.
    Need {
        /// The reader.
        reader: ReaderId,
        /// The file being read.
        file: DownloadId,
        /// The required chunks.
        chunks: Range<u32>,
        /// The chunks to read ahead.
        ahead: Range<u32>,
        /// The time at which the reader gives up.
        deadline: u64,
    },
    /// Removes a reader and its read-ahead.
    CancelReader(ReaderId),
    /// A connection to a peer is up.
    Up(NodeId),
    /// A peer disconnected. Its outstanding requests are lost.
    Down(NodeId),
    /// A peer answered an availability query.
    Availability {
        /// The responding peer.
        peer: NodeId,
        /// The file.
        file: DownloadId,
        /// The peer's chunks.
        held: ChunkAvailability,
    },
    /// An availability query failed.
    QueryFailed {
        /// The queried peer.
        peer: NodeId,
        /// The queried files.
        files: Vec<DownloadId>,
    },
    /// A peer is sending bytes.
    Alive(NodeId),
    /// A chunk request ended. On success the chunk is verified and stored, and the number is that of the
    /// transmitted bytes. A delta is shorter than the chunk.
    Ended(ChunkTask, Result<u32, ChunkFailure>),
    /// A chunk was found in the local store.
    FoundLocally {
        /// The file.
        file: DownloadId,
        /// The chunk index.
        chunk: u32,
    },
    /// Time passed.
    Tick,
}

/// An action for the caller to execute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SchedulerOutput {
    /// Ask a peer for its chunks of the files.
    QueryAvailability {
        /// The peer to query.
        peer: NodeId,
        /// The files to query.
        files: Vec<DownloadId>,
    },
    /// Request a chunk from a peer.
    Request(ChunkTask, RequestClass),
    /// Cancel a request. A chunk arriving anyway is still accepted.
    Cancel(ChunkTask),
    /// A reader's chunks are stored. Read-ahead continues until the reader's deadline.
    Ready(ReaderId),
    /// A file is complete.
    Done(DownloadId),
    /// No peer can supply a file's missing chunks. Reported once per stall.
    Stuck(DownloadId, StallReason),
}

/// Why a download is stalled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StallReason {
    /// No peer is connected.
    NoPeer,
    /// No connected peer has the missing chunks.
    NoHolder,
    /// A connected peer has yet to say which chunks it has.
    Unanswered,
    /// The peers with the missing chunks are suspended after failures.
    HoldersSuspended,
    /// Writes to the local disk fail.
    Disk,
}

/// The download progress of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DownloadProgress {
    /// Bytes missing when the file was opened.
    pub total: u64,
    /// Bytes still missing.
    pub left: u64,
    /// Recent rate in chunk bytes per second.
    pub rate: u64,
    /// The reason, if the download is stalled.
    pub stuck: Option<StallReason>,
}

/// Download statistics for a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PeerDownloadStats {
    /// The peer.
    pub peer: NodeId,
    /// Recent rate in chunk bytes per second.
    pub rate: u64,
    /// Total bytes received.
    pub bytes: u64,
    /// Bytes requested and not yet received.
    pub in_flight: u64,
}

#[derive(Debug)]
struct WaitingReader {
    file: DownloadId,
    chunks: Range<u32>,
    ahead: Range<u32>,
    deadline: u64,
    /// The reader was notified. Only the read-ahead remains.
    is_ready: bool,
}

/// Decides when to request a chunk and from which peer.
#[derive(Debug, Default)]
pub(crate) struct ChunkScheduler {
    files: BTreeMap<DownloadId, ScheduledFile>,
    peers: BTreeMap<NodeId, ScheduledPeer>,
    /// The peers that are queried only for a starving file.
    unlinked: BTreeSet<NodeId>,
    readers: BTreeMap<ReaderId, WaitingReader>,
    /// The peers with an outstanding request, per chunk.
    requested_from: BTreeMap<(DownloadId, u32), Vec<NodeId>>,
    in_flight: u64,
    /// Remaining byte budget for duplicate requests to a second peer.
    hedge_budget: u64,
    /// Set when availability queries may be due.
    queries_due: bool,
    rng_state: u64,
    pacer: DownloadPacer,
}

impl ChunkScheduler {
    /// Creates a scheduler whose random choices follow from `seed`.
    #[must_use]
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            hedge_budget: HEDGE_BYTES_MAX,
            rng_state: seed | 1,
            ..Self::default()
        }
    }

    /// Handles an input at time `now`, in milliseconds, and returns the actions to execute.
    pub(crate) fn handle(&mut self, input: SchedulerInput, now: u64) -> Vec<SchedulerOutput> {
        self.handle_all([input], now)
    }

    /// Like [`Self::handle`], for several inputs. Files that are opened together share their queries.
    pub(crate) fn handle_all(
        &mut self,
        inputs: impl IntoIterator<Item = SchedulerInput>,
        now: u64,
    ) -> Vec<SchedulerOutput> {
        let mut out = Vec::new();
        for input in inputs {
            self.apply(input, now, &mut out);
        }
        self.plan(now, &mut out);
        out
    }

    fn apply(&mut self, input: SchedulerInput, now: u64, out: &mut Vec<SchedulerOutput>) {
        match input {
            SchedulerInput::Open {
                file,
                lens,
                missing,
                keep,
            } => self.open(file, lens, missing, keep, now, out),
            SchedulerInput::Keep { file, keep } => {
                if let Some(f) = self.files.get_mut(&file) {
                    f.keep = keep;
                    self.clear_exhausted();
                }
            }
            SchedulerInput::Paced { file, is_paced } => {
                if let Some(f) = self.files.get_mut(&file) {
                    f.is_paced = is_paced;
                }
            }
            SchedulerInput::Pace(pace) => self.pacer.pace = pace,
            SchedulerInput::Drop(file) => self.drop_file(file, out),
            SchedulerInput::Need {
                reader,
                file,
                chunks,
                ahead,
                deadline,
            } => {
                let need = WaitingReader {
                    file,
                    chunks,
                    ahead,
                    deadline,
                    is_ready: false,
                };
                self.add_reader(reader, need, out);
            }
            SchedulerInput::CancelReader(reader) => _ = self.readers.remove(&reader),
            SchedulerInput::Up(peer) => self.on_peer_up(peer, now),
            SchedulerInput::Down(peer) => self.on_peer_down(peer),
            SchedulerInput::Availability { peer, file, held } => {
                self.on_availability(peer, file, held, now);
            }
            SchedulerInput::QueryFailed { peer, files } => {
                for file in files {
                    if let Some(f) = self.files.get_mut(&file) {
                        f.on_query_failed(peer, now);
                    }
                }
            }
            SchedulerInput::Alive(peer) => {
                if let Some(p) = self.peers.get_mut(&peer) {
                    p.last_active = now;
                }
            }
            SchedulerInput::Ended(task, Ok(bytes)) => self.on_received(task, bytes, now, out),
            SchedulerInput::Ended(task, Err(why)) => self.on_chunk_failed(task, why, now, out),
            SchedulerInput::FoundLocally { file, chunk } => self.on_stored(file, chunk, out),
            SchedulerInput::Tick => self.tick(now, out),
        }
    }

    /// Returns the files of which a peer has yet to send requested chunks.
    #[must_use]
    pub(crate) fn files_requested_from(&self, peer: NodeId) -> BTreeSet<DownloadId> {
        self.tasks_of(peer).iter().map(|task| task.file).collect()
    }

    /// Moves the time at which a reader gives up.
    pub(crate) fn postpone(&mut self, reader: ReaderId, deadline: u64) {
        if let Some(reader) = self.readers.get_mut(&reader) {
            reader.deadline = deadline;
        }
    }

    fn open(
        &mut self,
        file: DownloadId,
        lens: Arc<[u32]>,
        missing: ChunkSet,
        keep: bool,
        now: u64,
        out: &mut Vec<SchedulerOutput>,
    ) {
        let has_slot = self.files.len() < FILES_MAX && !self.files.contains_key(&file);
        if missing.len() as usize != lens.len() || !has_slot {
            return;
        }
        if missing.is_empty() {
            out.push(SchedulerOutput::Done(file));
        }
        let wanted = ScheduledFile::new(lens, missing, keep, now);
        self.files.insert(file, wanted);
        self.queries_due = true;
    }

    fn drop_file(&mut self, file: DownloadId, out: &mut Vec<SchedulerOutput>) {
        self.files.remove(&file);
        self.readers.retain(|_, n| n.file != file);
        let all = (file, 0)..=(file, u32::MAX);
        let asked = self.requested_from.range(all).map(|(key, _)| key.1);
        for chunk in asked.collect::<Vec<_>>() {
            self.cancel_all(file, chunk, out);
        }
    }

    fn add_reader(
        &mut self,
        reader: ReaderId,
        need: WaitingReader,
        out: &mut Vec<SchedulerOutput>,
    ) {
        if !self.files.contains_key(&need.file) {
            return;
        }
        if self.readers.len() < READERS_MAX || self.readers.contains_key(&reader) {
            self.readers.insert(reader, need);
            self.update_readers(out);
            self.queries_due = true;
        }
    }

    /// Notifies satisfied readers, and removes readers whose read-ahead is complete.
    fn update_readers(&mut self, out: &mut Vec<SchedulerOutput>) {
        let files = &self.files;
        self.readers.retain(|reader, n| {
            let Some(f) = files.get(&n.file) else {
                return false;
            };
            let lacks = |r: &Range<u32>| f.missing.next(r.start).is_some_and(|l| l < r.end);
            if !n.is_ready && !lacks(&n.chunks) {
                n.is_ready = true;
                out.push(SchedulerOutput::Ready(*reader));
            }
            !n.is_ready || lacks(&n.ahead)
        });
    }

    fn on_peer_up(&mut self, peer: NodeId, now: u64) {
        if self.peers.len() >= PEERS_MAX && !self.peers.contains_key(&peer) {
            self.peers.retain(|_, p| p.up);
            if self.peers.len() >= PEERS_MAX {
                return;
            }
        }
        // Requests on a previous connection are lost.
        self.on_peer_down(peer);
        let new = || ScheduledPeer::new(now);
        self.peers.entry(peer).or_insert_with(new).on_connected(now);
        self.queries_due = true;
    }

    fn on_peer_down(&mut self, peer: NodeId) {
        for task in self.tasks_of(peer) {
            self.forget_request(task);
        }
        if let Some(p) = self.peers.get_mut(&peer) {
            p.up = false;
        }
        for f in self.files.values_mut() {
            f.forget_peer(peer);
        }
    }

    fn on_availability(
        &mut self,
        peer: NodeId,
        file: DownloadId,
        held: ChunkAvailability,
        now: u64,
    ) {
        let Some(p) = self.peers.get_mut(&peer).filter(|p| p.up) else {
            return;
        };
        p.is_exhausted = false;
        let Some(f) = self.files.get_mut(&file) else {
            return;
        };
        if let Some(took) = f.record_availability(peer, held, now) {
            p.record_rtt(took);
        }
    }

    fn on_received(
        &mut self,
        task: ChunkTask,
        bytes: u32,
        now: u64,
        out: &mut Vec<SchedulerOutput>,
    ) {
        let ChunkTask { peer, file, chunk } = task;
        let len = self.files.get(&file).map_or(0, |f| f.len_of(chunk));
        self.forget_request(task);
        if let Some(p) = self.peers.get_mut(&peer) {
            p.on_received(len, bytes, now);
        }
        if let Some(f) = self.files.get_mut(&file) {
            f.count_received(chunk, now);
        }
        let earned = u64::from(bytes) / HEDGE_RATIO;
        self.hedge_budget = (self.hedge_budget + earned).min(HEDGE_BYTES_MAX);
        self.on_stored(file, chunk, out);
    }

    fn on_stored(&mut self, file: DownloadId, chunk: u32, out: &mut Vec<SchedulerOutput>) {
        self.cancel_all(file, chunk, out);
        if let Some(f) = self.files.get_mut(&file)
            && f.mark_stored(chunk)
        {
            if f.missing.is_empty() {
                out.push(SchedulerOutput::Done(file));
            }
            self.update_readers(out);
        }
    }

    fn on_chunk_failed(
        &mut self,
        task: ChunkTask,
        why: ChunkFailure,
        now: u64,
        out: &mut Vec<SchedulerOutput>,
    ) {
        let ChunkTask { peer, file, chunk } = task;
        let was_asked = self.forget_request(task);
        let (Some(p), Some(f)) = (self.peers.get_mut(&peer), self.files.get_mut(&file)) else {
            return;
        };
        match why {
            ChunkFailure::Absent => {
                f.mark_absent(peer, chunk);
                p.on_absent(now);
            }
            ChunkFailure::Busy => p.suspend(now, BUSY_MS),
            // Do not blame the peer for a request cancelled locally.
            ChunkFailure::Interrupted if was_asked => p.on_failure(now),
            ChunkFailure::Interrupted => {}
            ChunkFailure::Disk | ChunkFailure::NoRoom => f.disk_failed(now),
            ChunkFailure::Corrupt => {
                p.on_corrupt(now);
                self.cancel_peer_requests(peer, out);
            }
        }
    }

    /// Returns a peer's outstanding requests.
    fn tasks_of(&self, peer: NodeId) -> Vec<ChunkTask> {
        let asked = self.peers.get(&peer).map(|p| p.requests.keys());
        let to_task = |&(file, chunk): &(DownloadId, u32)| ChunkTask { peer, file, chunk };
        asked.into_iter().flatten().map(to_task).collect()
    }

    fn cancel(&mut self, task: ChunkTask, out: &mut Vec<SchedulerOutput>) {
        self.forget_request(task);
        out.push(SchedulerOutput::Cancel(task));
    }

    fn cancel_peer_requests(&mut self, peer: NodeId, out: &mut Vec<SchedulerOutput>) {
        for task in self.tasks_of(peer) {
            self.cancel(task, out);
        }
    }

    /// Forgets a request. Returns whether the request was outstanding.
    fn forget_request(&mut self, task: ChunkTask) -> bool {
        let ChunkTask { peer, file, chunk } = task;
        let p = self.peers.get_mut(&peer);
        let Some(asked) = p.and_then(|p| p.remove_request(task)) else {
            return false;
        };
        self.in_flight -= u64::from(asked.len);
        let of = self.requested_from.entry((file, chunk)).or_default();
        of.retain(|p| *p != peer);
        if of.is_empty() {
            self.requested_from.remove(&(file, chunk));
            if let Some(f) = self.files.get_mut(&file) {
                f.requested.remove(chunk);
            }
            self.clear_exhausted();
        }
        true
    }

    fn cancel_all(&mut self, file: DownloadId, chunk: u32, out: &mut Vec<SchedulerOutput>) {
        let of = self.requested_from.get(&(file, chunk)).cloned();
        for peer in of.unwrap_or_default() {
            self.cancel(ChunkTask { peer, file, chunk }, out);
        }
    }

    fn clear_exhausted(&mut self) {
        for p in self.peers.values_mut() {
            p.is_exhausted = false;
        }
    }

    fn next_random(&mut self) -> u32 {
        // xorshift64*: enough to spread load, and the same in every run of a seed.
        self.rng_state ^= self.rng_state >> 12;
        self.rng_state ^= self.rng_state << 25;
        self.rng_state ^= self.rng_state >> 27;
        let n = self.rng_state.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 32;
        u32::try_from(n).unwrap_or(0)
    }

    /// Returns a file's download progress.
    #[must_use]
    pub(crate) fn progress(&self, file: DownloadId, now: u64) -> Option<DownloadProgress> {
        let f = self.files.get(&file)?;
        Some(DownloadProgress {
            total: f.total,
            left: f.left,
            rate: f.rate,
            stuck: f.stuck_since.and_then(|_| self.stall_reason(f, now)),
        })
    }

    /// Returns why nothing of a file is requested, whether or not a reader still waits for it.
    #[must_use]
    pub(crate) fn explain_stall(&self, file: DownloadId, now: u64) -> Option<StallReason> {
        let idle = self
            .files
            .get(&file)
            .filter(|file| file.requested.is_empty())?;
        self.stall_reason(idle, now)
    }

    /// Returns statistics for the connected peers.
    #[must_use]
    pub(crate) fn peer_stats(&self) -> Vec<PeerDownloadStats> {
        let up = self.peers.iter().filter(|(_, p)| p.up);
        up.map(|(peer, p)| PeerDownloadStats {
            peer: *peer,
            rate: p.measured_rate(),
            bytes: p.bytes,
            in_flight: p.in_flight,
        })
        .collect()
    }
}

/// The budget for duplicate requests grows by the received bytes divided by this ratio. The budget
/// starts at its maximum.
const HEDGE_RATIO: u64 = 20;
const HEDGE_BYTES_MAX: u64 = 8 << 20;
/// Backoff for a peer reporting a full queue.
const BUSY_MS: u64 = 200;
