//! Makes the commit that switches a volume to later merge rules.
//!
//! The commit is a checkpoint, so it has the state and the content commit of the view. Every later
//! commit inherits its rules. Threads: any that may block.

use cellfs_base::format::MergeRules;

use crate::history::writer::CommitWriter;
use crate::{Volume, VolumeResult};

/// Returns whether the volume has commits, but none with these merge rules or later ones.
#[must_use]
pub fn is_due(volume: &Volume, rules: MergeRules) -> bool {
    volume.view().rules().is_some_and(|present| present < rules)
}

/// Makes the switch, if it is due. Older releases cannot read the volume afterwards.
///
/// # Errors
/// Fails on a read-only member, and on an object store or journal error.
pub fn commit(volume: &Volume, rules: MergeRules) -> VolumeResult<()> {
    volume.run_on_worker(move |worker| {
        worker.commit_due()?;
        if !is_due(worker.volume, rules) {
            return Ok(());
        }
        let view = worker.volume.view();
        let mut switch = worker.next_commit(&view);
        switch.rules = Some(rules);
        worker.install(&view, &view.new_stage(), switch)
    })?
}
