//! Marks the objects that a set of roots reaches in a history with removals.
//!
//! Invariant: an object that is missing without an excuse is an error, so a damaged repository is
//! never pruned.

use std::collections::HashSet;
use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_model::record::commit::{self, is_record_commit};
use cellfs_model::record::git_tree::{self, GITLINK};
use cellfs_model::record::model::FileKind;
use cellfs_model::record::{RecordResult, git_commit};
use cellfs_storage::chunk::manifest;
use cellfs_storage::git::closure;
use cellfs_storage::git::objects::{ObjectError, ObjectKind, ObjectStore, RemovedObjects};
use cellfs_storage::git::prune::ObjectList;
use cellfs_storage::git::repo::BareRepo;

/// Whether a walk keeps the purged blobs that it meets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PurgedBlobs {
    /// The blobs are the content that was purged.
    Skip,
    /// The blobs were written again after the purge, or only equal purged content.
    Keep,
}

/// The objects marked so far.
#[derive(Debug)]
pub(super) struct LiveObjects {
    repo: Arc<BareRepo>,
    removed: Arc<RemovedObjects>,
    marked: HashSet<Oid>,
    /// The marked commits and trees below which purged blobs are marked too.
    marked_whole: HashSet<Oid>,
    /// The commits that stay without their ancestors, and that the replicated history lacks.
    local: HashSet<Oid>,
    /// The marked objects of the repository that no caller has taken yet.
    list: ObjectList,
    /// Children with the parents that the walk did not follow.
    cut_edges: Vec<(Oid, Oid)>,
}

/// A purged file can have the same bytes as a node of the records, so their trees keep all blobs.
fn policy_for_tree(
    objs: &dyn ObjectStore,
    id: Oid,
    commit: &git_commit::GitCommit,
    otherwise: PurgedBlobs,
) -> PurgedBlobs {
    if is_record_commit(commit) && commit::decode(objs, &id).is_ok() {
        PurgedBlobs::Keep
    } else {
        otherwise
    }
}

impl LiveObjects {
    pub(super) fn new(repo: Arc<BareRepo>, removed: Arc<RemovedObjects>) -> Self {
        Self {
            repo,
            removed,
            marked: HashSet::new(),
            marked_whole: HashSet::new(),
            local: HashSet::new(),
            list: ObjectList::default(),
            cut_edges: Vec::new(),
        }
    }

    pub(super) fn contains(&self, id: &Oid) -> bool {
        self.marked.contains(id)
    }

    /// Returns whether an object is marked together with the purged blobs that it reaches.
    pub(super) fn contains_whole(&self, id: &Oid) -> bool {
        self.contains(id) && (self.removed.blobs.is_empty() || self.marked_whole.contains(id))
    }

    pub(super) fn take_list(&mut self) -> ObjectList {
        std::mem::take(&mut self.list)
    }

    /// Returns the marked commits that have a parent which git must not visit.
    pub(super) fn shallow_commits(&self) -> HashSet<Oid> {
        // An edge whose parent stays for another reason needs no entry in the `shallow` file. But a purge rewrites
        // nothing behind a cut, so a commit that clones see must not lead to a parent that may lack purged files.
        let may_follow = |child: &Oid, parent: &Oid| {
            if self.contains_whole(child) {
                self.contains_whole(parent)
            } else {
                self.contains(parent)
            }
        };
        let edges = self
            .cut_edges
            .iter()
            .filter(|(child, parent)| !may_follow(child, parent))
            // For git, the replicated history ends at the cut, whatever else is stored.
            .filter(|(child, parent)| self.contains(child) || !self.local.contains(parent));
        edges.map(|(child, _)| *child).collect()
    }

    fn mark(&mut self, id: Oid, name: &[u8]) -> RecordResult<bool> {
        let is_new = self.marked.insert(id);
        // The objects of a merged view exist only in memory.
        if is_new && self.repo.has(&id)? {
            self.list.push(&id, name);
        }
        Ok(is_new)
    }

    /// Marks the content of a version, if it is stored.
    pub(super) fn add_content(
        &mut self,
        objs: &dyn ObjectStore,
        kind: FileKind,
        blob: Oid,
        purged: PurgedBlobs,
    ) -> RecordResult<()> {
        let is_skipped = purged == PurgedBlobs::Skip && self.removed.blobs.contains(&blob);
        if is_skipped || !kind.has_bytes() || !objs.has(&blob)? {
            return Ok(());
        }
        self.mark(blob, b"")?;
        if kind == FileKind::Large
            && let Ok(head) = manifest::parse_head(&objs.get(&blob, ObjectKind::Blob)?)
            && objs.has(&head.top)?
        {
            self.add(objs, [head.top], PurgedBlobs::Keep)?;
        }
        Ok(())
    }

    /// Marks a commit of the local history. [`Self::add`] still follows the commit's parents.
    pub(super) fn add_without_parents(&mut self, id: Oid) -> RecordResult<()> {
        if self.contains(&id) || !self.local.insert(id) {
            return Ok(());
        }
        self.list.push(&id, b"");
        let repo = self.repo.clone();
        let commit = git_commit::read_exact(&*repo, &id)?;
        let purged = policy_for_tree(&*repo, id, &commit, PurgedBlobs::Skip);
        self.cut_edges
            .extend(commit.parents.iter().map(|parent| (id, *parent)));
        self.add(&*repo, [commit.tree], purged)
    }

    /// Marks everything that `roots` reach.
    pub(super) fn add(
        &mut self,
        objs: &dyn ObjectStore,
        roots: impl IntoIterator<Item = Oid>,
        purged: PurgedBlobs,
    ) -> RecordResult<()> {
        let unnamed = |id, purged| (id, Vec::new(), purged);
        let mut stack = Vec::from_iter(roots.into_iter().map(|id| unnamed(id, purged)));
        while let Some((id, name, purged)) = stack.pop() {
            let keeps = purged == PurgedBlobs::Keep && !self.removed.blobs.is_empty();
            if self.removed.blobs.contains(&id) && !(keeps && objs.has(&id)?) {
                continue;
            }
            // An object that an earlier walk marked without its purged blobs needs a second visit.
            if !(self.mark(id, &name)? | (keeps && self.marked_whole.insert(id))) {
                continue;
            }
            let object = objs.find(&id)?.ok_or(ObjectError::Missing(id))?;
            let mut children = Vec::new();
            match object.kind {
                ObjectKind::Tree => {
                    for entry in git_tree::read(objs, &id)? {
                        if entry.is_tree() || self.removed.blobs.contains(&entry.id) {
                            stack.push((entry.id, entry.name, purged));
                        } else if entry.mode != GITLINK
                            && self.mark(entry.id, &entry.name)?
                            && !objs.has(&entry.id)?
                        {
                            return Err(ObjectError::Missing(entry.id).into());
                        }
                    }
                }
                ObjectKind::Commit => {
                    let commit = git_commit::read_exact(objs, &id)?;
                    let for_tree = policy_for_tree(objs, id, &commit, purged);
                    for parent in commit.parents {
                        let is_cut = self.removed.edges.contains(&(id, parent));
                        if is_cut || objs.hides_parent(&id, &parent) {
                            self.cut_edges.push((id, parent));
                        } else {
                            children.push(parent);
                        }
                    }
                    stack.extend(children.drain(..).map(|id| unnamed(id, purged)));
                    stack.push(unnamed(commit.tree, for_tree));
                }
                ObjectKind::Tag | ObjectKind::Blob => {
                    closure::children(&id, &object, &mut children)?;
                }
            }
            stack.extend(children.into_iter().map(|id| unnamed(id, purged)));
        }
        Ok(())
    }
}
