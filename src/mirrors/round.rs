//! One round of work on a mirror: list the server's refs, pull, then push.
//!
//! Invariants: a round never moves a tag, and discards a commit only because a forced push has
//! dropped it on the other side. A tag never fails a round. Only a round that may push publishes
//! the folder's commits.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cellfs_base::clock;
use cellfs_base::id::Oid;
use cellfs_base::ref_name::{BRANCHES, TAGS};
use cellfs_cell::approval::WriteProposal;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::volumes::incoming_room::IncomingRoom;
use cellfs_control::failure::CommandError;
use cellfs_pushes::UpstreamRelation;
use cellfs_pushes::check_object_sizes;
use cellfs_storage::git::objects::ObjectStore;
use cellfs_volume::{RequestedRefUpdate, Volume, VolumeResult};

use super::cut::CUT_CAUSE;
use super::forced::ForcedPushGuard;
use super::lfs::LargeFileMirror;
use super::remote::{MirrorError, MirrorRemote, RemoteRefs};
use super::schedule::{RoundOutcome, RoundPlan};
use super::tags::{RefusedTags, TagBatches, TagValues};
use super::{ConfiguredMirror, MirrorService, cut};

/// A round waits this long for heads that peers have announced.
const CATCH_UP_PATIENCE: Duration = Duration::from_secs(10);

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

/// Where tags go.
#[derive(Clone, Copy, Debug)]
enum TagDirection {
    ToCell,
    ToServer,
}

/// Runs the rounds of one mirror, and remembers the last success.
pub(crate) struct MirrorRound<'a> {
    service: &'a Arc<MirrorService>,
    mirror: &'a ConfiguredMirror,
    large_files: LargeFileMirror,
    pushed: Option<PublishedRefs>,
    refused_tags: RefusedTags,
    retry_after_s: Arc<AtomicU64>,
    pub(super) guard: ForcedPushGuard<'a>,
    /// The server's branch.
    pub(crate) remote_commit: Option<Oid>,
    /// What the round left out.
    pub(crate) note: Option<String>,
    /// Whether one side lacks something that it should have. The note says what.
    pub(crate) is_incomplete: bool,
    /// The server may lack something that another round can push.
    pub(crate) is_outdated: bool,
}

impl<'a> MirrorRound<'a> {
    pub(super) async fn new(service: &'a Arc<MirrorService>, mirror: &'a ConfiguredMirror) -> Self {
        let retry_after_s = Arc::<AtomicU64>::default();
        Self {
            service,
            mirror,
            large_files: LargeFileMirror::new(service, &mirror.address, retry_after_s.clone()),
            pushed: None,
            refused_tags: RefusedTags::default(),
            retry_after_s,
            guard: ForcedPushGuard::load(service, mirror).await,
            remote_commit: None,
            note: None,
            is_incomplete: false,
            is_outdated: false,
        }
    }

    pub(crate) async fn run(&mut self, plan: RoundPlan) -> Result<RoundOutcome, MirrorError> {
        let this = self.service;
        let setting = &self.mirror.setting;
        if plan.must_ask {
            self.wait_for_announced_heads().await;
        }

        let name = setting.volume.clone();
        let volume = this
            .blocking(move |this| this.volumes.open_or_create(&name))
            .await?;
        let receipt = this.volumes.await_receipt(volume.name()).await;
        receipt.map_err(CommandError::from)?;
        let mut local = self.read_refs(&volume, plan.may_push).await?;
        if !plan.must_ask && self.pushed.as_ref() == Some(&local) {
            return Ok(RoundOutcome::Done);
        }

        let is_cut = local.is_cut;
        let explain = |error| if is_cut { cut::explain(error) } else { error };
        let remote = MirrorRemote {
            repo: volume.repo.path(),
            address: &self.mirror.address,
            scratch: &this.options.state.join("tmp"),
            retry_after_s: self.retry_after_s.clone(),
        };
        let last_pushed = self.pushed.take();
        let mut listed = remote.list().await?;
        let branch = self.choose_branch(&local, &listed)?;
        let mut may_push = plan.may_push;
        let mut outcome = RoundOutcome::Done;
        let pulled = self.pull_all(&volume, &remote, &local, &listed, &branch);
        let has_pulled = pulled.await.map_err(explain)?;
        if has_pulled {
            // The folder may have changed during the pull, so the wait for quiet begins again.
            if may_push && !plan.is_overdue {
                may_push = false;
                outcome = RoundOutcome::Deferred;
            }
            local = self.read_refs(&volume, may_push).await?;
        }
        if may_push {
            let pushed = self.push_all(&volume, &remote, &local, &mut listed, &branch);
            if pushed.await.map_err(explain)? {
                outcome = RoundOutcome::Pushed;
            }
        }

        let commit = listed.refs.get(&branch).copied();
        self.describe_gaps(&volume, &local, &listed, commit).await?;
        let is_on_server = |report: &PublishedRefs| !has_pulled && report.commit == commit;
        let pushed = may_push.then_some(local);
        let pushed = pushed.or_else(|| last_pushed.filter(is_on_server));
        self.is_outdated |= pushed.is_none();
        self.pushed = pushed.filter(|_| !self.is_outdated);
        self.remote_commit = commit;
        Ok(outcome)
    }

    /// Tells all nodes of a pause that the server has asked for in the last round.
    pub(super) async fn store_pause(&mut self) {
        let seconds = self.retry_after_s.swap(0, Ordering::Relaxed);
        if seconds > 0 {
            let end = clock::now_ms().saturating_add(seconds.saturating_mul(1000));
            self.guard
                .tracker
                .update(|state| state.retry_at_ms = end)
                .await;
        }
    }

    /// Pulls the branch and then the new tags, as far as the mirror pulls. Returns whether anything
    /// was new.
    async fn pull_all(
        &mut self,
        volume: &Arc<Volume>,
        remote: &MirrorRemote<'_>,
        local: &PublishedRefs,
        listed: &RemoteRefs,
        branch: &str,
    ) -> Result<bool, MirrorError> {
        let pulls = self.mirror.setting.pull;
        let mut has_pulled = false;
        if let Some(&tip) = listed.refs.get(branch) {
            // A mirror that only pushes needs one pull to carry out a decision.
            if pulls || self.guard.decision(tip).is_some() {
                let alone = RemoteRefs::of([(branch.to_owned(), tip)]);
                has_pulled = self.pull(volume, remote, local, &alone, branch).await?;
                self.guard.note_pulled(tip).await;
            } else if let Some(rewrite) = self.guard.inspect(volume, tip).await? {
                return Err(self.guard.stop(&rewrite));
            }
        }
        if pulls {
            // The fetch of the tags must know of the new commit, or it gets the history again.
            let publishes = false;
            let local = &self.read_refs(volume, publishes).await?;
            let tags = self
                .refused_tags
                .select(&listed.tags(), &local.tags, Instant::now());
            let taken = self.transfer_tags(volume, remote, local, tags, TagDirection::ToCell);
            has_pulled |= !taken.await?.is_empty();
            has_pulled |= self.large_files.complete_folder(volume).await?;
        }
        Ok(has_pulled)
    }

    /// Pushes the branch and the new tags, and enters them into `listed`. Returns whether the server
    /// lacked anything.
    async fn push_all(
        &mut self,
        volume: &Arc<Volume>,
        remote: &MirrorRemote<'_>,
        local: &PublishedRefs,
        listed: &mut RemoteRefs,
        branch: &str,
    ) -> Result<bool, MirrorError> {
        let tags = local.tags.values().copied().collect();
        self.large_files.upload(volume, local.commit, tags).await?;
        let mut offered = PublishedRefs {
            tags: self
                .refused_tags
                .select(&local.tags, &listed.tags(), Instant::now()),
            ..local.clone()
        };
        for (name, id) in self
            .guard
            .find_dropped_tags(volume, offered.tags.clone())
            .await?
        {
            let why = "it has commits that a forced push has dropped; delete the tag in the cell";
            offered.tags.remove(&name);
            self.refused_tags
                .insert(name, id, why.to_owned(), Instant::now());
        }

        let new_commit = local
            .commit
            .filter(|ours| listed.refs.get(branch) != Some(ours));
        let has_news = new_commit.is_some() || !offered.tags.is_empty();
        let mut suspects = TagValues::new();
        if let Err(error) = self.push(volume, remote, &offered, listed, branch).await {
            if offered.tags.is_empty() {
                return Err(error);
            }
            suspects = std::mem::take(&mut offered.tags);
            self.push(volume, remote, &offered, listed, branch).await?;
        }
        if let Some(ours) = new_commit {
            listed.refs.insert(branch.to_owned(), ours);
            let tracker = &mut self.guard.tracker;
            tracker
                .update(|state| {
                    state.seen = new_commit;
                    state.sent = new_commit;
                })
                .await;
        }

        let sent = self.transfer_tags(volume, remote, local, suspects, TagDirection::ToServer);
        listed
            .refs
            .extend(sent.await?.into_iter().chain(offered.tags));
        Ok(has_news)
    }

    /// Transfers as many of `tags` as the other side takes, and returns those.
    async fn transfer_tags(
        &mut self,
        volume: &Arc<Volume>,
        remote: &MirrorRemote<'_>,
        local: &PublishedRefs,
        tags: TagValues,
        direction: TagDirection,
    ) -> Result<TagValues, MirrorError> {
        let mut batches = TagBatches::new(tags);
        let mut transferred = TagValues::new();
        while let Some(batch) = batches.take() {
            let result = match direction {
                TagDirection::ToCell => {
                    let listed = RemoteRefs::of(batch.clone());
                    self.pull(volume, remote, local, &listed, "")
                        .await
                        .map(drop)
                }
                TagDirection::ToServer => {
                    let offered = PublishedRefs {
                        commit: None,
                        tags: batch.clone(),
                        ..local.clone()
                    };
                    self.push(volume, remote, &offered, &RemoteRefs::default(), "")
                        .await
                }
            };
            match result {
                Ok(()) => transferred.extend(batch),
                Err(MirrorError(why)) => {
                    // The tags are not to blame if the server has gone away.
                    remote.list().await?;
                    batches.refuse(batch, &mut self.refused_tags, why, Instant::now());
                }
            }
        }
        self.is_outdated |= !batches.is_finished();
        Ok(transferred)
    }

    /// Notes what differs between the two sides after a round.
    async fn describe_gaps(
        &mut self,
        volume: &Arc<Volume>,
        local: &PublishedRefs,
        listed: &RemoteRefs,
        commit: Option<Oid>,
    ) -> Result<(), MirrorError> {
        let setting = &self.mirror.setting;
        let theirs = listed.tags();
        let mut gaps = Vec::new();
        if let Some(tip) = commit.filter(|_| !setting.push) {
            let relation = self.with_volume(volume, move |volume| volume.relation_to(tip));
            if matches!(relation.await?, UpstreamRelation::Replaced(_)) {
                gaps.push(format!(
                    "the cell lacks the server's commit {tip}, because a forced push to the cell \
                     replaced it; force the same push to the server"
                ));
            }
        }
        if setting.pull {
            gaps.extend(self.refused_tags.explain(&theirs, &local.tags, "the cell"));
            let unusable = listed.unusable.iter().filter(|name| name.starts_with(TAGS));
            gaps.extend(unusable.map(|name| {
                format!(
                    "the cell lacks {name}, whose name is not UTF-8 or too long; rename the tag"
                )
            }));
        }
        if setting.push {
            gaps.extend(
                self.refused_tags
                    .explain(&local.tags, &theirs, "the server"),
            );
        }
        gaps.extend(self.large_files.report().await?);
        self.is_incomplete = !gaps.is_empty();
        let differs =
            |(name, id): &(&String, &Oid)| theirs.get(*name).is_some_and(|theirs| theirs != *id);
        gaps.extend(local.tags.iter().filter(differs).map(|(name, _)| {
            format!("{name} has another value on the server; neither is changed")
        }));
        self.note = (!gaps.is_empty()).then(|| gaps.join(". "));
        Ok(())
    }

    /// The previous worker may have pulled commits that are still on their way here.
    async fn wait_for_announced_heads(&self) {
        let name = &self.mirror.setting.volume;
        let arrival = self.service.replication.await_announced_heads(name);
        let _perhaps_late = tokio::time::timeout(CATCH_UP_PATIENCE, arrival).await;
    }

    async fn with_volume<T: Send + 'static>(
        &self,
        volume: &Arc<Volume>,
        work: impl FnOnce(&Volume) -> VolumeResult<T> + Send + 'static,
    ) -> Result<T, MirrorError> {
        let done = self
            .service
            .blocking_with(volume, |_, volume| Ok(work(volume)?));
        Ok(done.await?)
    }

    /// Reads the volume's refs. Unless it `publishes`, the commit is the last one that was published.
    async fn read_refs(
        &mut self,
        volume: &Arc<Volume>,
        publishes: bool,
    ) -> Result<PublishedRefs, MirrorError> {
        let read = self.with_volume(volume, move |volume| {
            let published = publishes.then(|| volume.publish_main()).transpose()?;
            let view = volume.view();
            let table = volume.store.ref_table(&view)?;
            let tags = table
                .visible
                .iter()
                .filter(|(name, _)| name.starts_with(TAGS));
            let refs = PublishedRefs {
                branch: volume.pushes.decided_branch()?,
                commit: published.unwrap_or_else(|| volume.repo.get_ref(&table.default)),
                tags: tags.map(|(name, tag)| (name.clone(), tag.to)).collect(),
                is_cut: !volume.remover.removals()?.points.is_empty(),
            };
            // git reads only packs, and a tag may have arrived just now.
            volume.flush_held()?;
            let is_stored = view.commit.map(|id| volume.repo.has(&id)).transpose()?;
            Ok((refs, is_stored == Some(false)))
        });
        let (refs, is_outdated) = read.await?;
        self.is_outdated |= is_outdated && publishes;
        Ok(refs)
    }

    /// Returns the full name of the server's branch that corresponds to the default branch.
    fn choose_branch(
        &self,
        local: &PublishedRefs,
        listed: &RemoteRefs,
    ) -> Result<String, MirrorError> {
        let setting = &self.mirror.setting;
        let mut names = listed.refs.keys().chain(&listed.unusable);
        let has_branches = names.any(|name| name.starts_with(BRANCHES));
        let exists = |name: &String| listed.refs.contains_key(name);
        let head = listed.head.clone().filter(exists);
        let branch = match (&setting.branch, &local.branch) {
            (Some(given), _) if setting.push => return Ok(format!("{BRANCHES}{given}")),
            (Some(given), _) => format!("{BRANCHES}{given}"),
            // Pushing to a branch of another name needs the user's consent.
            (None, Some(own)) if setting.push || exists(own) => own.clone(),
            (None, own) => head
                .or_else(|| own.clone())
                .unwrap_or_else(|| format!("{BRANCHES}main")),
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
        &mut self,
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
        let mut wants: Vec<Oid> = updates
            .iter()
            .filter_map(|update| update.new)
            .chain(tip)
            .collect();
        let missing = self.with_volume(volume, move |volume| {
            let lease = volume.repo.lease();
            wants.retain(|id| !volume.repo.has(id).unwrap_or(false));
            Ok((wants, lease))
        });
        let (missing, _lease) = missing.await?;
        if !missing.is_empty() {
            let disk = IncomingRoom::for_objects(&self.service.volumes, volume.name());
            let objects = disk.watch(remote.fetch(&missing, local.commit)).await??;
            let dir = objects.path().to_owned();
            let sizes = self.with_volume(volume, move |_| Ok(check_object_sizes(&dir)));
            sizes.await?.map_err(MirrorError)?;

            let dir = objects.path().to_owned();
            let purged =
                self.with_volume(volume, move |volume| volume.remover.find_purged_in(&dir));
            if let Some(blob) = purged.await? {
                return Err(MirrorError(format!(
                    "the server's history has content that was purged (blob {blob}), so nothing \
                     is pulled; cherry-pick the server's new commits into a new clone of the \
                     cell, and force-push that clone to the server"
                )));
            }
            remote.install_packs(objects).await?;
        }

        let target = local.branch.as_deref().unwrap_or(branch);
        let rewrite = match tip {
            Some(tip) => self.guard.inspect(volume, tip).await?,
            None => None,
        };
        if let Some(rewrite) = rewrite {
            let answer = self.guard.answer(remote, &rewrite, local.is_cut).await?;
            updates.extend(answer.map(|(old, new)| RequestedRefUpdate {
                old,
                ..create(target, new)
            }));
        } else if let Some(mut tip) = tip {
            match self
                .with_volume(volume, move |volume| volume.relation_to(tip))
                .await?
            {
                UpstreamRelation::Included => {}
                UpstreamRelation::Replaced(_) if !self.guard.is_revived(tip) => {}
                UpstreamRelation::Unknown => {
                    let why = "the server sent no pack; it must speak git's smart protocol";
                    return Err(MirrorError(why.to_owned()));
                }
                UpstreamRelation::Ahead(pushes) | UpstreamRelation::Replaced(pushes) => {
                    for pushed in pushes {
                        // After a cut, histories can look unrelated because their base is gone.
                        tip = remote.merge(pushed, tip, local.is_cut).await.map_err(|why| {
                            MirrorError(format!(
                                "cannot merge the server's commits with those pushed to the cell; \
                                 merge them in a clone and push that to the cell: {why}"
                            ))
                        })?;
                    }
                    updates.insert(0, create(target, tip));
                }
            }
        }
        if updates.is_empty() {
            return Ok(false);
        }

        let proposal = WriteProposal::new("push", volume.name(), "mirror");
        let proposal = proposal.with_refs(&updates, volume.repo.path(), None);
        let verdict = self.service.approval.before_accept(&proposal).await;
        verdict.map_err(|why| MirrorError(format!("--before-accept refuses the pull: {why}")))?;
        let tips = updates.iter().filter_map(|update| update.new).collect();
        let known = local.tags.values().copied().chain(local.commit).collect();
        self.large_files.download(volume, tips, known).await?;
        if self.service.members.is_leaving() {
            return Err(MirrorError("this node is leaving the cell".to_owned()));
        }
        self.guard
            .tracker
            .update(|state| state.incoming = tip)
            .await;
        let verdicts = self
            .with_volume(volume, |volume| {
                let atomic = false;
                volume.push(updates, atomic)
            })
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
        let mut updates = Vec::new();
        let mut lease = None;
        let theirs = listed.refs.get(branch).copied();
        if let Some(ours) = local.commit.filter(|ours| theirs != Some(*ours)) {
            if let Some(theirs) = theirs {
                match self
                    .with_volume(volume, move |volume| volume.relation_to(theirs))
                    .await?
                {
                    UpstreamRelation::Included => {}
                    UpstreamRelation::Replaced(_) => lease = Some((branch, theirs)),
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
