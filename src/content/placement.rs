//! Keeps the number of copies: network, disk and clock for `crate::rules`.
//!
//! `facts` builds the layout from the settings. A `pass` over all content publishes this
//! node's claims, which `exchange` carries to the members, and hands the verdicts of the
//! `planner` to the downloads of `keep` and to `eviction`. `commands`, `report` and `whereabouts`
//! serve people.
//!
//! Invariant: only `PromiseService::drop_copy` removes a retained copy. Tasks: the two jobs for claims
//! sleep until some content has a number. So does the job for passes, while no download is queued.

mod commands;
pub(crate) mod eviction;
mod exchange;
mod facts;
mod pass;
mod planner;
mod report;
#[cfg(test)]
mod tests;
mod whereabouts;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use cellfs_base::config::NodeOptions;
use cellfs_base::copy_number::CopyNumber;
use cellfs_base::id::NodeId;
use cellfs_base::jobs;
use cellfs_base::jobs::Jobs;
use cellfs_base::sync::lock;
use cellfs_cell::events::EventService;
use cellfs_cell::members::MemberService;
use cellfs_cell::roles::RoleService;
use cellfs_cell::settings::SettingsService;
use cellfs_cell::volumes::VolumeService;
use cellfs_volume::large::evict::KnownFilesFn;
use cellfs_volume::{Volume, VolumeResult};

use self::eviction::EvictionService;
use super::keep::KeepService;
use super::pass_trigger::PassTrigger;
use super::promises::PromiseService;
use super::rules::AbsenceTimer;
use super::rules::claims::{ClaimLog, MemberClaims};
use super::rules::layout::CellLayout;
use super::rules::tally::PlacementTally;

/// Keeps the cell's number of copies, and drops the copies that this node need not keep.
pub struct PlacementService {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) members: Arc<MemberService>,
    pub(crate) settings: Arc<SettingsService>,
    pub(crate) roles: Arc<RoleService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) events: Arc<EventService>,
    pub(crate) keep: Arc<KeepService>,
    pub(crate) promises: Arc<PromiseService>,
    pub(crate) eviction: Arc<EvictionService>,
    /// Requests a pass.
    pub passes: Arc<PassTrigger>,
    pub(crate) started: Instant,
    pub(crate) state: PlacementState,
}

cellfs_base::opaque_debug!(PlacementService);

/// What the node knows of the cell's copies.
#[derive(Debug, Default)]
pub(crate) struct PlacementState {
    absences: Mutex<AbsenceTimer>,
    /// The latest layout, which caches its rankings.
    layout: Mutex<Arc<CellLayout>>,
    /// `None` until the first pass, so that members never take an empty log for an empty disk.
    own_claims: Mutex<Option<ClaimLog>>,
    member_claims: Mutex<BTreeMap<NodeId, MemberClaims>>,
    summary: Mutex<Option<PassSummary>>,
}

/// The outcome of the last pass, for `cellfs status`.
#[derive(Clone, Debug)]
struct PassSummary {
    layout: Arc<CellLayout>,
    tally: PlacementTally,
    declined_bytes: u64,
    /// The files and objects under their number of copies that are not new.
    overdue: u64,
}

/// Starts the jobs that keep and drop copies.
pub(crate) fn start(service: &Arc<PlacementService>, jobs: &Jobs) {
    let eviction = &service.eviction;
    jobs.spawn_for("eviction", eviction, EvictionService::run_evictions);
    jobs.spawn_for("objects", &service.keep, KeepService::fetch_objects);
    jobs.spawn_for("placement", service, PlacementService::run_passes);
    jobs.spawn_for("placement-settings", service, follow_settings);
    jobs.spawn_for("placement-drops", eviction, EvictionService::run_drops);
    jobs.spawn_for("claims", service, PlacementService::follow_members);
}

async fn follow_settings(service: Arc<PlacementService>) {
    let mut changes = service.settings.watch();
    let roles = &service.roles;
    loop {
        if roles.cell_copies() != CopyNumber::All || roles.has_restricted_volumes() {
            service.passes.activate();
        }
        if service.passes.is_active() {
            service.keep.note_new_settings();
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

impl PlacementService {
    /// Counts the files and objects that have had time to reach their number of copies, and have not.
    pub fn count_overdue(&self) -> u64 {
        let summary = lock(&self.state.summary);
        summary.as_ref().map_or(0, |summary| summary.overdue)
    }

    /// Returns a function listing the manifest heads of the volume's known large files.
    pub fn known_files(&self, volume: &Arc<Volume>) -> VolumeResult<KnownFilesFn> {
        eviction::known_files(&self.volumes, volume)
    }
}
