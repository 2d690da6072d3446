//! Runs the [correction of a merge](super::separation), and repeats one that has failed.
//!
//! A failure must not keep the folder from showing the merge, so the correction then follows later,
//! on the view of that time. `status` warns meanwhile. The file `uncorrected` carries such merges over a restart. A start also
//! repeats the correction of the last merge, because the previous process may have ended before it. Threads: the volume's.

mod stored;

use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::id::Oid;
use cellfs_commits::chain::DurableCommit;
use cellfs_commits::journal::JournalEntry;
use cellfs_commits::view::{HeadInfo, View};
use cellfs_programs::differ_in_control_directory;
use cellfs_storage::git::objects::LayeredStore;

use super::commit::CommitBatch;
use super::repairs::MeetingSides;
use super::worker::VolumeWorker;
use crate::error::VolumeError;
use crate::{Volume, VolumeResult};

const RETRY_AFTER: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 2 });
const TOPIC: &str = "merge correction";
const REPAIR_TOPIC: &str = "unmerged repository";

/// How two sides have come to meet in a view.
#[derive(Debug)]
pub(super) enum MergeCause {
    /// These heads were merged into `base`.
    Heads {
        base: View,
        heads: Arc<Vec<HeadInfo>>,
    },
    /// A commit has put local writes on a view that their programs had not seen.
    Writes(Box<CommitBatch>),
}

/// A merge that may need a correction.
#[derive(Debug)]
pub(super) struct UncorrectedMerge {
    pub(super) cause: MergeCause,
    /// The view in which the sides have met.
    pub(super) view: View,
    /// The sides of the git repositories, if those have met.
    pub(super) meeting: Option<MeetingSides>,
}

impl UncorrectedMerge {
    pub(super) fn of_heads(base: View, heads: Arc<Vec<HeadInfo>>, view: View) -> Self {
        Self {
            meeting: MeetingSides::of_merge(&base, &heads),
            cause: MergeCause::Heads { base, heads },
            view,
        }
    }

    /// Commits the correction on top of `view`, if one is needed.
    fn correct(&self, volume: &Volume, view: &View) -> VolumeResult<Option<DurableCommit>> {
        #[cfg(test)]
        if volume
            .fails_corrections
            .load(std::sync::atomic::Ordering::Acquire)
        {
            return Err(VolumeError::Busy("the test has asked for a failure"));
        }
        let mut meeting = self.meeting.clone();
        // The plan for a repository starts from the two sides, and would undo later work of git.
        if meeting.is_some() && view.state != self.view.state {
            let objects = self.view.stage.clone();
            let both = LayeredStore::new(objects, view.stage.clone());
            let states = [&self.view.state, &view.state];
            if differ_in_control_directory(volume.store.source_of(&both), &*volume.large, states)? {
                meeting = None;
                let warning = "git has changed a repository before the node could finish merging it; check \
                               the repositories in the folder with: git fsck";
                volume
                    .warnings()
                    .set(REPAIR_TOPIC, Some(warning.to_owned()));
            }
        }
        match &self.cause {
            MergeCause::Heads { base, heads } => {
                volume.separate_after_merge(base, heads, view, meeting)
            }
            MergeCause::Writes(batch) => volume.separate_after_commit(batch, view, meeting),
        }
    }
}

/// The merges whose corrections have failed, oldest first.
#[derive(Debug, Default)]
pub(super) struct FailedCorrections {
    merges: Vec<UncorrectedMerge>,
    retry_at: Option<Instant>,
}

/// Returns the head that a journal has admitted last, unless a commit of this node has followed.
pub(crate) fn find_last_admitted(entries: &[(u64, JournalEntry)]) -> Option<Oid> {
    for (_, entry) in entries.iter().rev() {
        match entry {
            JournalEntry::Admitted(head) => return Some(*head),
            JournalEntry::Committed(_) => return None,
            _ => {}
        }
    }
    None
}

impl FailedCorrections {
    /// Returns the merges that the previous process has not corrected, or may not have.
    pub(super) fn after_start(volume: &Volume, last_admitted: Option<Oid>) -> Self {
        let mut merges = stored::read(volume).unwrap_or_else(|error| {
            let warning = format!(
                "a merge before the last start was not complete, and cannot be repeated; check the databases and \
                 git repositories in the folder: {error}"
            );
            volume.warnings().set(REPAIR_TOPIC, Some(warning));
            Vec::new()
        });
        let last = find_last_merge(volume, last_admitted);
        let is_listed = |last: &UncorrectedMerge| {
            merges
                .iter()
                .any(|merge| merge.view.heads == last.view.heads)
        };
        if let Some(last) = last.filter(|last| !is_listed(last)) {
            merges.push(last);
        }
        if merges.is_empty() {
            stored::write(volume, &[]);
        }
        Self {
            retry_at: (!merges.is_empty()).then(Instant::now),
            merges,
        }
    }
}

/// Returns the merge of `last_admitted`, if that head has met others in the view.
fn find_last_merge(volume: &Volume, last_admitted: Option<Oid>) -> Option<UncorrectedMerge> {
    let view = volume.view();
    let mut others = view.head_ids();
    others.retain(|head| Some(*head) != last_admitted);
    if others.is_empty() || others.len() == view.heads.len() {
        return None;
    }
    match volume.store.view_of(&others) {
        Ok(base) => Some(UncorrectedMerge::of_heads(base, view.heads.clone(), view)),
        Err(error) => {
            tracing::warn!(%error, "cannot check the last merge of the previous run");
            None
        }
    }
}

impl VolumeWorker<'_> {
    /// Returns the durable commit that corrects a merge, if it needs one and that succeeds.
    pub(super) fn correct_merge(&mut self, merge: UncorrectedMerge) -> Option<DurableCommit> {
        merge
            .correct(self.volume, &merge.view)
            .unwrap_or_else(|error| {
                self.failed_corrections.merges.push(merge);
                self.note_failed_correction(&error);
                None
            })
    }

    /// Repeats the corrections that have failed a while ago.
    pub(super) fn retry_corrections(&mut self) -> VolumeResult<()> {
        let retry_at = self.failed_corrections.retry_at;
        if retry_at.is_none_or(|time| Instant::now() < time) {
            return Ok(());
        }

        let volume = self.volume;
        let _closed = volume.command_gate.close();
        while let Some(merge) = self.failed_corrections.merges.first() {
            match merge.correct(volume, &volume.view()) {
                Ok(correction) => {
                    self.failed_corrections.merges.remove(0);
                    stored::write(volume, &self.failed_corrections.merges);
                    if let Some(correction) = correction {
                        self.show_commit(correction)?;
                    }
                }
                Err(error) => {
                    self.note_failed_correction(&error);
                    return Ok(());
                }
            }
        }
        self.failed_corrections.retry_at = None;
        volume.warnings().set(TOPIC, None);
        Ok(())
    }

    fn note_failed_correction(&mut self, error: &VolumeError) {
        self.failed_corrections.retry_at = Some(Instant::now() + RETRY_AFTER);
        stored::write(self.volume, &self.failed_corrections.merges);
        let warning = format!(
            "a merge is not complete, so do not use the databases and git repositories in the folder yet. \
             The node keeps trying: {error}"
        );
        self.volume.warnings().set(TOPIC, Some(warning));
    }
}
