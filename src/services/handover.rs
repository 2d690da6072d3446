//! Gives everything that this node holds to other members, while the node drains or leaves.
//!
//! The job runs on the node that goes, because only that node knows all of its volumes and content.
//! It repeats a `pass` until the node stays again. Commands `wait` for a pass that finds nothing
//! left.
//!
//! Invariant: a node that is going promises nothing, so two nodes cannot rely on each other.
//! Tasks: one, which sleeps while the node stays.

pub(crate) mod availability;
pub mod commands;
pub(crate) mod forget;
pub(crate) mod holdings;
pub(crate) mod last_copies;
pub(crate) mod leave;
pub(crate) mod losses;
pub(crate) mod pass;
pub mod reports;
pub mod rules;
pub mod search;
pub(crate) mod survivors;
pub(crate) mod take;
#[cfg(test)]
mod tests;
pub(crate) mod wire;

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use self::reports::HandoverProgress;
use self::rules::{HandoverGoal, HandoverWait, PassEnd, WaitVerdict};
use self::survivors::list_survivors;
use self::wire::HandoverRequest;
use crate::base::config::NodeOptions;
use crate::base::id::{NodeId, Oid, VolumeName};
use crate::base::jobs;
use crate::base::jobs::Jobs;
use crate::base::sync::lock;
use crate::control::failure::{CommandError, CommandResult};
use crate::network::peers::PeerEvent;
use crate::network::transfer::TransferService;
use crate::services::blocking::Blocking;
use crate::services::copies::keep::KeepService;
use crate::services::copies::pass_trigger::PassTrigger;
use crate::services::copies::placement::PlacementService;
use crate::services::copies::promises::PromiseService;
use crate::services::copies::promises::book::PromiseBook;
use crate::services::copies::scrub::ScrubService;
use crate::services::inventory::kinds::CopyHolding;
use crate::services::inventory::{InventoryService, own_holding};
use crate::services::members::MemberService;
use crate::services::objects::ObjectService;
use crate::services::replication::ReplicationService;
use crate::services::retention::RetentionService;
use crate::services::roles::RoleService;
use crate::services::settings::SettingsService;
use crate::services::volumes::{MountedFolders, VolumeService};

/// The pause between two passes while a command waits, and while none does.
const PASS_PAUSES: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(10)];
/// The pause between two questions of a waiting command.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A command counts as waiting for this long after its last question.
const AWAITED_TIME: Duration = Duration::from_secs(60);

/// Gives this node's content away before it goes, and takes that of other nodes.
pub(crate) struct HandoverService {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) stop: CancellationToken,
    pub(crate) members: Arc<MemberService>,
    pub(crate) settings: Arc<SettingsService>,
    pub(crate) roles: Arc<RoleService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) objects: Arc<ObjectService>,
    pub(crate) inventory: Arc<InventoryService>,
    pub(crate) keep: Arc<KeepService>,
    pub(crate) promises: Arc<PromiseService>,
    pub(crate) placement: Arc<PlacementService>,
    pub(crate) scrub: Arc<ScrubService>,
    pub(crate) replication: Arc<ReplicationService>,
    pub(crate) retention: Arc<RetentionService>,
    pub(crate) transfers: TransferService,
    pub(crate) passes: Arc<PassTrigger>,
    pub(crate) promise_book: Arc<PromiseBook>,
    pub(crate) folders: Arc<dyn MountedFolders>,
    pub(crate) state: HandoverState,
}

/// The state of a node's handover.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct HandoverStatus {
    passes_begun: u64,
    /// The number and the end of the latest pass. Progress in the next pass makes it `Advanced`.
    finished: Option<(u64, PassEnd)>,
    progress: HandoverProgress,
}

/// The node's state for its handover.
#[derive(Debug, Default)]
pub(crate) struct HandoverState {
    /// Set when `cellfs leave` begins. A copy may have rotted since a drain got its promise.
    needs_new_promises: AtomicBool,
    wake: Notify,
    /// When a command last asked for the state.
    asked: Mutex<Option<Instant>>,
    status: Mutex<HandoverStatus>,
    /// Signalled when a member has left, is forgotten, or has joined.
    members_changed: Notify,
    availability: availability::AvailabilityCache,
}

impl HandoverState {
    fn is_awaited(&self) -> bool {
        lock(&self.asked).is_some_and(|at| at.elapsed() < AWAITED_TIME)
    }
}

impl HandoverService {
    /// Starts or ends the handover of a node that leaves. Returns the previous value.
    pub(crate) fn set_leaving(&self, is_leaving: bool) -> bool {
        let before = self
            .roles
            .is_handing_over
            .swap(is_leaving, Ordering::SeqCst);
        self.state
            .needs_new_promises
            .fetch_or(is_leaving && !before, Ordering::SeqCst);
        self.state.wake.notify_one();
        before
    }

    /// Wakes the search for [`last_copies`] if an event may mean that a member has gone or is back.
    pub(crate) fn observe(&self, event: &PeerEvent) {
        if matches!(
            event,
            PeerEvent::Left { .. } | PeerEvent::Joined { .. } | PeerEvent::Lagged { .. }
        ) {
            self.state.members_changed.notify_one();
        }
    }
}

/// The copies for which other members have given their promises.
#[derive(Debug, Default)]
struct HandedCopies {
    /// The members at that time. When one of them goes, its promises are worth nothing.
    members: Vec<NodeId>,
    heads: HashSet<(VolumeName, Oid)>,
    /// The members that have verified their git objects of a volume.
    verifiers: HashSet<(VolumeName, NodeId)>,
}

/// Returns the state of this node's handover, and hastens the next pass.
pub(crate) fn own_status(service: &HandoverService) -> HandoverStatus {
    *lock(&service.state.asked) = Some(Instant::now());
    service.state.wake.notify_one();
    lock(&service.state.status).clone()
}

/// Returns a warning for `cellfs status` while this node keeps nothing.
pub(crate) fn describe_drain(service: &HandoverService) -> Option<String> {
    service.roles.is_draining(service.members.id()).then(|| {
        let name = &service.options.name;
        format!(
            "this node is draining and keeps no large content; undo: cellfs drain {name} --cancel"
        )
    })
}

/// Starts the jobs that hand content over and that look for last copies.
pub(crate) fn start(service: &Arc<HandoverService>, jobs: &Jobs) {
    jobs.spawn_for("handover", service, run);
    jobs.spawn_for("last-copies", service, last_copies::run);
}

async fn run(service: Arc<HandoverService>) {
    let (state, mut settings) = (&service.state, service.settings.watch());
    let mut handed: Option<Mutex<HandedCopies>> = None;
    loop {
        if service.roles.is_going() {
            let listing_time =
                jobs::round(pass::run_pass(&service, handed.get_or_insert_default())).await;
            sleep(PASS_PAUSES[0].max(listing_time * 2)).await;
        } else if handed.take().is_some() {
            lock(&state.status).finished = None;
            lock(&state.status).progress = HandoverProgress::default();
            let resumed = service.blocking(|this| resume_keeping(this));
            jobs::try_round("cannot take back the copies of a cancelled drain", resumed).await;
        }
        tokio::select! {
            () = state.wake.notified() => {}
            Ok(()) = settings.changed() => {}
            () = sleep(PASS_PAUSES[1]), if handed.is_some() => {}
        }
    }
}

/// Retains again what a cancelled handover has left in the cache. The node then drops what its own
/// rules do not keep. Blocking.
fn resume_keeping(service: &HandoverService) -> CommandResult<()> {
    service.objects.sync.changed.notify_one();
    for volume in service.volumes.all() {
        let items = list_survivors(service, &volume)?;
        if !service.keep.keeps_all_objects(&volume) {
            continue;
        }
        for head in items.iter().filter_map(|it| it.head) {
            let _eviction_guard = volume.block_eviction();
            if own_holding(&volume, &head) == CopyHolding::Cached {
                volume.mark_retained(&head).map_err(CommandError::failed)?;
            }
        }
    }
    service.passes.request_pass();
    Ok(())
}

/// Returns the state of a member's handover, or `None` if the member cannot be asked.
async fn status_of(service: &HandoverService, subject: NodeId) -> Option<HandoverStatus> {
    match subject == service.members.id() {
        true => Some(own_status(service)),
        false => Some(
            service
                .members
                .call(subject, &HandoverRequest)
                .await
                .ok()?
                .0,
        ),
    }
}

/// Returns the progress of a member's handover, or `None` if the member cannot be asked.
pub(crate) async fn progress_of(
    service: &HandoverService,
    subject: NodeId,
) -> Option<HandoverProgress> {
    Some(status_of(service, subject).await?.progress)
}

/// Waits until other members have promised to keep everything that `subject` holds. The error says
/// what is in the way.
pub(crate) async fn wait(
    service: &HandoverService,
    subject: NodeId,
    goal: HandoverGoal,
) -> Result<(), String> {
    let (name, began) = (service.members.name_of(subject), Instant::now());
    let (mut wait, mut linked) = (HandoverWait::new(goal), Vec::new());
    loop {
        let before = std::mem::replace(&mut linked, service.members.connected());
        if before.iter().any(|it| !linked.contains(it)) {
            wait.note_lost_link();
        }
        if subject != service.members.id() && service.members.predates_inventory(subject) {
            return Err(format!(
                "{name} runs an older release, which cannot tell what it holds; upgrade it first"
            ));
        }
        let status = status_of(service, subject).await;
        if !(service.roles.is_draining(subject)
            || subject == service.members.id() && service.roles.is_going())
        {
            return Err("the drain was cancelled, or the node is no longer a member".to_owned());
        }
        let now_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
        let passes = status.as_ref().map(|it| (it.passes_begun, it.finished));
        match (wait.observe(passes, now_ms), status) {
            (WaitVerdict::Done, _) => return Ok(()),
            (WaitVerdict::Wait, _) => sleep(POLL_INTERVAL).await,
            (WaitVerdict::Stuck, Some(status)) => return Err(status.progress.obstacles.join("; ")),
            (WaitVerdict::Stuck, None) => {
                return Err(format!(
                    "{name} is unreachable, so nobody knows what it holds; start it, or give its \
                     content up with `cellfs forget {name}`"
                ));
            }
        }
    }
}
