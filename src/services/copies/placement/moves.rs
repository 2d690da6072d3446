//! Fetches the copies that this node lacks, and gives surplus copies away.
//!
//! New content is fetched at once. Content that only moves or heals is fetched a few files at a
//! time, those with the fewest copies first, at the pace of `--rebalance-rate`. Old versions come last.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::future::join_all;
use tokio::runtime::Handle;

use super::PlacementService;
use crate::base::id::{NodeId, Oid};
use crate::base::jobs;
use crate::base::sync::lock;
use crate::control::failure::{CommandError, CommandResult};
use crate::network::transfer::DownloadPace;
use crate::network::transfer::{DownloadPurpose, DownloadStatus};
use crate::services::blocking::Blocking;
use crate::services::copies::keep::contents::{ItemKind, StoredItem};
use crate::services::copies::promises::DropTerms;
use crate::services::copies::rules::claims::{ContentKey, KeepStance};
use crate::storage::chunk::Sha256;
use crate::volume::{Volume, VolumeResult};

/// The most paced downloads. The transfer service runs 16, so new files always find a place.
const PACED_MAX: usize = 12;
/// The most downloads of both kinds.
const RUNNING_MAX: usize = 64;
/// A download that has had no source for this long makes way for others.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause before a stalled download is tried again, unless a node has claimed a copy since.
const RETRY_PAUSE: Duration = Duration::from_secs(30);
/// The period over which the rate of downloads is measured.
const RATE_PERIOD: Duration = Duration::from_secs(15);
/// The drops that run at once, on an idle node and while people work. Each has peers read a file.
const DROPS_AT_ONCE: [usize; 2] = [16, 2];
/// Dropped content is deleted in batches, because each deletion looks at all manifests.
const DELETED_AT_ONCE: usize = 256;

/// A copy that this node is to fetch.
#[derive(Debug)]
pub(crate) struct MissingCopy {
    pub(crate) volume: Arc<Volume>,
    pub(crate) key: ContentKey,
    pub(crate) item: StoredItem,
    /// The copies on connected nodes.
    pub(crate) copies: usize,
    pub(crate) is_new: bool,
}

/// A copy that this node is to drop.
#[derive(Debug)]
pub(crate) struct SurplusCopy {
    pub(crate) volume: Arc<Volume>,
    pub(crate) head: Oid,
    pub(crate) promises: u32,
    pub(crate) peers: Vec<NodeId>,
    /// Whether the content stays in the cache after the drop.
    pub(crate) stays_cached: bool,
}

#[derive(Debug)]
struct RunningCopy {
    copy: MissingCopy,
    head: Oid,
    /// When the download last had a source.
    alive: Instant,
}

/// The downloads that the passes have asked for.
#[derive(Debug, Default)]
pub(crate) struct DownloadQueue {
    waiting: VecDeque<MissingCopy>,
    running: HashMap<ContentKey, RunningCopy>,
    /// When a download stalled, and how many copies were known then.
    stalled: HashMap<ContentKey, (Instant, usize)>,
    pace: DownloadPace,
    /// The bytes received since the node started, at some recent times.
    received: VecDeque<(Instant, u64)>,
}

impl DownloadQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.running.is_empty()
    }

    pub(crate) fn is_running(&self, key: ContentKey) -> bool {
        self.running.contains_key(&key)
    }

    /// Returns the disk space that the running downloads still need.
    pub(crate) fn bytes_to_come(&self, status: &DownloadStatus) -> u64 {
        let left = |it: &RunningCopy| {
            let download = status.downloads.iter().find(|file| file.head == it.head);
            download.map_or(it.copy.item.len, |file| file.left)
        };
        self.running.values().map(left).fold(0, u64::saturating_add)
    }

    /// Returns the mean rate over the last seconds, which include the pauses of paced downloads.
    fn measure_rate(&mut self, received: u64) -> Option<u64> {
        let is_idle = self.is_empty();
        self.received
            .retain(|(at, _)| at.elapsed() < RATE_PERIOD && !is_idle);
        self.received.push_back((Instant::now(), received));
        let (at, before) = self.received.front()?;
        let ms = u64::try_from(at.elapsed().as_millis())
            .ok()
            .filter(|ms| *ms >= 1000)?;
        Some(received.saturating_sub(*before) * 1000 / ms).filter(|rate| *rate > 0)
    }

    /// Takes the waiting downloads that may start.
    fn take_startable(&mut self) -> Vec<MissingCopy> {
        let mut paced = self.running.values().filter(|it| !it.copy.is_new).count();
        let mut slots: HashSet<u16> = self.running.values().map(|it| it.copy.item.slot).collect();
        let (mut taken, mut postponed) = (Vec::new(), Vec::new());
        while self.running.len() + taken.len() < RUNNING_MAX
            && self
                .waiting
                .front()
                .is_some_and(|it| it.is_new || paced < PACED_MAX)
            && let Some(copy) = self.waiting.pop_front()
        {
            // An old version waits for its successor, and then needs only the chunks that differ.
            if !slots.insert(copy.item.slot) && copy.item.kind == ItemKind::OldVersion {
                postponed.push(copy);
                continue;
            }
            paced += usize::from(!copy.is_new);
            taken.push(copy);
        }
        for copy in postponed.into_iter().rev() {
            self.waiting.push_front(copy);
        }
        taken
    }
}

impl PlacementService {
    /// Marks a file as retained if all its chunks are here. Blocking.
    pub(crate) fn retain_if_complete(&self, volume: &Volume, head: Oid) -> VolumeResult<bool> {
        // No eviction may remove a shared chunk between the check and the mark.
        let _eviction_guard = volume.block_eviction();
        let is_complete = volume.missing_chunks(&head, 1)?.is_empty();
        if is_complete {
            // The mark lets peers rely on the copy, so the chunks must be durable first.
            volume.chunks()?.flush()?;
            volume.mark_retained_unless_cached(&[head])?;
            self.passes.request_pass();
        }
        Ok(is_complete)
    }

    /// Ends the bookkeeping of a download, and with `cancel` the download itself. Blocking.
    fn end_download(&self, running: &RunningCopy, cancel: bool) -> VolumeResult<()> {
        let (volume, head) = (&running.copy.volume, running.head);
        let (_scan_guard, state) = (self.scans.exclude_scans(), self.keep.keep_state(volume)?);
        let is_kept_by_rule = {
            let mut state = lock(&state);
            state.arriving.remove(&head);
            let item = state.items.get(&head);
            item.is_some_and(|it| it.stance == KeepStance::Keeps || it.copies.is_none())
        };
        // A scan may want the same download for a rule of this node.
        if cancel && !is_kept_by_rule {
            self.transfers.unkeep(volume.name(), vec![head]);
            self.keep.mark_incomplete_as_cached(volume, &[head])?;
        }
        Ok(())
    }

    /// Replaces the queue with the outcome of a pass. Blocking.
    pub(crate) fn replace_downloads(
        &self,
        queue: &mut DownloadQueue,
        mut missing: Vec<MissingCopy>,
    ) -> VolumeResult<()> {
        let wanted: HashSet<ContentKey> = missing.iter().map(|it| it.key).collect();
        let unwanted: Vec<_> = queue
            .running
            .extract_if(|key, _| !wanted.contains(key))
            .collect();
        for (_, running) in unwanted {
            // A version that was replaced meanwhile goes on arriving: the next one needs its chunks.
            let now = self
                .keep
                .item_by_head(&running.copy.volume, &running.head)?;
            let is_replaced = running.copy.item.kind == ItemKind::File
                && now.is_none_or(|it| it.kind == ItemKind::OldVersion);
            self.end_download(&running, !is_replaced)?;
        }
        missing.retain(|it| {
            // A new copy on a connected node is a reason to try again at once.
            let is_paused = queue
                .stalled
                .get(&it.key)
                .is_some_and(|(_, copies)| it.copies <= *copies);
            !is_paused && !queue.is_running(it.key)
        });
        // Content without a known copy comes last: only a cache may still have its chunks.
        missing.sort_by_key(|it| match it.item.kind {
            ItemKind::OldVersion => (true, true, usize::MAX),
            _ => (!it.is_new, it.copies == 0, it.copies),
        });
        queue.waiting = missing.into();
        Ok(())
    }

    /// Ends finished and stalled downloads, and starts waiting ones. Blocking.
    pub(crate) fn advance_downloads(&self, queue: &mut DownloadQueue) -> VolumeResult<()> {
        let pace = DownloadPace {
            rate: self.options.share.rebalance_rate,
            is_yielding: !queue.is_empty() && self.state.is_busy.load(Ordering::Relaxed),
        };
        if std::mem::replace(&mut queue.pace, pace) != pace {
            self.transfers.set_pace(pace);
        }
        let paused = queue.stalled.len();
        queue
            .stalled
            .retain(|_, (at, _)| at.elapsed() < RETRY_PAUSE);
        if queue.stalled.len() < paused {
            self.passes.request_pass();
        }
        let status = self.transfers.status();
        *lock(&self.state.download_rate) = queue.measure_rate(status.bytes_done);
        for key in queue.running.keys().copied().collect::<Vec<_>>() {
            let Some(running) = queue.running.get_mut(&key) else {
                continue;
            };
            let (volume, head) = (&running.copy.volume, running.head);
            let download = status.downloads.iter().find(|it| it.head == head);
            // A download that waits for a place behind healthy ones is not stalled.
            let is_healthy = match download {
                Some(download) => download.stuck.is_none(),
                None => status
                    .downloads
                    .iter()
                    .any(|it| it.rate > 0 && it.stuck.is_none()),
            };
            if is_healthy {
                running.alive = Instant::now();
            }
            let is_stalled = running.alive.elapsed() > STALL_TIMEOUT;
            let is_done = (volume.is_retained(&head) || is_stalled)
                && self.retain_if_complete(volume, head)?;
            if (is_done || is_stalled)
                && let Some(running) = queue.running.remove(&key)
            {
                if !is_done {
                    queue
                        .stalled
                        .insert(key, (Instant::now(), running.copy.copies));
                }
                self.end_download(&running, !is_done)?;
            }
        }
        self.start_downloads(queue)
    }

    fn start_downloads(&self, queue: &mut DownloadQueue) -> VolumeResult<()> {
        if self
            .members
            .peers()
            .is_none_or(|peers| peers.connected().is_empty())
        {
            // Each attempt would only stall. The next link brings a new pass.
            queue.waiting.clear();
        }
        let starting = queue.take_startable();
        let unknown = starting.iter().filter(|it| it.item.head.is_none());
        // A failure shows below, as a manifest that is still unknown.
        let lookups = unknown.map(|it| {
            self.objects
                .learn_manifest(&it.volume, Sha256(it.item.sha256))
        });
        Handle::current().block_on(join_all(lookups));
        // A scan would cancel the downloads as unwanted before they are noted as arriving.
        let _scan_guard = (!starting.is_empty()).then(|| self.scans.exclude_scans());
        let mut started = Vec::new();
        for copy in starting {
            match copy
                .item
                .head
                .or(self.objects.object_head(&copy.volume, copy.item.sha256)?)
            {
                Some(head) => started.push(RunningCopy {
                    copy,
                    head,
                    alive: Instant::now(),
                }),
                None => drop(
                    queue
                        .stalled
                        .insert(copy.key, (Instant::now(), copy.copies)),
                ),
            }
        }
        for batch in started.chunk_by(|a, b| Arc::ptr_eq(&a.copy.volume, &b.copy.volume)) {
            let heads: Vec<Oid> = batch.iter().map(|it| it.head).collect();
            batch[0].copy.volume.unmark_cached(&heads)?;
        }
        for running in started {
            let (copy, head) = (&running.copy, running.head);
            // The cache, or other versions, may have all the chunks already.
            if self.retain_if_complete(&copy.volume, head)? {
                continue;
            }
            lock(&*self.keep.keep_state(&copy.volume)?)
                .arriving
                .insert(head);
            let files = vec![(head, copy.item.previous)];
            let purpose = match copy.item.kind {
                ItemKind::OldVersion => DownloadPurpose::OldVersion,
                _ if copy.is_new => DownloadPurpose::NewContent,
                _ => DownloadPurpose::Rebalance,
            };
            self.transfers.keep_for(purpose, copy.volume.name(), files);
            queue.running.insert(copy.key, running);
        }
        Ok(())
    }

    /// Takes some surplus copies of one volume from the latest pass. Blocking.
    fn take_surplus(&self) -> VolumeResult<Vec<SurplusCopy>> {
        let count = DROPS_AT_ONCE[usize::from(self.state.is_busy.load(Ordering::Relaxed))];
        let mut taken: Vec<SurplusCopy> = Vec::new();
        while taken.len() < count {
            let is_alike = |it: &mut SurplusCopy| {
                taken
                    .first()
                    .is_none_or(|first| Arc::ptr_eq(&first.volume, &it.volume))
            };
            let Some(copy) = lock(&self.state.surplus).pop_if(is_alike) else {
                break;
            };
            let state = self.keep.keep_state(&copy.volume)?;
            let state = lock(&state);
            // A pin or a removed number may be newer than the pass.
            let item = state.items.get(&copy.head);
            let is_wanted =
                item.is_some_and(|it| it.stance == KeepStance::Keeps || it.copies.is_none());
            if !is_wanted
                && copy.volume.is_retained(&copy.head)
                && !state.is_backing_off(&copy.head)
            {
                taken.push(copy);
            }
        }
        Ok(taken)
    }

    /// Drops the surplus copies that the passes have found, until none is left.
    async fn drop_surplus(self: &Arc<Self>) -> CommandResult<()> {
        let mut dropped: Vec<SurplusCopy> = Vec::new();
        loop {
            let batch = self
                .blocking(|this| this.take_surplus().map_err(CommandError::failed))
                .await?;
            let is_last = batch.is_empty();
            let attempts = batch.iter().map(|it| {
                let terms = DropTerms {
                    promises: it.promises,
                    peers: it.peers.clone(),
                    counts_for_number: true,
                };
                self.promises.drop_copy(&it.volume, it.head, Some(terms))
            });
            let outcomes = join_all(attempts).await;
            for (copy, outcome) in batch.into_iter().zip(outcomes) {
                match outcome {
                    Ok(()) => dropped.push(copy),
                    Err(_) => self.schedule_drop_retry(&copy.volume, &[copy.head]),
                }
                self.passes.request_pass();
            }
            if is_last || dropped.len() >= DELETED_AT_ONCE {
                let copies = std::mem::take(&mut dropped);
                self.blocking(move |this| {
                    this.delete_dropped(&copies).map_err(CommandError::failed)
                })
                .await?;
            }
            if is_last {
                return Ok(());
            }
        }
    }

    fn delete_dropped(&self, copies: &[SurplusCopy]) -> VolumeResult<()> {
        for batch in copies.chunk_by(|a, b| Arc::ptr_eq(&a.volume, &b.volume)) {
            let volume = &batch[0].volume;
            let heads = |stays_cached| {
                batch
                    .iter()
                    .filter(|it| it.stays_cached == stays_cached)
                    .map(|it| it.head)
                    .collect()
            };
            let state = self.keep.keep_state(volume)?;
            batch
                .iter()
                .for_each(|it| _ = lock(&state).drop_retries.remove(&it.head));
            self.free_packs(volume, heads(true))?;
            volume.evict(heads(false), &self.known_files(volume)?)?;
            if self.options.cache_bytes.is_some() {
                self.keep.state.eviction_needed.notify_one();
            }
        }
        Ok(())
    }
}

/// The job that drops surplus copies.
pub(crate) async fn run_drops(service: Arc<PlacementService>) {
    loop {
        service.state.surplus_found.notified().await;
        jobs::try_round("cannot drop surplus copies", service.drop_surplus()).await;
    }
}
