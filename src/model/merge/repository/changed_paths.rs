//! Finds the repositories that both sides have changed, and the paths at which the states differ.
//!
//! The cost follows the differences between the states. Threads: any.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::id::FileId;

use super::directory::{StateDirectory, join_paths, strip_directory};
use super::layout::{RepositoryLayout, list_alternates};
use super::sides::{BOTH_SIDES, for_both};
use crate::merge::intent::IntentContext;
use crate::record::RecordResult;
use crate::record::state::RecordState;

/// A git directory that both sides have changed. To change a repository that borrows its objects
/// counts as a change too.
pub(super) struct ContestedRepository {
    /// The path in the merged state.
    pub(super) path: Vec<u8>,
    /// The ids that the directory has in the merged state.
    pub(super) dirs: Vec<FileId>,
    /// For each side, whether it has worked in a repository that borrows from this one.
    pub(super) has_active_borrower: [bool; 2],
}

/// The differences between two sides and their join. All paths begin at the root of the volume.
#[derive(Default)]
pub(super) struct ChangedPaths {
    /// Outer repositories come before those inside them.
    pub(super) repositories: Vec<ContestedRepository>,
    /// The two paths of each file that the sides show at different places.
    pub(super) moves: Vec<[Vec<u8>; 2]>,
    /// The paths that the changed files and directories have on each side.
    side_paths: [BTreeSet<Vec<u8>>; 2],
    merged_paths: BTreeSet<Vec<u8>>,
}

/// The records that differ between two states.
#[derive(Default)]
struct ChangedRecords {
    files: BTreeSet<FileId>,
    /// The directories that have these files in either state.
    parents: BTreeSet<FileId>,
}

impl ChangedRecords {
    fn between(at: IntentContext<'_>, other: &RecordState) -> RecordResult<Self> {
        let mut changed = Self::default();
        at.src
            .visit_changed([at.state.ids, other.ids], |id, old, new| {
                changed.files.insert(id);
                let records = old.into_iter().chain(new);
                let places = records.filter_map(|record| record.visible_location());
                changed.parents.extend(places.map(|place| place.parent));
                Ok(())
            })?;
        Ok(changed)
    }

    /// Returns the git directories that hold a changed file in one of the states.
    fn git_dirs(&self, layouts: &mut [RepositoryLayout<'_>]) -> RecordResult<BTreeSet<FileId>> {
        let mut git_dirs = BTreeSet::new();
        for layout in layouts {
            for dir in &self.parents {
                git_dirs.extend(layout.place_of(*dir)?.and_then(|place| place.git_dir));
            }
        }
        Ok(git_dirs)
    }

    /// Returns the directories from which the git directories with changed refs or objects borrow.
    fn alternates(&self, layout: &mut RepositoryLayout<'_>) -> RecordResult<BTreeSet<FileId>> {
        let mut borrowers = BTreeSet::new();
        for dir in &self.parents {
            // `git status` changes only files at the top of a git directory.
            if let Some(place) = layout.place_of(*dir)? {
                borrowers.extend(place.git_dir.filter(|id| !place.dirs.contains(id)));
            }
        }

        let mut alternates = BTreeSet::new();
        for id in borrowers {
            let dirs = layout.place_of(id)?.map(|place| place.dirs.clone());
            let git_dir = layout.root.with_dirs(dirs.unwrap_or_default());
            let lenders = list_alternates(&git_dir.subdirectory(b"objects")?)?;
            alternates.extend(lenders.into_iter().flat_map(|lender| lender.dirs));
        }
        Ok(alternates)
    }
}

/// Returns whether two states differ inside a git directory.
pub(super) fn differ_in_git_directory(roots: [StateDirectory<'_>; 2]) -> RecordResult<bool> {
    let changed = ChangedRecords::between(roots[0].at, roots[1].at.state)?;
    let git_dirs = changed.git_dirs(&mut roots.map(RepositoryLayout::new))?;
    Ok(!git_dirs.is_empty())
}

impl ChangedPaths {
    /// Returns `None` unless both sides have changed some git directory.
    pub(super) fn find<'a>(
        sides: &[StateDirectory<'a>; 2],
        merged: StateDirectory<'a>,
    ) -> RecordResult<Option<Self>> {
        let merged_state = merged.at.state;
        let mut layouts = sides.clone().map(RepositoryLayout::new);
        let mut merged = RepositoryLayout::new(merged);

        let mut files = BTreeSet::new();
        // For each side, the git directories that it has changed or borrows from, by path.
        let mut used: [BTreeMap<Vec<u8>, Vec<FileId>>; 2] = Default::default();
        let mut lenders: [BTreeSet<Vec<u8>>; 2] = Default::default();
        for side in BOTH_SIDES {
            // The join differs from one side in what the other side has changed.
            let changed = ChangedRecords::between(sides[side.other()].at, merged_state)?;
            let mut git_dirs = changed.git_dirs(&mut layouts)?;
            if git_dirs.is_empty() {
                return Ok(None);
            }
            for dir in changed.alternates(&mut layouts[side])? {
                if let Some(git_dir) = merged.place_of(dir)?.and_then(|place| place.git_dir) {
                    git_dirs.insert(git_dir);
                    lenders[side].extend(merged.path_of(git_dir)?);
                }
            }
            for git_dir in git_dirs {
                if let Some(place) = merged.place_of(git_dir)? {
                    used[side].insert(place.path.clone(), place.dirs.clone());
                }
            }
            files.extend(changed.files);
        }

        let mut this = Self::default();
        let [first, second] = used;
        for (path, dirs) in first {
            if second.contains_key(&path) {
                this.repositories.push(ContestedRepository {
                    has_active_borrower: lenders.each_ref().map(|paths| paths.contains(&path)),
                    path,
                    dirs,
                });
            }
        }
        if this.repositories.is_empty() {
            return Ok(None);
        }
        this.add_paths(files, &mut layouts, &mut merged)?;
        Ok(Some(this))
    }

    fn add_paths(
        &mut self,
        mut files: BTreeSet<FileId>,
        sides: &mut [RepositoryLayout<'_>; 2],
        merged: &mut RepositoryLayout<'_>,
    ) -> RecordResult<()> {
        let mut pending = Vec::from_iter(files.iter().copied());
        while let Some(id) = pending.pop() {
            let paths = for_both(|side| sides[side].path_of(id))?;
            for side in BOTH_SIDES {
                self.side_paths[side].extend(paths[side].clone());
            }
            self.merged_paths.extend(merged.path_of(id)?);

            if let [Some(first), Some(second)] = paths
                && first != second
            {
                self.moves.push([first, second]);
                // The files in a moved directory have new paths, although their records are equal.
                let at = merged.root.at;
                let children = at.state.children(at.src, id)?.into_iter();
                pending.extend(children.map(|(_, id)| id).filter(|id| files.insert(*id)));
            }
        }
        Ok(())
    }

    /// Returns the changed paths below a directory, relative to it. The arguments are the paths of
    /// that directory in the three states.
    pub(super) fn below(&self, sides: &[Option<Vec<u8>>; 2], merged: &[u8]) -> BTreeSet<Vec<u8>> {
        let mut found = BTreeSet::new();
        let mut add = |paths: &BTreeSet<Vec<u8>>, dir: &[u8]| {
            let from_start = paths.range(join_paths(dir, b"\0")..);
            let inner = from_start.map_while(|path| strip_directory(path, dir));
            found.extend(inner.map(<[u8]>::to_vec));
        };
        for side in BOTH_SIDES {
            if let Some(dir) = &sides[side] {
                add(&self.side_paths[side], dir);
            }
        }
        add(&self.merged_paths, merged);
        found
    }
}
