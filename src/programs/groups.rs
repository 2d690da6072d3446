//! Names the files that belong together: those that one program needs in a matching state.
//!
//! A SQLite database belongs together with its journal or log. A git directory belongs together
//! with the tracked files of its working trees. Threads: any.

use std::collections::HashMap;

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::path::{join_paths, split_last_name, strip_directory};
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::record::{RecordResult, conflict};
use serde::{Deserialize, Serialize};

use crate::git::directory::{StateDirectory, StoredContentReader, if_here};
use crate::git::index::GitIndex;
use crate::git::layout::RepositoryLayout;
use crate::sqlite::{database_name, sidecar_names};
use crate::stores::finder::StoreFinder;

/// Files that belong together. Directories are named by their canonical ids.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FileGroup {
    /// The directory of a SQLite database and its sidecars, or a git directory.
    pub dir: FileId,
    /// The name of the database.
    pub database: Option<EntryName>,
}

impl FileGroup {
    /// Returns the group of the repository with the git directory `dir`.
    #[must_use]
    pub fn of_repository(dir: FileId) -> Self {
        let database = None;
        Self { dir, database }
    }
}

/// The part of a file in its group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupMembership {
    /// The group.
    pub group: FileGroup,
    /// Whether the program fails without the file's content. A tracked file is not essential.
    pub is_essential: bool,
}

/// A working tree, as far as it decides which files belong to its repository.
struct TrackedFiles {
    git_dir: FileId,
    /// `None` if the index cannot be read. Every file then counts as tracked.
    index: Option<GitIndex>,
}

/// Finds the groups of files in one state. Questions about many files share their work.
pub struct GroupFinder<'a> {
    layout: RepositoryLayout<'a>,
    stores: StoreFinder<'a>,
    /// For each directory that was examined, the repository whose working tree begins there.
    working_trees: HashMap<Vec<u8>, Option<TrackedFiles>>,
}

impl std::fmt::Debug for GroupFinder<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GroupFinder").finish_non_exhaustive()
    }
}

impl<'a> GroupFinder<'a> {
    /// Starts on a state.
    pub fn new(at: IntentContext<'a>, large: &'a dyn StoredContentReader) -> Self {
        Self {
            layout: RepositoryLayout::new(StateDirectory::root(at, large)),
            stores: StoreFinder::new(at),
            working_trees: HashMap::new(),
        }
    }

    /// Returns the innermost git directory at or above the directory `dir`.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn git_dir_of(&mut self, dir: FileId) -> RecordResult<Option<FileId>> {
        Ok(self.layout.place_of(dir)?.and_then(|place| place.git_dir))
    }

    /// Returns the group of a file, if the state shows the file and it has a group. A database has
    /// a group only while it has a sidecar, so a caller that compares two states must ask both.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn group_of(&mut self, id: FileId) -> RecordResult<Option<GroupMembership>> {
        let at = self.layout.root.at;
        let Some(entry) = at.state.name_entry(at.src, id)? else {
            return Ok(None);
        };
        let Some(parent) = self.layout.place_of(entry.parent)?.cloned() else {
            return Ok(None);
        };

        let essential = |group| GroupMembership {
            group,
            is_essential: true,
        };
        if let Some(git_dir) = parent.git_dir {
            return Ok(Some(essential(FileGroup::of_repository(git_dir))));
        }
        if let Some(database) = self.find_database(&parent.dirs, &entry.name)? {
            return Ok(Some(essential(database)));
        }

        let path = join_paths(&parent.path, entry.name.as_bytes());
        let git_dir = self.find_tracking_repository(&path)?;
        Ok(git_dir.map(|git_dir| GroupMembership {
            group: FileGroup::of_repository(git_dir),
            is_essential: false,
        }))
    }

    /// Like [`Self::group_of`]. A conflict copy of a database is a version of the same file, so its sidecars wait with it.
    pub fn held_group_of(&mut self, id: FileId) -> RecordResult<Option<GroupMembership>> {
        let mut member = self.group_of(id)?;
        if let Some(member) = &mut member
            && let Some(name) = &mut member.group.database
            && let Some((original, _)) = conflict::parse(name)
            && let Ok(original) = EntryName::new(original.as_slice())
        {
            *name = original;
        }
        Ok(member)
    }

    /// Returns whether a file is a database with a sidecar, or such a sidecar.
    pub fn is_in_database(&mut self, id: FileId) -> RecordResult<bool> {
        let member = self.group_of(id)?;
        Ok(member.is_some_and(|member| member.group.database.is_some()))
    }

    /// Returns whether the other files of a group are useless without this file's content.
    pub fn is_essential(&mut self, id: FileId) -> RecordResult<bool> {
        Ok(self.group_of(id)?.is_some_and(|member| member.is_essential))
    }

    /// Returns whether another version of a file would not match the other files of its group or store.
    pub fn needs_matching_files(&mut self, id: FileId) -> RecordResult<bool> {
        Ok(self.is_essential(id)? || self.stores.needs_matching_files(id)?)
    }

    fn find_database(&self, dirs: &[FileId], name: &EntryName) -> RecordResult<Option<FileGroup>> {
        let parent = self.layout.root.with_dirs(dirs.to_vec());
        let database = database_name(name).unwrap_or_else(|| name.clone());
        for sidecar in sidecar_names(&database) {
            if parent.file(sidecar.as_bytes())?.is_some() {
                return Ok(dirs.first().map(|&dir| FileGroup {
                    dir,
                    database: Some(database.clone()),
                }));
            }
        }
        Ok(None)
    }

    /// Returns the git directory of the innermost working tree around a path, if git tracks the path.
    fn find_tracking_repository(&mut self, path: &[u8]) -> RecordResult<Option<FileId>> {
        let mut top = path;
        while !top.is_empty() {
            top = split_last_name(top).0;
            if !self.working_trees.contains_key(top) {
                let tracked = self.read_working_tree(top)?;
                self.working_trees.insert(top.to_vec(), tracked);
            }
            if let Some(tracked) = &self.working_trees[top] {
                let inner = strip_directory(path, top).unwrap_or_default();
                let index = tracked.index.as_ref();
                let is_tracked = index.is_none_or(|index| index.paths.contains_key(inner));
                return Ok(is_tracked.then_some(tracked.git_dir));
            }
        }
        Ok(None)
    }

    fn read_working_tree(&mut self, top: &[u8]) -> RecordResult<Option<TrackedFiles>> {
        let Some(path) = self.layout.checkout_of(top)? else {
            return Ok(None);
        };
        let checkout = self.layout.root.subdirectory(&path)?;
        let Some(dir) = checkout.dirs.first() else {
            return Ok(None);
        };
        let Some(git_dir) = self.git_dir_of(*dir)? else {
            return Ok(None);
        };
        let index = if_here(GitIndex::read(&checkout))?.flatten();
        Ok(Some(TrackedFiles { git_dir, index }))
    }
}
