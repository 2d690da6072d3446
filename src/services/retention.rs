//! Removes what the retention policy and purges allow to go.
//!
//! `expiry` deletes large content by the verdicts of a `survey`. `history` cuts old commits, `purge`
//! removes named content, and `prune` frees the disk after both. `presence` keeps track of the members
//! that cannot be asked, and `clocks` watches the clocks on which all of this depends.
//!
//! Lock order: a volume's version index, then the ledger.

pub(crate) mod clocks;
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
pub(crate) mod purge;
pub mod reports;
pub(crate) mod survey;
#[cfg(test)]
mod tests;

use std::sync::Arc;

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
use crate::base::clock;
use crate::base::jobs::Jobs;
use crate::control::failure::CommandResult;
use crate::network::request::RequestTable;
use crate::services::inventory::InventoryService;
use crate::services::members::MemberService;
use crate::services::volumes::VolumeService;

/// The parts of retention, and the commands that need several of them.
pub(crate) struct RetentionService {
    pub(crate) members: Arc<MemberService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) inventory: Arc<InventoryService>,
    pub(crate) presence: Arc<PresenceTracker>,
    pub(crate) clocks: Arc<ClockWatch>,
    pub(crate) surveyor: Arc<ContentSurveyor>,
    pub(crate) expiry: Arc<ExpiryService>,
    pub(crate) inquiry: Arc<CutInquiry>,
    pub(crate) pruner: Arc<RepositoryPruner>,
    pub(crate) cutter: Arc<HistoryCutter>,
    pub(crate) tracker: Arc<PurgeTracker>,
    pub(crate) purges: Arc<PurgeService>,
}

impl RetentionService {
    /// Starts the jobs of retention.
    pub(crate) fn start(&self, jobs: &Jobs) {
        jobs.spawn_for("expiry", &self.expiry, ExpiryService::run_passes);
        jobs.spawn_for(
            "cuts-and-purges",
            &self.cutter,
            HistoryCutter::cut_and_prune,
        );
        jobs.spawn_for("presence", &self.presence, PresenceTracker::track);
        jobs.spawn_for("clocks", &self.clocks, ClockWatch::watch);
    }

    pub(crate) fn serve_requests(&self, table: &mut RequestTable) {
        table.serve(&self.expiry, ExpiryService::find_needed);
        table.serve(&self.inquiry, CutInquiry::agree_to_cut);
        table.serve(&self.inquiry, CutInquiry::list_expired_commits);
        table.serve(&self.clocks, |_, _, ClockRequest| async {
            CommandResult::Ok(clock::now_ms())
        });
        table.serve(&self.tracker, |it, _, PurgesRequest| async move {
            it.own_purges().await
        });
        table.serve(&self.volumes, |it, _, StoresRequest(name)| async move {
            CommandResult::Ok(it.stores(&name))
        });
    }
}
