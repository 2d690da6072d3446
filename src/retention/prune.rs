//! Removes from the disk what the cuts and purges of a volume allow to go.
//!
//! Every node prunes for itself, and spares what its own clock and policy keep.
//! Threads: the runtime, with disk access on blocking threads.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use cellfs_base::clock;
use cellfs_base::sync::lock;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::inventory::InventoryService;
use cellfs_cell::volumes::content_disk::ContentDisk;
use cellfs_content::keep::KeepService;
use cellfs_content::placement::PlacementService;
use cellfs_content::scan_queue::ScanQueue;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_model::record::local_history::LocalHistory;
use cellfs_model::record::removal::HistoryRemovals;
use cellfs_network::peers::PeerEvent;
use cellfs_removal::HistoryRule;
use cellfs_volume::{Volume, VolumeResult};

use super::inquiry::CutInquiry;
use super::purge::erase::PurgeEraser;

/// Prunes the repositories after cuts and purges.
pub struct RepositoryPruner {
    pub(crate) inventory: Arc<InventoryService>,
    pub(crate) keep: Arc<KeepService>,
    pub(crate) placement: Arc<PlacementService>,
    pub(crate) scans: Arc<ScanQueue>,
    pub(crate) inquiry: Arc<CutInquiry>,
    pub(crate) eraser: Arc<PurgeEraser>,
    pub state: PruneState,
}

cellfs_base::opaque_debug!(RepositoryPruner);

/// What the pruner remembers.
#[derive(Debug, Default)]
pub struct PruneState {
    /// Held while objects are removed after a cut or purge.
    removal: tokio::sync::Mutex<()>,
    pub(super) removals_changed: tokio::sync::Notify,
    /// Set once a volume has a cut or a purge.
    has_removals: AtomicBool,
}

/// Tells the user how to finish the purges that have missed versions in the local history.
fn warn_of_unfinished_purges(volume: &Volume, removals: &HistoryRemovals) {
    let notes = volume.remover.local_history().unfinished_purges;
    let unfinished = removals
        .purges
        .iter()
        .find(|(note, _)| notes.contains(&note.to));
    let warning = unfinished.map(|(_, order)| {
        format!(
            "this node keeps commits that the other nodes have pruned, with versions of the purged \
             path {} that those nodes could not list. Run the same cellfs volume purge on this node",
            String::from_utf8_lossy(&order.label)
        )
    });
    volume.warnings().set("local-history", warning);
}

impl RepositoryPruner {
    /// Wakes the task, because a volume has got a cut or a purge.
    pub fn note_removals(&self) {
        self.state.has_removals.store(true, Ordering::Relaxed);
        self.state.removals_changed.notify_one();
    }

    /// Wakes the task after a change of the membership, because a revocation can make purges void.
    pub fn observe(&self, event: &PeerEvent) {
        if matches!(event, PeerEvent::MembershipChanged)
            && self.state.has_removals.load(Ordering::Relaxed)
        {
            self.state.removals_changed.notify_one();
        }
    }

    /// Removes from the disk what the volume's cuts and purges allow to go.
    pub(crate) async fn remove_objects(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
    ) -> CommandResult<()> {
        if !self.state.has_removals.load(Ordering::Relaxed) {
            return Ok(());
        }
        let _one_at_a_time = self.state.removal.lock().await;
        volume
            .remover
            .set_purge_authors(self.inquiry.members.list_purge_authors());
        let removed = async {
            // A prune would take the manifests of content that the node cannot see.
            ContentDisk(&self.keep.options.state).require_presence()?;
            if let Err(error) = self.prune_if_needed(volume).await {
                let erased = self
                    .eraser
                    .blocking_with(volume, PurgeEraser::erase_before_prune);
                if !erased.await? {
                    return Err(error);
                }
                self.prune_if_needed(volume).await?;
            }
            self.eraser
                .blocking_with(volume, PurgeEraser::erase_purged_files)
                .await
        };
        let removed = removed.await.map_err(|error| {
            CommandError::failed(format!(
                "cannot remove old or purged content yet: {}",
                error.what
            ))
        });
        let warning = removed.as_ref().err().map(|error| {
            if volume.remover.has_applied_purges() {
                error.what.clone()
            } else {
                format!(
                    "{}. Until then, git clients and readers of old versions must use another node",
                    error.what
                )
            }
        });
        volume.warnings().set("prune", warning);
        removed
    }

    async fn prune_if_needed(self: &Arc<Self>, volume: &Arc<Volume>) -> CommandResult<()> {
        let inspected = self.blocking_with(volume, |_, volume| {
            let is_needed = volume.needs_prune()?;
            let removals = volume.remover.removals()?;
            warn_of_unfinished_purges(volume, &removals);
            Ok((is_needed, removals, volume.remover.local_history()))
        });
        let (is_needed, removals, local) = inspected.await?;
        let is_needed = is_needed || local.awaits_prune;
        if !is_needed && (local.is_empty() || !self.inquiry.is_review_due(volume.name())) {
            return Ok(());
        }

        // Without a cut no commit may go, so the members need not confirm a rule.
        let rule = if removals.points.is_empty() {
            None
        } else {
            self.inquiry.confirmed_rule(volume).await
        };
        let unchanged = (!is_needed).then_some(local);
        let pruned = self.blocking_with(volume, move |this, volume| {
            if is_needed {
                volume.make_room();
            }
            Ok(this.prune_by_rule(volume, removals, rule.as_ref(), unchanged)?)
        });
        pruned.await
    }

    /// Prunes for `removals`, and spares what `rule` keeps. Does nothing if that is `unchanged`.
    fn prune_by_rule(
        &self,
        volume: &Arc<Volume>,
        removals: Arc<HistoryRemovals>,
        rule: Option<&HistoryRule>,
        unchanged: Option<LocalHistory>,
    ) -> VolumeResult<()> {
        let spared = volume
            .remover
            .plan_local_history(&removals, rule, clock::now_ms())?;
        let local = &spared.history;
        if unchanged.is_some_and(|earlier| {
            (earlier.commits, &earlier.snapshots) == (local.commits, &local.snapshots)
        }) {
            return Ok(());
        }
        self.keep.scan_now(volume)?;
        let known = self.placement.known_files(volume)?;
        // The index of old versions is built from commits, so it is saved before they go.
        if !removals.points.is_empty() && !known().is_empty() {
            let slot = self.inventory.state.index(volume.name());
            let mut slot = lock(&slot);
            let mut index = std::mem::take(&mut *slot);
            index.update(volume, &volume.view())?;
            index.save(volume)?;
            *slot = index;
        }

        let began = Instant::now();
        if volume.prune(removals.clone(), known, &spared)? {
            tracing::info!(volume = %volume.name(), took = ?began.elapsed(), spared = local.commits, "pruned the repository");
            warn_of_unfinished_purges(volume, &removals);
            self.scans.request(volume.name());
        }
        Ok(())
    }
}
