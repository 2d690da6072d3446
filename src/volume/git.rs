//! Commits that git requests cause, which contain nothing from the journal.
//!
//! Runs on the volume's thread. [`super::push`] decides pushes; [`super::publish`] serves fetches.

use super::VolumeResult;
use super::chain::{self, DurableCommit, JournalCoverage, PreparedCommit};
use super::view::View;
use super::worker::VolumeWorker;
use crate::base::clock;
use crate::base::stamp::Stamp;
use crate::model::record::change::RecordChange;
use crate::model::record::model::FileKind;
use crate::storage::git::objects::MemoryStore;

impl VolumeWorker<'_> {
    pub(super) fn next_stamp(&self) -> (Stamp, u64) {
        let mut table = self.volume.lock();
        let stamp = table.counters.peek_stamp(clock::now_ms());
        table.counters.consume_stamp(stamp);
        (stamp, table.counters.births)
    }

    /// Makes a commit on `base` the new head and notifies the node. `base` must contain the view.
    /// The commit covers no new journal entries.
    pub(super) fn install_commit(
        &mut self,
        base: &View,
        stage: &MemoryStore,
        prepared: PreparedCommit,
    ) -> VolumeResult<()> {
        self.volume.require_commits()?;
        let coverage = JournalCoverage::of(self.volume.lock().last_committed.as_ref());
        let durable = chain::make_durable(
            &self.volume.commit_context(),
            base,
            stage,
            prepared,
            coverage,
        )?;
        let DurableCommit {
            view,
            head,
            pack,
            record,
        } = durable;
        let mut stale = Vec::new();
        {
            let mut table = self.volume.lock();
            table.last_committed = Some(record);
            let before = std::mem::replace(&mut table.view, view.clone());
            if view.state != before.state {
                self.reconcile_all(&mut table, &before, &view, &mut stale)?;
            }
        }
        self.volume
            .listener
            .committed(self.volume.name(), &head, pack);
        if !stale.is_empty() {
            self.volume.invalidate_mounts(None, stale);
        }
        Ok(())
    }

    /// Converts pushed git-lfs pointers into large files, in a follow-up commit, if the node has
    /// the content as a container. A large-file record tells peers that the content can be fetched.
    pub(super) fn promote_lfs_pointers(&mut self) -> VolumeResult<()> {
        let pushed = std::mem::take(&mut self.pushed);
        let v = self.volume;
        if pushed.is_empty() || !v.has_chunks() {
            return Ok(());
        }
        let done = self.apply_changes(|_, stage, _| {
            let mut changes = Vec::new();
            for (id, dot, blob) in &pushed {
                if let Some(head) = v.resolve_lfs_pointer(stage, blob)? {
                    changes.push(RecordChange::Write {
                        id: *id,
                        base: vec![*dot],
                        kind: FileKind::Large,
                        blob: head,
                    });
                }
            }
            Ok::<_, super::error::VolumeError>(super::ChangeRequest {
                changes,
                message: "large files of a push\n".to_owned(),
                output: (),
            })
        })?;
        done.map(drop)
    }
}
