//! Finds out which files must not be committed before which others.
//!
//! A head record lists the files that its commit has left out, so all changes of one file stay or go
//! together. A commit that leaves a file out must still give a state that a plain directory can have:
//!
//! - The files of one journal entry go together, and so do a file and its hard links.
//! - A name is taken only after the earlier changes at that name.
//! - An entry is placed in a directory only after the directory was created.
//! - A directory is removed only after the earlier changes of its entries.
//! - A directory is moved only after its new ancestors were, which may have left it.
//! - A temporary file is removed together with the save that takes over its content.
//!
//! Attributes depend only on their own file. Pure.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};

use cellfs_base::id::FileId;
use cellfs_model::record::change::{MetadataUpdate, RecordChange};
use cellfs_model::record::model::FileKind;

use crate::history::paths::new_place;
use crate::inodes::uncommitted::{PendingChange, UncommittedWrites};

/// A directed graph of files.
#[derive(Debug, Default)]
pub(super) struct CommitDependencies {
    /// The files for which each file waits.
    prerequisites: HashMap<FileId, Vec<FileId>>,
    /// The files that wait for each file.
    dependents: HashMap<FileId, Vec<FileId>>,
}

/// Returns the file of a change that is more than an attribute.
pub(crate) fn placed_file(pending: &PendingChange) -> Option<FileId> {
    match &pending.change {
        RecordChange::Field { .. } => None,
        change => change.id(),
    }
}

/// Returns the file that an entry saves, if the entry also removes a temporary file. Only a save sets a mode then.
fn saved_file(pending: &PendingChange) -> Option<FileId> {
    match &pending.change {
        RecordChange::Field {
            id,
            field: MetadataUpdate::SetMode(_),
        } => Some(*id),
        _ => None,
    }
}

impl CommitDependencies {
    /// The files of each of `groups` go together.
    pub(super) fn find(writes: &UncommittedWrites, groups: &[Vec<FileId>]) -> Self {
        let mut graph = Self::default();
        for group in groups {
            graph.tie(group.iter().copied());
        }

        let mut last_at_name = HashMap::new();
        let mut users_of_directory: HashMap<FileId, Vec<FileId>> = HashMap::new();
        let mut created_directories = HashSet::new();
        let mut moved = HashSet::new();
        for entry in writes.changes().chunk_by(|a, b| a.entry == b.entry) {
            // Any file of the entry stands for all of them.
            let Some(file) = graph.tie(entry.iter().filter_map(placed_file)) else {
                continue;
            };
            for name in writes.names().get(&entry[0].entry).into_iter().flatten() {
                if let Some(earlier) = last_at_name.insert((name.dir, &name.name), file) {
                    graph.add(file, earlier);
                }
                users_of_directory
                    .entry(name.dir_id)
                    .or_default()
                    .push(file);
            }

            for pending in entry {
                if let Some((_, (parent, _))) = new_place(&pending.change)
                    && created_directories.contains(&parent)
                {
                    graph.add(file, parent);
                }
                match &pending.change {
                    RecordChange::Create { id, kind, .. } if *kind == FileKind::Dir => {
                        created_directories.insert(*id);
                    }
                    RecordChange::Create { id, kind, .. } => {
                        graph.tie(kind.link_target().into_iter().chain([*id]));
                    }
                    RecordChange::Move { id, .. } => {
                        for ancestor in writes.moved_below(*id) {
                            if moved.contains(ancestor) {
                                graph.add(file, *ancestor);
                            }
                        }
                        moved.insert(*id);
                    }
                    RecordChange::Drop { id, .. } => {
                        graph.tie(entry.iter().filter_map(saved_file).chain([*id]));
                        for user in users_of_directory.remove(id).unwrap_or_default() {
                            graph.add(file, user);
                        }
                    }
                    _ => {}
                }
            }
        }
        graph
    }

    fn add(&mut self, file: FileId, prerequisite: FileId) {
        if file != prerequisite {
            let prerequisites = self.prerequisites.entry(file).or_default();
            prerequisites.push(prerequisite);
            self.dependents.entry(prerequisite).or_default().push(file);
        }
    }

    /// Makes the files wait for each other, and returns the first one.
    fn tie(&mut self, mut files: impl Iterator<Item = FileId>) -> Option<FileId> {
        let first = files.next()?;
        for file in files {
            self.add(first, file);
            self.add(file, first);
        }
        Some(first)
    }

    /// Returns `files`, and all files for which they wait.
    pub(super) fn with_prerequisites(
        &self,
        files: impl IntoIterator<Item = FileId>,
    ) -> HashSet<FileId> {
        follow(&self.prerequisites, files).into_keys().collect()
    }

    /// Returns the files that wait for `file`, except those that go together with it.
    pub(super) fn list_followers(&self, file: FileId) -> BTreeSet<FileId> {
        let together = self.with_prerequisites([file]);
        let waiting = self.with_dependents([file]).into_keys();
        waiting.filter(|id| !together.contains(id)).collect()
    }

    /// Returns `files`, and all files that wait for them. Each comes with the nearest of `files` for
    /// which it waits.
    pub(super) fn with_dependents(
        &self,
        files: impl IntoIterator<Item = FileId>,
    ) -> HashMap<FileId, FileId> {
        follow(&self.dependents, files)
    }
}

/// Returns the files that `edges` lead to from `starts`, each with its nearest start.
fn follow(
    edges: &HashMap<FileId, Vec<FileId>>,
    starts: impl IntoIterator<Item = FileId>,
) -> HashMap<FileId, FileId> {
    let mut queue = VecDeque::from_iter(starts.into_iter().map(|start| (start, start)));
    let mut reached = HashMap::from_iter(queue.iter().copied());
    while let Some((file, start)) = queue.pop_front() {
        for next in edges.get(&file).into_iter().flatten() {
            reached.entry(*next).or_insert_with(|| {
                queue.push_back((*next, start));
                start
            });
        }
    }
    reached
}
