//! Repeats a `pass` while this node drains or leaves, and lets commands wait for a pass that finds
//! nothing left.
//!
//! The job runs on the node that goes, because only that node knows all of its volumes and content.
//! Tasks: one, which sleeps while the node stays.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cellfs_base::id::NodeId;
use cellfs_base::jobs;
use cellfs_base::sync::lock;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::inventory::kinds::CopyHolding;
use cellfs_cell::inventory::own_holding;
use cellfs_control::failure::CommandResult;
use tokio::time::sleep;

use super::pass::{ContentGiver, HandedCopies};
use super::reports::{HandoverProgress, HandoverStatus};
use super::rules::{HandoverGoal, HandoverWait, WaitVerdict};
use super::survivors::FileSelection;
use super::wire::HandoverRequest;

/// The pause between two passes while a command waits, and while none does.
const PASS_PAUSES: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(10)];
/// The pause between two questions of a waiting command.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl ContentGiver {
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

    /// Returns the state of this node's handover, and hastens the next pass.
    pub(crate) fn own_status(&self) -> HandoverStatus {
        *lock(&self.state.asked) = Some(Instant::now());
        self.state.wake.notify_one();
        lock(&self.state.status).clone()
    }

    pub(super) async fn run(self: Arc<Self>) {
        let state = &self.state;
        let mut settings = self.settings.watch();
        let mut handed: Option<Mutex<HandedCopies>> = None;
        loop {
            if self.roles.is_going() {
                let listing_time = jobs::round(self.run_pass(handed.get_or_insert_default())).await;
                sleep(PASS_PAUSES[0].max(listing_time * 2)).await;
            } else if handed.take().is_some() {
                lock(&state.status).finished = None;
                lock(&state.status).progress = HandoverProgress::default();
                let resumed = self.blocking(|this| this.resume_keeping());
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
    fn resume_keeping(&self) -> CommandResult<()> {
        self.objects.sync.changed.notify_one();
        for volume in self.volumes.all() {
            let items = self
                .survivors
                .list_survivors(&volume, FileSelection::With)?;
            if !self.keep.keeps_all_objects(&volume) {
                continue;
            }
            for head in items.iter().filter_map(|item| item.head) {
                let _eviction_guard = volume.large.block_eviction();
                if own_holding(&volume, &head) == CopyHolding::Cached {
                    volume.large.mark_retained(&head)?;
                }
            }
        }
        self.passes.request_pass();
        Ok(())
    }

    /// Returns the state of a member's handover, or `None` if the member cannot be asked.
    pub(super) async fn status_of(&self, subject: NodeId) -> Option<HandoverStatus> {
        if subject == self.members.id() {
            Some(self.own_status())
        } else {
            Some(self.members.call(subject, &HandoverRequest).await.ok()?.0)
        }
    }

    /// Waits until other members have promised to keep everything that `subject` holds. The error says
    /// what is in the way.
    pub(crate) async fn wait(&self, subject: NodeId, goal: HandoverGoal) -> Result<(), String> {
        let name = self.members.name_of(subject);
        let began = Instant::now();
        let mut wait = HandoverWait::new(goal);
        let mut linked = Vec::new();
        loop {
            let before = std::mem::replace(&mut linked, self.members.connected());
            if before.iter().any(|member| !linked.contains(member)) {
                wait.note_lost_link();
            }
            let status = self.status_of(subject).await;
            if !(self.roles.is_draining(subject)
                || subject == self.members.id() && self.roles.is_going())
            {
                return Err("the drain was cancelled, or the node is no longer a member".to_owned());
            }
            let now_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
            let passes = status
                .as_ref()
                .map(|status| (status.passes_begun, status.finished));
            match (wait.observe(passes, now_ms), status) {
                (WaitVerdict::Done, _) => return Ok(()),
                (WaitVerdict::Wait, _) => sleep(POLL_INTERVAL).await,
                (WaitVerdict::Stuck, Some(status)) => {
                    return Err(status.progress.obstacles.join("; "));
                }
                (WaitVerdict::Stuck, None) => {
                    return Err(format!(
                        "{name} is unreachable, so nobody knows what it holds; start it, or give its \
                         content up with `cellfs node forget {}`",
                        self.members.argument_for(subject)
                    ));
                }
            }
        }
    }
}
