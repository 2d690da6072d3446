//! Applies the retention policy: deletes expired content when a volume is quiet, or on request.
//!
//! A pass has three steps. [`survey`] finds the content that this node has no reason to keep.
//! [`consent`] asks each connected member whether the member has a reason. The volume then deletes
//! the rest. [`presence`] keeps track of the members that cannot be asked. [`history`] and
//! [`purge`] remove commits and small files. [`kept_versions`] serves the placement.
//! [`clocks`] watches the clocks on which all of this depends.
//!
//! Invariant: nothing is deleted unless every connected member has answered. Tasks: one for the
//! passes and one for presence, with disk access on blocking threads. Lock order: a volume's
//! version index, then the ledger.

pub(super) mod clocks;
mod commands;
pub(super) mod consent;
pub(super) mod history;
pub(super) mod inquiry;
pub(super) mod judging;
pub(super) mod kept_versions;
mod local_history;
mod majority;
pub(super) mod policy;
pub(super) mod presence;
mod purge;
pub(super) mod survey;
pub(super) mod time_inquiry;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use self::presence::LedgerStore;
use self::survey::ContentSurvey;
use super::NodeInner;
use crate::base::clock;
use crate::base::id::{NodeId, Oid, VolumeName};
use crate::base::sync::lock;
use crate::control::failure::{CommandError, CommandResult};
use crate::control::wire::{ContentAmount, ExpiryReport};
use crate::storage::chunk::Sha256;
use crate::volume::expire::ExpiryOrder;
use crate::volume::versions::VersionIndex;
use crate::volume::{Volume, VolumeResult};

/// A volume is quiet if its view has not changed for one tick.
const TICK: Duration = Duration::from_secs(10);
/// The longest pause between two passes, also on a volume that is never quiet.
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// The pause is this many times as long as the last survey, which bounds the idle CPU load.
const PAUSE_PER_SURVEY: u32 = 100;
/// Uploads stay in memory this long. By then a survey has copied the pending uploads to the ledger.
const UPLOADS_KEPT_MS: u64 = 3_600_000;

/// The node's state for retention.
#[derive(Debug)]
pub(super) struct ExpiryService {
    ledger: LedgerStore,
    indexes: Mutex<BTreeMap<VolumeName, Arc<Mutex<VersionIndex>>>>,
    /// Held for the duration of a pass.
    pass: tokio::sync::Mutex<()>,
    /// Held while objects are removed after a cut or purge.
    removal: tokio::sync::Mutex<()>,
    gaps_changed: tokio::sync::Notify,
    /// Set once a volume has a cut or a purge. The first release cannot receive such a volume.
    has_gaps: Arc<AtomicBool>,
    reviews: local_history::ReviewSchedule,
    object_blob_ids: purge::small_objects::ObjectBlobIds,
}

impl ExpiryService {
    pub(super) fn open(state_dir: &std::path::Path) -> Self {
        Self {
            ledger: LedgerStore::open(state_dir.join("retention")),
            indexes: Mutex::default(),
            pass: tokio::sync::Mutex::default(),
            removal: tokio::sync::Mutex::default(),
            gaps_changed: tokio::sync::Notify::new(),
            has_gaps: Arc::default(),
            reviews: Default::default(),
            object_blob_ids: Default::default(),
        }
    }

    /// Returns the flag that is set once a volume has a cut or a purge.
    pub(super) fn has_gaps(&self) -> Arc<AtomicBool> {
        self.has_gaps.clone()
    }

    fn index(&self, volume: &VolumeName) -> Arc<Mutex<VersionIndex>> {
        let mut indexes = lock(&self.indexes);
        indexes.entry(volume.clone()).or_default().clone()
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

/// Runs passes until the node stops.
pub(super) async fn run(node: Arc<NodeInner>) {
    let work = async {
        // Readers of old versions need to know what has expired before the first pass.
        for volume in node.all_volumes() {
            if let Err(error) = node.blocking(move |n| n.refresh_expired(&volume)).await {
                tracing::warn!(%error, "cannot apply the retention policy");
            }
        }
        let mut schedules = BTreeMap::new();
        loop {
            tokio::time::sleep(TICK).await;
            for volume in node.all_volumes() {
                let schedule = schedules.entry(volume.name().clone());
                let schedule = schedule.or_insert_with(|| PassSchedule {
                    inputs: (Vec::new(), 0),
                    last_pass: Instant::now(),
                    pause: Duration::ZERO,
                    blocked: None,
                });
                node.run_pass_if_due(&volume, schedule).await;
            }
        }
    };
    node.stop.run_until_cancelled(work).await;
}

impl NodeInner {
    async fn run_pass_if_due(&self, volume: &Arc<Volume>, schedule: &mut PassSchedule) {
        let heads = volume.view().heads.iter().map(|head| head.id).collect();
        let inputs = (heads, self.settings().digest());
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
        let (blocked, survey_time) = match self.timed_pass(volume).await {
            Ok((report, survey_time)) => (report.blocked, survey_time),
            Err(error) => (Some(error.what), TICK),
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
    pub(super) async fn delete_expired(&self, volume: &Arc<Volume>) -> CommandResult<ExpiryReport> {
        self.blocking(|n| {
            n.observe_members();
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
    async fn timed_pass(&self, volume: &Arc<Volume>) -> CommandResult<(ExpiryReport, Duration)> {
        let _pass = self.expiry.pass.lock().await;
        volume.forget_uploads_before(clock::now_ms().saturating_sub(UPLOADS_KEPT_MS));
        let (began, asked) = (Instant::now(), self.connected_members());
        let (v, members) = (volume.clone(), asked.clone());
        let survey = self.blocking(move |n| n.survey_if_needed(&v, &members));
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
        let deleted = self.blocking(move |n| {
            n.delete_files(&v, &survey, &files, &mut report)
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

    pub(super) fn connected_members(&self) -> Vec<NodeId> {
        let connected = self.peers().map(|p| p.connected()).unwrap_or_default();
        connected.into_iter().map(|(node, _)| node).collect()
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
        if !files.is_empty() && self.stored_policy(volume.name()) == survey.setting {
            let all_heads = survey.contents.values().flat_map(|it| &it.heads);
            let order = ExpiryOrder {
                view: survey.view.clone(),
                decided_ms: survey.decided_ms,
                heads: heads_of(files),
                all_heads: Arc::new(all_heads.copied().collect()),
            };
            let deleted = volume.delete_expired(&order, &self.known_files(volume)?)?;
            report.freed.versions = deleted.len() as u64;
            if deleted.len() < order.heads.len() {
                let why = "some of the content is in use on this node";
                report.blocked.get_or_insert_with(|| why.to_owned());
            }
            self.transfers.unkeep(volume.name(), deleted);
            self.placement.request_pass();
        }
        // A crash may have interrupted the compaction of an earlier pass.
        if survey.has_expired_content() {
            volume.compact_chunk_packs()?;
        }
        report.freed.bytes = before.saturating_sub(disk_use());
        Ok(())
    }
}
