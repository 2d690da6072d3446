//! Commits that git requests cause, which contain nothing from the journal.
//!
//! Runs on the volume's thread. [`super::push`] decides pushes; [`super::hand_out`] serves fetches.

use super::VolumeResult;
use super::chain::{self, Fixed, Reach, Sealed};
use super::view::View;
use super::worker::Worker;
use crate::base::clock;
use crate::base::stamp::Stamp;
use crate::record::change::Change;
use crate::record::model::Kind;
use crate::store::objects::Memory;

impl Worker<'_> {
    pub(super) fn next_stamp(&self) -> (Stamp, u64) {
        let mut live = self.volume.lock();
        let stamp = live.numbers.next(clock::now_ms());
        live.numbers.took(stamp);
        (stamp, live.numbers.births)
    }

    /// Makes a prepared commit the new head and notifies the node. The commit covers no new journal
    /// entries.
    pub(super) fn publish(
        &mut self,
        before: &View,
        stage: &Memory,
        sealed: Sealed,
    ) -> VolumeResult<()> {
        let reach = Reach::of(self.volume.lock().last_committed.as_ref());
        let fixed = chain::fix(&self.volume.desk(), before, stage, sealed, reach)?;
        let Fixed {
            view,
            head,
            pack,
            record,
        } = fixed;
        let mut stale = Vec::new();
        {
            let mut live = self.volume.lock();
            live.last_committed = Some(record);
            live.view = view.clone();
            if view.state != before.state {
                self.reconcile_all(&mut live, before, &view, &mut stale)?;
            }
        }
        self.volume
            .outlet
            .committed(self.volume.name(), &head, pack);
        if !stale.is_empty() {
            self.volume.tell(None, stale);
        }
        Ok(())
    }

    /// Converts pushed git-lfs pointers into large files, in a follow-up commit, if the node has
    /// the content as a container. A large-file record tells peers that the content can be fetched.
    pub(super) fn promote(&mut self) -> VolumeResult<()> {
        let pushed = std::mem::take(&mut self.pushed);
        let v = self.volume;
        if pushed.is_empty() || !v.has_chunks() {
            return Ok(());
        }
        let done = self.amend(|_, stage, _| {
            let mut changes = Vec::new();
            for (id, dot, blob) in &pushed {
                if let Some(head) = v.meant_by(stage, blob)? {
                    changes.push(Change::Write {
                        id: *id,
                        base: vec![*dot],
                        kind: Kind::Large,
                        blob: head,
                    });
                }
            }
            Ok::<_, super::error::VolumeError>(super::Amendment {
                changes,
                message: "large files of a push\n".to_owned(),
                told: (),
            })
        })?;
        done.map(drop)
    }
}
