//! Asks and answers about all large files of a view at once, from each node's running totals.
//!
//! Invariant: the short way ends well only where asking about each file would. In every other case the caller takes the
//! long way, which also repairs what it finds. Threads: the runtime, with disk access on blocking threads.

use std::sync::Arc;

use cellfs_base::config::KeepPolicy;
use cellfs_base::consistency::ConsistencyLevel;
use cellfs_base::copy_number::CopyNumber;
use cellfs_base::stamp::Dot;
use cellfs_base::sync::lock;
use cellfs_base::thresholds::Thresholds;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::roles::tags;
use cellfs_commits::view::View;
use cellfs_content::keep::downloads::is_running;
use cellfs_control::table::ProgressSender;
use cellfs_volume::large::large_file_list::LargeFileList;
use cellfs_volume::{Volume, VolumeResult};
use tokio::time::Instant;

use super::LevelService;
use super::counting::ReplicaState;
use super::reports::ReplicaReport;
use super::wire::{ReplicaClaim, ReplicaItem};

/// Returns whether the volume has so many large files that a question about all of them pays. Blocking.
pub fn has_many_files(volume: &Volume) -> VolumeResult<bool> {
    let count = volume.large.with_file_list(LargeFileList::count)?;
    Ok(count > Thresholds::current().single_file_questions)
}

impl LevelService {
    /// Waits until the commits and the large files of a view have reached the level. Returns `None` if the members
    /// must be asked about each file.
    pub(super) async fn confirm_all_files(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        view: &View,
        level: ConsistencyLevel,
        deadline: Instant,
        observer: &ProgressSender<ReplicaReport>,
    ) -> Option<ReplicaReport> {
        // What an absent member is to keep then differs from file to file.
        let is_tagged = |node| {
            let policy = self.members.peers()?.state_value(node, tags::KEY_KEEPS)?;
            Some(policy == KeepPolicy::Tagged.to_string())
        };
        let hosts = self.roles.hosts_of(volume.name());
        let has_numbers = self.passes.is_active() || self.roles.cell_copies() != CopyNumber::All;
        if has_numbers || hosts.iter().any(|host| is_tagged(host.node) == Some(true)) {
            return None;
        }
        let has_many = self.blocking_with(volume, |_, volume| Ok(has_many_files(volume)?));
        if !has_many.await.ok()? {
            return None;
        }

        let claim = ReplicaClaim {
            volume: volume.name().clone(),
            heads: view.head_dots(),
            items: vec![ReplicaItem::Commits, ReplicaItem::AllLargeFiles],
        };
        let report = self.confirm(&claim, level, deadline, Some(observer)).await;
        let is_final = report.reached || deadline <= Instant::now();
        if !is_final {
            tracing::debug!(volume = %volume.name(), "a member is unsure, so all are asked about each large file");
        }
        is_final.then_some(report)
    }

    /// Returns this node's state of all large files in the view of `heads`. The volume must have been scanned since
    /// the heads arrived. With `may_wait`, the caller will ask again. Blocking.
    pub(super) fn state_of_all_files(
        &self,
        volume: &Volume,
        heads: &[Dot],
        may_wait: bool,
    ) -> VolumeResult<ReplicaState> {
        let state = self.keep.keep_state(volume)?;
        let wanted = {
            let state = lock(&state);
            (!state.wants_all()).then(|| state.wanted())
        };
        let downloads = self.keep.transfers.status();
        let is_receiving = downloads.waiting > 0 || downloads.downloads.iter().any(is_running);
        // The status shows a requested download only a moment later, and none between two batches.
        let expects_content = is_receiving || may_wait;
        let has_numbers = self.passes.is_active();

        volume.large.with_file_list(|list| {
            // A later view may lack a version that the asking node has written.
            let has_same_view = list.view().is_some_and(|view| view.head_dots() == heads);
            let keeps_all = wanted
                .as_ref()
                .is_none_or(|wanted| wanted.len() >= list.count());
            let lacks = match wanted.as_ref().filter(|_| !keeps_all) {
                Some(wanted) => !wanted.is_disjoint(list.unsecured()),
                None => !list.unsecured().is_empty(),
            };
            match (lacks, keeps_all) {
                _ if !has_same_view => ReplicaState::Unsure,
                (false, true) => ReplicaState::Durable,
                _ if has_numbers => ReplicaState::Unsure,
                (false, false) => ReplicaState::NotKept,
                (true, _) if expects_content => ReplicaState::Pending,
                (true, _) => ReplicaState::Unsure,
            }
        })
    }
}
