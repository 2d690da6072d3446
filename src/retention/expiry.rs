//! Deletes expired content when a volume is quiet, or on request.
//!
//! A pass has three steps. `survey` finds the content that this node has no reason to keep.
//! `consent` asks each connected member whether the member has a reason. The volume then deletes
//! the rest.
//!
//! Invariant: nothing is deleted unless every connected member has answered. Tasks: one, with disk
//! access on blocking threads.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::backoff::Backoff;
use cellfs_base::id::Oid;
use cellfs_base::{clock, jobs};
use cellfs_cell::blocking::Blocking;
use cellfs_cell::inventory::{InventoryItem, InventoryService};
use cellfs_cell::members::MemberService;
use cellfs_cell::settings::SettingsService;
use cellfs_cell::volumes::VolumeService;
use cellfs_content::pass_trigger::PassTrigger;
use cellfs_content::placement::PlacementService;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_network::transfer::TransferService;
use cellfs_storage::chunk::Sha256;
use cellfs_volume::removal::expire::ExpiryOrder;
use cellfs_volume::{Volume, VolumeResult};

use super::clocks::{ClockWatch, TICK};
use super::presence::PresenceTracker;
use super::reports::{ContentAmount, ExpiryReport};
use super::survey::{ContentSurvey, ContentSurveyor};

/// The longest pause between two passes, also on a volume that is never quiet.
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// The pause is this many times as long as the last survey, which bounds the idle CPU load.
const PAUSE_PER_SURVEY: u32 = 100;
/// Uploads stay in memory this long. By then a survey has copied the pending uploads to the ledger.
const UPLOADS_KEPT_MS: u64 = 3_600_000;

/// Deletes expired content, and tells other members which content this node needs.
pub(crate) struct ExpiryService {
    pub(crate) members: Arc<MemberService>,
    pub(crate) settings: Arc<SettingsService>,

    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) inventory: Arc<InventoryService>,
    pub(crate) placement: Arc<PlacementService>,
    pub(crate) transfers: TransferService,
    pub(crate) passes: Arc<PassTrigger>,
    pub(crate) presence: Arc<PresenceTracker>,
    pub(crate) clocks: Arc<ClockWatch>,
    pub(crate) surveyor: Arc<ContentSurveyor>,
    /// Held for the duration of a pass.
    pub(crate) pass: tokio::sync::Mutex<()>,
}

/// When the next automatic pass of a volume is due.
#[derive(Debug)]
struct PassSchedule {
    /// The heads at the last tick.
    heads: Vec<Oid>,
    /// The digest of the settings at the last tick.
    settings_digest: u128,
    last_pass: Instant,
    pause: Duration,
    /// Why the last pass left expired content.
    blocked: Option<String>,
}

impl PassSchedule {
    fn new(now: Instant) -> Self {
        Self {
            heads: Vec::new(),
            settings_digest: 0,
            last_pass: now,
            pause: Duration::ZERO,
            blocked: None,
        }
    }

    /// Takes the heads and the digest of the settings at a tick.
    fn is_due(&mut self, heads: Vec<Oid>, settings_digest: u128, now: Instant) -> bool {
        // A pass over a changing view is wasted: the members lack its newest commits.
        let is_quiet = self.heads == heads && self.settings_digest == settings_digest;
        self.heads = heads;
        self.settings_digest = settings_digest;

        if !is_quiet {
            self.pause = Duration::ZERO;
        }
        now - self.last_pass >= if is_quiet { self.pause } else { PAUSE_MAX }
    }

    fn note_pass(&mut self, survey_time: Duration, is_blocked: bool, now: Instant) {
        // A blocked pass asks all members in vain, so such passes become rarer.
        let backoff = if is_blocked {
            Backoff::new(TICK, PAUSE_MAX).next(self.pause)
        } else {
            Duration::ZERO
        };
        self.pause = (survey_time * PAUSE_PER_SURVEY).max(backoff).min(PAUSE_MAX);
        self.last_pass = now;
    }
}

impl ExpiryService {
    pub(crate) async fn run_passes(self: Arc<Self>) {
        // Readers of old versions need to know what has expired before the first pass.
        for volume in self.volumes.all() {
            if let Err(error) = self
                .blocking(move |this| this.surveyor.refresh_expired(&volume))
                .await
            {
                jobs::note_error("cannot apply the retention policy", error);
            }
        }
        let mut schedules = BTreeMap::new();
        loop {
            tokio::time::sleep(TICK).await;
            for volume in self.volumes.all() {
                let schedule = schedules.entry(volume.name().clone());
                let schedule = schedule.or_insert_with(|| PassSchedule::new(Instant::now()));
                self.run_pass_if_due(&volume, schedule).await;
            }
        }
    }

    async fn run_pass_if_due(self: &Arc<Self>, volume: &Arc<Volume>, schedule: &mut PassSchedule) {
        let heads = volume.view().heads.iter().map(|head| head.id).collect();
        let settings_digest = self.settings.current().digest();

        if !schedule.is_due(heads, settings_digest, Instant::now()) {
            return;
        }
        if self.clocks.delays_automatic_work(volume) {
            return;
        }
        let (blocked, survey_time) = match jobs::round(self.timed_pass(volume)).await {
            Ok((report, survey_time)) => (report.blocked, survey_time),
            Err(error) => {
                if schedule.blocked.as_ref() != Some(&error.what) {
                    jobs::note_error("cannot delete expired content", &error.what);
                }
                (Some(error.what), TICK)
            }
        };
        schedule.note_pass(survey_time, blocked.is_some(), Instant::now());
        if let Some(why) = blocked.as_ref().filter(|_| blocked != schedule.blocked) {
            tracing::info!(volume = %volume.name(), "expired content stays for now: {why}");
        }
        schedule.blocked = blocked;
    }

    /// Deletes the expired content of a volume now.
    pub(crate) async fn delete_expired(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
    ) -> CommandResult<ExpiryReport> {
        self.blocking(|this| {
            this.presence.observe_members();
            Ok(())
        })
        .await?;
        match self.clocks.check_own_clock(volume) {
            Ok(()) => Ok(self.timed_pass(volume).await?.0),
            Err(why) => Ok(ExpiryReport {
                blocked: Some(why),
                ..ExpiryReport::default()
            }),
        }
    }

    /// Runs a pass. Also returns the duration of the survey.
    async fn timed_pass(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
    ) -> CommandResult<(ExpiryReport, Duration)> {
        let _pass = self.pass.lock().await;
        let kept_from_ms = clock::now_ms().saturating_sub(UPLOADS_KEPT_MS);
        volume.expiry.forget_uploads_before(kept_from_ms);
        let began = Instant::now();
        let asked = self.members.connected();
        let members = asked.clone();
        let survey = self
            .surveyor
            .blocking_with(volume, move |this, v| this.survey_if_needed(v, &members));
        let Some(survey) = survey.await? else {
            return Ok((ExpiryReport::default(), Duration::ZERO));
        };
        let mut files = survey.deletable.clone();
        let survey_time = began.elapsed();
        let blocked = self.ask_for_consent(&survey, &asked, &mut files).await;
        let mut report = ExpiryReport {
            blocked,
            ..ExpiryReport::default()
        };
        let name = volume.name();
        let deleted = self.blocking_with(volume, move |this, volume| {
            this.delete_files(volume, &survey, &files, &mut report)?;
            Ok(report)
        });
        let report = deleted.await.map_err(|error| {
            CommandError::failed(format!(
                "volume {name}: cannot delete expired content: {}",
                error.what
            ))
        })?;
        if report.freed.versions > 0 {
            let ContentAmount { versions, bytes } = report.freed;
            tracing::info!(volume = %name, versions, bytes, "deleted expired content");
        }
        Ok((report, survey_time))
    }

    /// Deletes content to whose deletion all connected members have consented. Blocking.
    fn delete_files(
        &self,
        volume: &Arc<Volume>,
        survey: &ContentSurvey,
        files: &[Sha256],
        report: &mut ExpiryReport,
    ) -> VolumeResult<()> {
        let heads_of = |files: &[Sha256]| -> Vec<Oid> {
            let contents = files.iter().filter_map(|file| survey.contents.get(file));
            contents
                .flat_map(|content| &content.heads)
                .copied()
                .collect()
        };
        let chunks = volume.chunks()?;
        let disk_use = || {
            let stats = chunks.stats();
            stats.live_bytes + stats.dead_bytes + stats.container_bytes
        };
        let before = disk_use();
        // The policy may have changed while the members were asked.
        if !files.is_empty() && self.inventory.stored_policy(volume.name()) == survey.setting {
            let surveyed = survey.contents.values().flat_map(|content| &content.heads);
            let mut all_heads = Vec::from_iter(surveyed.copied());
            // The survey has left out the large files of its view, which may have been replaced since.
            self.inventory.with_version_index(volume, |index| {
                index.update(volume, &volume.view())?;
                all_heads.extend(index.contents().values().flat_map(|content| &content.heads));
                Ok(())
            })?;
            let order = ExpiryOrder {
                view: survey.view.clone(),
                decided_ms: survey.decided_ms,
                heads: heads_of(files),
                all_heads: Arc::new(all_heads),
            };
            let known = self.placement.known_files(volume)?;
            let deleted = volume.expiry.delete(&order, &known)?;
            report.freed.versions = deleted.len() as u64;
            if deleted.len() < order.heads.len() {
                let why = "some of the content is in use on this node";
                report.blocked.get_or_insert_with(|| why.to_owned());
            }
            log_deletions(volume, survey, files, &deleted.iter().copied().collect());
            self.transfers.unkeep(volume.name(), deleted);
            self.passes.request_pass();
        }

        // A crash may have interrupted the compaction of an earlier pass.
        if survey.has_expired_content() {
            volume.large.compact_chunk_packs()?;
        }
        report.freed.bytes = before.saturating_sub(disk_use());
        Ok(())
    }
}

/// Writes a line with the path of each of `files` that has a head in `deleted`.
fn log_deletions(
    volume: &Volume,
    survey: &ContentSurvey,
    files: &[Sha256],
    deleted: &HashSet<Oid>,
) {
    for (sha256, content) in files
        .iter()
        .filter_map(|file| survey.contents.get_key_value(file))
    {
        if let Some(head) = content.heads.iter().find(|head| deleted.contains(*head)) {
            let item = InventoryItem {
                file: content.file,
                deleted: content.deleted.clone(),
                ..InventoryItem::new(volume, content.kind, *sha256, Some(*head))
            };
            tracing::info!(
                "the retention policy has deleted from {}",
                item.describe(volume, volume.name())
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changing_volume_gets_a_pass_only_after_the_longest_pause() {
        let start = Instant::now();
        let mut schedule = PassSchedule::new(start);
        assert!(!schedule.is_due(Vec::new(), 1, start + TICK));
        assert!(!schedule.is_due(Vec::new(), 2, start + PAUSE_MAX - TICK));
        assert!(schedule.is_due(Vec::new(), 3, start + PAUSE_MAX));
    }

    #[test]
    fn blocked_passes_back_off_until_the_volume_changes() {
        let now = Instant::now();
        let mut schedule = PassSchedule::new(now);
        let pauses = [(); 8].map(|()| {
            schedule.note_pass(Duration::ZERO, true, now);
            schedule.pause.as_secs()
        });
        assert_eq!(pauses, [10, 20, 40, 80, 160, 320, 600, 600]);
        assert!(!schedule.is_due(Vec::new(), 0, now + TICK));
        assert!(!schedule.is_due(Vec::new(), 1, now + TICK), "not quiet yet");
        assert!(schedule.is_due(Vec::new(), 1, now + 2 * TICK));
    }
}
