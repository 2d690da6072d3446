//! Finds the repositories that both sides have changed, and the paths at which the states differ.
//!
//! The cost follows the differences between the states. Threads: any.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::id::FileId;
use cellfs_base::path::{join_paths, strip_directory};
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::record::state::RecordState;
use cellfs_model::record::{RecordResult, RecordStore};

use super::directory::{StateDirectory, StoredContentReader};
use super::layout::{RepositoryLayout, list_alternates};
use super::sides::{BOTH_SIDES, for_both};

/// A git directory that both sides have changed. To change a repository that borrows its objects
/// counts as a change too.
pub(super) struct ContestedRepository {
    /// The path in the merged state, or the path to which a removed directory would come back.
    pub(super) path: Vec<u8>,
    /// The ids that the directory has in the merged state, or had before its removal.
    pub(super) dirs: Vec<FileId>,
    /// For each side, the repositories that borrow from this one, and in which that side has changed something.
    pub(super) borrowers: [Vec<Self>; 2],
}

impl ContestedRepository {
    /// Describes the git directory `id`, which the merged state or one of the sides has.
    fn locate(
        id: FileId,
        sides: &mut [RepositoryLayout<'_>; 2],
        merged: &mut RepositoryLayout<'_>,
    ) -> RecordResult<Option<Self>> {
        let mut place = merged
            .place_of(id)?
            .map(|place| (place.path.clone(), place.dirs.clone()));
        for side in sides {
            if place.is_none()
                && let Some(dirs) = side.place_of(id)?.map(|place| place.dirs.clone())
            {
                place = Some((side.path_after_return(id, merged)?, dirs));
            }
        }
        Ok(place.map(|(path, dirs)| Self {
            path,
            dirs,
            borrowers: Default::default(),
        }))
    }

    /// Adds what is known of a git directory at the same path.
    fn absorb(&mut self, mut other: Self) {
        other.dirs.retain(|id| !self.dirs.contains(id));
        self.dirs.extend(other.dirs);
        for (own, more) in self.borrowers.iter_mut().zip(other.borrowers) {
            own.extend(more);
        }
    }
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
}

/// Lists the git directories from which the git directory `borrower` borrows objects.
fn list_lenders(layout: &mut RepositoryLayout<'_>, borrower: FileId) -> RecordResult<Vec<FileId>> {
    let dirs = layout.place_of(borrower)?.map(|place| place.dirs.clone());
    let git_dir = layout.root.with_dirs(dirs.unwrap_or_default());
    let mut lenders = Vec::new();
    for objects in list_alternates(&git_dir.subdirectory(b"objects")?)? {
        for dir in objects.dirs {
            lenders.extend(layout.place_of(dir)?.and_then(|place| place.git_dir));
        }
    }
    Ok(lenders)
}

/// Returns whether two states differ inside a git directory.
///
/// # Errors
/// Fails if a state cannot be read.
pub fn differ_in_control_directory(
    src: RecordStore<'_>,
    large: &dyn StoredContentReader,
    states: [&RecordState; 2],
) -> RecordResult<bool> {
    let roots = states.map(|state| StateDirectory::root(IntentContext { src, state }, large));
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
        let mut used: [BTreeMap<Vec<u8>, ContestedRepository>; 2] = Default::default();
        for side in BOTH_SIDES {
            // The join differs from one side in what the other side has changed.
            let changed = ChangedRecords::between(sides[side.other()].at, merged_state)?;
            let mut uses = Vec::new();
            for git_dir in changed.git_dirs(&mut layouts)? {
                uses.push((git_dir, None));
                let lenders = list_lenders(&mut layouts[side], git_dir)?;
                uses.extend(lenders.into_iter().map(|lender| (lender, Some(git_dir))));
            }
            if uses.is_empty() {
                return Ok(None);
            }

            for (git_dir, borrower) in uses {
                let mut locate = |id| ContestedRepository::locate(id, &mut layouts, &mut merged);
                let Some(mut found) = locate(git_dir)? else {
                    continue;
                };
                found.borrowers[side].extend(borrower.map(locate).transpose()?.flatten());
                match used[side].get_mut(&found.path) {
                    Some(known) => known.absorb(found),
                    None => drop(used[side].insert(found.path.clone(), found)),
                }
            }
            files.extend(changed.files);
        }

        let mut this = Self::default();
        let [first, mut second] = used;
        for (path, mut repository) in first {
            if let Some(other) = second.remove(&path) {
                repository.absorb(other);
                this.repositories.push(repository);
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
