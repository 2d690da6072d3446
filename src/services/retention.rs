//! Applies the retention policy: deletes expired content when a volume is quiet, or on request.
//!
//! A pass has three steps. `survey` finds the content that this node has no reason to keep.
//! `consent` asks each connected member whether the member has a reason. The volume then deletes
//! the rest. `presence` keeps track of the members that cannot be asked. `history` and
//! `purge` remove commits and small files.
//! `clocks` watches the clocks on which all of this depends.
//!
//! Invariant: nothing is deleted unless every connected member has answered. Tasks: one for the
//! passes and one for presence, with disk access on blocking threads. Lock order: a volume's
//! version index, then the ledger.

pub(crate) mod clocks;
pub mod commands;
pub(crate) mod consent;
pub(crate) mod gc;
pub(crate) mod history;
pub(crate) mod inquiry;
pub(crate) mod judging;
pub mod ledger;
pub(crate) mod local_history;
pub(crate) mod majority;
pub(crate) mod presence;
pub(crate) mod purge;
pub mod reports;
pub(crate) mod survey;
#[cfg(test)]
mod tests;
pub(crate) mod time_inquiry;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use self::presence::LedgerStore;
use self::reports::{ContentAmount, ExpiryReport};
use self::survey::ContentSurvey;
use crate::base::config::NodeOptions;
use crate::base::id::{NodeId, Oid};
use crate::base::jobs::Jobs;
use crate::base::{clock, jobs};
use crate::control::failure::{CommandError, CommandResult};
use crate::network::request::RequestTable;
use crate::network::transfer::TransferService;
use crate::services::blocking::Blocking;
use crate::services::copies::keep::KeepService;
use crate::services::copies::pass_trigger::PassTrigger;
use crate::services::copies::placement::PlacementService;
use crate::services::copies::promises::book::PromiseBook;
use crate::services::copies::scan_queue::ScanQueue;
use crate::services::inventory::InventoryService;
use crate::services::members::MemberService;
use crate::services::mirrors::MirrorService;
use crate::services::objects::ObjectService;
use crate::services::replication::ReplicationService;
use crate::services::roles::RoleService;
use crate::services::settings::SettingsService;
use crate::services::volumes::VolumeService;
use crate::storage::chunk::Sha256;
use crate::volume::expire::ExpiryOrder;
use crate::volume::{Volume, VolumeResult};

/// A volume is quiet if its view has not changed for one tick.
const TICK: Duration = Duration::from_secs(10);
/// The longest pause between two passes, also on a volume that is never quiet.
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// The pause is this many times as long as the last survey, which bounds the idle CPU load.
const PAUSE_PER_SURVEY: u32 = 100;
/// Uploads stay in memory this long. By then a survey has copied the pending uploads to the ledger.
const UPLOADS_KEPT_MS: u64 = 3_600_000;

/// Deletes expired content, cuts old history and carries out purges.
pub(crate) struct RetentionService {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) stop: CancellationToken,
    pub(crate) members: Arc<MemberService>,
    pub(crate) settings: Arc<SettingsService>,
    pub(crate) roles: Arc<RoleService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) objects: Arc<ObjectService>,
    pub(crate) inventory: Arc<InventoryService>,
    pub(crate) keep: Arc<KeepService>,
    pub(crate) placement: Arc<PlacementService>,
    pub(crate) replication: Arc<ReplicationService>,
    pub(crate) mirrors: Arc<MirrorService>,
    pub(crate) transfers: TransferService,
    pub(crate) scans: Arc<ScanQueue>,
    pub(crate) passes: Arc<PassTrigger>,
    pub(crate) promise_book: Arc<PromiseBook>,
    pub(crate) state: RetentionState,
}

/// The node's state for retention.
#[derive(Debug)]
pub(crate) struct RetentionState {
    ledger: LedgerStore,
    /// The members whose clocks are off, and by how many seconds.
    clock_skews: Mutex<BTreeMap<NodeId, i64>>,
    /// Held for the duration of a pass.
    pass: tokio::sync::Mutex<()>,
    /// Held while objects are removed after a cut or purge.
    removal: tokio::sync::Mutex<()>,
    removals_changed: tokio::sync::Notify,
    /// Set once a volume has a cut or a purge. The first release cannot receive such a volume.
    has_removals: Arc<AtomicBool>,
    reviews: local_history::ReviewSchedule,
    object_blob_ids: purge::small_objects::ObjectBlobIds,
}

impl RetentionState {
    pub(crate) fn open(state_dir: &std::path::Path) -> Self {
        Self {
            ledger: LedgerStore::open(state_dir.join("retention")),
            clock_skews: Mutex::default(),
            pass: tokio::sync::Mutex::default(),
            removal: tokio::sync::Mutex::default(),
            removals_changed: tokio::sync::Notify::new(),
            has_removals: Arc::default(),
            reviews: Default::default(),
            object_blob_ids: Default::default(),
        }
    }

    /// Returns the flag that is set once a volume has a cut or a purge.
    pub(crate) fn has_removals(&self) -> Arc<AtomicBool> {
        self.has_removals.clone()
    }
}

/// When the next automatic pass of a volume is due.
#[derive(Debug)]
struct PassSchedule {
    /// The heads and the digest of the settings at the last tick.
    inputs: (Vec<Oid>, u128),
    last_pass: Instant,
    pause: Duration,
    /// Why the last pass left expired content.
    blocked: Option<String>,
}

/// Starts the jobs of retention.
pub(crate) fn start(service: &Arc<RetentionService>, jobs: &Jobs) {
    jobs.spawn_for("expiry", service, run_passes);
    jobs.spawn_for("cuts-and-purges", service, history::run);
    jobs.spawn_for("presence", service, presence::run);
    jobs.spawn_for("clocks", service, clocks::run);
}

async fn run_passes(service: Arc<RetentionService>) {
    // Readers of old versions need to know what has expired before the first pass.
    for volume in service.volumes.all() {
        if let Err(error) = service
            .blocking(move |service| service.refresh_expired(&volume))
            .await
        {
            jobs::note_error("cannot apply the retention policy", error);
        }
    }
    let mut schedules = BTreeMap::new();
    loop {
        tokio::time::sleep(TICK).await;
        for volume in service.volumes.all() {
            let schedule = schedules.entry(volume.name().clone());
            let schedule = schedule.or_insert_with(|| PassSchedule {
                inputs: (Vec::new(), 0),
                last_pass: Instant::now(),
                pause: Duration::ZERO,
                blocked: None,
            });
            service.run_pass_if_due(&volume, schedule).await;
        }
    }
}

impl RetentionService {
    pub(crate) fn serve_requests(self: &Arc<Self>, table: &mut RequestTable) {
        table.serve(self, consent::find_needed);
        inquiry::serve_requests(self, table);
        time_inquiry::serve_requests(self, table);
    }

    async fn run_pass_if_due(self: &Arc<Self>, volume: &Arc<Volume>, schedule: &mut PassSchedule) {
        let heads = volume.view().heads.iter().map(|head| head.id).collect();
        let inputs = (heads, self.settings.current().digest());
        // A pass over a changing view is wasted: the members lack its newest commits.
        let is_quiet = std::mem::replace(&mut schedule.inputs, inputs) == schedule.inputs;
        if !is_quiet {
            schedule.pause = Duration::ZERO;
        }
        if schedule.last_pass.elapsed() < if is_quiet { schedule.pause } else { PAUSE_MAX } {
            return;
        }
        if clocks::check_own_clock(self, volume, false).is_err() {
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
        let backoff = match &blocked {
            Some(_) => schedule.pause.saturating_mul(2).max(TICK),
            None => Duration::ZERO,
        };
        schedule.pause = (survey_time * PAUSE_PER_SURVEY).max(backoff).min(PAUSE_MAX);
        schedule.last_pass = Instant::now();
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
            this.observe_members();
            Ok(())
        })
        .await?;
        match clocks::check_own_clock(self, volume, true) {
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
        let _pass = self.state.pass.lock().await;
        volume.forget_uploads_before(clock::now_ms().saturating_sub(UPLOADS_KEPT_MS));
        let (began, asked) = (Instant::now(), self.members.connected());
        let (v, members) = (volume.clone(), asked.clone());
        let survey = self.blocking(move |this| this.survey_if_needed(&v, &members));
        let Some(survey) = survey.await? else {
            return Ok((ExpiryReport::default(), Duration::ZERO));
        };
        let (mut files, survey_time) = (survey.deletable.clone(), began.elapsed());
        let blocked = self.ask_for_consent(&survey, &asked, &mut files).await;
        let mut report = ExpiryReport {
            blocked,
            ..ExpiryReport::default()
        };
        let (v, name) = (volume.clone(), volume.name());
        let deleted = self.blocking(move |this| {
            this.delete_files(&v, &survey, &files, &mut report)
                .map_err(CommandError::failed)?;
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
            let contents = files.iter().filter_map(|it| survey.contents.get(it));
            contents.flat_map(|it| &it.heads).copied().collect()
        };
        let chunks = volume.chunks()?;
        let disk_use = || {
            let stats = chunks.stats();
            stats.live_bytes + stats.dead_bytes + stats.container_bytes
        };
        let before = disk_use();
        // The policy may have changed while the members were asked.
        if !files.is_empty() && self.inventory.stored_policy(volume.name()) == survey.setting {
            let all_heads = survey.contents.values().flat_map(|it| &it.heads);
            let order = ExpiryOrder {
                view: survey.view.clone(),
                decided_ms: survey.decided_ms,
                heads: heads_of(files),
                all_heads: Arc::new(all_heads.copied().collect()),
            };
            let deleted = volume.delete_expired(&order, &self.placement.known_files(volume)?)?;
            report.freed.versions = deleted.len() as u64;
            if deleted.len() < order.heads.len() {
                let why = "some of the content is in use on this node";
                report.blocked.get_or_insert_with(|| why.to_owned());
            }
            self.transfers.unkeep(volume.name(), deleted);
            self.passes.request_pass();
        }
        // A crash may have interrupted the compaction of an earlier pass.
        if survey.has_expired_content() {
            volume.compact_chunk_packs()?;
        }
        report.freed.bytes = before.saturating_sub(disk_use());
        Ok(())
    }
}
