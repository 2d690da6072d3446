//! Tells each volume whether the content that its holds await can come, and is to come.
//!
//! A volume knows only which content is here; see [`cellfs_volume::committing::holds`]. One job reports
//! what this node knows by itself. A second job asks the members, so that no silent member delays the
//! end of a hold. Threads: the runtime, with disk access on blocking threads.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::backoff::Backoff;
use cellfs_base::id::{NodeId, Oid};
use cellfs_base::jobs::{self, Jobs};
use cellfs_cell::blocking::Blocking;
use cellfs_cell::members::MemberService;
use cellfs_cell::volumes::VolumeService;
use cellfs_control::failure::CommandResult;
use cellfs_network::transfer::TransferService;
use cellfs_volume::committing::holds::{AwaitedContent, ContentOutlook, ShownMeanwhile};
use cellfs_volume::{Volume, VolumeResult};
use tokio::time::{sleep, timeout};

use super::keep::KeepService;
use super::keep::downloads::is_running;
use super::pass_trigger::PassTrigger;
use super::placement::PlacementService;
use super::promises::PromiseService;

/// Content can also arrive without a signal, for example as part of another file.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a review is this many times as long as the review took, up to the interval.
const PAUSE_PER_REVIEW: u32 = 4;
/// A node that restarts, or replaces a connection, is alone for less than this time.
const ALONE_AFTER: Duration = Duration::from_secs(2);
/// The pauses between inquiries, while the same members keep giving the same answers.
const INQUIRIES: Backoff = Backoff::from_secs(3, 60);

/// Ends holds, and has earlier versions offered while the current ones cannot come.
pub struct HoldReviewer {
    pub(crate) members: Arc<MemberService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) keep: Arc<KeepService>,
    pub(crate) placement: Arc<PlacementService>,
    pub(crate) promises: Arc<PromiseService>,
    pub(crate) transfers: TransferService,
    pub(crate) passes: Arc<PassTrigger>,
}

cellfs_base::opaque_debug!(HoldReviewer);

/// Returns whether a hold can end, or has to begin, without a change of the connections.
fn is_pending(volume: &Volume, content: &AwaitedContent) -> bool {
    content.shown != ShownMeanwhile::CurrentVersion || !volume.large.is_cached_only(&content.head)
}

impl HoldReviewer {
    pub(crate) fn start(self: &Arc<Self>, jobs: &Jobs) {
        jobs.spawn_for("holds", self, Self::run_reviews);
        jobs.spawn_for("hold-sources", self, Self::run_inquiries);
    }

    async fn run_reviews(self: Arc<Self>) {
        loop {
            let began = Instant::now();
            let mut is_polling = false;
            for volume in self.volumes.all() {
                let review = self.blocking_with(&volume, |this, volume| Ok(this.review(volume)?));
                let failure = format!("volume {}: cannot review the holds", volume.name());
                is_polling |= jobs::try_round(&failure, review).await.unwrap_or(true);
            }

            sleep((began.elapsed() * PAUSE_PER_REVIEW).min(REVIEW_INTERVAL)).await;
            let due = self.passes.sources.review_due.notified();
            if is_polling {
                let _due_anyway = timeout(REVIEW_INTERVAL, due).await;
            } else {
                due.await;
            }
        }
    }

    /// Lets the folders show what has arrived. Returns whether another review is needed even without
    /// a signal. Blocking.
    pub fn review(&self, volume: &Arc<Volume>) -> VolumeResult<bool> {
        let awaited = volume.holds.awaited();
        let time_alone = self.passes.sources.time_alone(&self.members);
        let is_cut_off = time_alone.is_some_and(|time| time >= ALONE_AFTER);
        let mut outlook = ContentOutlook {
            not_kept: self.find_not_kept(volume, &awaited)?,
            ..ContentOutlook::default()
        };
        if is_cut_off {
            outlook.unobtainable = awaited.iter().map(|content| content.head).collect();
        }
        volume.holds.review(&outlook)?;

        let matters = |content| time_alone.is_some() || is_pending(volume, content);
        Ok(!is_cut_off && awaited.iter().any(matters))
    }

    /// Returns the content that groups await although this node does not fetch it. Blocking.
    fn find_not_kept(
        &self,
        volume: &Arc<Volume>,
        awaited: &[AwaitedContent],
    ) -> VolumeResult<HashSet<Oid>> {
        let is_for_group =
            |content: &&AwaitedContent| content.shown == ShownMeanwhile::EarlierGroup;
        let mut not_kept = HashSet::new();
        if awaited.iter().any(|content| is_for_group(&content)) {
            // The scan marks the content that no rule wants as cached.
            self.keep.scan_now(volume)?;
        }
        for AwaitedContent { head, .. } in awaited.iter().filter(is_for_group) {
            let item = self.keep.item_by_head(volume, head)?;
            let owns = self.placement.owns_item(volume, item.as_ref());
            if !owns.unwrap_or_else(|| !volume.large.is_cached_only(head)) {
                not_kept.insert(*head);
            }
        }
        Ok(not_kept)
    }

    async fn run_inquiries(self: Arc<Self>) {
        let mut pause = INQUIRIES.first;
        let mut asked: Vec<NodeId> = Vec::new();
        let mut asked_at = Instant::now();
        let mut received = self.transfers.status().bytes_done;
        loop {
            let mut connected = self.members.connected();
            connected.sort_unstable();
            let has_news = connected != asked;
            if has_news || asked_at.elapsed() >= pause {
                let now_received = self.transfers.status().bytes_done;
                let is_idle = now_received == received && !has_news && !self.is_receiving();
                for volume in self.volumes.all() {
                    let failure = format!("volume {}: cannot review the holds", volume.name());
                    jobs::try_round(&failure, self.inquire(&volume, &connected, is_idle)).await;
                }
                pause = if is_idle {
                    INQUIRIES.next(pause)
                } else {
                    INQUIRIES.first
                };
                received = now_received;
                asked = connected;
                asked_at = Instant::now();
            }

            let has_pending = |volume: &Arc<Volume>| {
                let awaited = volume.holds.awaited();
                awaited.iter().any(|content| is_pending(volume, content))
            };
            let due = self.passes.sources.inquiry_due.notified();
            if !asked.is_empty() && self.volumes.all().iter().any(has_pending) {
                let _due_anyway = timeout(pause.saturating_sub(asked_at.elapsed()), due).await;
            } else {
                due.await;
                // A download needs a moment to begin.
                pause = INQUIRIES.first;
                asked_at = Instant::now();
            }
        }
    }

    /// On a slow link, a download can run for seconds without completing a chunk.
    fn is_receiving(&self) -> bool {
        let downloads = self.transfers.status().downloads;
        downloads.iter().any(is_running)
    }

    /// Asks for the versions in whose place an earlier one is offered. While no download advances, also
    /// asks for the other awaited versions.
    async fn inquire(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        members: &[NodeId],
        is_idle: bool,
    ) -> CommandResult<()> {
        let is_doubtful = |content: &AwaitedContent| match content.shown {
            ShownMeanwhile::EarlierVersion => true,
            ShownMeanwhile::CurrentVersion => is_idle && is_pending(volume, content),
            ShownMeanwhile::EarlierGroup => false,
        };
        let awaited = volume.holds.awaited().into_iter().filter(is_doubtful);
        let heads: HashSet<Oid> = awaited.map(|content| content.head).collect();
        if heads.is_empty() || members.is_empty() {
            return Ok(());
        }

        let obtainable = self.promises.find_obtainable(volume, &heads, members).await;
        let outlook = ContentOutlook {
            unobtainable: &heads - &obtainable,
            obtainable,
            ..ContentOutlook::default()
        };
        let review = move |_: &_, volume: &Arc<Volume>| Ok(volume.holds.review(&outlook)?);
        self.blocking_with(volume, review).await
    }
}
