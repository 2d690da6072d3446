//! Decides when the exported history is replaced before git clients get the history.
//!
//! Commits that no member has served lose their leaked files. If another member has nevertheless replaced a served
//! commit, the served commit becomes an ancestor again. `docs/dev/export.md` has the design.
//!
//! Invariant: a replacement has the tree of the replaced commit, and contains every commit that was pushed or is known
//! to be served. Threads: any; only [`ServedCommits`] waits for members.

use std::collections::HashSet;
use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_commits::VolumeResult;
use cellfs_commits::view::View;
use cellfs_commits::writer::CommitWriter;
use cellfs_model::merge::view::{EXPORT_HEADER, dot_of};
use cellfs_model::record::commit_graph::CommitGraph;
use cellfs_model::record::git_commit::{self, GitCommit};
use cellfs_storage::git::closure::peeled_commit;
use cellfs_storage::git::objects::{MemoryStore, ObjectStore};

use super::commits::{REWRITTEN, is_folder_commit, is_made_by_node, may_be_replaced};
use super::leaks::LeakedFiles;
use super::{HistoryExport, KEEP_SERVED_MESSAGE, REPLACEMENT_MESSAGE};

/// Asks the other members which exported commits their git clients may have.
pub trait ServedCommits: Send + Sync + std::fmt::Debug {
    /// Returns the latest of `commits`, children first, that connected members may have served. Blocks, so the volume's
    /// thread must not call this method.
    fn among(&self, commits: &[Oid]) -> Vec<Oid>;
}

/// What must happen before git clients get an exported commit.
#[derive(Debug)]
pub enum LeakVerdict {
    /// No unpublished commit leaks a file.
    Clean,
    /// Files leak, unless other members have served these commits.
    AskMembers(Vec<Oid>),
    /// Clients are to get this commit instead. The commit's objects are in the stage.
    Replace(Oid),
}

impl HistoryExport {
    /// Sets the way to ask the other members. Until then, only this node's clients count.
    pub fn set_served_commits(&self, members: Arc<dyn ServedCommits>) {
        self.served_elsewhere.get_or_init(|| members);
    }

    /// Returns the latest of `commits` that the other members may have served.
    pub fn ask_members(&self, commits: &[Oid]) -> Vec<Oid> {
        let members = self.served_elsewhere.get();
        members
            .map(|member| member.among(commits))
            .unwrap_or_default()
    }

    /// Returns the latest of `commits` that this node's default branch has shown to git clients.
    ///
    /// # Errors
    /// Fails if the history cannot be read.
    pub fn served_among(&self, commits: Vec<Oid>) -> VolumeResult<Vec<Oid>> {
        let graph = self.store.graph(&*self.repo);
        let shown = stored_commits(graph, self.store.shown_commit(&self.store.view())?)?;
        let mut commits = stored_commits(graph, commits)?;
        let unserved: HashSet<Oid> = graph.range(&commits, &shown)?.into_iter().collect();
        commits.retain(|id| !unserved.contains(id));
        Ok(graph.independent(&commits)?)
    }

    /// Looks for leaked files in the history of the exported commit `tip`, by the view's rules. `served` is the answer
    /// of the other members, or `None` before the question.
    pub fn judge_leaks(
        &self,
        view: &View,
        stage: &MemoryStore,
        tip: Oid,
        served: Option<&[Oid]>,
    ) -> VolumeResult<LeakVerdict> {
        let graph = self.store.graph(stage);
        let table = self.store.ref_table(view)?;
        let mut published = table.stored.pushed_commits();
        published.extend(self.store.shown_commit(view)?);
        if let Some(served) = served {
            published.extend(served);
            for entry in table.visible.values() {
                published.extend(peeled_commit(stage, entry.to)?);
            }
        }

        let mut published = stored_commits(graph, published)?;
        let exported = git_commit::read(stage, &tip)?.tree;
        if served.is_none() && self.rules_out_leaks(graph, view, [tip, exported], &published)? {
            return Ok(LeakVerdict::Clean);
        }

        for id in graph.range(&[tip], &published)? {
            if self.repo.is_shallow(&id)
                || !graph.node(id)?.by_cellfs
                || !may_be_replaced(&git_commit::read(stage, &id)?)
            {
                published.push(id);
            }
        }

        let commits = graph.range(&[tip], &published)?;
        let leaks = LeakedFiles::find(stage, &commits, view.tree, exported)?;
        Ok(match served {
            _ if leaks.is_empty() => LeakVerdict::Clean,
            None => LeakVerdict::AskMembers(commits),
            Some(_) => LeakVerdict::Replace(leaks.remove_from(graph, &commits, tip)?),
        })
    }

    /// Commits that the view's commit exports as `replacement`, whose objects are in `stage`.
    pub fn replace(
        &self,
        writer: &mut dyn CommitWriter,
        view: &View,
        stage: &MemoryStore,
        replacement: Oid,
    ) -> VolumeResult<()> {
        let mut next = writer.next_commit(view);
        let context = self.store.commit_context();
        let message = format!("{REPLACEMENT_MESSAGE}{replacement}\n");
        next.write_content(&context, stage, Vec::from_iter(view.commit), &message, &[])?;
        // The record commit carries the replacement to the other nodes, which then need not compute the replacement.
        next.keep_commit = Some(replacement);
        writer.install(view, stage, next)?;
        writer.flush_held()
    }

    /// Makes `served` an ancestor of the exported history again, if a replacement has dropped `served`.
    pub fn keep_served(&self, writer: &mut dyn CommitWriter, served: Oid) -> VolumeResult<()> {
        let view = self.store.view();
        let stage = view.new_stage();
        let Some(content) = view.commit else {
            return Ok(());
        };
        let graph = self.store.graph(&stage);
        if !graph.is_commit(served)? {
            return Ok(());
        }

        let tips = self.head_commits(&view)?;
        if self.is_known_ancestor(graph, served, &tips)? {
            return Ok(());
        }

        let lost = graph.range(&[served], &tips)?;
        if lost.is_empty() || !was_dropped_by_replacement(graph, content, served)? {
            return Ok(());
        }
        if !self.repo.has(&content)? {
            writer.checkpoint(&view)?;
            writer.flush_held()?;
        }

        let tip = self.commit(content)?;
        // The merge of several heads is in the history of no single head.
        if graph.contains(tip, &[served])? {
            return Ok(());
        }

        let view = self.store.view();
        let stage = view.new_stage();
        let newest = git_commit::read(&stage, &tip)?;
        let parents = vec![tip, served];
        let message = KEEP_SERVED_MESSAGE.as_bytes();
        let mut merge = GitCommit::by_cellfs(newest.tree, parents, newest.seconds(), message);
        merge.extra = vec![(EXPORT_HEADER.into(), REWRITTEN.to_vec())];
        self.replace(writer, &view, &stage, merge.put(&stage)?)
    }
}

/// Leaves out the commits that this node has not received, or has pruned.
pub(super) fn stored_commits(
    graph: CommitGraph<'_>,
    commits: impl IntoIterator<Item = Oid>,
) -> VolumeResult<Vec<Oid>> {
    let mut stored = Vec::new();
    for id in commits {
        stored.extend(graph.is_commit(id)?.then_some(id));
    }
    Ok(stored)
}

/// Whether the history of `content` has a replacement, and the original of every commit up to the exported commit
/// `served`. After a forced push or a purge some originals are missing, and the exported commits without an original
/// must stay out.
fn was_dropped_by_replacement(
    graph: CommitGraph<'_>,
    content: Oid,
    served: Oid,
) -> VolumeResult<bool> {
    let mut dots = HashSet::new();
    for id in graph.range(&[served], &[content])? {
        let commit = git_commit::read(graph.objs, &id)?;
        if !is_made_by_node(&commit) && commit.message != KEEP_SERVED_MESSAGE.as_bytes() {
            return Ok(false);
        }
        dots.extend(dot_of(&commit));
    }

    let mut has_replacement = false;
    for id in graph.range(&[content], &[served])? {
        let commit = git_commit::read(graph.objs, &id)?;
        if let Some(dot) = dot_of(&commit).filter(|_| is_folder_commit(&commit)) {
            dots.remove(&dot);
            has_replacement |= commit.message.starts_with(REPLACEMENT_MESSAGE.as_bytes());
        }
    }
    Ok(has_replacement && dots.is_empty())
}
