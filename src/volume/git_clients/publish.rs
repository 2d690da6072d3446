//! Publishes the view as the commit that git clients fetch.
//!
//! git clients normally cause commits: checkpoints, refresh commits, and the commit that drops
//! replaced history after a forced push. On a read-only member they get the newest commit that needs
//! none of those, and the node asks a writing member for the missing commit.
//!
//! Runs on the volume's thread before the git gateway lists refs.

use std::time::{Duration, Instant};

use cellfs_base::id::Oid;
use cellfs_commits::view::View;
use cellfs_commits::writer::CommitWriter;
use cellfs_export::LeakVerdict;
use cellfs_storage::git::objects::ObjectStore;

use crate::VolumeResult;
use crate::committing::worker::VolumeWorker;
use crate::error::VolumeError;

/// Minimum interval between checkpoint commits created for git clients. A local commit ends the
/// interval, because a fetch must have the writes of its own node.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(200);

/// The outcome of an attempt to publish the view.
pub(crate) enum PublishOutcome {
    /// git clients get this commit, which is the final form of the view.
    Final(Option<Oid>),
    /// git clients get this commit until a later attempt.
    Provisional(Option<Oid>),
    /// The next attempt needs to know which of these commits other members have served.
    AskMembers(Vec<Oid>),
}

impl VolumeWorker<'_> {
    /// See [`crate::Volume::publish_main`]. `served` is the answer of the other members.
    pub(crate) fn publish_main(&mut self, served: Option<&[Oid]>) -> VolumeResult<PublishOutcome> {
        if !self.may_commit() {
            return self.publish_without_commit(served);
        }
        self.commit_closed()?;
        self.push_session().prepare_fetch()?;
        let v = self.volume;
        let view = v.view();
        let Some(commit) = view.commit else {
            return Ok(PublishOutcome::Final(None));
        };
        if !v.repo.has(&commit)? {
            let recent = self
                .last_checkpoint
                .is_some_and(|t| t.elapsed() < CHECKPOINT_INTERVAL);
            if recent && let Some(last) = v.store.shown_commit(&view)? {
                return Ok(PublishOutcome::Provisional(Some(last)));
            }
            self.checkpoint(&view)?;
            self.last_checkpoint = Some(Instant::now());
        }

        let mut content = self.refresh_export(commit)?;
        if let Some(shown) = v.store.shown_commit(&view)? {
            v.export.keep_served(self, shown)?;
            content = v.view().commit.unwrap_or(content);
        }

        let mut commit = v.export.commit(content)?;
        let view = v.view();
        let stage = view.new_stage();
        match v.export.judge_leaks(&view, &stage, commit, served)? {
            LeakVerdict::Clean => {}
            LeakVerdict::AskMembers(commits) => return Ok(PublishOutcome::AskMembers(commits)),
            LeakVerdict::Replace(replacement) => {
                v.export.replace(self, &view, &stage, replacement)?;
                commit = v.export.commit(v.view().commit.unwrap_or(content))?;
            }
        }
        self.flush_held()?;
        v.ref_files.write_default(&view, commit)?;
        Ok(PublishOutcome::Final(Some(commit)))
    }

    /// Adds a refresh commit if the export of the view's commit does not follow the folder's
    /// current rules. Returns the content commit to export.
    fn refresh_export(&mut self, commit: Oid) -> VolumeResult<Oid> {
        let view = self.volume.view();
        let Some(message) = self.volume.export.refresh_message(&view, commit)? else {
            return Ok(commit);
        };
        let stage = view.new_stage();
        let mut next = self.next_commit(&view);
        let context = self.volume.store.commit_context();
        next.write_content(&context, &stage, vec![commit], &message, &[])?;
        let refresh = next.content.unwrap_or(commit);
        self.install(&view, &stage, next)?;
        Ok(refresh)
    }

    /// See [`crate::Volume::publish_without_commit`].
    pub(super) fn publish_without_commit(
        &mut self,
        served: Option<&[Oid]>,
    ) -> VolumeResult<PublishOutcome> {
        let volume = self.volume;
        let view = self.volume.view();
        let shown = || volume.store.shown_commit(&view);
        let prepared = self.push_session().prepare_fetch();
        match prepared {
            // The view reaches commits that a forced push replaced. Clients stay at that push.
            Err(VolumeError::ReadOnly) => {
                self.flush_held()?;
                volume.ref_files.update(&view);
                return Ok(PublishOutcome::Provisional(shown()?));
            }
            other => other?,
        }

        let Some(content) = view.commit else {
            return Ok(PublishOutcome::Final(None));
        };
        let (commit, is_final) = if volume.repo.has(&content)? {
            let is_final = volume.export.refresh_message(&view, content)?.is_none();
            (Some(volume.export.commit(content)?), is_final)
        } else {
            (self.newest_head_after(&view, shown()?)?, false)
        };
        if let Some(commit) = commit {
            let stage = view.new_stage();
            match volume.export.judge_leaks(&view, &stage, commit, served)? {
                LeakVerdict::Clean => {}
                LeakVerdict::AskMembers(commits) => return Ok(PublishOutcome::AskMembers(commits)),
                LeakVerdict::Replace(_) => {
                    return Ok(PublishOutcome::Provisional(shown()?));
                }
            }
            self.flush_held()?;
            volume.ref_files.write_default(&view, commit)?;
        }
        Ok(if is_final {
            PublishOutcome::Final(shown()?)
        } else {
            PublishOutcome::Provisional(shown()?)
        })
    }

    /// Returns the exported commit of the newest head that contains `shown`. Every later view
    /// descends from that head, so clones still fast-forward.
    fn newest_head_after(&self, view: &View, shown: Option<Oid>) -> VolumeResult<Option<Oid>> {
        let mut heads: Vec<_> = view.heads.iter().collect();
        heads.sort_by_key(|head| std::cmp::Reverse(head.stamp.hlc));
        for content in heads.iter().filter_map(|head| head.content) {
            let commit = self.volume.export.commit(content)?;
            let graph = self.volume.store.graph(&*view.stage);
            if graph.contains(commit, shown.as_slice())? {
                return Ok(Some(commit));
            }
        }
        Ok(None)
    }
}
