//! The queue of downloads: the copies that the layout gives this node, and the old versions that the node has missed.
//!
//! New content is fetched at once. Content that only moves or heals is fetched a few files at a
//! time, those with the fewest copies first, at the pace of `--rebalance-rate`. Old versions come last.
//! The job of the passes advances the queue, also in a cell without a number of copies.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::id::Oid;
use cellfs_base::readable::{format_bytes, format_count};
use cellfs_base::sync::lock;
use cellfs_network::transfer::{DownloadPace, DownloadPurpose, FileDownloadStatus};
use cellfs_storage::chunk::Sha256;
use cellfs_volume::{Volume, VolumeResult};
use futures::future::join_all;
use tokio::runtime::Handle;

use super::KeepService;
use super::contents::{ItemKind, StoredItem};
use super::local_copies::DownloadDeferral;
use crate::rules::claims::ContentKey;

/// The most paced downloads. The transfer service runs 16, so new files always find a place.
const PACED_MAX: usize = 12;
/// The most downloads of both kinds.
const RUNNING_MAX: usize = 64;
/// More new files are fetched while all downloads together stay below these limits. They then share their syncs.
const SMALL_RUNNING_MAX: usize = 512;
const SMALL_RUNNING_BYTES_MAX: u64 = 4 << 20;
/// A download that has had no source for this long makes way for others.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause before a stalled download is tried again, unless a node has claimed a copy since.
const RETRY_PAUSE: Duration = Duration::from_secs(30);
/// The period over which the rate of downloads is measured.
const RATE_PERIOD: Duration = Duration::from_secs(15);

/// Returns whether a download lacks content and has a source.
pub fn is_running(download: &FileDownloadStatus) -> bool {
    download.left > 0 && download.stuck.is_none()
}

/// Returns whether a download may start beside `count` others. `bytes` is the size of them all.
fn has_room(count: usize, bytes: u64) -> bool {
    count < RUNNING_MAX || count < SMALL_RUNNING_MAX && bytes <= SMALL_RUNNING_BYTES_MAX
}

/// The source of a list of downloads or drops. Each list replaces the earlier one of its feeder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QueueFeeder {
    /// A pass, for content with a number of copies.
    Layout,
    /// This node's own rules, for content without a number.
    OwnRules,
}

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

impl MissingCopy {
    fn feeder(&self) -> QueueFeeder {
        match self.item.copies {
            Some(_) => QueueFeeder::Layout,
            None => QueueFeeder::OwnRules,
        }
    }
}

#[derive(Debug)]
struct RunningCopy {
    copy: MissingCopy,
    head: Oid,
    /// When the download last had a source.
    alive: Instant,
}

/// The downloads that the feeders have asked for.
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

    pub(crate) fn has_work_of(&self, feeder: QueueFeeder) -> bool {
        let running = self.running.values().map(|running| &running.copy);
        running
            .chain(&self.waiting)
            .any(|copy| copy.feeder() == feeder)
    }

    pub(crate) fn is_running(&self, key: ContentKey) -> bool {
        self.running.contains_key(&key)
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

    /// Replaces the waiting downloads of a feeder, and puts all into the order of their urgency.
    fn set_waiting(&mut self, feeder: QueueFeeder, mut missing: Vec<MissingCopy>) {
        missing.retain(|copy| {
            // A new copy on a connected node is a reason to try again at once.
            let stall = self.stalled.get(&copy.key);
            stall.is_none_or(|(at, copies)| at.elapsed() >= RETRY_PAUSE || copy.copies > *copies)
                && !self.is_running(copy.key)
        });
        missing.extend(
            self.waiting
                .drain(..)
                .filter(|copy| copy.feeder() != feeder),
        );
        // Content without a known copy comes last: only a cache may still have its chunks.
        missing.sort_by_key(|copy| match copy.item.kind {
            ItemKind::OldVersion => (true, true, usize::MAX),
            _ => (!copy.is_new, copy.copies == 0, copy.copies),
        });
        self.waiting = missing.into();
    }

    fn note_stall(&mut self, copy: &MissingCopy) {
        self.stalled.insert(copy.key, (Instant::now(), copy.copies));
    }

    /// Forgets the stalls whose pause is over. Returns whether there were any.
    fn end_pauses(&mut self) -> bool {
        let is_rested = |_: &_, (at, _): &mut (Instant, usize)| at.elapsed() >= RETRY_PAUSE;
        self.stalled.extract_if(is_rested).count() > 0
    }

    /// Takes the waiting downloads that may start.
    fn take_startable(&mut self) -> Vec<MissingCopy> {
        let mut paced = self
            .running
            .values()
            .filter(|download| !download.copy.is_new)
            .count();
        let mut slots: HashSet<u16> = self
            .running
            .values()
            .map(|download| download.copy.item.slot)
            .collect();
        let mut taken = Vec::new();
        let mut postponed = Vec::new();
        let lens = self.running.values().map(|download| download.copy.item.len);
        let mut bytes = lens.fold(0, u64::saturating_add);
        while let Some(next) = self.waiting.front()
            && (next.is_new || paced < PACED_MAX)
            && has_room(
                self.running.len() + taken.len(),
                bytes.saturating_add(next.item.len),
            )
            && let Some(copy) = self.waiting.pop_front()
        {
            // An old version waits for its successor, and then needs only the chunks that differ.
            if !slots.insert(copy.item.slot) && copy.item.kind == ItemKind::OldVersion {
                postponed.push(copy);
                continue;
            }
            paced += usize::from(!copy.is_new);
            bytes = bytes.saturating_add(copy.item.len);
            taken.push(copy);
        }
        for copy in postponed.into_iter().rev() {
            self.waiting.push_front(copy);
        }
        taken
    }
}

impl KeepService {
    /// Returns the disk space that the running downloads still need.
    pub(crate) fn bytes_to_come(&self, queue: &DownloadQueue) -> u64 {
        let downloads = self.transfers.status().downloads;
        let left = |copy: &RunningCopy| {
            let download = downloads.iter().find(|file| file.head == copy.head);
            download.map_or(copy.copy.item.len, |file| file.left)
        };
        let all = queue.running.values().map(left);
        all.fold(0, u64::saturating_add)
    }

    /// Returns the bytes that the unfinished downloads have received.
    pub(crate) fn bytes_arrived(&self) -> u64 {
        let downloads = self.transfers.status().downloads.into_iter();
        downloads
            .map(|download| download.total.saturating_sub(download.left))
            .sum()
    }

    /// Says how the missing content of a file arrives.
    pub(crate) fn describe_download(&self, v: &Volume, head: &Oid, kept: bool) -> String {
        let s = self.transfers.status();
        let mut all = s.downloads.iter();
        match all.find(|download| download.volume == *v.name() && download.head == *head) {
            Some(download) => match &download.stuck {
                Some(why) => format!("download stalled: {why}"),
                None if download.rate > 0 => {
                    let [left, total, rate] =
                        [download.left, download.total, download.rate].map(format_bytes);
                    format!("downloading: {left} of {total} left, {rate}/s")
                }
                None => "download requested".to_owned(),
            },
            None if kept => format!(
                "queued for download; the queue holds {}",
                format_count(s.waiting, "file", "files")
            ),
            None => "content is fetched when it is read".to_owned(),
        }
    }

    /// Gives a state to content that a reader has fetched. A complete copy may be the last one, so
    /// it goes only with promises. Blocking.
    pub(crate) fn settle_unmarked(
        &self,
        volume: &Arc<Volume>,
        heads: Vec<Oid>,
    ) -> VolumeResult<()> {
        let mut incomplete = Vec::new();
        for head in heads {
            if !self.retain_if_complete(volume, head)? {
                incomplete.push(head);
            }
        }
        if incomplete.is_empty() {
            return Ok(());
        }
        self.transfers.unkeep(volume.name(), incomplete.clone());
        self.mark_incomplete_as_cached(volume, &incomplete)
    }

    /// Ends the bookkeeping of a download, and with `cancel` the download itself. Blocking.
    fn end_download(&self, running: &RunningCopy, cancel: bool) -> VolumeResult<()> {
        let volume = &running.copy.volume;
        let head = running.head;
        let _scan_guard = self.scans.exclude_scans();
        let state = self.keep_state(volume)?;
        let is_kept_by_rule = {
            let mut state = lock(&state);
            state.arriving.remove(&head);
            state.is_beyond_layout(&head)
        };
        // A scan may want the same download for a rule of this node.
        if cancel && !is_kept_by_rule && !self.has_returned(running)? {
            self.transfers.unkeep(volume.name(), vec![head]);
            self.mark_incomplete_as_cached(volume, &[head])?;
        }
        Ok(())
    }

    /// Returns whether an old version without a number of copies is a file's current version again.
    fn has_returned(&self, running: &RunningCopy) -> VolumeResult<bool> {
        if running.copy.item.copies.is_some() {
            return Ok(false);
        }
        let large = &running.copy.volume.large;
        large.with_file_list(|list| list.has(&running.head))
    }

    /// Replaces the downloads of a feeder. Blocking.
    pub(crate) fn replace_downloads(
        &self,
        queue: &mut DownloadQueue,
        feeder: QueueFeeder,
        missing: Vec<MissingCopy>,
    ) -> VolumeResult<()> {
        let wanted: HashSet<ContentKey> = missing.iter().map(|copy| copy.key).collect();
        let is_unwanted = |key: &ContentKey, running: &mut RunningCopy| {
            running.copy.feeder() == feeder && !wanted.contains(key)
        };
        for (_, running) in Vec::from_iter(queue.running.extract_if(is_unwanted)) {
            // After a change of the number, the other feeder may have relied on this download.
            match feeder {
                QueueFeeder::Layout => self.passes.sources.old_versions_due.notify_one(),
                QueueFeeder::OwnRules => self.passes.request_pass(),
            }
            // A version that was replaced meanwhile goes on arriving: the next one needs its chunks.
            let now = self.item_by_head(&running.copy.volume, &running.head)?;
            let is_replaced = running.copy.item.kind == ItemKind::File
                && now.is_none_or(|item| item.kind == ItemKind::OldVersion);
            self.end_download(&running, !is_replaced)?;
        }
        queue.set_waiting(feeder, missing);
        Ok(())
    }

    /// Adapts the pace to the work of people, and measures the rate. Blocking.
    pub(crate) fn pace_downloads(&self, queue: &mut DownloadQueue) {
        let pace = DownloadPace {
            rate: self.options.share.rebalance_rate,
            is_yielding: !queue.is_empty() && self.passes.is_busy(),
        };
        if std::mem::replace(&mut queue.pace, pace) != pace {
            self.transfers.set_pace(pace);
        }

        let received = self.transfers.status().bytes_done;
        *lock(&self.state.download_rate) = queue.measure_rate(received);
    }

    /// Ends finished and stalled downloads, and starts waiting ones. Blocking.
    pub(crate) fn advance_downloads(&self, queue: &mut DownloadQueue) -> VolumeResult<()> {
        if queue.end_pauses() {
            self.passes.request_pass();
        }
        if !queue.is_empty() && DownloadDeferral::is_active(&self.options.state) {
            // A deferred download has not stalled.
            for running in queue.running.values_mut() {
                running.alive = Instant::now();
            }
            return Ok(());
        }

        let status = self.transfers.status();
        let is_any_healthy = status
            .downloads
            .iter()
            .any(|download| download.rate > 0 && download.stuck.is_none());
        for key in queue.running.keys().copied().collect::<Vec<_>>() {
            let Some(running) = queue.running.get_mut(&key) else {
                continue;
            };
            let volume = &running.copy.volume;
            let head = running.head;
            let download = status
                .downloads
                .iter()
                .find(|download| download.head == head);
            // A download that waits for a place behind healthy ones is not stalled.
            if download.map_or(is_any_healthy, |download| download.stuck.is_none()) {
                running.alive = Instant::now();
            }
            let is_stalled = running.alive.elapsed() > STALL_TIMEOUT;
            let is_done = (volume.large.is_retained(&head) || is_stalled)
                && self.retain_if_complete(volume, head)?;
            if (is_done || is_stalled)
                && let Some(running) = queue.running.remove(&key)
            {
                if !is_done {
                    queue.note_stall(&running.copy);
                }
                self.end_download(&running, !is_done)?;
            }
        }
        self.start_downloads(queue)
    }

    fn start_downloads(&self, queue: &mut DownloadQueue) -> VolumeResult<()> {
        if self.members.connected().is_empty() {
            // Each attempt would only stall. The next link brings new lists.
            queue.waiting.clear();
        }
        let starting = queue.take_startable();
        let unknown = starting.iter().filter(|copy| copy.item.head.is_none());
        // A failure shows below, as a manifest that is still unknown.
        let lookups = unknown.map(|copy| {
            self.objects
                .learn_manifest(&copy.volume, Sha256(copy.item.sha256))
        });
        Handle::current().block_on(join_all(lookups));
        // A scan would cancel the downloads as unwanted before they are noted as arriving.
        let _scan_guard = (!starting.is_empty()).then(|| self.scans.exclude_scans());
        let mut started = Vec::new();
        for copy in starting {
            let learned = self.objects.object_head(&copy.volume, copy.item.sha256)?;
            let alive = Instant::now();
            match copy.item.head.or(learned) {
                Some(head) => started.push(RunningCopy { copy, head, alive }),
                None => queue.note_stall(&copy),
            }
        }
        for batch in started.chunk_by(|a, b| Arc::ptr_eq(&a.copy.volume, &b.copy.volume)) {
            let heads: Vec<Oid> = batch.iter().map(|download| download.head).collect();
            batch[0].copy.volume.large.unmark_cached(&heads)?;
        }
        for running in started {
            let copy = &running.copy;
            let head = running.head;
            // The cache, or other versions, may have all the chunks already.
            if self.retain_if_complete(&copy.volume, head)? {
                continue;
            }
            let state = self.keep_state(&copy.volume)?;
            lock(&state).arriving.insert(head);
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
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keep::contents::test_item;
    use crate::test_kit::TestContentServices;

    /// Returns a missing copy of content `n`, which is also its slot.
    fn missing(
        services: &TestContentServices,
        n: u8,
        kind: ItemKind,
        copies: usize,
    ) -> MissingCopy {
        let item = test_item(n, n.into(), kind);
        MissingCopy {
            volume: services.cell.open_volume(),
            key: ContentKey::new(&[0; 32], &item.sha256),
            item,
            copies,
            is_new: false,
        }
    }

    fn numbers<'a>(copies: impl IntoIterator<Item = &'a MissingCopy>) -> Vec<u8> {
        copies.into_iter().map(|copy| copy.item.sha256[0]).collect()
    }

    #[tokio::test]
    async fn new_content_comes_first_and_then_the_fewest_copies() {
        let services = TestContentServices::new().await;
        let mut queue = DownloadQueue::default();
        let file = |n, copies| missing(&services, n, ItemKind::File, copies);
        let old = missing(&services, 5, ItemKind::OldVersion, 1);
        let new = MissingCopy {
            is_new: true,
            ..file(1, 3)
        };
        queue.set_waiting(
            QueueFeeder::Layout,
            vec![old, file(4, 0), file(3, 2), file(2, 1), new],
        );
        assert_eq!(numbers(&queue.take_startable()), [1, 2, 3, 4, 5]);
    }

    #[tokio::test]
    async fn a_feeder_replaces_only_its_own_downloads() {
        let services = TestContentServices::new().await;
        let mut queue = DownloadQueue::default();
        let file = |n| missing(&services, n, ItemKind::File, 1);
        let mut missed = missing(&services, 2, ItemKind::OldVersion, 1);
        missed.item.copies = None;
        queue.set_waiting(QueueFeeder::Layout, vec![file(1)]);
        queue.set_waiting(QueueFeeder::OwnRules, vec![missed]);
        assert_eq!(numbers(&queue.waiting), [1, 2]);
        queue.set_waiting(QueueFeeder::Layout, vec![file(3)]);
        assert_eq!(numbers(&queue.waiting), [3, 2]);
        queue.set_waiting(QueueFeeder::OwnRules, Vec::new());
        assert_eq!(numbers(&queue.waiting), [3]);
        assert!(!queue.has_work_of(QueueFeeder::OwnRules));
    }

    #[tokio::test]
    async fn a_stalled_download_waits_until_another_node_has_a_copy() {
        let services = TestContentServices::new().await;
        let mut queue = DownloadQueue::default();
        let file = |copies| missing(&services, 1, ItemKind::File, copies);
        queue.note_stall(&file(1));
        queue.set_waiting(QueueFeeder::Layout, vec![file(1)]);
        assert!(queue.is_empty());
        queue.set_waiting(QueueFeeder::Layout, vec![file(2)]);
        assert!(!queue.is_empty());
    }

    #[tokio::test]
    async fn a_stalled_download_returns_after_its_pause_to_a_queue_that_stood_still() {
        let services = TestContentServices::new().await;
        let mut queue = DownloadQueue::default();
        let version = missing(&services, 1, ItemKind::OldVersion, 1);
        let stalled_at = Instant::now() - RETRY_PAUSE;
        queue.stalled.insert(version.key, (stalled_at, 1));
        queue.set_waiting(QueueFeeder::Layout, vec![version]);
        assert!(!queue.is_empty());
    }

    #[tokio::test]
    async fn only_new_content_exceeds_the_limit_of_paced_downloads() {
        let services = TestContentServices::new().await;
        let cases = [
            (false, 100, PACED_MAX),
            (true, 1 << 20, RUNNING_MAX),
            (true, 100, 100),
        ];
        for (is_new, len, started) in cases {
            let copy = |n| {
                let mut copy = missing(&services, n, ItemKind::File, 1);
                copy.is_new = is_new;
                copy.item.len = len;
                copy
            };
            let mut queue = DownloadQueue::default();
            queue.set_waiting(QueueFeeder::Layout, (0..100).map(copy).collect());
            assert_eq!(queue.take_startable().len(), started);
        }
    }

    #[tokio::test]
    async fn the_old_versions_of_a_slot_start_one_by_one() {
        let services = TestContentServices::new().await;
        let mut queue = DownloadQueue::default();
        let version = |(n, slot)| {
            let mut copy = missing(&services, n, ItemKind::OldVersion, 1);
            copy.item.slot = slot;
            copy
        };
        queue.set_waiting(
            QueueFeeder::Layout,
            [(1, 7), (2, 7), (3, 8), (4, 7)].map(version).into(),
        );
        assert_eq!(numbers(&queue.take_startable()), [1, 3]);
        assert_eq!(numbers(&queue.waiting), [2, 4]);
    }
}
