//! Keeps the number of copies: network, disk and clock for [`crate::services::copies::placement::rules`].
//!
//! [`facts`] builds the layout from the settings. A [`pass`] over all [`contents`] publishes this
//! node's claims, which [`exchange`] carries to the members, and hands the actions of the
//! [`planner`] to [`moves`].
//! [`commands`] and [`report`] serve people.
//!
//! Invariant: only [`NodeInner::drop_copy`] removes a retained copy. Tasks: one for passes and
//! downloads, one for drops and two for claims. All of them sleep until some content has a number.

mod commands;
pub(super) mod contents;
pub(super) mod exchange;
pub(super) mod facts;
mod moves;
mod old_versions;
mod pass;
mod planner;
mod report;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use self::moves::{DownloadQueue, SurplusCopy};
use self::old_versions::OldVersions;
use self::pass::{PassMemory, PassSummary};
use super::NodeInner;
use crate::base::copy_number::CopyNumber;
use crate::base::id::{NodeId, VolumeName};
use crate::base::sync::lock;
use crate::control::failure::{CommandError, CommandResult};
use crate::network::peers::PeerEvent;
use crate::services::copies::placement::rules::AbsenceTimer;
use crate::services::copies::placement::rules::claims::{ClaimLog, MemberClaims};
use crate::services::copies::placement::rules::layout::CellLayout;

/// The interval for looking at the disk and at absent members.
const IDLE_TICK: Duration = Duration::from_secs(2);
/// The interval for looking after downloads.
const BUSY_TICK: Duration = Duration::from_millis(200);
/// The least pause between two passes.
const PASS_PAUSE: Duration = Duration::from_millis(100);
/// How long a report waits for a pass that is due.
const PASS_WAIT: Duration = Duration::from_millis(500);
/// The pause is at least this many times as long as the last pass, which bounds the CPU load.
const PAUSE_PER_PASS: u32 = 8;

/// The node's state for placement.
#[derive(Debug)]
pub(super) struct PlacementService {
    /// Set once some content has a number of copies.
    is_active: AtomicBool,
    is_pass_due: AtomicBool,
    is_pass_running: AtomicBool,
    /// Whether people have written to any volume in the last seconds.
    is_busy: AtomicBool,
    /// Wakes the task for passes and downloads.
    pub(super) wake: Notify,
    claims_changed: Notify,
    surplus_found: Notify,
    started: Instant,
    absences: Mutex<AbsenceTimer>,
    /// The latest layout, which caches its rankings.
    layout: Mutex<Arc<CellLayout>>,
    /// `None` until the first pass, so that members never take an empty log for an empty disk.
    own_claims: Mutex<Option<ClaimLog>>,
    member_claims: Mutex<BTreeMap<NodeId, MemberClaims>>,
    old_versions: Mutex<BTreeMap<VolumeName, Arc<OldVersions>>>,
    summary: Mutex<Option<PassSummary>>,
    surplus: Mutex<Vec<SurplusCopy>>,
    /// The bytes per second of the last seconds, while downloads make progress.
    download_rate: Mutex<Option<u64>>,
}

impl PlacementService {
    pub(super) fn new() -> Self {
        Self {
            is_active: AtomicBool::new(false),
            is_pass_due: AtomicBool::new(true),
            is_pass_running: AtomicBool::new(false),
            is_busy: AtomicBool::new(false),
            wake: Notify::new(),
            claims_changed: Notify::new(),
            surplus_found: Notify::new(),
            started: Instant::now(),
            absences: Mutex::default(),
            layout: Mutex::default(),
            own_claims: Mutex::default(),
            member_claims: Mutex::default(),
            old_versions: Mutex::default(),
            summary: Mutex::default(),
            surplus: Mutex::default(),
            download_rate: Mutex::default(),
        }
    }

    pub(super) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::SeqCst)
    }

    pub(super) fn activate(&self) {
        if !self.is_active.swap(true, Ordering::SeqCst) {
            self.claims_changed.notify_one();
            self.request_pass();
        }
    }

    /// Counts the files and objects that have had time to reach their number of copies, and have not.
    pub(super) fn count_overdue(&self) -> u64 {
        lock(&self.summary)
            .as_ref()
            .map_or(0, |summary| summary.overdue)
    }

    /// Schedules a pass after a change of the content, the copies or the layout.
    pub(super) fn request_pass(&self) {
        self.is_pass_due.store(true, Ordering::SeqCst);
        self.wake.notify_one();
    }

    /// Waits briefly until the published claims cover the changes so far.
    async fn await_pass(&self) {
        let deadline = Instant::now() + PASS_WAIT;
        let is_pending = || {
            [&self.is_pass_due, &self.is_pass_running]
                .iter()
                .any(|it| it.load(Ordering::SeqCst))
        };
        while self.is_active() && is_pending() && Instant::now() < deadline {
            tokio::time::sleep(PASS_PAUSE / 10).await;
        }
    }

    /// Reacts to a change in the cell.
    pub(super) fn observe(&self, event: &PeerEvent) {
        match event {
            PeerEvent::Announce { .. } => return,
            PeerEvent::State { key, .. } if !facts::is_placement_key(key) => return,
            _ => {}
        }
        if self.is_active() {
            self.claims_changed.notify_one();
            self.wake.notify_one();
        }
    }
}

/// Runs until the node stops.
pub(super) async fn run(node: Arc<NodeInner>) {
    let tasks = async {
        tokio::join!(
            follow_settings(&node),
            run_passes(&node),
            moves::run_drops(&node),
            exchange::follow_members(&node),
            exchange::survey_old_members(&node),
        )
    };
    node.stop.run_until_cancelled(tasks).await;
}

async fn follow_settings(node: &NodeInner) {
    let mut changes = node.watch_settings();
    loop {
        if node.cell_copies() != CopyNumber::All || node.has_restricted_volumes() {
            node.placement.activate();
        }
        if node.placement.is_active() {
            for volume in node.all_volumes() {
                node.scans.request(volume.name());
            }
            node.object_sync.changed.notify_one();
            node.placement.request_pass();
            if let Err(error) = node.publish_tags() {
                tracing::warn!(%error, "cannot gossip the node's policy");
            }
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

async fn run_passes(node: &NodeInner) {
    let service = &node.placement;
    let state = Arc::new(Mutex::new((
        PassMemory::default(),
        DownloadQueue::default(),
    )));
    while !service.is_active() {
        service.wake.notified().await;
    }
    loop {
        let pause = step(node, &state).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot place copies; retrying");
            service.is_pass_due.store(true, Ordering::SeqCst);
            IDLE_TICK
        });
        let _woken = tokio::time::timeout(pause, service.wake.notified()).await;
    }
}

/// Runs a pass if one is due, and advances the downloads. Returns the time until the next step.
async fn step(
    node: &NodeInner,
    state: &Arc<Mutex<(PassMemory, DownloadQueue)>>,
) -> CommandResult<Duration> {
    if !node.require_peers()?.is_member(node.id()) {
        return Ok(IDLE_TICK);
    }
    // A full disk must not keep the node from giving copies away.
    if let Err(error) = node.store_own_facts().await {
        tracing::debug!(%error, "cannot enter this node into the layout");
    }
    let state = state.clone();
    node.blocking(move |n| {
        let (memory, downloads) = &mut *lock(&state);
        let service = &n.placement;
        let snapshot = n.cell_snapshot()?;
        if n.notice_changes(memory, &snapshot) {
            service.is_pass_due.store(true, Ordering::SeqCst);
        }
        if memory.next_pass.is_none() {
            // The first reading of the history would make the pause after the first pass far too long.
            for volume in n.all_volumes() {
                let _reported_by_the_pass = n.kept_versions(&volume, |_| true);
            }
        }
        let began = Instant::now();
        if memory.next_pass.is_none_or(|at| at <= began)
            && service.is_pass_due.swap(false, Ordering::SeqCst)
        {
            memory.next_pass = Some(began + IDLE_TICK);
            service.is_pass_running.store(true, Ordering::SeqCst);
            // Claims that arrived since the first snapshot have not left a request for a pass.
            let done = n.cell_snapshot().and_then(|cell| {
                n.run_pass(&cell, memory, downloads)
                    .map_err(CommandError::failed)
            });
            service.is_pass_running.store(false, Ordering::SeqCst);
            done?;
            memory.next_pass =
                Some(Instant::now() + PASS_PAUSE.max(began.elapsed() * PAUSE_PER_PASS));
        }
        n.advance_downloads(downloads)
            .map_err(CommandError::failed)?;
        let tick = if downloads.is_empty() {
            IDLE_TICK
        } else {
            BUSY_TICK
        };
        let next_pass = memory
            .next_pass
            .filter(|_| service.is_pass_due.load(Ordering::SeqCst));
        Ok(next_pass.map_or(tick, |at| {
            tick.min(at.saturating_duration_since(Instant::now()))
        }))
    })
    .await
}
