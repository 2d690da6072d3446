//! Gives away the copies that this node is not to keep, and shrinks the cache. A file is marked as
//! cached once peers promise to retain the file. When the cache is too large, the least recently
//! used files are deleted.
//!
//! Invariants: a file is marked as cached only if the promise machine allows the drop, or if the
//! local copy was never complete. Only cached content is deleted. Tasks: one job shrinks the cache, and lists
//! the surplus copies without a number. The passes list the others. A second job drops the copies of both lists.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use cellfs_base::backoff::Backoff;
use cellfs_base::config::NodeOptions;
use cellfs_base::id::Oid;
use cellfs_base::jobs;
use cellfs_base::sync::lock;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::volumes::VolumeService;
use cellfs_control::failure::CommandResult;
use cellfs_storage::chunk::{PACKED_BYTES_MAX, Sha256};
use cellfs_volume::large::evict::KnownFilesFn;
use cellfs_volume::{Volume, VolumeResult};
use futures::future::join_all;
use tokio::sync::Notify;

use crate::keep::KeepService;
use crate::keep::downloads::QueueFeeder;
use crate::pass_trigger::PassTrigger;
use crate::promises::{DropTerms, PromiseService};
use crate::rules::claims::KeepStance;
use crate::rules::verdict::{ContentVerdict, ItemAssignment, LocalCopy};

/// Interval between eviction passes. A pass also runs when a file becomes unwanted.
const PASS_INTERVAL: Duration = Duration::from_secs(20);
/// A pass also runs this long after something has found no room on the disk.
const SHORTAGE_PAUSE: Duration = Duration::from_millis(250);
/// The pause after a pass is this many times as long as listing the unwanted files took.
const PAUSE_PER_LIST: u32 = 8;
/// The drops that `cellfs copies drop` runs at once.
const CONCURRENT_DROPS: usize = 32;
/// The pauses after failed drops of a file.
const RETRIES: Backoff = Backoff::from_secs(10, 600);
/// Lower and upper bound of the free-space target, which is 5 % of the disk.
const FREE_BYTES: (u64, u64) = (256 << 20, 2 << 30);

/// The drops that run at once, on an idle node and while people work. Each has peers read a file.
const DROPS_AT_ONCE: [usize; 2] = [16, 2];
/// More drops of small files run at once while they stay below these limits. Their promises then share a write.
const SMALL_DROPS_AT_ONCE: usize = 48;
const SMALL_DROP_BYTES: [u64; 2] = [16 << 20, 256 << 10];

/// The smallest batch of dropped content to delete. Each deletion looks at all manifests, so batches grow
/// with their number.
const DELETED_AT_ONCE: usize = 256;

/// Drops copies and deletes cached content.
pub(crate) struct EvictionService {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) keep: Arc<KeepService>,
    pub(crate) promises: Arc<PromiseService>,
    pub(crate) passes: Arc<PassTrigger>,
    pub(crate) surplus: SurplusQueue,
}

/// The surplus copies of the latest lists that no drop has taken yet.
#[derive(Debug, Default)]
pub(crate) struct SurplusQueue {
    copies: Mutex<Vec<SurplusCopy>>,
    found: Notify,
}

impl SurplusQueue {
    /// Replaces the copies of a feeder.
    pub(super) fn replace(&self, feeder: QueueFeeder, copies: Vec<SurplusCopy>) {
        let mut all = lock(&self.copies);
        all.retain(|copy| copy.feeder() != feeder);
        all.extend(copies);
        if !all.is_empty() {
            self.found.notify_one();
        }
    }
}

/// A copy that this node is to drop.
#[derive(Debug)]
pub(super) struct SurplusCopy {
    pub(super) volume: Arc<Volume>,
    pub(super) head: Oid,
    /// `None` for content without a number of copies.
    pub(super) terms: Option<DropTerms>,
    /// Whether the content stays in the cache after the drop.
    pub(super) stays_cached: bool,
}

impl SurplusCopy {
    fn feeder(&self) -> QueueFeeder {
        match self.terms {
            Some(_) => QueueFeeder::Layout,
            None => QueueFeeder::OwnRules,
        }
    }
}

impl EvictionService {
    /// The job that lists unwanted files without a number of copies, and shrinks the cache.
    pub(super) async fn run_evictions(self: Arc<Self>) {
        loop {
            let needed = self.keep.state.eviction_needed.notified();
            let shortage = async {
                self.volumes.reserve.await_shortage().await;
                tokio::time::sleep(SHORTAGE_PAUSE).await;
            };
            tokio::select! {
                biased;
                _woken = tokio::time::timeout(PASS_INTERVAL, needed) => {}
                () = shortage => {}
            }

            let began = Instant::now();
            let mut surplus = Vec::new();
            for v in self.volumes.all() {
                let list = self.blocking_with(&v, |this, v| Ok(this.list_unwanted(v)?));
                let failure = format!("volume {}: cannot list unwanted files", v.name());
                surplus.extend(jobs::try_round(&failure, list).await.unwrap_or_default());
            }
            let listing = began.elapsed();
            self.surplus.replace(QueueFeeder::OwnRules, surplus);

            for v in self.volumes.all() {
                let free = self.blocking_with(&v, |this, v| Ok(this.free_cache(v, 0)?));
                let failure = format!("volume {}: cannot shrink the cache", v.name());
                jobs::try_round(&failure, free).await;
            }
            // The list has looked at every file, which must not happen for each change.
            tokio::time::sleep((listing * PAUSE_PER_LIST).min(PASS_INTERVAL)).await;
        }
    }

    /// Returns the retained files that are no longer wanted and have no number of copies. Marks
    /// unwanted files that were never complete as cached.
    fn list_unwanted(&self, v: &Arc<Volume>) -> VolumeResult<Vec<SurplusCopy>> {
        let state = self.keep.keep_state(v)?;
        v.ordered.release_admitted_content();
        // A number of copies must be known before a file counts as surplus.
        self.keep.scan_now(v)?;
        let (wanted, mut all, basis) = {
            let state = lock(&state);
            // The handover gives away the copies of a draining node.
            if state.wants_all() || state.basis.is_draining {
                return Ok(Vec::new());
            }
            (state.wanted(), state.visible(), state.basis)
        };
        if !basis.wants_by_default() {
            all.extend((known_files(&self.volumes, v)?)());
            all.extend(v.large.retained_files());
        }

        let mut out = Vec::new();
        let mut incomplete = Vec::new();
        for head in all {
            if wanted.contains(&head) || v.large.is_cached_only(&head) {
                lock(&state).drop_retries.remove(&head);
                continue;
            }
            // A pass decides about content with a number, and knows which nodes to ask.
            let item = self.keep.item_by_head(v, &head).ok().flatten();
            let is_placed = item.is_some_and(|item| item.copies.is_some());
            if is_placed || lock(&state).is_backing_off(&head) {
                continue;
            }
            // Dropping a damaged copy needs promises, like dropping a complete copy.
            let large = &v.large;
            let local = if large.is_retained(&head) || large.missing_chunks(&head, 1)?.is_empty() {
                LocalCopy::Complete
            } else {
                LocalCopy::Absent
            };
            match basis.judge(KeepStance::Declines, ItemAssignment::Everyone, local) {
                ContentVerdict::Drop(terms) => out.push(SurplusCopy {
                    volume: v.clone(),
                    head,
                    terms,
                    stays_cached: true,
                }),
                ContentVerdict::Ignore => incomplete.push(head),
                ContentVerdict::Fetch | ContentVerdict::Keep | ContentVerdict::HandOver => {}
            }
        }
        self.keep.mark_incomplete_as_cached(v, &incomplete)?;
        Ok(out)
    }

    /// Delays the next attempt to drop a file.
    fn back_off(&self, v: &Volume, head: Oid) {
        let Ok(state) = self.keep.keep_state(v) else {
            return;
        };
        let retries = &mut lock(&state).drop_retries;
        let failures = retries.get(&head).map_or(0, |(_, count)| *count);
        let delay = retry_delay(failures, getrandom::u32().unwrap_or(0));
        retries.insert(head, (Instant::now() + delay, failures + 1));
    }

    /// Shrinks the cache to the limit, and by at least `needed` bytes. Returns the bytes freed.
    pub(super) fn free_cache(&self, v: &Arc<Volume>, needed: u64) -> VolumeResult<u64> {
        let shortfall = free_space_shortfall(v)?.max(needed);
        let is_within_limits = self.options.cache_bytes.is_none() && shortfall == 0;
        if is_within_limits || self.keep.roles.may_cache_last_copies() {
            return Ok(0);
        }
        let mut named: HashMap<Sha256, (Oid, u64)> = HashMap::new();
        for head in v.large.cached_only_files() {
            // This node has told the author, as a voter, that the file is on its disk.
            if v.ordered.is_proposed_content(&head) {
                continue;
            }
            match v.large.manifest_head(&head) {
                Ok(manifest) => drop(named.insert(manifest.sha256, (head, manifest.len))),
                Err(error) => {
                    tracing::debug!(%head, %error, "cannot read the manifest of a cached file");
                }
            }
        }
        if named.is_empty() {
            return Ok(0);
        }

        let mut by_use: BTreeMap<(SystemTime, Sha256), (Oid, u64)> = BTreeMap::new();
        for c in v.chunks()?.containers() {
            if let Some((head, _)) = named.remove(&c.sha256) {
                by_use.insert((c.last_used, c.sha256), (head, c.bytes));
            }
        }

        // Packs have no access time, so their files go first.
        for (sha256, (head, len)) in named {
            if len > PACKED_BYTES_MAX {
                continue;
            }
            let missing = v.large.missing_chunks(&head, usize::MAX)?;
            let missing: u64 = missing.iter().map(|place| u64::from(place.chunk.len)).sum();
            if missing < len {
                by_use.insert((SystemTime::UNIX_EPOCH, sha256), (head, len - missing));
            }
        }

        let cached: u64 = by_use.values().map(|(_, bytes)| *bytes).sum();
        let limit = self.options.cache_bytes.unwrap_or(u64::MAX);
        let excess = cached.saturating_sub(limit).max(shortfall);
        let mut freed = 0;
        let known = known_files(&self.volumes, v)?;
        let mut oldest = by_use.into_values().peekable();
        // Each eviction reads all manifests, so files go in batches. Open files stay.
        while freed < excess && oldest.peek().is_some() {
            let mut batch = HashMap::new();
            let mut planned = freed;
            while planned < excess
                && let Some((head, bytes)) = oldest.next()
            {
                batch.insert(head, bytes);
                planned += bytes;
            }
            let gone = v.contents.evict(batch.keys().copied().collect(), &known)?;
            freed += gone.iter().filter_map(|head| batch.get(head)).sum::<u64>();
            tracing::debug!(volume = %v.name(), files = gone.len(), freed, "evicted from the cache");
        }
        Ok(freed)
    }

    /// Deletes dropped files right away if they lack a container, although they are large enough for one.
    fn free_packs(&self, v: &Arc<Volume>, mut dropped: Vec<Oid>) -> VolumeResult<()> {
        let chunks = v.chunks()?;
        let mut fault = Ok(());
        dropped.retain(|head| match v.large.manifest_head(head) {
            Ok(h) => {
                h.len > PACKED_BYTES_MAX && !matches!(chunks.container(&h.sha256), Ok(Some(_)))
            }
            Err(e) => {
                fault = Err(e);
                false
            }
        });
        if !dropped.is_empty() {
            v.contents.evict(dropped, &known_files(&self.volumes, v)?)?;
        }
        fault
    }

    /// Drops and deletes local copies once enough peers have promised to retain the files. Returns
    /// the reason for every file not dropped.
    pub(super) async fn drop_files(
        &self,
        v: &Arc<Volume>,
        mut heads: Vec<Oid>,
    ) -> CommandResult<HashMap<Oid, String>> {
        let uncached: Vec<Oid> = heads
            .extract_if(.., |head| !v.large.is_cached_only(head))
            .collect();
        let mut refused = HashMap::new();
        let drop_copy = |head: &Oid| self.promises.drop_copy(v, *head, None);
        for some in uncached.chunks(CONCURRENT_DROPS) {
            for (head, outcome) in some.iter().zip(join_all(some.iter().map(drop_copy)).await) {
                match outcome {
                    Ok(()) => heads.push(*head),
                    Err(why) => drop(refused.insert(*head, why.0)),
                }
            }
        }

        let volume = v.clone();
        let cached = heads.clone();
        let gone = self.volumes.blocking(move |volumes| {
            Ok(volume
                .contents
                .evict(cached, &known_files(volumes, &volume)?)?)
        });
        let gone: HashSet<Oid> = gone.await?.into_iter().collect();
        let open = heads.into_iter().filter(|head| !gone.contains(head));
        refused.extend(open.map(|head| {
            (
                head,
                "a program has it open, or had until a few seconds ago".to_owned(),
            )
        }));
        Ok(refused)
    }

    /// The job that drops the surplus copies.
    pub(super) async fn run_drops(self: Arc<Self>) {
        loop {
            self.surplus.found.notified().await;
            jobs::try_round("cannot drop surplus copies", self.drop_surplus()).await;
        }
    }

    /// Takes some surplus copies of one volume from the queue. Blocking.
    fn take_surplus(&self) -> VolumeResult<Vec<SurplusCopy>> {
        let load = usize::from(self.passes.is_busy());
        let mut bytes = 0_u64;
        let mut taken: Vec<SurplusCopy> = Vec::new();
        while taken.len() < DROPS_AT_ONCE[load]
            || taken.len() < SMALL_DROPS_AT_ONCE && bytes < SMALL_DROP_BYTES[load]
        {
            let is_alike = |eviction: &mut SurplusCopy| {
                taken
                    .first()
                    .is_none_or(|first| Arc::ptr_eq(&first.volume, &eviction.volume))
            };
            let Some(copy) = lock(&self.surplus.copies).pop_if(is_alike) else {
                break;
            };
            let head = &copy.head;
            let state = self.keep.keep_state(&copy.volume)?;
            let state = lock(&state);
            // A pin or a removed number may be newer than the list.
            let large = &copy.volume.large;
            let is_surplus = match copy.feeder() {
                QueueFeeder::Layout => !state.is_beyond_layout(head) && large.is_retained(head),
                QueueFeeder::OwnRules => !state.is_wanted(*head) && !large.is_cached_only(head),
            };
            if is_surplus && !state.is_backing_off(head) {
                let manifest = large.manifest_head(head);
                bytes = bytes.saturating_add(manifest.map_or(u64::MAX, |manifest| manifest.len));
                taken.push(copy);
            }
        }
        Ok(taken)
    }

    /// Drops surplus copies until none is left.
    async fn drop_surplus(self: &Arc<Self>) -> CommandResult<()> {
        let mut dropped: Vec<SurplusCopy> = Vec::new();
        loop {
            let batch = self.blocking(|this| Ok(this.take_surplus()?)).await?;
            let is_last = batch.is_empty();
            let attempts = batch.iter().map(|copy| {
                self.promises
                    .drop_copy(&copy.volume, copy.head, copy.terms.clone())
            });
            let outcomes = join_all(attempts).await;
            for (copy, outcome) in batch.into_iter().zip(outcomes) {
                match outcome {
                    Ok(()) => dropped.push(copy),
                    Err(_) => self.back_off(&copy.volume, copy.head),
                }
                self.passes.request_pass();
            }
            let known = dropped
                .last()
                .map(|eviction| self.keep.scanned_items(&eviction.volume))
                .transpose()?;
            let known_count = known.map_or(0, |(items, _)| items.len());
            if is_last || dropped.len() >= DELETED_AT_ONCE.max(known_count / 16) {
                let copies = std::mem::take(&mut dropped);
                let deleted = self.blocking(move |this| Ok(this.delete_dropped(&copies)?));
                deleted.await?;
            }
            if is_last {
                return Ok(());
            }
        }
    }

    fn delete_dropped(&self, copies: &[SurplusCopy]) -> VolumeResult<()> {
        for batch in copies.chunk_by(|a, b| Arc::ptr_eq(&a.volume, &b.volume)) {
            let volume = &batch[0].volume;
            let state = self.keep.keep_state(volume)?;
            let [mut deleted, mut cached] = [Vec::new(), Vec::new()];
            for copy in batch {
                lock(&state).drop_retries.remove(&copy.head);
                if copy.stays_cached {
                    cached.push(copy.head);
                } else {
                    deleted.push(copy.head);
                }
            }
            self.free_packs(volume, cached)?;
            volume
                .contents
                .evict(deleted, &known_files(&self.volumes, volume)?)?;
            // The cache has grown, which may exceed its limit or leave the disk too full.
            let by_own_rules = batch
                .iter()
                .any(|copy| copy.feeder() == QueueFeeder::OwnRules);
            if by_own_rules || self.options.cache_bytes.is_some() {
                self.keep.state.eviction_needed.notify_one();
            }
        }
        Ok(())
    }
}

/// Returns how many bytes the disk is short of the free-space target.
fn free_space_shortfall(v: &Volume) -> VolumeResult<u64> {
    let s = rustix::fs::statvfs(v.content_dir()).map_err(std::io::Error::from)?;
    let (least, most) = FREE_BYTES;
    let size = s.f_blocks.saturating_mul(s.f_frsize);
    let target = (size / 20).clamp(least, most);
    Ok(target.saturating_sub(s.f_bavail.saturating_mul(s.f_frsize)))
}

/// Returns a function listing the manifest heads of the volume's known large files.
pub(super) fn known_files(volumes: &VolumeService, v: &Arc<Volume>) -> VolumeResult<KnownFilesFn> {
    let index = volumes.large_file_index(v).map_err(std::io::Error::other)?;
    Ok(Arc::new(move || index.head_ids()))
}

/// Returns the pause after a refused drop, given the earlier refusals and a random number.
fn retry_delay(failures: u32, random: u32) -> Duration {
    // Nodes retrying at the same moment would refuse each other again.
    let jitter = 0.5 + f64::from(random) / f64::from(u32::MAX);
    RETRIES.after(failures).mul_f64(jitter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_double_up_to_a_limit_and_vary_by_half() {
        let range = |failures| [0, u32::MAX].map(|jitter| retry_delay(failures, jitter).as_secs());
        assert_eq!([0, 1, 2].map(range), [[5, 15], [10, 30], [20, 60]]);
        assert_eq!(range(u32::MAX), [300, 900]);
    }
}
