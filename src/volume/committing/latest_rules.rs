//! Makes the commit that takes a volume to the latest merge rules.
//!
//! The commit is a checkpoint, so it has the state and the content commit of the view. Every later
//! commit inherits its rules.
//!
//! Invariant: the checkpoint precedes each round of commits, so no writer asks which rules a view has. Threads: any that may block.

use std::sync::atomic::Ordering;

use cellfs_base::format::MergeRules;
use cellfs_commits::writer::CommitWriter;

use super::worker::VolumeWorker;
use crate::{Volume, VolumeResult};

/// Makes the checkpoint now, and again if the first heads that arrive have earlier rules. The worker repeats a failed attempt.
///
/// The worker cannot begin by itself, because it runs before the volume knows whether this node may commit.
pub fn adopt_latest_rules(volume: &Volume) {
    volume.adopts_latest_rules.store(true, Ordering::Release);
    if has_earlier_rules(volume)
        && let Err(error) = volume.work.run(|worker| worker.commit_due()).flatten()
    {
        tracing::warn!(volume = %volume.name(), %error, "cannot commit the latest merge rules; will retry");
    }
}

fn has_earlier_rules(volume: &Volume) -> bool {
    let rules = volume.view().rules();
    rules.is_some_and(|rules| rules < MergeRules::LATEST)
}

impl VolumeWorker<'_> {
    /// Makes the checkpoint, if it is due.
    pub(super) fn commit_latest_rules(&mut self) -> VolumeResult<()> {
        let volume = self.volume;
        let is_asked = volume.adopts_latest_rules.load(Ordering::Acquire);
        if !(is_asked && self.may_commit() && has_earlier_rules(volume)) {
            return Ok(());
        }

        let view = volume.view();
        let mut checkpoint = self.next_commit(&view);
        checkpoint.rules = Some(MergeRules::LATEST);
        // The round may be a part of a client's job, whose commits go to another branch.
        let mode = std::mem::take(&mut self.mode);
        let installed = self.install(&view, &view.new_stage(), checkpoint);
        self.mode = mode;
        installed
    }
}
