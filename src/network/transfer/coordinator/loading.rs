//! Takes files from the queue, loads their manifests, and opens them in the scheduler.
//!
//! Small files are loaded in groups, and more of them are open at once, so that they share their round trips.

use std::sync::Arc;

use cellfs_base::disk_reserve::RoomUse;
use cellfs_base::id::Oid;
use cellfs_storage::chunk::PACKED_BYTES_MAX;

use super::{AHEAD_BYTES, ActiveDownload, RETRY_DELAY_MS, TransferCoordinator, refuse};
use crate::transfer::download::{self, TRIED_VERSIONS_MAX};
use crate::transfer::entry::DownloadEntry;
use crate::transfer::scheduler::{DownloadId, FILES_MAX, SchedulerInput};
use crate::transfer::{
    LOADED_CHUNKS_MAX, LoadedFile, RangeRequest, TransferContext, TransferKey, TransferMessage,
};

/// The number of concurrent background downloads of any size.
const BACKGROUND_FILES_MAX: usize = 16;
/// More small files are downloaded at once within these limits. The rest of [`FILES_MAX`] is reserved for readers.
const SMALL_FILES_MAX: usize = 48;
const SMALL_FILES_BYTES_MAX: u64 = 16 << 20;
/// A group of small files waits for so many free places.
const GROUP_FILES_MIN: usize = 8;

/// A manifest to load.
struct LoadOrder {
    name: TransferKey,
    /// Whether all of the file is wanted.
    keep: bool,
    /// The version on which deltas are based.
    previous: Option<Oid>,
    /// The versions whose container the file may take over.
    replaced: Vec<Oid>,
}

impl TransferCoordinator<'_> {
    /// Returns how many background downloads may start. Their sizes are assumed to be that of the latest one.
    fn count_free_places(&self) -> usize {
        let kept = || self.open.values().filter(|open| open.keep);
        let busy = kept().count() + self.loading.len();
        let chunks: usize = self.open.values().map(|open| open.entry.weight()).sum();
        if chunks >= LOADED_CHUNKS_MAX {
            return 0;
        }

        let lens = kept().map(|open| open.entry.len());
        let largest = lens.max().unwrap_or(0).max(self.recent_len).max(1);
        let fitting = usize::try_from(SMALL_FILES_BYTES_MAX / largest).unwrap_or(usize::MAX);
        let places = fitting.clamp(BACKGROUND_FILES_MAX, SMALL_FILES_MAX);
        let free = places.saturating_sub(busy);
        if busy >= BACKGROUND_FILES_MAX && free < GROUP_FILES_MIN {
            return 0;
        }
        free.min(FILES_MAX.saturating_sub(self.open.len() + self.loading.len()))
    }

    /// Starts queued background downloads, up to the limits.
    pub(super) fn start_queued(&mut self) {
        let now = self.now();
        let free = self.count_free_places();
        if free > 0 && !self.queue.is_empty() && self.shared.storage.defers_downloads() {
            return;
        }
        let mut starting = Vec::new();
        for _ in 0..self.queue.len() {
            if starting.len() >= free {
                break;
            }
            let Some((at, name)) = self.queue.pop_front() else {
                break;
            };
            // A version that is being loaded may be about to get the container that this one needs.
            let is_loading = |old: &Oid| self.loading.contains_key(&(name.0.clone(), *old));
            if at > now || self.list_replaced(&name).iter().any(is_loading) {
                self.queue.push_back((at, name));
                continue;
            }

            if let Some(file) = self.files.get(&name).copied() {
                if self.open.get(&file).is_none_or(|open| open.keep) {
                    continue;
                }
                // The file is open only for readers. Reload the manifest to start a container from
                // the local chunks.
                self.close(file);
            }
            if !self.loading.contains_key(&name) {
                self.loading.insert(name.clone(), Vec::new());
                starting.push(name);
            }
        }
        if self.queue.is_empty() {
            self.queue.shrink_to_fit();
        }

        // Creating a container takes several syncs, for which no other file is to wait.
        let is_small = self.recent_len <= PACKED_BYTES_MAX;
        for group in starting.chunks(if is_small { SMALL_FILES_MAX } else { 1 }) {
            self.load_in_background(group.to_vec());
        }
    }

    /// Loads a manifest for a reader.
    pub(super) fn load(&mut self, fetch: RangeRequest) {
        let name = fetch.name.clone();
        let is_loading = self.loading.contains_key(&name);
        self.loading.entry(name.clone()).or_default().push(fetch);
        if !is_loading {
            self.load_in_background(vec![name]);
        }
    }

    /// Returns the latest versions that a version replaces, the oldest first.
    fn list_replaced(&self, name: &TransferKey) -> &[Oid] {
        let all = self.superseded.get(name).map_or(&[][..], Vec::as_slice);
        &all[all.len().saturating_sub(TRIED_VERSIONS_MAX)..]
    }

    fn load_in_background(&self, names: Vec<TransferKey>) {
        let order = |name: &TransferKey| LoadOrder {
            name: name.clone(),
            keep: self.orders.wanted.contains_key(name),
            previous: self.orders.wanted.get(name).copied().flatten(),
            replaced: self.list_replaced(name).to_vec(),
        };
        let orders = Vec::from_iter(names.iter().map(order));
        let load_all = move |shared: &TransferContext| {
            let load_one = |order: LoadOrder| {
                let loaded = load(shared, &order);
                (order.name, loaded)
            };
            Vec::from_iter(orders.into_iter().map(load_one))
        };
        self.shared.spawn_work(load_all, |loaded| {
            let failed = || names.into_iter().map(|name| (name, None)).collect();
            TransferMessage::Loaded(loaded.unwrap_or_else(failed))
        });
    }

    pub(super) fn on_loaded(&mut self, files: Vec<(TransferKey, Option<LoadedFile>)>) {
        let mut inputs = Vec::new();
        let mut readers = Vec::new();
        for (name, loaded) in files {
            let Some(waiters) = self.loading.remove(&name) else {
                continue;
            };
            match loaded {
                Some((entry, missing)) if missing.is_empty() && !entry.is_kept => {
                    self.on_found_complete(name, &waiters);
                }
                Some(loaded) => readers.push((self.open_file(loaded, &mut inputs), waiters)),
                None => self.on_load_failed(name, &waiters),
            }
        }

        // A download can end before the next tick. The status must not be idle in the meantime.
        self.publish_status();
        self.dispatch_all(inputs);
        for (file, waiters) in readers {
            for fetch in waiters {
                self.register_reader(file, fetch);
            }
        }
        self.start_queued();
    }

    fn on_load_failed(&mut self, name: TransferKey, waiters: &[RangeRequest]) {
        for fetch in waiters {
            refuse(fetch, "the file's manifest is missing");
        }
        if self.orders.wanted.contains_key(&name) {
            self.queue.push_back((self.now() + RETRY_DELAY_MS, name));
        }
    }

    fn on_found_complete(&mut self, name: TransferKey, waiters: &[RangeRequest]) {
        for fetch in waiters {
            let _reader_may_be_gone = fetch.reply.try_send(Ok(()));
        }
        // The file stays wanted until its batch is durable.
        if self.small_files.has(&name) {
            return;
        }
        self.orders.paced.remove(&name);
        if self.orders.wanted.remove(&name).is_some() {
            self.schedule_finalize(name);
        }
    }

    /// Opens a file, and adds what the scheduler must learn to `inputs`.
    fn open_file(&mut self, loaded: LoadedFile, inputs: &mut Vec<SchedulerInput>) -> DownloadId {
        let (entry, missing) = loaded;
        let name = entry.name.clone();
        let is_wanted = self.orders.wanted.contains_key(&name);
        let keep = is_wanted && entry.is_kept;
        if keep {
            self.recent_len = entry.len();
        } else if is_wanted {
            // The file was queued while the manifest was loading for a reader. A reload starts the container.
            self.queue.push_back((0, name.clone()));
        }

        let file = self.next_id();
        inputs.push(SchedulerInput::Open {
            file,
            lens: entry.lens(),
            missing,
            keep,
        });
        let is_paced = self.orders.paced.contains(&name);
        inputs.extend(is_paced.then_some(SchedulerInput::Paced { file, is_paced }));

        let open = ActiveDownload {
            keep,
            is_finishing: false,
            was_stuck: false,
            idle_since: None,
            last_read_end: u64::MAX,
            ahead_to: u64::MAX,
            ahead: AHEAD_BYTES,
            entry,
        };
        self.open.insert(file, open);
        self.files.insert(name, file);
        file
    }
}

/// Loads a manifest, and starts a container if a retained or cached file lacks chunks.
fn load(shared: &TransferContext, order: &LoadOrder) -> Option<LoadedFile> {
    let name = &order.name;
    let LoadOrder { keep, previous, .. } = *order;
    let loaded = DownloadEntry::load(&*shared.storage, name, previous);
    let (mut entry, missing) = loaded
        .map_err(|e| tracing::info!(volume = %name.0, head = %name.1, error = %e, "cannot load a manifest"))
        .ok()?;
    if !keep && (missing.is_empty() || !shared.storage.is_cached(&name.0, &name.1)) {
        return Some((Arc::new(entry), missing));
    }

    let chunks = shared.storage.chunks(&name.0)?;
    // Complete a partial container even if the missing chunks are stored elsewhere locally.
    let is_begun = matches!(chunks.container(&entry.sha256), Ok(Some(open)) if !open.is_complete)
        && chunks.has_container(&entry.sha256, &entry.chunks)
        || keep && download::take_over_container(shared, &chunks, &entry, &order.replaced);
    if is_begun || !missing.is_empty() {
        entry.is_kept = true;
        let lacks: u64 = missing.iter_from(0).map(|n| entry.len_of(n)).sum();
        let is_mostly_here = keep && previous.is_some() && 2 * lacks <= entry.len();
        if !is_begun && (is_mostly_here || chunks.stays_packed(entry.len())) {
            // The chunks go into packs. The full copy follows later, or never for a small file.
            entry.defer_container = true;
            return Some((Arc::new(entry), missing));
        }
        // Without the early chunks, the download is only longer.
        if shared.adopt_early_file(&chunks, &entry).unwrap_or(false) {
            return load(shared, order);
        }
        // Even empty containers take room, so the first chunk that fits creates this one.
        if keep && !is_begun && !shared.storage.claim_room(RoomUse::Download, 0) {
            entry.in_container = true;
            return Some((Arc::new(entry), missing));
        }
        let created = chunks.create_container(entry.sha256, &entry.chunks);
        entry.in_container = created
            .inspect_err(|error| tracing::warn!(volume = %name.0, %error, "cannot create a container for a large file"))
            .ok()?;
    }
    Some((Arc::new(entry), missing))
}
