//! Walks the history of each volume, and fetches the objects that the repository has lost with a whole file.
//!
//! A walk grows with the history. So it runs for a scrub and a handover, after a read has missed an object, and otherwise
//! once a day. Tasks: one, which works on blocking threads.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use cellfs_base::id::{Oid, VolumeName};
use cellfs_base::jobs;
use cellfs_base::sync::lock;
use cellfs_cell::blocking::Blocking;
use cellfs_storage::git::completion::HistoryCheck;
use cellfs_storage::git::objects::GitObject;
use cellfs_storage::git::repair;
use cellfs_storage::git::repo::BareRepo;
use cellfs_volume::recovery::lost_objects::{complete_closed_volume, complete_open_volume};
use cellfs_volume::{Volume, VolumeResult};
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::{STEP_INTERVAL, ScrubService};

/// The pause before the first walk of a history without a sign of loss, and between the later ones.
const FIRST_WALK_DELAY: Duration = Duration::from_secs(600);
const WALK_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// The shortest pause between two walks of a history that may be incomplete.
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(10);
/// That pause is also this many times as long as the last walk.
const RETRY_PAUSE_FACTOR: u32 = 50;
/// How long the start of a node with a damaged volume waits for a member.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(10);
/// A request that fails after this time has probably met a silent member.
const SLOW_FAILURE: Duration = Duration::from_secs(2);
/// After so many of those in a row, a walk asks for nothing more.
const SLOW_FAILURES_MAX: u32 = 3;

/// When the history of a volume is walked next.
#[derive(Debug, Default)]
pub(super) struct WalkSchedule {
    /// Whether the history may be incomplete.
    pub(super) is_suspect: bool,
    /// The end and the duration of the last walk.
    last: Option<(Instant, Duration)>,
}

impl WalkSchedule {
    /// Returns the time until the next walk. `uptime` is the time since the job has started.
    fn time_left(&self, now: Instant, uptime: Duration) -> Duration {
        let Some((ended, duration)) = self.last else {
            if self.is_suspect {
                return Duration::ZERO;
            }
            return FIRST_WALK_DELAY.saturating_sub(uptime);
        };
        let pause = if self.is_suspect {
            (duration * RETRY_PAUSE_FACTOR).clamp(RETRY_PAUSE_MIN, WALK_INTERVAL)
        } else {
            WALK_INTERVAL
        };
        pause.saturating_sub(now.saturating_duration_since(ended))
    }
}

/// Gets the objects of one walk from the members.
struct MemberObjects<'a> {
    service: &'a ScrubService,
    volume: &'a VolumeName,
    runtime: Handle,
    slow_failures: AtomicU32,
}

impl<'a> MemberObjects<'a> {
    fn new(service: &'a ScrubService, volume: &'a VolumeName) -> Self {
        Self {
            service,
            volume,
            runtime: Handle::current(),
            slow_failures: AtomicU32::new(0),
        }
    }

    /// Blocking.
    fn fetch_all(&self, ids: &[Oid]) -> Vec<Result<GitObject, String>> {
        let has_given_up = self.slow_failures.load(Ordering::Relaxed) >= SLOW_FAILURES_MAX;
        if has_given_up || self.service.stop.is_cancelled() {
            return vec![Err("the other nodes do not answer".to_owned()); ids.len()];
        }

        let began = Instant::now();
        let objects = &self.service.objects;
        let requests = ids
            .iter()
            .map(|id| objects.fetch_git_object(self.volume, *id));
        let results = self.runtime.block_on(futures::future::join_all(requests));
        if results.iter().any(Result::is_ok) {
            self.slow_failures.store(0, Ordering::Relaxed);
        } else if began.elapsed() > SLOW_FAILURE {
            self.slow_failures.fetch_add(1, Ordering::Relaxed);
        }
        results
    }

    /// Blocking.
    fn fetch(&self, id: &Oid) -> Result<GitObject, String> {
        self.fetch_all(&[*id]).remove(0)
    }
}

impl ScrubService {
    /// The job that walks the histories that are due, and tries again to open damaged volumes.
    pub(super) async fn check_histories(self: Arc<Self>) {
        let started = Instant::now();
        let mut pause = STEP_INTERVAL;
        loop {
            let _either = timeout(pause, self.packs.walk_requested.notified()).await;
            let round = self.blocking(move |this| Ok(this.walk_due_histories(started)));
            let next = jobs::try_round("cannot walk the histories", round).await;
            pause = next.unwrap_or(STEP_INTERVAL);
        }
    }

    /// Returns the time until the next round. Blocking.
    fn walk_due_histories(&self, started: Instant) -> Duration {
        let time_left = |name: &VolumeName, is_suspect: bool| {
            self.packs.with_state(name, |state| {
                state.walks.is_suspect |= is_suspect;
                state.walks.time_left(Instant::now(), started.elapsed())
            })
        };

        let mut pause = STEP_INTERVAL;
        for name in self.volumes.list_damaged() {
            if time_left(&name, true).is_zero() {
                self.open_damaged_volume(&name);
            }
            pause = pause.min(time_left(&name, false));
        }
        for volume in self.volumes.all() {
            let name = volume.name();
            if time_left(name, volume.repo.take_missing_report()).is_zero()
                && let Err(error) = self.complete_history(&volume)
            {
                jobs::note_error(format!("volume {name}: cannot walk the history"), error);
            }
            pause = pause.min(time_left(name, false));
        }
        pause
    }

    /// Walks the history of a volume, and fetches what is missing. Then also replaces the damaged packs that lack only
    /// objects outside the history. Blocking.
    pub(super) fn complete_history(&self, volume: &Arc<Volume>) -> VolumeResult<HistoryCheck> {
        let began = Instant::now();
        let name = volume.name();
        let members = MemberObjects::new(self, name);
        let fetch = |ids: &[Oid]| members.fetch_all(ids);
        let outcome = complete_open_volume(volume, || self.list_kept_manifests(volume), &fetch);
        let outcome = outcome.and_then(|mut check| {
            self.repair_loose_objects(volume, &mut check)?;
            Ok(check)
        });
        if let Ok(check) = &outcome
            && check.missing == 0
        {
            self.repair_packs_without(volume, &|id| check.can_spare(id));
        }

        self.packs.with_state(name, |state| {
            state.walks.last = Some((Instant::now(), began.elapsed()));
            let failure = match &outcome {
                Ok(check) => check.failure.clone(),
                Err(error) => Some(error.to_string()),
            };
            if let Some(why) = failure.as_ref().filter(|_| state.incomplete.is_none()) {
                tracing::warn!(volume = %name, why, "cannot complete the history yet");
            }
            state.walks.is_suspect = failure.is_some() || !state.damaged.is_empty();
            state.incomplete = failure;
        });

        let check = outcome?;
        if check.fetched > 0 {
            self.note_fetched(name, check.fetched);
            // The scan of the large files may have failed for a lost manifest.
            if let Err(error) = self.repair(volume) {
                tracing::warn!(volume = %name, %error, "cannot look for damaged large files");
            }
        }
        Ok(check)
    }

    /// Walks the history of a volume, and returns whether objects are lost or damaged that no connected member has
    /// supplied. Unlike [`Self::check_repository`], this does not read all packs. Blocking.
    pub fn lacks_history(&self, volume: &Arc<Volume>) -> VolumeResult<bool> {
        volume.repo.notice_lost_packs()?;
        let check = self.complete_history(volume)?;
        let has_damage = self
            .packs
            .with_state(volume.name(), |state| !state.damaged.is_empty());
        Ok(check.missing > 0 || has_damage)
    }

    fn note_fetched(&self, name: &VolumeName, objects: u64) {
        tracing::warn!(volume = %name, objects, "fetched lost objects again");
        self.packs
            .with_state(name, |state| state.fetched += objects);
    }

    /// Lists the top nodes of the manifests of retained files, and the heads of those of all objects. No commit names those
    /// of objects and git-lfs uploads.
    fn list_kept_manifests(&self, volume: &Arc<Volume>) -> Vec<Oid> {
        let large = &volume.large;
        if !large.has_chunks() {
            return Vec::new();
        }
        let mut roots = match self.volumes.large_file_index(volume) {
            Ok(index) => index.list_manifest_roots(|head| large.is_retained(head)),
            Err(error) => {
                tracing::warn!(volume = %volume.name(), %error, "cannot list the manifests");
                Vec::new()
            }
        };

        // A node asks no member for the head of an object that its index has, even if it has no copy.
        let add_head = |_, head: Option<Oid>| roots.extend(head);
        if let Err(error) = self.objects.visit_objects(volume, add_head) {
            tracing::warn!(volume = %volume.name(), %error, "cannot list the objects");
        }
        roots
    }

    /// Repairs and opens the volumes whose history is damaged, as soon as a member is connected. Gives up after a short
    /// wait, and leaves the volumes to the job.
    pub async fn await_damaged_volumes(self: &Arc<Self>) {
        if self.volumes.list_damaged().is_empty() || self.members.others().is_empty() {
            return;
        }

        let end = Instant::now() + CONTACT_TIMEOUT;
        let mut asked = 0;
        // The first member that connects may not store the volume.
        while asked < self.members.others().len() && !self.volumes.list_damaged().is_empty() {
            let contact = self
                .members
                .until(|| self.members.connected().len() > asked);
            let time_left = end.saturating_duration_since(Instant::now());
            if timeout(time_left, contact).await.is_err() {
                return;
            }
            asked = self.members.connected().len().max(asked + 1);
            let opened = self.blocking(|this| {
                this.open_damaged_volumes();
                Ok(())
            });
            let _the_job_tries_again = opened.await;
        }
    }

    /// Blocking.
    pub(super) fn open_damaged_volumes(&self) {
        for name in self.volumes.list_damaged() {
            self.open_damaged_volume(&name);
        }
    }

    /// Blocking.
    fn open_damaged_volume(&self, name: &VolumeName) {
        // A command must not report a failure while the job repairs the same volume.
        let _one_at_a_time = lock(&self.packs.reopening);
        let began = Instant::now();
        if self.members.has_connected_peers() {
            let repair = |dir: &Path| self.repair_closed_volume(name, dir);
            if let Err(failure) = self.volumes.repair_and_open(name, repair) {
                tracing::warn!(volume = %name, why = failure.what, "cannot repair the volume yet");
            }
        }
        self.packs.with_state(name, |state| {
            state.walks.last = Some((Instant::now(), began.elapsed()));
            // Only an open volume knows all its manifests.
            state.walks.is_suspect = true;
        });
    }

    /// Blocking.
    fn repair_closed_volume(&self, name: &VolumeName, dir: &Path) -> VolumeResult<()> {
        let repo = BareRepo::open(&dir.join("git"))?;
        let members = MemberObjects::new(self, name);
        let mut fetch = |id: &Oid| members.fetch(id);
        let mut damaged = Vec::new();
        for index in repair::list_packs(&repo)? {
            if !repair::is_damaged(&index, &mut |_| ())? {
                continue;
            }
            match repair::repair_pack(&repo, &index, &mut fetch) {
                Ok(()) => self.packs.note_repair(name, &index),
                Err(_) => damaged.push(index),
            }
        }

        let check = complete_closed_volume(dir, &repo, &|ids: &[Oid]| members.fetch_all(ids))?;
        if check.fetched > 0 {
            self.note_fetched(name, check.fetched);
        }
        for index in damaged {
            repair::repair_pack_without(&repo, &index, &mut fetch, &|id| check.can_spare(id))?;
            self.packs.note_repair(name, &index);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suspect_history_is_walked_soon_but_never_without_pause() {
        let seconds = Duration::from_secs;
        // Whether it is suspect, the duration of a walk that has ended 4 s ago, and the time left after 100 s of uptime.
        let cases = [
            (false, None, 500),
            (true, None, 0),
            (false, Some(1), 24 * 3600 - 4),
            (true, Some(0), 6),
            (true, Some(60), 2996),
        ];
        for (is_suspect, duration, expected) in cases {
            let ended = Instant::now();
            let last = duration.map(|duration| (ended, seconds(duration)));
            let schedule = WalkSchedule { is_suspect, last };
            let left = schedule.time_left(ended + seconds(4), seconds(100));
            assert_eq!(left, seconds(expected));
        }
    }
}
