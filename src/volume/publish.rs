//! Publishes the view as the commit that git clients fetch.
//!
//! Runs on the volume's thread before the git gateway lists refs.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::VolumeResult;
use super::chain::PreparedCommit;
use super::view::View;
use super::worker::VolumeWorker;
use crate::base::id::Oid;
use crate::base::sync::lock;
use crate::model::merge::view::{NewContentCommit, write_content_commit};
use crate::storage::git::objects::{MemoryStore, ObjectStore};

/// Minimum interval between checkpoint commits created for git clients.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(200);

/// State that outlives one request of a fetching client.
#[derive(Debug, Default)]
pub(super) struct PublishState {
    last_checkpoint: Mutex<Option<Instant>>,
}

impl VolumeWorker<'_> {
    /// See [`super::Volume::publish_main`].
    pub(super) fn publish_main(&mut self) -> VolumeResult<Option<Oid>> {
        if self.volume.require_commits().is_err() {
            return self.publish_without_commit().map(|(commit, _)| commit);
        }
        self.commit(false)?;
        self.prepare_fetch()?;
        let v = self.volume;
        let view = v.view();
        let Some(commit) = view.commit else {
            return Ok(None);
        };
        if !v.repo().has(&commit)? {
            let recent = {
                let s = lock(&v.published.last_checkpoint);
                s.is_some_and(|t| t.elapsed() < CHECKPOINT_INTERVAL)
            };
            if recent && let Some(last) = v.repo().get_ref(&v.ref_table(&view)?.default) {
                return Ok(Some(last));
            }
            self.checkpoint(&view)?;
            let mut s = lock(&v.published.last_checkpoint);
            *s = Some(Instant::now());
        }
        let commit = v.exported(self.refresh_export(commit)?)?;
        self.flush_held()?;
        v.write_default_ref(&view, commit)?;
        Ok(Some(commit))
    }

    /// Adds a refresh commit if the export of the view's commit does not follow the folder's
    /// current rules. Returns the content commit to export.
    fn refresh_export(&mut self, commit: Oid) -> VolumeResult<Oid> {
        let view = self.volume.view();
        let Some(message) = self.volume.refresh_message(&view, commit)? else {
            return Ok(commit);
        };
        let (stamp, births) = self.next_stamp();
        let stage = MemoryStore::over(view.stage.clone());
        let who = self.volume.author();
        let new = NewContentCommit {
            tree: view.tree,
            parents: vec![commit],
            dot: stamp.dot(),
            name: &who.name,
            email: &who.email(),
            seconds: self.volume.commit_context().author_seconds(stamp),
            message: &message,
            placed: Vec::new(),
        };
        let refresh = write_content_commit(&stage, new)?;
        self.install_commit(
            &view,
            &stage,
            PreparedCommit {
                content: Some(refresh),
                ..PreparedCommit::checkpoint(&view, stamp, births)
            },
        )?;
        Ok(refresh)
    }

    /// Creates a checkpoint commit: a record commit without changes whose content is the view's
    /// derived commit. The derived commit is identical on every node, so later views descend from
    /// the commit given to a client.
    pub(super) fn checkpoint(&mut self, view: &View) -> VolumeResult<()> {
        let (stamp, births) = self.next_stamp();
        let stage = MemoryStore::over(view.stage.clone());
        self.install_commit(
            view,
            &stage,
            PreparedCommit::checkpoint(view, stamp, births),
        )
    }
}
