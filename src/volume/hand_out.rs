//! Publishes the view as the commit that git clients fetch.
//!
//! Runs on the volume's thread before the git gateway lists refs.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::VolumeResult;
use super::chain::Sealed;
use super::view::View;
use super::worker::Worker;
use crate::base::id::Oid;
use crate::merge::view::{NewContent, mint};
use crate::store::objects::{Memory, Objects};

/// Minimum interval between checkpoint commits created for git clients.
const SEAL_EVERY: Duration = Duration::from_millis(200);

/// State that outlives one request of a fetching client.
#[derive(Debug, Default)]
pub(super) struct PublishState {
    sealed: Mutex<Option<Instant>>,
}

impl Worker<'_> {
    /// See [`Volume::publish_main`].
    pub(super) fn hand_out(&mut self) -> VolumeResult<Option<Oid>> {
        self.commit(false)?;
        self.prepare_fetch()?;
        let v = self.volume;
        let view = v.view();
        let Some(commit) = view.commit else {
            return Ok(None);
        };
        if !v.repo().has(&commit)? {
            let recent = {
                let s = v
                    .published
                    .sealed
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner);
                s.is_some_and(|t| t.elapsed() < SEAL_EVERY)
            };
            if recent && let Some(last) = v.repo().get_ref(&v.ref_table(&view)?.default) {
                return Ok(Some(last));
            }
            self.seal(&view)?;
            let mut s = v
                .published
                .sealed
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            *s = Some(Instant::now());
        }
        let commit = v.exported(self.refresh_export(commit)?)?;
        self.settle()?;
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
        let stage = Memory::over(view.stage.clone());
        let who = self.volume.who();
        let new = NewContent {
            tree: view.tree,
            parents: vec![commit],
            dot: stamp.dot(),
            name: &who.name,
            email: &who.email(),
            seconds: i64::try_from(stamp.hlc.wall_ms() / 1000).unwrap_or(i64::MAX),
            message: &message,
            placed: Vec::new(),
        };
        let refresh = mint(&stage, new)?;
        self.publish(
            &view,
            &stage,
            Sealed {
                content: Some(refresh),
                ..Sealed::seal(&view, stamp, births)
            },
        )?;
        Ok(refresh)
    }

    /// Creates a checkpoint commit: a record commit without changes whose content is the view's
    /// derived commit. The derived commit is identical on every node, so later views descend from
    /// the commit given to a client.
    pub(super) fn seal(&mut self, view: &View) -> VolumeResult<()> {
        let (stamp, births) = self.next_stamp();
        let stage = Memory::over(view.stage.clone());
        self.publish(view, &stage, Sealed::seal(view, stamp, births))
    }
}
