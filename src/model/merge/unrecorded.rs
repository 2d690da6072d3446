//! Content commits pushed by a git client before the matching records arrive (merge rule 3).
//!
//! A client can clone from node A and push to node B while A and B are disconnected. A's content
//! commits carry the dot of the record commit and the ids of created or moved files. B uses the ids
//! and dots to apply the push on top of A's versions, so no file is duplicated when A's records
//! arrive.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use cellfs_base::id::{FileId, Oid};
use cellfs_base::limit;
use cellfs_base::name::EntryName;
use cellfs_base::stamp::Dot;
use cellfs_storage::git::objects::ObjectStore;

use crate::merge::view;
use crate::record::RecordResult;
use crate::record::commit::UnrecordedCommit;
use crate::record::git_commit;
use crate::record::git_commit::GitCommit;
use crate::record::git_tree;
use crate::record::git_tree::TreeEntry;

/// An index of the paths and file ids in content commits without local records.
#[derive(Clone, Debug, Default)]
pub struct UnrecordedCommits {
    /// The commits.
    pub commits: Vec<UnrecordedCommit>,
    /// The dots of the commits writing or removing a file, by git path.
    touched: BTreeMap<Vec<u8>, BTreeSet<Dot>>,
    ids: HashMap<u32, Vec<FileId>>,
}

impl UnrecordedCommits {
    /// Indexes content commits, given latest first. Skips commits without a dot header.
    ///
    /// # Errors
    /// Fails if a commit or tree cannot be read.
    pub fn read(objs: &dyn ObjectStore, commits: &[(Oid, GitCommit)]) -> RecordResult<Self> {
        let mut out = Self::default();
        let named = commits
            .iter()
            .filter_map(|(id, c)| Some((*id, c, view::dot_of(c)?)));
        for (content, commit, dot) in named.take(limit::UNRECORDED_COMMITS_MAX) {
            out.commits.push(UnrecordedCommit { dot, content });
            for (hash, id) in view::ids_of(commit) {
                let known = out.ids.entry(hash).or_default();
                if !known.contains(&id) {
                    known.push(id);
                }
            }
            let mut parents = Vec::with_capacity(commit.parents.len());
            for p in &commit.parents {
                parents.push(Some(git_commit::read(objs, p)?.tree));
            }
            out.record_changed_paths(objs, commit.tree, parents, dot)?;
        }
        Ok(out)
    }

    /// Returns the dots of the commits changing `path`.
    #[must_use]
    pub fn dots(&self, path: &[u8]) -> Vec<Dot> {
        let dots = self.touched.get(path);
        dots.into_iter().flatten().copied().collect()
    }

    /// Returns the changed paths.
    pub fn paths(&self) -> impl Iterator<Item = &[u8]> {
        self.touched.keys().map(Vec::as_slice)
    }

    /// Returns candidate file ids for `name` in `dirs`, latest first.
    pub fn ids(&self, dirs: &[FileId], name: &EntryName) -> impl Iterator<Item = FileId> {
        let hashes = dirs.iter().map(|d| view::location_hash(*d, name));
        let known = hashes.filter_map(|hash| self.ids.get(&hash));
        known.flatten().copied()
    }

    /// Records the file paths where `tree` differs from every parent tree.
    fn record_changed_paths(
        &mut self,
        objs: &dyn ObjectStore,
        tree: Oid,
        parents: Vec<Option<Oid>>,
        dot: Dot,
    ) -> RecordResult<()> {
        let mut todo = vec![(Vec::new(), Some(tree), parents)];
        while let Some((path, tree, parents)) = todo.pop() {
            if parents.contains(&tree) {
                continue;
            }
            let new = git_tree::read_by_name(objs, tree)?;
            let mut old = Vec::with_capacity(parents.len());
            for p in parents {
                old.push(git_tree::read_by_name(objs, p)?);
            }
            let old_names = old.iter().flat_map(BTreeMap::keys);
            for name in BTreeSet::from_iter(new.keys().chain(old_names)) {
                let now = new.get(name);
                if old.iter().any(|o| o.get(name) == now) {
                    continue;
                }
                let at = git_tree::join_path(&path, name);
                let subtree = |e: Option<&TreeEntry>| e.filter(|e| e.is_tree()).map(|e| e.id);
                let was: Vec<Option<&TreeEntry>> = old.iter().map(|o| o.get(name)).collect();
                let is_file = |e: &TreeEntry| !e.is_tree();
                if now.is_some_and(is_file) || was.iter().flatten().any(|e| is_file(e)) {
                    self.touched.entry(at.clone()).or_default().insert(dot);
                }
                let below: Vec<Option<Oid>> = was.into_iter().map(subtree).collect();
                if subtree(now).is_some() || below.iter().any(Option::is_some) {
                    todo.push((at, subtree(now), below));
                }
            }
        }
        Ok(())
    }
}
