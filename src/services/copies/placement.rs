//! Keeps the number of copies: network, disk and clock for `crate::services::copies::rules`.
//!
//! `facts` builds the layout from the settings. A `pass` over all content publishes this
//! node's claims, which `exchange` carries to the members, and hands the actions of the
//! `planner` to `moves`.
//! `commands` and `report` serve people.
//!
//! Invariant: only `PromiseService::drop_copy` removes a retained copy. Tasks: one for passes and
//! downloads, one for drops and two for claims. All of them sleep until some content has a number.

pub(crate) mod commands;
pub(crate) mod eviction;
pub(crate) mod exchange;
pub(crate) mod facts;
pub(crate) mod moves;
pub(crate) mod objects;
pub(crate) mod pass;
pub(crate) mod planner;
pub(crate) mod report;
pub(crate) mod whereabouts;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use self::moves::{DownloadQueue, SurplusCopy};
use self::pass::{PassMemory, PassSummary};
use super::keep::KeepService;
use super::pass_trigger::PassTrigger;
use super::promises::PromiseService;
use super::rules::AbsenceTimer;
use super::rules::claims::{ClaimLog, MemberClaims};
use super::rules::layout::CellLayout;
use super::scan_queue::ScanQueue;
use crate::base::config::NodeOptions;
use crate::base::copy_number::CopyNumber;
use crate::base::id::NodeId;
use crate::base::jobs;
use crate::base::jobs::Jobs;
use crate::base::sync::lock;
use crate::control::failure::{CommandError, CommandResult};
use crate::network::transfer::TransferService;
use crate::services::blocking::Blocking;
use crate::services::events::EventService;
use crate::services::inventory::InventoryService;
use crate::services::members::MemberService;
use crate::services::objects::ObjectService;
use crate::services::roles::RoleService;
use crate::services::settings::SettingsService;
use crate::services::volumes::VolumeService;

/// The interval for looking at the disk and at absent members.
const IDLE_TICK: Duration = Duration::from_secs(2);
/// The interval for looking after downloads.
const BUSY_TICK: Duration = Duration::from_millis(200);
/// The least pause between two passes.
const PASS_PAUSE: Duration = Duration::from_millis(100);

/// The pause is at least this many times as long as the last pass, which bounds the CPU load.
const PAUSE_PER_PASS: u32 = 8;

/// Keeps the cell's number of copies, and drops the copies that this node need not keep.
pub(crate) struct PlacementService {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) members: Arc<MemberService>,
    pub(crate) settings: Arc<SettingsService>,
    pub(crate) roles: Arc<RoleService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) events: Arc<EventService>,
    pub(crate) objects: Arc<ObjectService>,
    pub(crate) inventory: Arc<InventoryService>,
    pub(crate) keep: Arc<KeepService>,
    pub(crate) promises: Arc<PromiseService>,
    pub(crate) transfers: TransferService,
    pub(crate) scans: Arc<ScanQueue>,
    pub(crate) passes: Arc<PassTrigger>,
    pub(crate) state: PlacementState,
}

/// The node's state for placement.
#[derive(Debug)]
pub(crate) struct PlacementState {
    /// Whether people have written to any volume in the last seconds.
    is_busy: AtomicBool,
    surplus_found: Notify,
    started: Instant,
    absences: Mutex<AbsenceTimer>,
    /// The latest layout, which caches its rankings.
    layout: Mutex<Arc<CellLayout>>,
    /// `None` until the first pass, so that members never take an empty log for an empty disk.
    own_claims: Mutex<Option<ClaimLog>>,
    member_claims: Mutex<BTreeMap<NodeId, MemberClaims>>,
    summary: Mutex<Option<PassSummary>>,
    surplus: Mutex<Vec<SurplusCopy>>,
    /// The bytes per second of the last seconds, while downloads make progress.
    download_rate: Mutex<Option<u64>>,
}

impl PlacementState {
    pub(crate) fn new() -> Self {
        Self {
            is_busy: AtomicBool::new(false),
            surplus_found: Notify::new(),
            started: Instant::now(),
            absences: Mutex::default(),
            layout: Mutex::default(),
            own_claims: Mutex::default(),
            member_claims: Mutex::default(),
            summary: Mutex::default(),
            surplus: Mutex::default(),
            download_rate: Mutex::default(),
        }
    }
}

/// Starts the jobs that keep and drop copies.
pub(crate) fn start(service: &Arc<PlacementService>, jobs: &Jobs) {
    jobs.spawn_for("eviction", service, eviction::run);
    jobs.spawn_for("objects", service, objects::run);
    jobs.spawn_for("placement", service, run_passes);
    jobs.spawn_for("placement-settings", service, follow_settings);
    jobs.spawn_for("placement-drops", service, moves::run_drops);
    jobs.spawn_for("claims", service, exchange::follow_members);
    jobs.spawn_for(
        "claims-of-old-members",
        service,
        exchange::survey_old_members,
    );
}

async fn follow_settings(service: Arc<PlacementService>) {
    let mut changes = service.settings.watch();
    loop {
        if service.roles.cell_copies() != CopyNumber::All || service.roles.has_restricted_volumes()
        {
            service.passes.activate();
        }
        if service.passes.is_active() {
            for volume in service.volumes.all() {
                service.scans.request(volume.name());
            }
            service.objects.sync.changed.notify_one();
            service.passes.request_pass();
            if let Err(error) = service.publish_tags() {
                jobs::note_error("cannot gossip the node's policy", error);
            }
        }
        jobs::note_run();
        if changes.changed().await.is_err() {
            return;
        }
    }
}

async fn run_passes(service: Arc<PlacementService>) {
    let passes = &service.passes;
    // A run that panicked may have ended in the middle of a pass.
    passes.is_pass_running.store(false, Ordering::SeqCst);
    passes.request_pass();
    let state = Arc::new(Mutex::new((
        PassMemory::default(),
        DownloadQueue::default(),
    )));
    while !passes.is_active() {
        passes.wake.notified().await;
    }
    loop {
        let pause = jobs::try_round("cannot place copies; retrying", step(&service, &state)).await;
        let pause = pause.unwrap_or_else(|| {
            passes.is_pass_due.store(true, Ordering::SeqCst);
            IDLE_TICK
        });
        let _woken = tokio::time::timeout(pause, passes.wake.notified()).await;
    }
}

/// Runs a pass if one is due, and advances the downloads. Returns the time until the next step.
async fn step(
    service: &Arc<PlacementService>,
    state: &Arc<Mutex<(PassMemory, DownloadQueue)>>,
) -> CommandResult<Duration> {
    if !service
        .members
        .require_peers()?
        .is_member(service.members.id())
    {
        return Ok(IDLE_TICK);
    }
    // A full disk must not keep the node from giving copies away.
    if let Err(error) = service.roles.store_own_facts().await {
        tracing::debug!(%error, "cannot enter this node into the layout");
    }
    let state = state.clone();
    service
        .blocking(move |service| {
            let (memory, downloads) = &mut *lock(&state);
            let passes = &service.passes;
            let snapshot = service.cell_snapshot()?;
            if service.notice_changes(memory, &snapshot) {
                passes.is_pass_due.store(true, Ordering::SeqCst);
            }
            if memory.next_pass.is_none() {
                // The first reading of the history would make the pause after the first pass far too long.
                for volume in service.volumes.all() {
                    let _reported_by_the_pass = service.inventory.kept_versions(&volume, |_| true);
                }
            }
            let began = Instant::now();
            if memory.next_pass.is_none_or(|at| at <= began)
                && passes.is_pass_due.swap(false, Ordering::SeqCst)
            {
                memory.next_pass = Some(began + IDLE_TICK);
                passes.is_pass_running.store(true, Ordering::SeqCst);
                // Claims that arrived since the first snapshot have not left a request for a pass.
                let done = service.cell_snapshot().and_then(|cell| {
                    service
                        .run_pass(&cell, memory, downloads)
                        .map_err(CommandError::failed)
                });
                passes.is_pass_running.store(false, Ordering::SeqCst);
                done?;
                memory.next_pass =
                    Some(Instant::now() + PASS_PAUSE.max(began.elapsed() * PAUSE_PER_PASS));
            }
            service
                .advance_downloads(downloads)
                .map_err(CommandError::failed)?;
            let tick = if downloads.is_empty() {
                IDLE_TICK
            } else {
                BUSY_TICK
            };
            let next_pass = memory
                .next_pass
                .filter(|_| passes.is_pass_due.load(Ordering::SeqCst));
            Ok(next_pass.map_or(tick, |at| {
                tick.min(at.saturating_duration_since(Instant::now()))
            }))
        })
        .await
}

impl PlacementService {
    /// Counts the files and objects that have had time to reach their number of copies, and have not.
    pub(crate) fn count_overdue(&self) -> u64 {
        lock(&self.state.summary)
            .as_ref()
            .map_or(0, |summary| summary.overdue)
    }
}
