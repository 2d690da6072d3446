//! One round of work on a mirror: list the server's refs, pull, then push.
//!
//! Invariant: a round never discards a commit or moves a tag on either side. The one exception is
//! a commit on the server that a forced push has already replaced in the volume.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::cut::CUT_CAUSE;
use super::remote::{MirrorError, MirrorRemote, RemoteRefs};
use super::{ConfiguredMirror, MirrorService, cut, positions};
use crate::base::id::Oid;
use crate::base::ref_name::{BRANCHES, TAGS};
use crate::control::failure::CommandError;
use crate::services::approval::WriteProposal;
use crate::services::blocking::Blocking;
use crate::storage::git::objects::ObjectStore;
use crate::volume::{RequestedRefUpdate, UpstreamRelation, Volume, VolumeResult};

/// A round waits this many pauses for heads that peers have announced.
const CATCH_UP_PAUSES: u32 = 100;
const CATCH_UP_PAUSE: Duration = Duration::from_millis(100);

impl From<CommandError> for MirrorError {
    fn from(failure: CommandError) -> Self {
        Self(failure.what)
    }
}

/// What git clients see of the volume.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PublishedRefs {
    /// The full name of the default branch, if it is decided.
    branch: Option<String>,
    commit: Option<Oid>,
    tags: BTreeMap<String, Oid>,
    /// Whether the history lacks its oldest commits.
    is_cut: bool,
}

/// Runs the rounds of one mirror, and remembers the last success.
pub(crate) struct MirrorRound<'a> {
    service: &'a Arc<MirrorService>,
    mirror: &'a ConfiguredMirror,
    pushed: Option<PublishedRefs>,
    /// The server's branch.
    pub(crate) remote_commit: Option<Oid>,
    /// What the round left out.
    pub(crate) note: Option<String>,
    /// The volume had published an older commit than its view, so another round must follow.
    pub(crate) is_outdated: bool,
}

impl<'a> MirrorRound<'a> {
    pub(super) fn new(service: &'a Arc<MirrorService>, mirror: &'a ConfiguredMirror) -> Self {
        Self {
            service,
            mirror,
            pushed: None,
            remote_commit: None,
            note: None,
            is_outdated: false,
        }
    }

    pub(crate) async fn run(&mut self, must_ask: bool) -> Result<(), MirrorError> {
        let (this, setting) = (self.service, &self.mirror.setting);
        if must_ask {
            self.wait_for_announced_heads().await;
        }
        let name = setting.volume.clone();
        let volume = this.blocking(move |this| this.volumes.open(&name)).await?;
        let mut local = self.publish(&volume).await?;
        if !must_ask && self.pushed.as_ref() == Some(&local) {
            return Ok(());
        }
        let is_cut = local.is_cut;
        let explain = |error| if is_cut { cut::explain(error) } else { error };
        let remote = MirrorRemote {
            repo: volume.repo().path(),
            address: &self.mirror.address,
            scratch: &this.options.state.join("tmp"),
        };
        let listed = remote.list().await?;
        let branch = self.choose_branch(&local, &listed)?;
        let mut commit = listed.refs.get(&branch).copied();
        if setting.pull
            && self
                .pull(&volume, &remote, &local, &listed, &branch)
                .await
                .map_err(explain)?
        {
            local = self.publish(&volume).await?;
        }
        if setting.push {
            self.push(&volume, &remote, &local, &listed, &branch)
                .await
                .map_err(explain)?;
            commit = local.commit.or(commit);
        }
        let differs =
            |(name, id): &(&String, &Oid)| listed.refs.get(*name).is_some_and(|it| it != *id);
        self.note = (local.tags.iter().find(differs))
            .map(|(name, _)| format!("{name} has another value on the server; neither is changed"));
        (self.pushed, self.remote_commit) = (Some(local), commit);
        Ok(())
    }

    /// The previous worker may have pulled commits that are still on their way here.
    async fn wait_for_announced_heads(&self) {
        let name = &self.mirror.setting.volume;
        for _ in 0..CATCH_UP_PAUSES {
            if self.service.replication.behind(name) == 0 {
                return;
            }
            tokio::time::sleep(CATCH_UP_PAUSE).await;
        }
    }

    async fn with_volume<T: Send + 'static>(
        &self,
        volume: &Arc<Volume>,
        work: impl FnOnce(&Volume) -> VolumeResult<T> + Send + 'static,
    ) -> Result<T, MirrorError> {
        let done = (self.service).blocking_with(volume, |_, it| Ok(work(it)?));
        Ok(done.await?)
    }

    async fn publish(&mut self, volume: &Arc<Volume>) -> Result<PublishedRefs, MirrorError> {
        let read = self.with_volume(volume, |volume| {
            let commit = volume.publish_main()?;
            let view = volume.view();
            let table = volume.store().ref_table(&view)?;
            let tags = table.visible.iter().filter(|it| it.0.starts_with(TAGS));
            let refs = PublishedRefs {
                branch: volume.pushes().decided_branch()?,
                commit,
                tags: tags.map(|(name, tag)| (name.clone(), tag.to)).collect(),
                is_cut: !volume.removals()?.points.is_empty(),
            };
            // git reads only packs, and a tag may have arrived just now.
            volume.flush_held()?;
            let is_stored = view.commit.map(|id| volume.repo().has(&id)).transpose()?;
            Ok((refs, is_stored == Some(false)))
        });
        let (refs, is_outdated) = read.await?;
        self.is_outdated = is_outdated;
        Ok(refs)
    }

    /// Returns the full name of the server's branch that corresponds to the default branch.
    fn choose_branch(
        &self,
        local: &PublishedRefs,
        listed: &RemoteRefs,
    ) -> Result<String, MirrorError> {
        let setting = &self.mirror.setting;
        let has_branches = listed.refs.keys().any(|name| name.starts_with(BRANCHES));
        let exists = |name: &String| listed.refs.contains_key(name);
        let head = listed.head.clone().filter(exists);
        let branch = match (&setting.branch, &local.branch) {
            (Some(given), _) if setting.push => return Ok(format!("{BRANCHES}{given}")),
            (Some(given), _) => format!("{BRANCHES}{given}"),
            // Pushing to a branch of another name needs the user's consent.
            (None, Some(own)) if setting.push || exists(own) => own.clone(),
            (None, own) => {
                (head.or_else(|| own.clone())).unwrap_or_else(|| format!("{BRANCHES}main"))
            }
        };
        if setting.pull && has_branches && !exists(&branch) {
            return Err(MirrorError(format!(
                "the server has no {branch}; add the mirror again with --branch NAME"
            )));
        }
        Ok(branch)
    }

    /// Takes the server's branch and new tags as a push. Returns whether anything was new.
    async fn pull(
        &self,
        volume: &Arc<Volume>,
        remote: &MirrorRemote<'_>,
        local: &PublishedRefs,
        listed: &RemoteRefs,
        branch: &str,
    ) -> Result<bool, MirrorError> {
        let create = |name: &str, id| RequestedRefUpdate {
            name: name.to_owned(),
            old: None,
            new: Some(id),
        };
        let is_new_tag = |name: &String| name.starts_with(TAGS) && !local.tags.contains_key(name);
        let tags = listed.refs.iter().filter(|(name, _)| is_new_tag(name));
        let mut updates: Vec<_> = tags.map(|(name, id)| create(name, *id)).collect();
        let tip = listed.refs.get(branch).copied();
        let mut wants: Vec<Oid> = updates.iter().filter_map(|it| it.new).chain(tip).collect();
        let missing = self.with_volume(volume, move |volume| {
            let lease = volume.repo().lease();
            wants.retain(|id| !volume.repo().has(id).unwrap_or(false));
            Ok((wants, lease))
        });
        let (missing, _lease) = missing.await?;
        if !missing.is_empty() {
            let objects = remote.fetch(&missing, local.commit).await?;
            let dir = objects.path().to_owned();
            let purged = self.with_volume(volume, move |it| it.remover().find_purged_in(&dir));
            if let Some(blob) = purged.await? {
                return Err(MirrorError(format!(
                    "the server's history has content that was purged (blob {blob}), so nothing \
                     is pulled; cherry-pick the server's new commits into a new clone of the \
                     cell, and force-push that clone to the server"
                )));
            }
            remote.install_packs(objects).await?;
        }
        // Another worker, or an earlier run of this node, may have had the last round.
        let mirror = self.mirror.clone();
        let saved = (self.service).blocking(move |this| Ok(positions::load(this, &mirror)));
        let saved = (saved.await?).and_then(|hex| Oid::from_hex(hex.as_bytes()).ok());
        if let Some((seen, tip)) = self.remote_commit.or(saved).zip(tip)
            && self.mirror.setting.push
            && (self.with_volume(volume, move |it| it.would_push_back(seen, tip))).await?
        {
            return Err(MirrorError(format!(
                "a forced push has removed commit {seen} from {branch} on the server, and the \
                 mirror would publish it again; force the same push to the cell, or add the \
                 mirror again to keep the commit"
            )));
        }
        if let Some(mut tip) = tip {
            match self
                .with_volume(volume, move |it| it.relation_to(tip))
                .await?
            {
                UpstreamRelation::Included | UpstreamRelation::Replaced => {}
                UpstreamRelation::Unknown => {
                    let why = "the server sent no pack; it must speak git's smart protocol";
                    return Err(MirrorError(why.to_owned()));
                }
                UpstreamRelation::Ahead(pushes) => {
                    for pushed in pushes {
                        // After a cut, histories can look unrelated because their base is gone.
                        tip = remote.merge(pushed, tip, local.is_cut).await.map_err(|why| {
                            MirrorError(format!(
                                "cannot merge the server's commits with those pushed to the cell; \
                                 merge them in a clone and push that to the cell: {why}"
                            ))
                        })?;
                    }
                    updates.insert(0, create(local.branch.as_deref().unwrap_or(branch), tip));
                }
            }
        }
        if updates.is_empty() {
            return Ok(false);
        }
        let proposal = WriteProposal::new("push", volume.name(), "mirror");
        let proposal = proposal.with_refs(&updates, volume.repo().path(), None);
        let verdict = self.service.approval.before_accept(&proposal).await;
        verdict.map_err(|why| MirrorError(format!("--before-accept refuses the pull: {why}")))?;
        if self.service.members.is_leaving() {
            return Err(MirrorError("this node is leaving the cell".to_owned()));
        }
        let verdicts = self
            .with_volume(volume, |it| it.push(updates, false))
            .await?;
        let refusal = verdicts.into_iter().find_map(Result::err);
        refusal.map_or(Ok(true), |why| {
            Err(MirrorError(format!(
                "the volume refuses the server's commits: {why}"
            )))
        })
    }

    /// Sends the default branch and the tags that the server lacks.
    async fn push(
        &self,
        volume: &Arc<Volume>,
        remote: &MirrorRemote<'_>,
        local: &PublishedRefs,
        listed: &RemoteRefs,
        branch: &str,
    ) -> Result<(), MirrorError> {
        let (mut updates, mut lease) = (Vec::new(), None);
        let theirs = listed.refs.get(branch).copied();
        if let Some(ours) = local.commit.filter(|ours| theirs != Some(*ours)) {
            if let Some(theirs) = theirs {
                match self
                    .with_volume(volume, move |it| it.relation_to(theirs))
                    .await?
                {
                    UpstreamRelation::Included => {}
                    UpstreamRelation::Replaced => lease = Some((branch, theirs)),
                    UpstreamRelation::Unknown if local.is_cut => {
                        return Err(MirrorError(format!(
                            "{branch} on the server has commits that the volume lacks. They are \
                             new, or they are gone because {CUT_CAUSE}. To merge new commits, add \
                             the mirror again with --pull --push"
                        )));
                    }
                    UpstreamRelation::Unknown | UpstreamRelation::Ahead(_) => {
                        return Err(MirrorError(format!(
                            "{branch} on the server has commits that the volume lacks; to merge \
                             them, add the mirror again with --pull --push"
                        )));
                    }
                }
            }
            updates.push((branch.to_owned(), ours));
        }
        let tags = local.tags.clone().into_iter();
        updates.extend(tags.filter(|(name, _)| !listed.refs.contains_key(name)));
        remote.push(&updates, lease).await
    }
}
