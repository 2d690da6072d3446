//! Gives everything that this node holds to other members, while the node drains or leaves.
//!
//! `job` and `pass` run on the node that goes, and `take` on the nodes that stay. `losses` and
//! `last_copies` deal with a node that goes without a handover.
//!
//! Invariant: a node that is going promises nothing, so two nodes cannot rely on each other.

pub mod availability;
pub mod commands;
pub mod forget;
pub mod holdings;
mod job;
pub(crate) mod last_copies;
pub mod leave;
pub mod losses;
pub(crate) mod pass;
pub mod reports;
#[cfg(test)]
mod rule_tests;
pub mod rules;
pub mod search;
pub(crate) mod survivors;
pub(crate) mod take;
#[cfg(test)]
mod tests;
mod whole_versions;
pub mod wire;
mod wiring;

use std::sync::Arc;

use cellfs_base::jobs::Jobs;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::members::MemberService;
use cellfs_control::failure::CommandResult;
use cellfs_network::request::{JsonText, RequestTable};
use cellfs_ordering::OrderingService;

use self::availability::{AvailabilityCheck, VolumeAvailability};
use self::holdings::HoldingFinder;
use self::last_copies::LastCopyGuard;
use self::leave::LeaveService;
use self::losses::LossFinder;
use self::pass::ContentGiver;
use self::take::ContentTaker;
use self::wire::{
    CommitsRequest, HandoverRequest, HoldingsRequest, LossesRequest, TakeAnswer, TakeOffer,
    UnavailableRequest,
};

/// The parts of a handover, on the side that goes and on the side that stays.
pub struct HandoverService {
    pub(crate) members: Arc<MemberService>,

    /// Asks how the members hold content.
    pub holdings: Arc<HoldingFinder>,
    pub(crate) taker: Arc<ContentTaker>,
    /// Finds what would be lost with a node.
    pub losses: Arc<LossFinder>,
    /// Protects the last copies after a departure.
    pub last_copies: Arc<LastCopyGuard>,
    /// Finds the content that no connected node has.
    pub availability: Arc<AvailabilityCheck>,
    pub(crate) giver: Arc<ContentGiver>,
    pub(crate) leaving: Arc<LeaveService>,
    pub(crate) forgetting: Arc<forget::ForgetService>,
    pub(crate) ordering: Arc<OrderingService>,
}

cellfs_base::opaque_debug!(HandoverService);

impl HandoverService {
    /// Starts the jobs that hand content over and that look for last copies.
    pub fn start(&self, jobs: &Jobs) {
        jobs.spawn_for("handover", &self.giver, ContentGiver::run);
        jobs.spawn_for("last-copies", &self.last_copies, LastCopyGuard::guard);
    }

    /// Adds the handlers of the members' requests.
    pub fn serve_requests(self: &Arc<Self>, table: &mut RequestTable) {
        table.serve(self, |this, peer, request: HoldingsRequest| async move {
            let verifies = request.verifies && this.members.may_write(peer);
            let list = move |this: &Arc<Self>| {
                Ok(this
                    .holdings
                    .list_own(&request.volume, &request.contents, verifies))
            };
            this.blocking(list).await
        });
        table.serve(self, |this, peer, offer: TakeOffer| async move {
            let answer = this.taker.take_content(peer, offer).await;
            CommandResult::Ok(answer.unwrap_or_else(|error| TakeAnswer::Refused(error.what)))
        });
        table.serve(self, |this, peer, request: CommitsRequest| async move {
            this.taker
                .confirm_commits(peer, request.volume, request.heads, request.verifies)
                .await
        });
        table.serve(self, |this, _, HandoverRequest| async move {
            CommandResult::Ok(JsonText(this.giver.own_status()))
        });
        table.serve(self, |this, _, LossesRequest(subject, volume)| async move {
            this.losses
                .list_in_own_volumes(subject, volume)
                .await
                .map(JsonText)
        });
        table.serve(self, |this, _, UnavailableRequest(volume)| async move {
            let found = this.availability.search().await?;
            CommandResult::Ok(
                found
                    .get(&volume)
                    .and_then(VolumeAvailability::for_other_node),
            )
        });
    }
}
