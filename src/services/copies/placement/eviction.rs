//! Evicts unwanted large files. A file is marked as cached once peers promise to retain the file.
//! When the cache is too large, the least recently used files are deleted.
//!
//! Invariants: a file is marked as cached only if the promise machine allows the drop, or if the
//! local copy was never complete. Only cached content is deleted. Tasks: a single task, working on
//! blocking threads.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use super::PlacementService;
use crate::base::id::Oid;
use crate::base::jobs;
use crate::base::sync::lock;
use crate::control::failure::{CommandError, CommandResult};
use crate::services::blocking::Blocking;
use crate::services::copies::promises::DropCopyError;
use crate::storage::chunk::Sha256;
use crate::volume::evict::KnownFilesFn;
use crate::volume::{Volume, VolumeResult};

/// Interval between eviction passes. A pass also runs when a file becomes unwanted.
const PASS_INTERVAL: Duration = Duration::from_secs(20);
/// Maximum number of concurrent drop attempts.
const CONCURRENT_DROPS: usize = 32;
/// Initial delay before retrying a failed drop. Doubles with every failure.
const RETRY_DELAY: Duration = Duration::from_secs(10);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(600);
/// Lower and upper bound of the free-space target, which is 5 % of the disk.
const FREE_BYTES: (u64, u64) = (256 << 20, 2 << 30);

/// Runs eviction passes until the node stops.
pub(crate) async fn run(service: Arc<PlacementService>) {
    loop {
        tokio::select! {

            () = service.keep.state.eviction_needed.notified() => {}
            () = tokio::time::sleep(PASS_INTERVAL) => {}
        }
        for v in service.volumes.all() {
            jobs::round(evict_unwanted(&service, &v)).await;
        }
    }
}

async fn evict_unwanted(service: &Arc<PlacementService>, v: &Arc<Volume>) {
    let volume = v.clone();
    let surplus = service
        .blocking(move |service| {
            service
                .surplus_copies(&volume)
                .map_err(CommandError::failed)
        })
        .await;
    match surplus {
        Ok(surplus) => {
            for some in surplus.chunks(CONCURRENT_DROPS) {
                let asked = some
                    .iter()
                    .map(|head| service.promises.drop_copy(v, *head, None));
                let done = futures::future::join_all(asked).await;
                let (dropped, refused) = partition_by_outcome(some, &done);
                service.schedule_drop_retry(v, &refused);
                let volume = v.clone();
                let work = move |service: &Arc<PlacementService>| {
                    let gone = service.free_packs(&volume, dropped);
                    gone.map_err(CommandError::failed)
                };
                if let Err(e) = service.blocking(work).await {
                    jobs::note_error(
                        format!(
                            "volume {}: cannot delete the content of dropped files",
                            v.name()
                        ),
                        e,
                    );
                }
            }
        }
        Err(e) => jobs::note_error(
            format!("volume {}: cannot list unwanted files", v.name()),
            e,
        ),
    }
    let volume = v.clone();
    let freed = service
        .blocking(move |service| service.free_cache(&volume, 0).map_err(CommandError::failed))
        .await;
    if let Err(e) = freed {
        jobs::note_error(format!("volume {}: cannot shrink the cache", v.name()), e);
    }
}

/// Splits the files into dropped and still retained.
fn partition_by_outcome(all: &[Oid], done: &[Result<(), DropCopyError>]) -> (Vec<Oid>, Vec<Oid>) {
    let (dropped, refused): (Vec<_>, Vec<_>) = all.iter().zip(done).partition(|(_, d)| d.is_ok());
    let heads = |of: Vec<(&Oid, _)>| of.into_iter().map(|(head, _)| *head).collect();
    (heads(dropped), heads(refused))
}

impl PlacementService {
    /// Returns the retained files that are no longer wanted and have no number of copies. Marks
    /// unwanted files that were never complete as cached.
    fn surplus_copies(&self, v: &Arc<Volume>) -> VolumeResult<Vec<Oid>> {
        let state = self.keep.keep_state(v)?;
        // A number of copies must be known before a file counts as surplus.
        self.keep.scan_now(v)?;
        let (wanted, shown, keeps_old_versions) = {
            let state = lock(&state);
            // The handover gives away the copies of a draining node.
            if state.wants_all() || state.basis.is_draining {
                return Ok(Vec::new());
            }
            (state.wanted(), state.visible(), state.keeps_old_versions())
        };
        let mut all = shown;
        if !keeps_old_versions {
            all.extend((self.known_files(v)?)());
            all.extend(v.retained_files());
        }
        let mut out = Vec::new();
        let mut incomplete = Vec::new();
        for head in all {
            if wanted.contains(&head) || v.is_cached_only(&head) {
                lock(&state).drop_retries.remove(&head);
                continue;
            }
            let is_placed = self
                .keep
                .item_by_head(v, &head)
                .is_ok_and(|it| it.is_some_and(|it| it.copies.is_some()));
            if is_placed || lock(&state).is_backing_off(&head) {
                continue;
            }
            // Dropping a damaged copy needs promises, like dropping a complete copy.
            if v.is_retained(&head) || v.missing_chunks(&head, 1)?.is_empty() {
                out.push(head);
            } else {
                incomplete.push(head);
            }
        }
        self.keep.mark_incomplete_as_cached(v, &incomplete)?;
        Ok(out)
    }

    pub(crate) fn schedule_drop_retry(&self, v: &Volume, heads: &[Oid]) {
        let Ok(state) = self.keep.keep_state(v) else {
            return;
        };
        let mut state = lock(&state);
        for head in heads {
            let (_, tries) = state
                .drop_retries
                .get(head)
                .copied()
                .unwrap_or_else(|| (Instant::now(), 0));
            // Add jitter: nodes retrying at the same moment would refuse each other again.
            let mut random = [0; 2];
            let _fixed_without = getrandom::fill(&mut random);
            let jitter = 0.5 + f64::from(u16::from_le_bytes(random)) / 65_536.0;
            let wait = RETRY_DELAY
                .saturating_mul(1 << tries.min(16))
                .min(RETRY_DELAY_MAX);
            let until = Instant::now() + wait.mul_f64(jitter);
            state.drop_retries.insert(*head, (until, tries + 1));
        }
    }

    /// Returns a function listing the manifest heads of the volume's known large files.
    pub(crate) fn known_files(&self, v: &Arc<Volume>) -> VolumeResult<KnownFilesFn> {
        let index = self
            .volumes
            .large_file_index(v)
            .map_err(std::io::Error::other)?;
        Ok(Arc::new(move || index.head_ids()))
    }

    /// Shrinks the cache to the limit, and by at least `needed` bytes. Returns the bytes freed.
    pub(crate) fn free_cache(&self, v: &Arc<Volume>, needed: u64) -> VolumeResult<u64> {
        let shortfall = free_space_shortfall(v)?.max(needed);
        if self.options.cache_bytes.is_none() && shortfall == 0 {
            return Ok(0);
        }
        let cached_files: HashSet<Oid> = v.cached_only_files().into_iter().collect();
        if cached_files.is_empty() {
            return Ok(0);
        }
        let mut named: HashMap<Sha256, Oid> = HashMap::new();
        for head in cached_files {
            match v.manifest_head(&head) {
                Ok(h) => drop(named.insert(h.sha256, head)),
                Err(e) => {
                    tracing::debug!(%head, error = %e, "cannot read the manifest of a cached file");
                }
            }
        }
        let mut by_use: BTreeMap<(SystemTime, Sha256), (Oid, u64)> = BTreeMap::new();
        for c in v.chunks()?.containers() {
            if let Some(head) = named.get(&c.sha256) {
                by_use.insert((c.last_used, c.sha256), (*head, c.bytes));
            }
        }
        let cached: u64 = by_use.values().map(|(_, bytes)| *bytes).sum();
        let excess = match self.options.cache_bytes {
            Some(most) => cached.saturating_sub(most),
            None => 0,
        };
        let excess = excess.max(shortfall);
        let mut freed = 0;
        let known = self.known_files(v)?;
        let mut oldest = by_use.into_values().peekable();
        // Each eviction reads all manifests, so files go in batches. Open files stay.
        while freed < excess && oldest.peek().is_some() {
            let (mut batch, mut planned) = (HashMap::new(), freed);
            while planned < excess
                && let Some((head, bytes)) = oldest.next()
            {
                batch.insert(head, bytes);
                planned += bytes;
            }
            let gone = v.evict(batch.keys().copied().collect(), &known)?;
            freed += gone.iter().filter_map(|head| batch.get(head)).sum::<u64>();
            tracing::debug!(volume = %v.name(), files = gone.len(), freed, "evicted from the cache");
        }
        Ok(freed)
    }

    /// Deletes dropped files without a container right away. Chunks in packs have no access time to
    /// order eviction by.
    pub(crate) fn free_packs(&self, v: &Arc<Volume>, mut dropped: Vec<Oid>) -> VolumeResult<()> {
        let chunks = v.chunks()?;
        let mut fault = Ok(());
        dropped.retain(|head| match v.manifest_head(head) {
            Ok(h) => !matches!(chunks.container(&h.sha256), Ok(Some(_))),
            Err(e) => {
                fault = Err(e);
                false
            }
        });
        if !dropped.is_empty() {
            v.evict(dropped, &self.known_files(v)?)?;
        }
        fault
    }

    /// Drops and deletes local copies once enough peers have promised to retain the files. Returns
    /// the reason for every file not dropped.
    pub(crate) async fn drop_files(
        self: &Arc<Self>,
        v: &Arc<Volume>,
        heads: Vec<Oid>,
    ) -> CommandResult<HashMap<Oid, String>> {
        let mut refused = HashMap::new();
        for some in heads.chunks(CONCURRENT_DROPS) {
            let retained = some.iter().filter(|h| !v.is_cached_only(h));
            let asked = retained
                .map(|head| async move { (*head, self.promises.drop_copy(v, *head, None).await) });
            for (head, done) in futures::future::join_all(asked).await {
                if let Err(why) = done {
                    refused.insert(head, why.0);
                }
            }
        }
        let dropped: Vec<Oid> = heads
            .into_iter()
            .filter(|h| !refused.contains_key(h))
            .collect();
        let (volume, all) = (v.clone(), dropped.clone());
        let gone = self.blocking(move |this| {
            let known = this.known_files(&volume).map_err(CommandError::failed)?;
            volume.evict(all, &known).map_err(CommandError::failed)
        });
        let gone: HashSet<Oid> = gone.await?.into_iter().collect();
        let open = dropped.into_iter().filter(|h| !gone.contains(h));
        refused.extend(open.map(|h| (h, "a program has it open".to_owned())));
        Ok(refused)
    }
}

/// Returns how many bytes the disk is short of the free-space target.
fn free_space_shortfall(v: &Volume) -> VolumeResult<u64> {
    let s = rustix::fs::statvfs(v.dir()).map_err(std::io::Error::from)?;
    let (least, most) = FREE_BYTES;
    let size = s.f_blocks.saturating_mul(s.f_frsize);
    let target = (size / 20).clamp(least, most);
    Ok(target.saturating_sub(s.f_bavail.saturating_mul(s.f_frsize)))
}
