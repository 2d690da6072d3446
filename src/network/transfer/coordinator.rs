//! The task that runs [`ChunkScheduler`]: feeds in events and executes the outputs.
//!
//! Invariant: only the [`StandingOrders`] outlive a panic. The next coordinator loads the wanted files
//! again, and ignores what the tasks of its predecessor report about their files.

mod loading;
mod room_shortage;
mod small_files;
mod stall;
mod tick;

use std::collections::hash_map::Entry as Entries;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::id::{NodeId, Oid, VolumeName};
use cellfs_base::jobs;
use cellfs_base::sync::lock;
use cellfs_base::tasks;
use cellfs_storage::chunk::PACKED_BYTES_MAX;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

use super::entry::DownloadEntry;
use super::{
    DownloadPurpose, KEEP_MAX, RangeRequest, TransferContext, TransferError, TransferKey,
    TransferMessage, download,
};
use crate::transfer::scheduler::{
    ChunkFailure, ChunkScheduler, ChunkTask, DownloadId, DownloadPace, FILES_MAX, READERS_MAX,
    ReaderId, SchedulerInput, SchedulerOutput, StallReason,
};

const TICK: Duration = Duration::from_millis(50);
/// Downloaded chunks are flushed after this time or after `FLUSH_BYTES`, bounding the loss in a
/// crash.
const FLUSH_AFTER: Duration = Duration::from_millis(500);
const FLUSH_BYTES: u64 = 16 << 20;
/// How long a file without readers stays loaded.
const IDLE_TIMEOUT_MS: u64 = 30_000;
/// Delay before retrying a stalled file.
const RETRY_DELAY_MS: u64 = 30_000;
/// A new version becomes a container only after staying the latest version for this long. Otherwise
/// every version of a frequently written file would be a full copy.
const FINALIZE_DELAY_MS: u64 = if cfg!(test) { 1_000 } else { 20_000 };
/// Maximum number of superseded versions tracked per file.
const SUPERSEDED_MAX: usize = 4096;
/// Initial read-ahead. Sequential reads double the window up to `AHEAD_BYTES_MAX`.
const AHEAD_BYTES: u64 = 2 << 20;
const AHEAD_BYTES_MAX: u64 = 32 << 20;
/// Maximum number of messages handled between timer checks.
const BATCH: usize = 64;

/// A file registered with the scheduler.
struct ActiveDownload {
    entry: Arc<DownloadEntry>,
    keep: bool,
    is_finishing: bool,
    /// Whether the scheduler has reported a stall.
    was_stuck: bool,
    idle_since: Option<u64>,
    /// End offset of the last read. `ahead_to` is the end of the following read-ahead.
    last_read_end: u64,
    ahead_to: u64,
    ahead: u64,
}

/// A blocked call of `download_range`.
struct BlockedRead {
    file: DownloadId,
    readers: BTreeSet<ReaderId>,
    fetch: RangeRequest,
}

/// What callers have asked for, and will not ask for again.
#[derive(Default)]
pub(super) struct StandingOrders {
    /// Files to download completely, whether queued, loading or active, with the previous local
    /// version.
    wanted: HashMap<TransferKey, Option<Oid>>,
    /// The wanted files whose download is paced.
    paced: HashSet<TransferKey>,
    pace: Option<DownloadPace>,
    /// The last id of a file or a reader. Ids never repeat, so a late report names no open file.
    last_id: u64,
}

struct TransferCoordinator<'a> {
    orders: &'a mut StandingOrders,
    shared: Arc<TransferContext>,
    scheduler: ChunkScheduler,
    started: Instant,
    open: BTreeMap<DownloadId, ActiveDownload>,
    files: HashMap<TransferKey, DownloadId>,
    /// Requests waiting for a manifest to load.
    loading: HashMap<TransferKey, Vec<RangeRequest>>,
    queue: VecDeque<(u64, TransferKey)>,
    /// Maps the latest version of a file to the superseded versions.
    superseded: HashMap<TransferKey, Vec<Oid>>,
    /// When complete latest versions are due to become containers.
    finalize_at: BTreeMap<TransferKey, u64>,
    is_finalizing: bool,
    tasks: HashMap<ChunkTask, AbortHandle>,
    waiting: HashMap<u64, BlockedRead>,
    readers: HashMap<ReaderId, u64>,
    connected: BTreeSet<NodeId>,
    /// When `connected` is read again.
    peers_due: Instant,
    stall: stall::StallClock,
    shortage: room_shortage::RoomShortage,
    /// The length of the latest file that was loaded for a background download.
    recent_len: u64,
    small_files: small_files::ArrivedFiles,
}

/// Runs until the node stops.
pub(super) async fn run(
    shared: Arc<TransferContext>,
    messages: &mut mpsc::Receiver<TransferMessage>,
    orders: &mut StandingOrders,
) {
    // Without randomness, chunks are only chosen in a fixed order.
    let seed = getrandom::u64().unwrap_or_default();
    let mut coordinator = TransferCoordinator {
        shared,
        scheduler: ChunkScheduler::new(seed),
        started: Instant::now(),
        open: BTreeMap::new(),
        files: HashMap::new(),
        loading: HashMap::new(),
        queue: orders.wanted.keys().map(|name| (0, name.clone())).collect(),
        orders,
        superseded: HashMap::new(),
        finalize_at: BTreeMap::new(),
        is_finalizing: false,
        tasks: HashMap::new(),
        waiting: HashMap::new(),
        readers: HashMap::new(),
        connected: BTreeSet::new(),
        peers_due: Instant::now(),
        stall: stall::StallClock::default(),
        shortage: room_shortage::RoomShortage::default(),
        recent_len: u64::MAX,
        small_files: small_files::ArrivedFiles::default(),
    };
    if let Some(pace) = coordinator.orders.pace {
        coordinator.dispatch(SchedulerInput::Pace(pace));
    }

    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut is_paused = false;
    loop {
        let first = tokio::select! {
            biased;
            _ = tick.tick(), if !is_paused => {
                coordinator.tick();
                tick.reset_after(coordinator.choose_tick_pause());
                is_paused = coordinator.is_idle();
                jobs::note_run();
                continue;
            }
            message = messages.recv() => message,
        };
        if std::mem::take(&mut is_paused) {
            // The tick learns which peers have connected during the pause.
            coordinator.tick();
        }
        // Each message stays in the queue until its turn, so a panic loses no later message.
        let later = std::iter::from_fn(|| messages.try_recv().ok());
        for message in first.into_iter().chain(later).take(BATCH) {
            coordinator.handle_message(message);
        }
        coordinator.gather_small_files();
    }
}

impl Drop for TransferCoordinator<'_> {
    fn drop(&mut self) {
        for task in self.tasks.values() {
            task.abort();
        }
    }
}

impl TransferCoordinator<'_> {
    fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn next_id(&mut self) -> u64 {
        self.orders.last_id += 1;
        self.orders.last_id
    }

    fn handle_message(&mut self, m: TransferMessage) {
        match m {
            TransferMessage::Pace(pace) => {
                self.orders.pace = Some(pace);
                self.dispatch(SchedulerInput::Pace(pace));
            }
            TransferMessage::Keep(volume, heads, purpose) => {
                let is_paced = purpose != DownloadPurpose::NewContent;
                for (head, previous) in heads {
                    self.set_paced((volume.clone(), head), is_paced);
                    self.keep_file((volume.clone(), head), previous, purpose);
                }
                self.start_queued();
            }
            TransferMessage::Unkeep(volume, heads) => {
                for head in heads {
                    self.unkeep((volume.clone(), head));
                }
            }
            TransferMessage::ForgetVolume(volume) => {
                self.queue.retain(|(_, name)| name.0 != volume);
                let wanted = self.orders.wanted.keys().filter(|name| name.0 == volume);
                for name in Vec::from_iter(wanted.cloned()) {
                    self.unkeep(name);
                }
            }
            TransferMessage::ReloadReadFiles(volume) => {
                let is_only_read = |open: &ActiveDownload| {
                    open.entry.name.0 == volume && !open.keep && !open.is_finishing
                };
                let files = self.open.iter().filter(|(_, open)| is_only_read(open));
                for file in Vec::from_iter(files.map(|(file, _)| *file)) {
                    self.close(file);
                }
            }
            TransferMessage::Range(fetch) => self.fetch(fetch),
            TransferMessage::Loaded(files) => self.on_loaded(files),
            TransferMessage::Held(peer, files, Some(availability)) => {
                let answer = |(file, held)| SchedulerInput::Availability { peer, file, held };
                self.dispatch_all(files.into_iter().zip(availability).map(answer).collect());
            }
            TransferMessage::Held(peer, files, None) => {
                self.dispatch(SchedulerInput::QueryFailed { peer, files });
            }
            TransferMessage::WantedBy(peer, names) => {
                for file in names.iter().filter_map(|name| self.files.get(name)) {
                    self.scheduler.note_wanted_by(peer, *file);
                }
            }
            TransferMessage::ChunkDone(task, outcome) => {
                self.tasks.remove(&task);
                if outcome.is_ok() {
                    self.stall.note_progress();
                    self.shortage.end();
                }
                self.dispatch(SchedulerInput::Ended(task, outcome));
                if outcome == Err(ChunkFailure::NoRoom) && self.shortage.note_refusal(self.now()) {
                    self.refuse_for_room(task.file);
                }
            }
            TransferMessage::ChunkAlreadyLocal(task @ ChunkTask { file, chunk, .. }) => {
                self.tasks.remove(&task);
                self.dispatch(SchedulerInput::FoundLocally { file, chunk });
            }
            TransferMessage::Finished(file, ok) => self.on_finished(file, ok),
            TransferMessage::BatchFinished(whole) => self.on_batch_finished(&whole),
            TransferMessage::Finalized => self.is_finalizing = false,
            TransferMessage::Flushed(volume, ok) => self.on_flushed(&volume, ok),
        }
    }

    fn dispatch(&mut self, input: SchedulerInput) {
        for output in self.scheduler.handle(input, self.now()) {
            self.execute(output);
        }
    }

    fn dispatch_all(&mut self, inputs: Vec<SchedulerInput>) {
        for output in self.scheduler.handle_all(inputs, self.now()) {
            self.execute(output);
        }
    }

    fn execute(&mut self, output: SchedulerOutput) {
        match output {
            SchedulerOutput::QueryAvailability { peer, files } => {
                self.query_availability(peer, &files);
            }
            SchedulerOutput::Request(task, class) => {
                self.abort(task);
                if let Some(entry) = self.open.get(&task.file).map(|open| open.entry.clone()) {
                    let work = download::download_chunk(self.shared.clone(), task, entry, class);
                    self.tasks.insert(task, tasks::spawn(work).abort_handle());
                }
            }
            SchedulerOutput::Cancel(task) => self.abort(task),
            SchedulerOutput::Ready(reader) => self.on_reader_ready(reader),
            SchedulerOutput::Done(file) => self.on_downloaded(file),
            SchedulerOutput::Stuck(file, why) => self.on_stuck(file, why),
        }
    }

    fn abort(&mut self, task: ChunkTask) {
        if let Some(running) = self.tasks.remove(&task) {
            running.abort();
        }
    }

    /// Asks a peer for its chunks of the files, with a separate request per volume.
    fn query_availability(&mut self, peer: NodeId, files: &[DownloadId]) {
        let mut by_volume: BTreeMap<VolumeName, Vec<_>> = BTreeMap::new();
        for file in files {
            if let Some(o) = self.open.get(file) {
                let volume = o.entry.name.0.clone();
                let all = by_volume.entry(volume).or_default();
                all.push((*file, o.entry.clone()));
            }
        }
        for (volume, files) in by_volume {
            let shared = self.shared.clone();
            tasks::spawn(download::query_availability(shared, peer, volume, files));
        }
    }

    /// A download that anyone wants at full speed is not paced.
    fn set_paced(&mut self, name: TransferKey, is_paced: bool) {
        if is_paced && !self.orders.wanted.contains_key(&name) {
            self.orders.paced.insert(name);
        } else if !is_paced
            && self.orders.paced.remove(&name)
            && let Some(file) = self.files.get(&name).copied()
        {
            self.dispatch(SchedulerInput::Paced {
                file,
                is_paced: false,
            });
        }
    }

    fn keep_file(&mut self, name: TransferKey, previous: Option<Oid>, purpose: DownloadPurpose) {
        let replaced = previous.filter(|_| purpose != DownloadPurpose::OldVersion);
        // If the previous version is still downloading, use its predecessor as the delta base.
        let before = previous.and_then(|old| *self.orders.wanted.get(&(name.0.clone(), old))?);
        let previous = before.or(previous);
        if self.orders.wanted.len() >= KEEP_MAX {
            tracing::warn!(volume = %name.0, "the download queue is full");
            return;
        }
        if let Some(o) = replaced
            && o != name.1
        {
            let old = (name.0.clone(), o);
            self.finalize_at.remove(&old);
            let mut olds = self.superseded.remove(&old).unwrap_or_default();
            if olds.len() < SUPERSEDED_MAX {
                olds.push(o);
            }
            self.superseded.insert(name.clone(), olds);
        }
        match self.orders.wanted.entry(name) {
            Entries::Occupied(mut e) if previous.is_some() => *e.get_mut() = previous,
            Entries::Occupied(_) => {}
            Entries::Vacant(e) => {
                self.queue.push_back((0, e.key().clone()));
                e.insert(previous);
            }
        }
    }

    fn unkeep(&mut self, name: TransferKey) {
        self.orders.paced.remove(&name);
        self.superseded.remove(&name);
        self.finalize_at.remove(&name);
        if self.orders.wanted.remove(&name).is_none() {
            return;
        }
        self.queue.retain(|(_, n)| *n != name);
        if let Some(file) = self.files.get(&name).copied() {
            if let Some(o) = self.open.get_mut(&file) {
                o.keep = false;
            }
            self.dispatch(SchedulerInput::Keep { file, keep: false });
        }
    }

    fn fetch(&mut self, fetch: RangeRequest) {
        if let Some(file) = self.files.get(&fetch.name).copied() {
            self.register_reader(file, fetch);
            return;
        }
        if self.open.len() + self.loading.len() >= FILES_MAX {
            self.free_slot();
        }
        let has_slot = self.open.len() + self.loading.len() < FILES_MAX;
        if has_slot || self.loading.contains_key(&fetch.name) {
            self.load(fetch);
        } else {
            refuse(&fetch, "too many files are read at once");
        }
    }

    /// Closes a file without waiting readers.
    fn free_slot(&mut self) {
        let busy: HashSet<DownloadId> = self.waiting.values().map(|w| w.file).collect();
        let idle = self.open.iter().filter(|(f, _)| !busy.contains(f));
        let least = idle.min_by_key(|(_, o)| (o.keep, o.is_finishing));
        if let Some((&file, _)) = least {
            self.postpone(file);
        }
    }

    /// Closes a file, and queues it for later if all of it is wanted.
    fn postpone(&mut self, file: DownloadId) {
        let kept = self.open.get(&file).filter(|o| o.keep);
        let retry = kept.map(|o| (self.now() + RETRY_DELAY_MS, o.entry.name.clone()));
        self.close(file);
        self.queue.extend(retry);
    }

    fn close(&mut self, file: DownloadId) {
        let Some(o) = self.open.remove(&file) else {
            return;
        };
        self.files.remove(&o.entry.name);
        self.dispatch(SchedulerInput::Drop(file));
        // Requeue the blocked readers by reloading the file.
        for read in self.take_reads(|read| read.file == file) {
            self.load(read.fetch);
        }
    }

    /// Removes the blocked reads that meet a condition.
    fn take_reads(&mut self, is_taken: impl Fn(&BlockedRead) -> bool) -> Vec<BlockedRead> {
        let taken = self.waiting.extract_if(|_, read| is_taken(read));
        let taken: Vec<_> = taken.map(|(_, read)| read).collect();
        for reader in taken.iter().flat_map(|read| &read.readers) {
            self.readers.remove(reader);
        }
        taken
    }

    fn register_reader(&mut self, file: DownloadId, fetch: RangeRequest) {
        let now = self.now();
        if self.readers.len() >= READERS_MAX {
            return refuse(&fetch, "too many reads are waiting for large files");
        }
        let Some(o) = self.open.get_mut(&file) else {
            return;
        };
        o.idle_since = None;
        // Reads within the read-ahead never reach the coordinator, so a sequential reader reappears at
        // the end of the window.
        o.ahead = if (o.last_read_end..=o.ahead_to).contains(&fetch.range.start) {
            (o.ahead * 2).min(AHEAD_BYTES_MAX)
        } else {
            AHEAD_BYTES
        };
        o.last_read_end = fetch.range.end;
        let pieces = o.entry.chunks_in(&fetch.range);
        // Many programs read only the header of a file, such as the date of a photo.
        let window = if pieces.end <= 1 { 0 } else { o.ahead };
        let next = fetch.range.end..fetch.range.end.saturating_add(window);
        let ahead = pieces.end..o.entry.chunks_in(&next).end.max(pieces.end);
        let last_ahead = o.entry.byte_range(ahead.end.saturating_sub(1));
        o.ahead_to = last_ahead.end.max(o.last_read_end);
        let mut parts = o.entry.first_occurrences_outside(&pieces);
        parts.insert(0, pieces);
        let left = lock(&fetch.deadline).saturating_duration_since(Instant::now());
        let deadline = now + u64::try_from(left.as_millis()).unwrap_or(u64::MAX / 2);
        let number = self.next_id();
        let readers: Vec<ReaderId> = parts.iter().map(|_| self.next_id()).collect();
        self.readers
            .extend(readers.iter().map(|reader| (*reader, number)));
        let waiting = BlockedRead {
            file,
            readers: readers.iter().copied().collect(),
            fetch,
        };
        self.waiting.insert(number, waiting);
        for (reader, pieces) in readers.into_iter().zip(parts) {
            self.dispatch(SchedulerInput::Need {
                reader,
                file,
                chunks: pieces,
                ahead: ahead.clone(),
                deadline,
            });
        }
    }

    /// Fails the reads of a file, instead of letting them wait for content that the disk cannot take.
    fn refuse_for_room(&mut self, file: DownloadId) {
        for read in self.take_reads(|read| read.file == file) {
            for reader in &read.readers {
                self.dispatch(SchedulerInput::CancelReader(*reader));
            }
            let _reader_may_be_gone = read.fetch.reply.try_send(Err(TransferError::NoRoom));
        }
    }

    fn on_reader_ready(&mut self, reader: ReaderId) {
        if let Some(number) = self.readers.remove(&reader)
            && let Entries::Occupied(mut read) = self.waiting.entry(number)
        {
            read.get_mut().readers.remove(&reader);
            if read.get().readers.is_empty() {
                let _reader_may_be_gone = read.remove().fetch.reply.try_send(Ok(()));
            }
        }
    }

    fn on_downloaded(&mut self, file: DownloadId) {
        let open = self.open.get_mut(&file);
        let Some(o) = open.filter(|o| o.entry.is_kept && !o.is_finishing) else {
            return;
        };
        o.is_finishing = true;
        let entry = o.entry.clone();
        if !entry.in_container && entry.len() <= PACKED_BYTES_MAX {
            return self.small_files.add(file);
        }
        self.shared.spawn_work(
            move |shared| download::finish(shared, &entry),
            move |is_whole| TransferMessage::Finished(file, is_whole == Some(true)),
        );
    }

    fn on_finished(&mut self, file: DownloadId, ok: bool) {
        let Some(o) = self.open.get(&file) else {
            return;
        };
        let name = o.entry.name.clone();
        self.close(file);
        self.end_download(name, ok);
        self.start_queued();
    }

    /// Takes a closed file off the list of wanted files if it is complete, or else queues it for later.
    fn end_download(&mut self, name: TransferKey, is_complete: bool) {
        if is_complete {
            tracing::debug!(volume = %name.0, head = %name.1, "large file downloaded");
            self.orders.wanted.remove(&name);
            self.orders.paced.remove(&name);
            self.schedule_finalize(name);
        } else if self.orders.wanted.contains_key(&name) {
            self.queue.push_back((self.now() + RETRY_DELAY_MS, name));
        }
    }

    /// Schedules a complete version to become a container, unless superseded first.
    fn schedule_finalize(&mut self, name: TransferKey) {
        if self.superseded.contains_key(&name) {
            self.finalize_at
                .insert(name, self.now() + FINALIZE_DELAY_MS);
        }
    }

    /// Turns the next due version into a container, unless a conversion is running.
    fn finalize_next(&mut self) {
        let now = self.now();
        let due = self.finalize_at.iter().find(|(_, at)| **at <= now);
        let Some(name) = due.map(|(n, _)| n.clone()).filter(|_| !self.is_finalizing) else {
            return;
        };
        self.finalize_at.remove(&name);
        let Some(olds) = self.superseded.remove(&name) else {
            return;
        };
        self.is_finalizing = true;
        self.shared.spawn_work(
            move |shared| download::finalize_version(shared, &name, &olds),
            |_| TransferMessage::Finalized,
        );
    }

    fn on_stuck(&mut self, file: DownloadId, why: StallReason) {
        let Some(o) = self.open.get_mut(&file) else {
            return;
        };
        let name = &o.entry.name;
        tracing::info!(volume = %name.0, head = %name.1, ?why, "large-file download stalled");
        o.was_stuck = true;
        let is_read = self.waiting.values().any(|w| w.file == file);
        // Yield the slot to queued files.
        if o.keep && !is_read && why != StallReason::NoPeer && !self.queue.is_empty() {
            self.postpone(file);
            self.start_queued();
        }
    }
}

fn refuse(fetch: &RangeRequest, why: &str) {
    let _reader_may_be_gone = fetch
        .reply
        .try_send(Err(TransferError::Unavailable(why.to_owned())));
}

fn describe_stall(why: StallReason) -> &'static str {
    match why {
        StallReason::NoPeer => "no other node is connected",
        StallReason::NoHolder => "no node that is connected has the content",
        StallReason::Unanswered => {
            "the connected nodes have not yet said whether they have the content"
        }
        StallReason::HoldersSuspended => "the nodes that have the content do not answer",
        StallReason::Disk => {
            "cannot write the content to this node's disk, which is full up to its --disk-reserve or has failed"
        }
    }
}
