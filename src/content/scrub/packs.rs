//! Verifies the git packs, which hold small files and history, and repairs them from other nodes.
//!
//! Tasks: one reads a little of each volume every minute. Another repairs at once the packs in which
//! a read has failed. Both work on blocking threads.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cellfs_base::id::{Oid, VolumeName};
use cellfs_base::jobs;
use cellfs_base::readable::format_count;
use cellfs_base::sync::lock;
use cellfs_cell::blocking::Blocking;
use cellfs_storage::git::objects::GitObject;
use cellfs_storage::git::repair;
use cellfs_volume::{Volume, VolumeResult};
use tokio::runtime::Handle;

use super::{PackScrubState, PackScrubber, STEP_INTERVAL, ScrubService, step_bytes};

/// The most bytes per second that the background check reads.
const RATE: f64 = 16e6;

/// The outcome of checking some packs.
#[derive(Debug, Default)]
pub struct PackCheckCounts {
    pub(crate) bytes: u64,
    pub damaged: u64,
    pub repaired: u64,
    /// The lost objects that the repository has again.
    pub(crate) fetched_objects: u64,
    /// The objects of the history that are still lost.
    pub(crate) missing_objects: u64,
}

impl PackCheckCounts {
    /// Returns whether the repository is intact and complete after the check.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.damaged == self.repaired && self.missing_objects == 0
    }
}

impl PackScrubber {
    pub(super) fn with_state<T>(
        &self,
        volume: &VolumeName,
        work: impl FnOnce(&mut PackScrubState) -> T,
    ) -> T {
        let mut all = lock(&self.volumes);
        work(all.entry(volume.clone()).or_default())
    }

    pub(super) fn note_repair(&self, volume: &VolumeName, index: &Path) {
        tracing::warn!(pack = %index.display(), "replaced a damaged pack");
        self.with_state(volume, |state| {
            state.damaged.remove(index);
            state.repaired += 1;
        });
        self.repairs.fetch_add(1, Ordering::Relaxed);
    }
}

/// How fast a pack is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PackCheckSpeed {
    /// Without pauses, because a reader or a command waits.
    Full,
    /// With pauses, in the background.
    Paced,
}

impl ScrubService {
    /// The job that checks some packs every minute.
    pub(super) async fn check_packs(self: Arc<Self>) {
        loop {
            tokio::time::sleep(STEP_INTERVAL).await;
            self.for_each_volume(Self::check_next_packs).await;
        }
    }

    /// The job that repairs the packs in which a read has failed.
    pub(super) async fn repair_packs(self: Arc<Self>) {
        loop {
            self.packs.read_failed.notified().await;
            self.packs.walk_requested.notify_one();
            self.for_each_volume(Self::repair_for_readers).await;
        }
    }

    async fn for_each_volume(self: &Arc<Self>, work: fn(&Self, &Arc<Volume>)) {
        let all = self.blocking(move |this| {
            this.volumes
                .all()
                .iter()
                .for_each(|volume| work(this, volume));
            Ok(())
        });
        jobs::try_round("cannot verify the packs", all).await;
    }

    fn repair_for_readers(&self, volume: &Arc<Volume>) {
        let mut counts = PackCheckCounts::default();
        volume.repo.answer_readers(|index| {
            self.check_pack(volume, index, PackCheckSpeed::Full, &mut counts);
        });
    }

    /// Retries failed repairs, and checks as many further packs as the allowance covers.
    fn check_next_packs(&self, volume: &Arc<Volume>) {
        let mut packs = repair::list_packs(&volume.repo).unwrap_or_default();
        let files = packs
            .iter()
            .filter_map(|pack| pack.with_extension("pack").metadata().ok());
        let earned =
            i64::try_from(step_bytes(files.map(|metadata| metadata.len()).sum())).unwrap_or(0);
        let (allowance, damaged) = self.packs.with_state(volume.name(), |state| {
            // A random start keeps a node that restarts often from checking the same packs.
            let next = match &state.position {
                Some(last) => packs.partition_point(|index| index <= last),
                None => getrandom::u32().unwrap_or(0) as usize % packs.len().max(1),
            };
            packs.rotate_left(next);
            state.damaged.retain(|index, _| packs.contains(index));
            let damaged: BTreeSet<PathBuf> = state.damaged.keys().cloned().collect();
            (state.allowance.min(0) + earned, damaged)
        });
        let mut counts = PackCheckCounts::default();
        let left = |counts: &PackCheckCounts| allowance.saturating_sub_unsigned(counts.bytes);
        for index in &damaged {
            self.try_repair(volume, index);
        }
        for index in packs.iter().filter(|index| !damaged.contains(*index)) {
            if left(&counts) <= 0 || self.stop.is_cancelled() {
                break;
            }
            self.check_pack(volume, index, PackCheckSpeed::Paced, &mut counts);
            // The graph is far smaller than the largest pack, and is checked once in each round through the packs.
            if Some(index) == packs.iter().min()
                && let Err(error) = repair::drop_damaged_commit_graph(&volume.repo)
            {
                tracing::warn!(%error, "cannot remove a damaged commit-graph");
            }
            self.packs
                .with_state(volume.name(), |state| state.position = Some(index.clone()));
        }
        self.packs
            .with_state(volume.name(), |state| state.allowance = left(&counts));
    }

    /// Checks and repairs all packs of a volume at full speed, and completes its history. Blocking.
    pub fn check_repository(&self, volume: &Arc<Volume>) -> VolumeResult<PackCheckCounts> {
        let mut counts = PackCheckCounts::default();
        let repo = &volume.repo;
        repo.notice_lost_packs()?;
        volume.export.forget_lost_objects();
        if volume.large.has_chunks() {
            volume.chunks()?.mend_lost_files()?;
        }
        repair::drop_damaged_commit_graph(repo)?;
        let packs = repair::list_packs(repo)?;
        self.packs.with_state(volume.name(), |state| {
            state.damaged.retain(|index, _| packs.contains(index));
        });
        for index in &packs {
            self.check_pack(volume, index, PackCheckSpeed::Full, &mut counts);
        }

        let history = self.complete_history(volume)?;
        let unrepaired = self
            .packs
            .with_state(volume.name(), |state| state.damaged.len() as u64);
        counts.repaired = counts.damaged.saturating_sub(unrepaired);
        counts.fetched_objects = history.fetched;
        counts.missing_objects = history.missing;
        Ok(counts)
    }

    fn check_pack(
        &self,
        volume: &Arc<Volume>,
        index: &Path,
        speed: PackCheckSpeed,
        counts: &mut PackCheckCounts,
    ) {
        let mut pause = |bytes: u64| {
            counts.bytes += bytes;
            if speed == PackCheckSpeed::Paced && !self.stop.is_cancelled() {
                std::thread::sleep(Duration::from_secs_f64(bytes as f64 / RATE));
            }
        };
        match repair::is_damaged(index, &mut pause) {
            Ok(false) => {}
            Ok(true) => {
                counts.damaged += 1;
                self.try_repair(volume, index);
            }
            Err(error) => tracing::warn!(pack = %index.display(), %error, "cannot verify a pack"),
        }
    }

    pub(super) fn fetch_object(&self, volume: &Volume, id: &Oid) -> Result<GitObject, String> {
        Handle::current().block_on(self.objects.fetch_git_object(volume.name(), *id))
    }

    fn try_repair(&self, volume: &Arc<Volume>, index: &Path) {
        let mut fetch = |id: &Oid| self.fetch_object(volume, id);
        let mut outcome = repair::repair_pack(&volume.repo, index, &mut fetch);
        // The export reads the whole history, so each pack gets it once.
        let is_new = |state: &mut PackScrubState| !state.damaged.contains_key(index);
        if outcome.is_err()
            && self.packs.with_state(volume.name(), is_new)
            && volume.export.recompute_damaged().unwrap_or(false)
        {
            outcome = repair::repair_pack(&volume.repo, index, &mut fetch);
        }

        let Err(error) = outcome else {
            return self.packs.note_repair(volume.name(), index);
        };
        self.packs.with_state(volume.name(), |state| {
            let earlier = state.damaged.insert(index.to_owned(), error.to_string());
            if earlier.is_none() {
                tracing::warn!(pack = %index.display(), %error, "cannot repair a damaged pack yet");
            }
            // A walk tells whether the history needs the unreadable objects at all.
            state.walks.is_suspect = true;
        });
    }

    /// Repairs the packs that are still damaged, without the unreadable objects that `can_spare` accepts.
    pub(super) fn repair_packs_without(&self, volume: &Volume, can_spare: &dyn Fn(&Oid) -> bool) {
        let list = |state: &mut PackScrubState| Vec::from_iter(state.damaged.keys().cloned());
        for index in self.packs.with_state(volume.name(), list) {
            let mut fetch = |id: &Oid| self.fetch_object(volume, id);
            if repair::repair_pack_without(&volume.repo, &index, &mut fetch, can_spare).is_ok() {
                self.packs.note_repair(volume.name(), &index);
                volume.export.forget_lost_objects();
            }
        }
    }

    /// Describes the packs that are damaged or lost, and could not be repaired.
    pub fn describe_damaged_packs(&self) -> Vec<String> {
        let open = self.volumes.all();
        let volumes = lock(&self.packs.volumes);
        let describe = |volume: &Arc<Volume>| {
            let name = volume.name();
            let state = volumes.get(name)?;
            let packs = format_count(state.damaged.len() as u64, "damaged pack", "damaged packs");
            let problem = match (state.damaged.values().next(), &state.incomplete) {
                (Some(why), _) => format!("cannot repair {packs} yet ({why})"),
                (None, Some(why)) => {
                    format!("small files or history are lost on this node ({why})")
                }
                (None, None) => return None,
            };
            Some(format!(
                "volume {name}: {problem}; start a node that has the volume"
            ))
        };
        open.iter().filter_map(describe).collect()
    }

    /// Describes the damage found since the node started. Blocking.
    pub fn describe_repairs(&self) -> Vec<String> {
        let mut lines = self.describe_damaged_packs();
        for volume in self.volumes.all() {
            let name = volume.name();
            let repaired = self.packs.with_state(name, |state| state.repaired);
            if repaired > 0 {
                let packs = format_count(repaired, "damaged pack", "damaged packs");
                lines.push(format!(
                    "volume {name}: found and repaired {packs} of small files and history"
                ));
            }
            if let fetched @ 1.. = self.packs.with_state(name, |state| state.fetched) {
                let objects = format_count(fetched, "lost object", "lost objects");
                lines.push(format!(
                    "volume {name}: fetched {objects} of small files and history again"
                ));
            }
            let chunks = volume
                .large
                .has_chunks()
                .then(|| volume.chunks().ok())
                .flatten();
            if let Some(found @ 1..) = chunks.map(|chunks| chunks.damaged_count()) {
                let is_damaged = |head: &&Oid| {
                    !volume
                        .large
                        .missing_chunks(head, 1)
                        .is_ok_and(|missing| missing.is_empty())
                };
                let outcome = match volume
                    .large
                    .retained_files()
                    .iter()
                    .filter(is_damaged)
                    .count()
                {
                    0 => "every file kept here is whole again".to_owned(),
                    count => format!(
                        "still to repair: {}",
                        format_count(count as u64, "file", "files")
                    ),
                };
                let chunks = format_count(found, "damaged chunk", "damaged chunks");
                lines.push(format!(
                    "volume {name}: found {chunks} of large files; {outcome}"
                ));
            }
        }
        lines
    }
}
