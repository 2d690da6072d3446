//! Compares an index with a commit, and turns an index into a commit. Threads: any.

use std::collections::BTreeMap;

use cellfs_base::id::Oid;
use cellfs_storage::git::object_files::encode_loose;
use cellfs_storage::git::objects::{GitObject, ObjectKind, id_of};

use super::directory::{components, join_paths};
use super::index::{GitIndex, StagedObject};
use super::objects::{RepositoryObjects, loose_path};
use crate::record::git_commit::GitCommit;
use crate::record::git_tree::{self, TREE, TreeEntry};

/// A comparison reads at most this many trees. A tree can name one subtree many times.
const COMPARED_TREES_MAX: usize = 100_000;

/// For each path with a staged change, what the index had there before the change.
pub(super) type StagedChanges = BTreeMap<Vec<u8>, Vec<StagedObject>>;

/// The files of loose objects, by their paths below `objects`.
pub(super) type LooseObjectFiles = BTreeMap<Vec<u8>, Vec<u8>>;

/// The trees that `git write-tree` would make of an index.
pub(super) struct IndexTrees {
    root: Oid,
    trees: BTreeMap<Oid, Vec<TreeEntry>>,
}

impl IndexTrees {
    /// Returns `None` if the index does not use SHA-1. An unmerged path gets its own side's version.
    pub(super) fn new(index: &GitIndex) -> Option<Self> {
        let mut dirs: BTreeMap<Vec<&[u8]>, Vec<TreeEntry>> = BTreeMap::new();
        for (path, entries) in &index.paths {
            let mut objects = entries.iter().map(|entry| &entry.object);
            let object = objects.find(|object| matches!(object.stage(), 0 | 2));
            let Some(object) = object.filter(|object| !object.is_intent_to_add()) else {
                continue;
            };
            let mut names = Vec::from_iter(components(path));
            let id = Oid::try_from(object.id.as_slice()).ok()?;
            let entry = TreeEntry::new(object.mode, names.pop()?, id);
            dirs.entry(names).or_default().push(entry);
        }

        // A directory sorts after its parent, so the last one has all its entries.
        let mut trees = BTreeMap::new();
        loop {
            let (mut names, entries) = dirs.pop_last().unwrap_or_default();
            let id = id_of(ObjectKind::Tree, &git_tree::encode(entries.clone()));
            trees.insert(id, entries);
            let Some(name) = names.pop() else {
                return Some(Self { root: id, trees });
            };
            let entry = TreeEntry::new(TREE, name, id);
            dirs.entry(names).or_default().push(entry);
        }
    }

    fn entries_of(
        &self,
        tree: Option<Oid>,
        objects: &RepositoryObjects<'_>,
    ) -> Option<Vec<TreeEntry>> {
        let Some(id) = tree else {
            return Some(Vec::new());
        };
        match self.trees.get(&id) {
            Some(entries) => Some(entries.clone()),
            None => git_tree::parse(&objects.find(id)?.data),
        }
    }

    /// Returns what the index stages on top of the commit `head`, or `None` if a tree is unknown.
    pub(super) fn changes_since(
        &self,
        head: Option<Oid>,
        objects: &RepositoryObjects<'_>,
    ) -> Option<StagedChanges> {
        let head_tree = match head {
            Some(id) => Some(objects.commit(id)?.tree),
            None => None,
        };
        let mut changes = StagedChanges::new();
        let mut pending = vec![(Vec::new(), [head_tree, Some(self.root)])];
        for _ in 0..COMPARED_TREES_MAX {
            let Some((dir, [old, new])) = pending.pop() else {
                return Some(changes);
            };
            let mut by_name: BTreeMap<Vec<u8>, [Option<TreeEntry>; 2]> = BTreeMap::new();
            for (position, tree) in [old, new].into_iter().enumerate() {
                for entry in self.entries_of(tree, objects)? {
                    let pair = by_name.entry(entry.name.clone()).or_default();
                    pair[position] = Some(entry);
                }
            }

            for (name, pair) in by_name.into_iter().filter(|(_, [old, new])| old != new) {
                let path = join_paths(&dir, &name);
                let trees = pair
                    .clone()
                    .map(|entry| Some(entry.filter(TreeEntry::is_tree)?.id));
                let [old, new] = pair.map(|entry| entry.filter(|entry| !entry.is_tree()));
                if old != new {
                    let before = old.map(|entry| StagedObject::from_tree(entry.mode, entry.id));
                    changes.insert(path.clone(), Vec::from_iter(before));
                }
                if trees != [None, None] {
                    pending.push((path, trees));
                }
            }
        }
        None
    }

    /// Makes a commit of the index on `parent`. Returns its id, and the loose objects that `existing`
    /// lacks.
    pub(super) fn commit(
        &self,
        parent: Option<Oid>,
        seconds: i64,
        message: &str,
        existing: &RepositoryObjects<'_>,
    ) -> Option<(Oid, LooseObjectFiles)> {
        let parents = Vec::from_iter(parent);
        let commit = GitCommit::by_cellfs(self.root, parents, seconds, message.as_bytes()).encode();
        let commit_id = id_of(ObjectKind::Commit, &commit);
        let mut objects = vec![(commit_id, GitObject::new(ObjectKind::Commit, commit))];
        for (id, entries) in self.trees.iter().filter(|(id, _)| !existing.contains(**id)) {
            let tree = git_tree::encode(entries.clone());
            objects.push((*id, GitObject::new(ObjectKind::Tree, tree)));
        }

        let mut files = LooseObjectFiles::new();
        for (id, object) in objects {
            files.insert(loose_path(id), encode_loose(&object).ok()?);
        }
        Some((commit_id, files))
    }
}
