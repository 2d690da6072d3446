//! Finds the state that a pusher knew: all earlier pushes, and the folder commits in the clone.
//!
//! A push means the difference between that state and the pushed tree, whether or not the push is
//! forced. Folder writes outside that state are concurrent with the push and survive.

use std::collections::HashSet;
use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_base::stamp::Dot;
use cellfs_commits::VolumeResult;
use cellfs_commits::derive;
use cellfs_commits::view::{HeadInfo, View};
use cellfs_model::merge::unrecorded::UnrecordedCommits;
use cellfs_model::merge::view::dot_of;
use cellfs_model::record::commit::has_seen;
use cellfs_model::record::git_commit::{self, GitCommit};
use cellfs_model::record::ref_markers::{PUSHED, PUSHED_STATE};
use cellfs_storage::git::objects::{MemoryStore, ObjectStore};

use super::ReceiverSession;
use super::import::BranchUpdate;

/// A state that is part of the base, with the dot of the real commit that introduced the state.
pub(super) type BasePart = (Dot, HeadInfo);

/// What the commits of a client reveal about the client's knowledge.
#[derive(Default)]
struct ClientHistory {
    /// Recorded content commits that the client has.
    known: Vec<Oid>,
    /// Commits that the view lacks, children first.
    new: Vec<(Oid, GitCommit)>,
}

impl ReceiverSession<'_> {
    /// Works out what an accepted update of the default branch from `old` to `new` is based on.
    pub(super) fn find_push_base(
        &mut self,
        view: &View,
        old: Option<Oid>,
        new: Oid,
    ) -> VolumeResult<BranchUpdate> {
        self.state.records.extend(view)?;
        let graph = self.store.graph(&*view.stage);
        let tips = self.pushed_tips(view)?;
        let marked = self.pushes_since_cut(view)?;
        let mut forced = !graph.contains(new, old.as_slice())?;
        // With several tips, the node may have advertised a commit that no client has fetched.
        let old = old.filter(|old| tips.len() < 2 || self.state.clients.holds(*old));
        let roots: Vec<Oid> = tips.iter().copied().chain(old).chain([new]).collect();
        let mut history = self.read_client_history(view, &graph.range(&roots, &marked)?)?;
        let unknown = graph.range(
            view.commit.as_slice(),
            &[&history.known[..], &marked].concat(),
        )?;
        let rewritten = find_rewritten(graph.objs, &history.new, &unknown, forced)?;
        forced |= !rewritten.is_empty();
        history.known.extend(rewritten);

        let scratch = Arc::new(view.new_stage());
        let mut parts = self.recorded_parts(view, &history.known)?;
        for tip in tips.iter().filter(|tip| !marked.contains(tip)) {
            parts.extend(self.replay_unmarked_push(view, &scratch, *tip, &marked)?);
        }
        let mut base = self.join_parts(view, &scratch, &parts)?;
        if history.known.is_empty()
            && let [tip] = tips[..]
        {
            // The pusher saw the files in the form of the last push, not in the exported form.
            base.commit = Some(tip);
        }
        let seen = view.seen();
        history
            .new
            .retain(|(_, commit)| dot_of(commit).is_some_and(|dot| !has_seen(&seen, dot)));
        Ok(BranchUpdate {
            commit: new,
            // If the folder shows exactly what the pusher knew, nothing is concurrent.
            base: if base.tree == view.tree {
                // The view's commit may export files that were still hidden from the pusher.
                View {
                    commit: base.commit,
                    stage: base.stage,
                    ..view.clone()
                }
            } else {
                base
            },
            ahead: UnrecordedCommits::read(graph.objs, &history.new)?,
            forced,
        })
    }

    fn read_client_history(&self, view: &View, commits: &[Oid]) -> VolumeResult<ClientHistory> {
        let recorded = &self.state.records.by_content;
        let mut history = ClientHistory::default();
        for id in commits {
            let content = self.export.content_behind(*id)?;
            let in_view = [content, *id]
                .into_iter()
                .find(|id| recorded.contains_key(id));
            history.known.extend(in_view);
            if in_view.is_some() || content != *id {
                continue;
            }
            // Only commits that a node authored matter, and a first push may be huge.
            let commit = git_commit::read(&*view.stage, id)?;
            if dot_of(&commit).is_some() || commit.author.windows(8).any(|w| w == b"@cellfs>") {
                history.new.push((*id, commit));
            }
        }
        Ok(history)
    }

    /// Returns the states of the marked pushes and of the latest `known` content commits.
    pub(super) fn recorded_parts(&self, view: &View, known: &[Oid]) -> VolumeResult<Vec<BasePart>> {
        let index = &self.state.records;
        let src = self.store.source(view);
        let refs = &self.store.ref_table(view)?.stored;
        let states = refs.values(PUSHED_STATE);
        let mut parts = Vec::new();
        for push in refs.values(PUSHED) {
            let dot = push.stamp.dot();
            let alone = states.iter().find(|v| v.stamp == push.stamp);
            if let Some(id) = alone.map(|v| &v.to).or_else(|| index.by_dot.get(&dot)) {
                parts.push((dot, derive::read_head(src, *id)?));
            }
        }

        let mut recorded = known.to_vec();
        recorded.retain(|id| index.by_content.contains_key(id));
        let latest = self.store.graph(src.objs).independent(&recorded)?;
        for id in latest
            .iter()
            .filter_map(|content| index.by_content.get(content))
        {
            let head = derive::read_head(src, *id)?;
            parts.push((head.stamp.dot(), head));
        }
        Ok(parts)
    }

    pub(super) fn join_parts(
        &self,
        view: &View,
        scratch: &Arc<MemoryStore>,
        parts: &[BasePart],
    ) -> VolumeResult<View> {
        let is_covered = |(dot, head): &BasePart| {
            parts
                .iter()
                .any(|(_, other)| other.id != head.id && other.has_seen(*dot))
        };
        let independent = parts.iter().filter(|part| !is_covered(part));
        let heads = derive::frontier_of(independent.map(|(_, head)| head.clone()).collect());
        // A pushed version outlives a removal in the folder. Its location then comes from the real
        // commit of the push, which is no ancestor of the pusher's state.
        let base =
            derive::derive_view_within(scratch.clone(), &self.store.cache, heads, &view.heads)?;
        base.stage.absorb(scratch);
        Ok(base)
    }
}

/// Returns the folder commits among `unknown` of which the client pushes a rewritten copy.
///
/// An amended commit keeps its dot header. A rebased commit keeps only author and message, as a
/// cherry-pick does, so that evidence counts only if the push is known to be forced.
fn find_rewritten(
    objs: &dyn ObjectStore,
    new: &[(Oid, GitCommit)],
    unknown: &[Oid],
    forced: bool,
) -> VolumeResult<Vec<Oid>> {
    let mut dots = HashSet::new();
    let mut texts = HashSet::new();
    for (_, commit) in new {
        if let Some(dot) = dot_of(commit) {
            dots.insert(dot);
        } else if forced {
            texts.insert((commit.author.clone(), commit.message.clone()));
        }
    }

    let mut found = Vec::new();
    for id in unknown.iter().rev() {
        if dots.is_empty() && texts.is_empty() {
            break;
        }
        let commit = git_commit::read(objs, id)?;
        if dot_of(&commit).is_some_and(|dot| dots.remove(&dot))
            || texts.remove(&(commit.author, commit.message))
        {
            found.push(*id);
        }
    }
    Ok(found)
}
