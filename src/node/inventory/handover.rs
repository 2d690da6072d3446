//! Gives everything that this node holds to other members, while the node drains or leaves.
//!
//! The job runs on the node that goes, because only that node knows all of its volumes and content.
//! It repeats a [`pass`] until the node stays again. Commands [`wait`] for a pass that finds nothing
//! left.
//!
//! Invariant: a node that is going promises nothing, so two nodes cannot rely on each other.
//! Tasks: one, which sleeps while the node stays.

mod pass;

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::sleep;

use super::wire::{self, InventoryQuery};
use super::{list_survivors, own_holding};
use crate::base::id::{NodeId, Oid, VolumeName};
use crate::base::sync::lock;
use crate::control::failure::{CommandError, CommandResult};
use crate::control::wire::HandoverProgress;
use crate::node::NodeInner;
use crate::services::inventory::handover::rules::{
    HandoverGoal, HandoverWait, PassEnd, WaitVerdict,
};
use crate::services::inventory::kinds::CopyHolding;

/// The pause between two passes while a command waits, and while none does.
const PASS_PAUSES: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(10)];
/// The pause between two questions of a waiting command.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A command counts as waiting for this long after its last question.
const AWAITED_TIME: Duration = Duration::from_secs(60);

/// The state of a node's handover.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct HandoverStatus {
    passes_begun: u64,
    /// The number and the end of the latest pass. Progress in the next pass makes it `Advanced`.
    finished: Option<(u64, PassEnd)>,
    progress: HandoverProgress,
}

/// The node's state for its handover.
#[derive(Debug, Default)]
pub(in crate::node) struct HandoverState {
    /// Set while `cellfs leave` runs. A drain is a setting of the cell instead.
    is_leaving: AtomicBool,
    /// Set when `cellfs leave` begins. A copy may have rotted since a drain got its promise.
    needs_new_promises: AtomicBool,
    wake: Notify,
    /// When a command last asked for the state.
    asked: Mutex<Option<Instant>>,
    status: Mutex<HandoverStatus>,
}

impl HandoverState {
    fn is_awaited(&self) -> bool {
        lock(&self.asked).is_some_and(|at| at.elapsed() < AWAITED_TIME)
    }

    /// Starts or ends the handover of a node that leaves. Returns the previous value.
    pub(in crate::node) fn set_leaving(&self, is_leaving: bool) -> bool {
        let before = self.is_leaving.swap(is_leaving, Ordering::SeqCst);
        self.needs_new_promises
            .fetch_or(is_leaving && !before, Ordering::SeqCst);
        self.wake.notify_one();
        before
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

/// Returns whether this node drains or leaves.
pub(in crate::node) fn is_going(node: &NodeInner) -> bool {
    node.inventory.handover.is_leaving.load(Ordering::SeqCst) || node.is_draining(node.id())
}

/// Returns the state of this node's handover, and hastens the next pass.
pub(super) fn own_status(node: &NodeInner) -> HandoverStatus {
    *lock(&node.inventory.handover.asked) = Some(Instant::now());
    node.inventory.handover.wake.notify_one();
    lock(&node.inventory.handover.status).clone()
}

/// Returns a warning for `cellfs status` while this node keeps nothing.
pub(in crate::node) fn describe_drain(node: &NodeInner) -> Option<String> {
    node.is_draining(node.id()).then(|| {
        let name = &node.options.name;
        format!(
            "this node is draining and keeps no large content; undo: cellfs drain {name} --cancel"
        )
    })
}

/// Runs until the node stops.
pub(in crate::node) async fn run(node: Arc<NodeInner>) {
    let work = async {
        let (state, mut settings) = (&node.inventory.handover, node.watch_settings());
        let mut handed: Option<Mutex<HandedCopies>> = None;
        loop {
            if is_going(&node) {
                let listing_time = pass::run_pass(&node, handed.get_or_insert_default()).await;
                sleep(PASS_PAUSES[0].max(listing_time * 2)).await;
            } else if handed.take().is_some() {
                lock(&state.status).finished = None;
                lock(&state.status).progress = HandoverProgress::default();
                if let Err(error) = node.blocking(resume_keeping).await {
                    tracing::warn!(%error, "cannot take back the copies of a cancelled drain");
                }
            }
            tokio::select! {
                () = state.wake.notified() => {}
                Ok(()) = settings.changed() => {}
                () = sleep(PASS_PAUSES[1]), if handed.is_some() => {}
            }
        }
    };
    node.stop.run_until_cancelled(work).await;
}

/// Retains again what a cancelled handover has left in the cache. The node then drops what its own
/// rules do not keep. Blocking.
fn resume_keeping(node: &NodeInner) -> CommandResult<()> {
    node.object_sync.changed.notify_one();
    for volume in node.all_volumes() {
        let items = list_survivors(node, &volume)?;
        if !node.keeps_all_objects(&volume) {
            continue;
        }
        for head in items.iter().filter_map(|it| it.head) {
            let _eviction_guard = volume.block_eviction();
            if own_holding(&volume, &head) == CopyHolding::Cached {
                volume.mark_retained(&head).map_err(CommandError::failed)?;
            }
        }
    }
    node.placement.request_pass();
    Ok(())
}

/// Returns the state of a member's handover, or `None` if the member cannot be asked.
async fn status_of(node: &NodeInner, subject: NodeId) -> Option<HandoverStatus> {
    match subject == node.id() {
        true => Some(own_status(node)),
        false => (wire::ask_for_report(node, subject, &InventoryQuery::Handover).await).ok(),
    }
}

/// Returns the progress of a member's handover, or `None` if the member cannot be asked.
pub(in crate::node) async fn progress_of(
    node: &NodeInner,
    subject: NodeId,
) -> Option<HandoverProgress> {
    Some(status_of(node, subject).await?.progress)
}

/// Waits until other members have promised to keep everything that `subject` holds. The error says
/// what is in the way.
pub(in crate::node) async fn wait(
    node: &NodeInner,
    subject: NodeId,
    goal: HandoverGoal,
) -> Result<(), String> {
    let (name, began) = (node.name_of(subject), Instant::now());
    let (mut wait, mut linked) = (HandoverWait::new(goal), Vec::new());
    loop {
        let before = std::mem::replace(&mut linked, node.connected_members());
        if before.iter().any(|it| !linked.contains(it)) {
            wait.note_lost_link();
        }
        if subject != node.id() && wire::predates_inventory(node, subject) {
            return Err(format!(
                "{name} runs an older release, which cannot tell what it holds; upgrade it first"
            ));
        }
        let status = status_of(node, subject).await;
        if !(node.is_draining(subject) || subject == node.id() && is_going(node)) {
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
