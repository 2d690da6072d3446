//! Removes what the retention policy and purges allow to go.
//!
//! `expiry` deletes large content by the verdicts of a `survey`. `history` cuts old commits, `purge`
//! removes named content, and `prune` frees the disk after both. `presence` keeps track of the members
//! that cannot be asked, and `clocks` watches the clocks on which all of this depends.
//!
//! Lock order: a volume's version index, then the ledger.

pub mod clocks;
pub mod commands;
mod consent;
pub(crate) mod expiry;
mod gc;
pub(crate) mod history;
pub(crate) mod inquiry;
mod judging;
pub mod ledger;
mod local_history;
mod majority;
pub(crate) mod presence;
pub(crate) mod prune;
pub mod purge;
pub mod reports;
pub mod survey;
#[cfg(test)]
mod tests;
pub mod volume_removal;
mod wiring;

use std::sync::Arc;

use cellfs_base::clock;
use cellfs_base::jobs::Jobs;
use cellfs_cell::inventory::InventoryService;
use cellfs_cell::members::MemberService;
use cellfs_cell::volumes::VolumeService;
use cellfs_control::failure::CommandResult;
use cellfs_network::request::RequestTable;

use self::clocks::{ClockRequest, ClockWatch};
use self::expiry::ExpiryService;
use self::history::HistoryCutter;
use self::inquiry::CutInquiry;
use self::presence::PresenceTracker;
use self::prune::RepositoryPruner;
use self::purge::PurgeService;
use self::purge::progress::PurgeTracker;
use self::purge::wire::{PurgesRequest, StoresRequest};
use self::survey::ContentSurveyor;

/// The parts of retention, and the commands that need several of them.
pub struct RetentionService {
    pub(crate) members: Arc<MemberService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) inventory: Arc<InventoryService>,
    /// Tracks when each member was last seen.
    pub presence: Arc<PresenceTracker>,
    /// Notices wrong clocks.
    pub clocks: Arc<ClockWatch>,
    /// Judges which large content has a reason to stay.
    pub surveyor: Arc<ContentSurveyor>,
    pub(crate) expiry: Arc<ExpiryService>,
    pub(crate) inquiry: Arc<CutInquiry>,
    /// Deletes cut and purged objects.
    pub pruner: Arc<RepositoryPruner>,
    pub(crate) cutter: Arc<HistoryCutter>,
    /// Tracks how far each purge has come.
    pub tracker: Arc<PurgeTracker>,
    pub(crate) purges: Arc<PurgeService>,
}

cellfs_base::opaque_debug!(RetentionService);

impl RetentionService {
    /// Starts the jobs of retention.
    pub fn start(&self, jobs: &Jobs) {
        jobs.spawn_for("expiry", &self.expiry, ExpiryService::run_passes);
        jobs.spawn_for(
            "cuts-and-purges",
            &self.cutter,
            HistoryCutter::cut_and_prune,
        );
        jobs.spawn_for(
            "purges-without-room",
            &self.purges,
            PurgeService::receive_purges_without_room,
        );
        jobs.spawn_for("presence", &self.presence, PresenceTracker::track);
        jobs.spawn_for("clocks", &self.clocks, ClockWatch::watch);
    }

    /// Adds the handlers of the members' requests.
    pub fn serve_requests(&self, table: &mut RequestTable) {
        table.serve(&self.expiry, ExpiryService::find_needed);
        table.serve(&self.inquiry, CutInquiry::agree_to_cut);
        table.serve(&self.inquiry, CutInquiry::list_expired_commits);
        table.serve(&self.clocks, |_, _, ClockRequest| async {
            CommandResult::Ok(clock::now_ms())
        });
        table.serve(&self.tracker, |tracker, _, PurgesRequest| async move {
            tracker.own_purges().await
        });
        table.serve(&self.volumes, |volumes, _, StoresRequest(name)| async move {
            CommandResult::Ok(volumes.stores(&name))
        });
    }
}
