//! The set of objects and git-lfs files that a changing set of tips reaches.
//!
//! Commits are read when the tips change. Trees are read only until a query has its answer, newest
//! first. While the tips only move forward, each object is read once.

use std::collections::{HashSet, VecDeque};

use cellfs_base::id::Oid;
use cellfs_model::record::git_tree::{self, GITLINK};
use cellfs_model::record::{RecordResult, git_commit};
use cellfs_storage::chunk::Sha256;
use cellfs_storage::git::closure;
use cellfs_storage::git::objects::{GitObject, ObjectError, ObjectKind, ObjectStore};
use cellfs_storage::git::repo::BareRepo;

use super::read_pointer;

/// A partly finished walk. After an error the walk is incomplete and must be discarded.
#[derive(Debug, Default)]
pub struct ReachableObjects {
    tips: HashSet<Oid>,
    found: HashSet<Oid>,
    files: HashSet<Sha256>,
    unread_trees: Vec<Oid>,
    unread_blobs: VecDeque<Oid>,
}

impl ReachableObjects {
    /// Moves the tips, and starts over if an old tip may have become unreachable.
    pub fn set_tips(&mut self, repo: &BareRepo, tips: HashSet<Oid>) -> RecordResult<()> {
        let mut lost: HashSet<Oid> = self.tips.difference(&tips).copied().collect();
        let mut queue: VecDeque<Oid> = tips.difference(&self.tips).copied().collect();
        let mut trees = Vec::new();
        while let Some(id) = queue.pop_front() {
            lost.remove(&id);
            if self.found.contains(&id) {
                continue;
            }
            let object = match repo.find(&id) {
                // An earlier value of a tag may be a purged blob.
                Ok(None) | Err(ObjectError::Purged(_)) => continue,
                Ok(Some(object)) => object,
                Err(error) => return Err(error.into()),
            };
            self.found.insert(id);
            match object.kind {
                ObjectKind::Blob => self.unread_blobs.push_back(id),
                ObjectKind::Tree => trees.push(id),
                ObjectKind::Commit => {
                    let commit = git_commit::read(repo, &id)?;
                    queue.extend(commit.parents);
                    trees.extend(self.found.insert(commit.tree).then_some(commit.tree));
                }
                ObjectKind::Tag => {
                    let mut target = Vec::new();
                    closure::children(&id, &object, &mut target)?;
                    queue.extend(target);
                }
            }
        }
        if !lost.is_empty() {
            *self = Self::default();
            return self.set_tips(repo, tips);
        }
        self.unread_trees.extend(trees.into_iter().rev());
        self.tips = tips;
        Ok(())
    }

    pub(super) fn contains(&mut self, repo: &BareRepo, id: &Oid) -> RecordResult<bool> {
        let may_be_in_tree =
            |object: GitObject| matches!(object.kind, ObjectKind::Tree | ObjectKind::Blob);
        if !self.found.contains(id) && repo.has(id)? && repo.find(id)?.is_some_and(may_be_in_tree) {
            while !self.found.contains(id) && self.read_tree(repo)? {}
        }
        Ok(self.found.contains(id))
    }

    /// Whether a reachable pointer names this git-lfs file.
    pub(super) fn points_to(&mut self, repo: &BareRepo, file: &Sha256) -> RecordResult<bool> {
        while !self.files.contains(file) && self.read_blob_or_tree(repo)? {}
        Ok(self.files.contains(file))
    }

    /// Whether the walk has found an object so far. The answer is final for commits and tags.
    pub fn has_found(&self, id: &Oid) -> bool {
        self.found.contains(id)
    }

    /// Finishes the walk, and returns the git-lfs files that reachable pointers name.
    pub fn all_files(&mut self, repo: &BareRepo) -> RecordResult<&HashSet<Sha256>> {
        while self.read_blob_or_tree(repo)? {}
        Ok(&self.files)
    }

    /// Returns the git-lfs files that `tip` reaches and the tips of earlier calls do not. The walk
    /// answers no other query afterwards.
    pub fn take_new_files(&mut self, repo: &BareRepo, tip: Oid) -> RecordResult<HashSet<Sha256>> {
        self.tips.clear();
        self.set_tips(repo, HashSet::from([tip]))?;
        self.all_files(repo)?;
        Ok(std::mem::take(&mut self.files))
    }

    /// Reads one more blob or tree; returns `false` if none is left.
    fn read_blob_or_tree(&mut self, repo: &BareRepo) -> RecordResult<bool> {
        let Some(blob) = self.unread_blobs.pop_front() else {
            return self.read_tree(repo);
        };
        self.files.extend(read_pointer(repo, &blob)?);
        Ok(true)
    }

    /// Reads one more tree; returns `false` if none is left.
    fn read_tree(&mut self, repo: &BareRepo) -> RecordResult<bool> {
        let Some(tree) = self.unread_trees.pop() else {
            return Ok(false);
        };
        for entry in git_tree::read(repo, &tree)? {
            if entry.mode != GITLINK && self.found.insert(entry.id) {
                if entry.is_tree() {
                    self.unread_trees.push(entry.id);
                } else {
                    self.unread_blobs.push_back(entry.id);
                }
            }
        }
        Ok(true)
    }
}
