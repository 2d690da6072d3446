//! Compares an index with a commit, and turns an index into a commit. Threads: any.

use std::collections::BTreeMap;

use cellfs_base::path::{components, join_paths};
use cellfs_model::record::git_commit::{EMAIL, NAME, identity};
use cellfs_model::record::git_tree::TREE;
use cellfs_storage::git::object_files::encode_loose;
use cellfs_storage::git::objects::{GitObject, ObjectKind, tree_order};

use super::index::{GitIndex, StagedObject};
use super::object_ids::{GitObjectFormat, RepositoryObjectId};
use super::objects::{RepositoryObjects, RepositoryTreeEntry};

/// A comparison or an expansion reads at most this many trees. A tree can name one subtree many times.
const READ_TREES_MAX: usize = 100_000;
/// A sparse index that stands for more files stays sparse.
const EXPANDED_FILES_MAX: usize = 1_000_000;

/// For each path with a staged change, what the index had there before the change.
pub(super) type StagedChanges = BTreeMap<Vec<u8>, Vec<StagedObject>>;

/// The files of loose objects, by their paths below `objects`.
pub(super) type LooseObjectFiles = BTreeMap<Vec<u8>, Vec<u8>>;

/// Replaces the directories of a sparse index with their files, so that indexes with different
/// patterns can be compared. git makes the index sparse again. Changes nothing if a tree is unknown.
pub(super) fn expand_sparse(index: &mut GitIndex, objects: &[RepositoryObjects<'_>; 2]) {
    let dirs = Vec::from_iter(index.sparse_directories());
    let Some(files) = list_files(dirs.clone(), objects) else {
        return;
    };
    for (path, _) in dirs {
        index.paths.remove(&path);
    }
    for (path, object) in files {
        index.reset(&path, &[object.left_out()]);
    }
}

/// Lists the files below some trees, whose paths end with a slash.
fn list_files(
    mut pending: Vec<(Vec<u8>, RepositoryObjectId)>,
    objects: &[RepositoryObjects<'_>; 2],
) -> Option<Vec<(Vec<u8>, StagedObject)>> {
    let mut files = Vec::new();
    for _ in 0..READ_TREES_MAX {
        let Some((dir, id)) = pending.pop() else {
            return Some(files);
        };
        for entry in objects.iter().find_map(|objects| objects.tree(id))? {
            let path = [dir.as_slice(), &entry.name].concat();
            if files.len() + pending.len() > EXPANDED_FILES_MAX || !GitIndex::can_hold(&path) {
                return None;
            }
            if entry.is_tree() {
                pending.push(([&path, &b"/"[..]].concat(), entry.id));
            } else {
                files.push((path, StagedObject::from_tree(entry.mode, entry.id)));
            }
        }
    }
    None
}

fn encode_tree(entries: &[RepositoryTreeEntry]) -> Vec<u8> {
    let mut sorted = Vec::from_iter(entries);
    sorted.sort_by(|a, b| tree_order(&a.name, a.is_tree(), &b.name, b.is_tree()));
    let mut out = Vec::new();
    for entry in sorted {
        out.extend(format!("{:o} ", entry.mode).into_bytes());
        out.extend(&entry.name);
        out.push(0);
        out.extend(entry.id.as_slice());
    }
    out
}

/// The trees that `git write-tree` would make of an index.
pub(super) struct IndexTrees {
    pub(super) root: RepositoryObjectId,
    trees: BTreeMap<RepositoryObjectId, Vec<RepositoryTreeEntry>>,
}

impl IndexTrees {
    /// Returns `None` if the index has ids of another format. An unmerged path gets its own side's version.
    pub(super) fn new(index: &GitIndex, format: GitObjectFormat) -> Option<Self> {
        let new_entry = |mode, name: &[u8], id: RepositoryObjectId| {
            let name = name.to_vec();
            (id.format == format).then_some(RepositoryTreeEntry { mode, name, id })
        };
        let mut dirs: BTreeMap<Vec<&[u8]>, Vec<RepositoryTreeEntry>> = BTreeMap::new();
        for (path, entries) in &index.paths {
            let mut objects = entries.iter().map(|entry| &entry.object);
            let object = objects.find(|object| matches!(object.stage(), 0 | 2));
            let Some(object) = object.filter(|object| !object.is_intent_to_add()) else {
                continue;
            };
            let mut names = Vec::from_iter(components(path));
            let entry = new_entry(object.mode, names.pop()?, object.id)?;
            dirs.entry(names).or_default().push(entry);
        }

        // A directory sorts after its parent, so the last one has all its entries.
        let mut trees = BTreeMap::new();
        loop {
            let (mut names, entries) = dirs.pop_last().unwrap_or_default();
            let id = format.id_of(ObjectKind::Tree, &encode_tree(&entries))?;
            trees.insert(id, entries);
            let Some(name) = names.pop() else {
                return Some(Self { root: id, trees });
            };
            let entry = new_entry(TREE, name, id)?;
            dirs.entry(names).or_default().push(entry);
        }
    }

    fn entries_of(
        &self,
        tree: Option<RepositoryObjectId>,
        objects: &RepositoryObjects<'_>,
    ) -> Option<Vec<RepositoryTreeEntry>> {
        let Some(id) = tree else {
            return Some(Vec::new());
        };
        self.trees.get(&id).cloned().or_else(|| objects.tree(id))
    }

    /// Returns what the index stages on top of the commit `head`, or `None` if a tree is unknown.
    pub(super) fn changes_since(
        &self,
        head: Option<RepositoryObjectId>,
        objects: &RepositoryObjects<'_>,
    ) -> Option<StagedChanges> {
        let head_tree = match head {
            Some(id) => Some(objects.commit(id)?.tree),
            None => None,
        };
        let mut changes = StagedChanges::new();
        let mut pending = vec![(Vec::new(), [head_tree, Some(self.root)])];
        for _ in 0..READ_TREES_MAX {
            let Some((dir, [old, new])) = pending.pop() else {
                return Some(changes);
            };
            let mut by_name: BTreeMap<Vec<u8>, [Option<RepositoryTreeEntry>; 2]> = BTreeMap::new();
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
                    .map(|entry| Some(entry.filter(RepositoryTreeEntry::is_tree)?.id));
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
        parent: Option<RepositoryObjectId>,
        seconds: i64,
        existing: &RepositoryObjects<'_>,
    ) -> Option<(RepositoryObjectId, LooseObjectFiles)> {
        let author = identity(NAME, EMAIL, seconds);
        let headers = [
            ("tree", Some(self.root.to_hex())),
            ("parent", parent.map(RepositoryObjectId::to_hex)),
            ("author", Some(author.clone())),
            ("committer", Some(author)),
        ];
        let mut commit = Vec::new();
        for (name, value) in headers {
            if let Some(value) = value {
                commit.extend([name.as_bytes(), b" ", &value, b"\n"].concat());
            }
        }
        commit.extend(b"\nStaged changes\n");

        let commit_id = self.root.format.id_of(ObjectKind::Commit, &commit)?;
        let mut objects = vec![(commit_id, GitObject::new(ObjectKind::Commit, commit))];
        for (id, entries) in self.trees.iter().filter(|(id, _)| !existing.stores(**id)) {
            objects.push((*id, GitObject::new(ObjectKind::Tree, encode_tree(entries))));
        }

        let mut files = LooseObjectFiles::new();
        for (id, object) in objects {
            files.insert(id.loose_path(), encode_loose(&object).ok()?);
        }
        Some((commit_id, files))
    }
}
