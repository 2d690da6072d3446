//! Tells the placement that a pass is due. The services below the placement hold only this handle.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cellfs_base::local_wait;
use cellfs_cell::roles::FACTS_KEY;
use cellfs_network::peers::PeerEvent;
use tokio::sync::Notify;

use super::source_watch::SourceWatch;

/// The gossip key of the end of a node's claims.
pub(crate) const CLAIMS_KEY: &str = "claims";
/// The gossip key that is `full` while a node is under its disk reserve.
pub(crate) const ROOM_KEY: &str = "room";
/// How long a report waits for a pass that is due.
const PASS_WAIT: Duration = Duration::from_millis(500);

/// The flags and signals of the placement's jobs.
#[derive(Debug, Default)]
pub struct PassTrigger {
    /// Set once some content has a number of copies.
    is_active: AtomicBool,
    pub(super) is_pass_due: AtomicBool,
    pub(super) is_pass_running: AtomicBool,
    /// Whether people have written to any volume in the last seconds.
    pub(super) is_busy: AtomicBool,
    /// Wakes the job for passes and downloads.
    pub(super) wake: Notify,
    pub(super) pass_ended: Notify,
    pub(super) claims_changed: Notify,
    pub(crate) sources: SourceWatch,
}

impl PassTrigger {
    /// Returns whether passes have been activated.
    pub fn is_active(&self) -> bool {
        self.is_active.load(Ordering::SeqCst)
    }

    pub(super) fn is_busy(&self) -> bool {
        self.is_busy.load(Ordering::Relaxed)
    }

    pub(crate) fn activate(&self) {
        if !self.is_active.swap(true, Ordering::SeqCst) {
            self.claims_changed.notify_one();
            self.request_pass();
        }
    }

    /// Schedules a pass after a change of the content, the copies or the layout.
    pub fn request_pass(&self) {
        self.is_pass_due.store(true, Ordering::SeqCst);
        self.wake.notify_one();
    }

    /// Waits briefly until the published claims cover the changes so far.
    pub(crate) async fn await_pass(&self) {
        let flags = [&self.is_pass_due, &self.is_pass_running];
        let is_pending = || flags.iter().any(|flag| flag.load(Ordering::SeqCst));
        let ended = local_wait::until(&self.pass_ended, || !self.is_active() || !is_pending());
        let _the_claims_may_be_older = tokio::time::timeout(PASS_WAIT, ended).await;
    }

    /// Reacts to a change in the cell.
    pub fn observe(&self, event: &PeerEvent) {
        self.sources.observe(event);
        let matters = match event {
            PeerEvent::Announce { .. } => false,
            PeerEvent::State { key, .. } => [FACTS_KEY, CLAIMS_KEY, ROOM_KEY].contains(&&**key),
            _ => true,
        };
        if matters && self.is_active() {
            self.claims_changed.notify_one();
            self.wake.notify_one();
        }
    }
}
