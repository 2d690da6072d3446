//! Recognizes a forced push on a mirror's server, and decides what the volume does about it.
//!
//! Invariant: the volume drops commits that it had before the server only after `cellfs mirror
//! accept`, and the server gets dropped commits back only after `cellfs mirror overrule`.
//! Threads: the runtime.

use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_cell::blocking::Blocking;
use cellfs_pushes::{UpstreamRelation, UpstreamRewrite};
use cellfs_storage::git::closure::peeled_commit;
use cellfs_volume::{Volume, VolumeResult};
use serde::{Deserialize, Serialize};

use super::remote::{MirrorError, MirrorRemote};
use super::tags::TagValues;
use super::tracking::ServerTracker;
use super::{ConfiguredMirror, MirrorService};

/// A person's answer to a forced push that stopped a mirror.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ForcedPushDecision {
    /// The forced push, as the worker's report names it.
    pub(super) dispute: String,
    /// Whether the volume drops the commits too.
    pub(super) accepts: bool,
}

/// What the volume does about a forced push.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ForcedPushAction {
    Follow,
    /// Follow even if commits that were pushed to the cell conflict.
    Accept,
    Overrule,
    Stop,
}

fn choose_action(pulls: bool, drops_own: bool, accepts: Option<bool>) -> ForcedPushAction {
    match accepts {
        Some(true) => ForcedPushAction::Accept,
        Some(false) => ForcedPushAction::Overrule,
        None if pulls && !drops_own => ForcedPushAction::Follow,
        None => ForcedPushAction::Stop,
    }
}

/// Watches the branch of one mirror's server for forced pushes.
pub(super) struct ForcedPushGuard<'a> {
    service: &'a Arc<MirrorService>,
    mirror: &'a ConfiguredMirror,
    pub(super) tracker: ServerTracker,
    /// Names the forced push that stopped the last round.
    pub(super) dispute: Option<String>,
}

impl<'a> ForcedPushGuard<'a> {
    pub(super) async fn load(
        service: &'a Arc<MirrorService>,
        mirror: &'a ConfiguredMirror,
    ) -> Self {
        Self {
            service,
            mirror,
            tracker: ServerTracker::load(service, mirror).await,
            dispute: None,
        }
    }

    fn name_dispute(&self, tip: Oid) -> String {
        format!("{tip} {}", self.tracker.record().decisions)
    }

    /// Returns whether a person accepts the forced push to `tip`, if one has decided.
    pub(super) fn decision(&self, tip: Oid) -> Option<bool> {
        let decision = self.mirror.setting.decision.as_ref()?;
        (decision.dispute == self.name_dispute(tip)).then_some(decision.accepts)
    }

    /// Returns whether a commit that the volume has dropped is news: the server has taken back a
    /// forced push that the volume followed.
    pub(super) fn is_revived(&self, tip: Oid) -> bool {
        let record = self.tracker.record();
        record.has_followed && record.seen != Some(tip)
    }

    /// Returns the tags that would bring dropped commits back to the server.
    pub(super) async fn find_dropped_tags(
        &self,
        volume: &Arc<Volume>,
        tags: TagValues,
    ) -> Result<TagValues, MirrorError> {
        if tags.is_empty() || !self.tracker.record().has_followed {
            return Ok(TagValues::new());
        }
        let find = move |volume: &Volume| -> VolumeResult<TagValues> {
            let mut dropped = TagValues::new();
            for (name, id) in tags {
                if let Some(commit) = peeled_commit(&*volume.repo, id)?
                    && matches!(volume.relation_to(commit)?, UpstreamRelation::Replaced(_))
                {
                    dropped.insert(name, id);
                }
            }
            Ok(dropped)
        };
        Ok(self
            .service
            .blocking_with(volume, move |_, volume| Ok(find(volume)?))
            .await?)
    }

    /// Compares the server's branch with its last value. Returns the forced push, if one has
    /// dropped commits that the default branch has.
    pub(super) async fn inspect(
        &mut self,
        volume: &Arc<Volume>,
        tip: Oid,
    ) -> Result<Option<UpstreamRewrite>, MirrorError> {
        let mut record = self.tracker.record().clone();
        let mut inspect = move |volume: &Volume| -> VolumeResult<_> {
            let is_included = |id| -> VolumeResult<bool> {
                Ok(volume.relation_to(id)? == UpstreamRelation::Included)
            };
            let find = |seen: Option<Oid>, tip| match seen {
                Some(seen) => volume.find_rewrite(seen, tip, record.sent),
                None => Ok(None),
            };
            if let Some(taken) = record.incoming
                && is_included(taken)?
                && find(record.seen, taken)?.is_none()
            {
                record.seen = Some(taken);
            }
            let rewrite = find(record.seen, tip)?;
            if rewrite.is_none() && record.seen != Some(tip) && is_included(tip)? {
                return Ok((None, Some(tip), Some(tip)));
            }
            Ok((rewrite, record.seen, record.sent))
        };
        let found = self
            .service
            .blocking_with(volume, move |_, volume| Ok(inspect(volume)?));
        let (rewrite, seen, sent) = found.await?;
        self.tracker
            .update(|state| {
                state.seen = seen;
                state.sent = sent;
                state.incoming = None;
            })
            .await;
        Ok(rewrite)
    }

    /// Returns the update of the default branch that answers a forced push, as its old and new
    /// value. The old value is given if the update drops commits.
    ///
    /// # Errors
    /// Fails if a person must decide, or if git fails.
    pub(super) async fn answer(
        &mut self,
        remote: &MirrorRemote<'_>,
        rewrite: &UpstreamRewrite,
        is_cut: bool,
    ) -> Result<Option<(Option<Oid>, Oid)>, MirrorError> {
        let UpstreamRewrite {
            seen, tip, ours, ..
        } = *rewrite;
        let pulls = self.mirror.setting.pull;
        let action = choose_action(pulls, rewrite.drops_own, self.decision(tip));
        let new = match action {
            ForcedPushAction::Stop => return Err(self.stop(rewrite)),
            ForcedPushAction::Overrule if rewrite.is_rewind => return Ok(None),
            ForcedPushAction::Overrule => {
                let merge = match remote.merge(ours, tip, is_cut).await {
                    Err(error) if error.is_conflict() => remote.supersede(ours, tip).await,
                    merge => merge,
                };
                return Ok(Some((None, merge?)));
            }
            // The volume itself carries folder writes over a forced push.
            _ if ours == seen => tip,
            _ => match remote.replay(rewrite).await {
                Err(error) if error.is_conflict() && action == ForcedPushAction::Accept => tip,
                Err(error) if error.is_conflict() => {
                    let what = "commits that later pushes to the cell depend on";
                    return Err(self.stop_because(rewrite, what));
                }
                replayed => replayed?,
            },
        };
        self.tracker.update(|state| state.has_followed = true).await;
        Ok(Some((Some(ours), new)))
    }

    /// Returns the error that asks a person to decide.
    pub(super) fn stop(&mut self, rewrite: &UpstreamRewrite) -> MirrorError {
        let what = if rewrite.drops_own {
            "commits that came from the cell"
        } else {
            "commits that the cell has"
        };
        self.stop_because(rewrite, what)
    }

    fn stop_because(&mut self, rewrite: &UpstreamRewrite, what: &str) -> MirrorError {
        self.dispute = Some(self.name_dispute(rewrite.tip));
        let seen = rewrite.seen.to_string();
        let tip = rewrite.tip.to_string();
        let id = &self.mirror.id;
        MirrorError(format!(
            "a forced push or a restore has moved the server's branch from {seen:.10} to {tip:.10} \
             and dropped {what}. To drop their changes from the folder too, run `cellfs mirror \
             accept {id}`. To keep them, run `cellfs mirror overrule {id}`"
        ))
    }

    /// Notes that the volume has dealt with the server's commit.
    pub(super) async fn note_pulled(&mut self, tip: Oid) {
        let decided = u64::from(self.decision(tip).is_some());
        let update = self.tracker.update(|state| {
            state.seen = Some(tip);
            state.incoming = None;
            state.decisions = state.decisions.wrapping_add(decided);
        });
        update.await;
    }
}

#[cfg(test)]
mod tests {
    use super::ForcedPushAction::{Accept, Follow, Overrule, Stop};
    use super::*;

    #[test]
    fn only_a_pull_of_the_servers_own_commits_needs_no_decision() {
        assert_eq!(choose_action(true, false, None), Follow);
        for (pulls, drops_own) in [(true, true), (false, true), (false, false)] {
            assert_eq!(choose_action(pulls, drops_own, None), Stop);
            assert_eq!(choose_action(pulls, drops_own, Some(true)), Accept);
            assert_eq!(choose_action(pulls, drops_own, Some(false)), Overrule);
        }
    }
}
