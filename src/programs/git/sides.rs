//! One git directory as the base, the two sides and their join have it.
//!
//! Paths are relative to the git directory. A checkout is named by its path there, which is empty
//! for the main checkout. Threads: any.

use std::collections::BTreeSet;
use std::ops::{Index, IndexMut};

use cellfs_base::path::{join_paths, split_last_name, strip_directory};
use cellfs_model::merge::visible::VisibleEntry;
use cellfs_model::record::model::TypedBlob;
use cellfs_model::record::{RecordResult, commit, git_commit};

use super::RepairPlanner;
use super::changed_paths::{ChangedPaths, ContestedRepository};
use super::directory::{StateDirectory, if_here};
use super::format::{CONFIG, RepositoryFormat};
use super::index::GitIndex;
use super::layout::{LINKED_CHECKOUTS, RepositoryLayout};
use super::objects::RepositoryObjects;
use super::other_files::is_scratch_file;
use super::patch::TreePatch;

/// One of two concurrent states.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RepositorySide {
    First,
    Second,
}

pub(super) const BOTH_SIDES: [RepositorySide; 2] = [RepositorySide::First, RepositorySide::Second];

impl RepositorySide {
    pub(super) fn other(self) -> Self {
        match self {
            Self::First => Self::Second,
            Self::Second => Self::First,
        }
    }

    /// Returns the side with the greater of two values.
    pub(super) fn greater<T: Ord>(values: &[T; 2]) -> Self {
        if values[Self::Second] > values[Self::First] {
            Self::Second
        } else {
            Self::First
        }
    }

    /// Returns the side whose value a merge takes, or `None` if the sides made different changes.
    pub(super) fn merge<T: PartialEq>(base: &T, values: &[T; 2]) -> Option<Self> {
        let [first, second] = values;
        if second == base || second == first {
            Some(Self::First)
        } else {
            (first == base).then_some(Self::Second)
        }
    }
}

impl<T> Index<RepositorySide> for [T; 2] {
    type Output = T;

    fn index(&self, side: RepositorySide) -> &T {
        &self[side as usize]
    }
}

impl<T> IndexMut<RepositorySide> for [T; 2] {
    fn index_mut(&mut self, side: RepositorySide) -> &mut T {
        &mut self[side as usize]
    }
}

/// Computes a value for each side.
pub(super) fn for_both<T, E>(
    mut compute: impl FnMut(RepositorySide) -> Result<T, E>,
) -> Result<[T; 2], E> {
    Ok([
        compute(RepositorySide::First)?,
        compute(RepositorySide::Second)?,
    ])
}

pub(super) fn content_of(entry: Option<&VisibleEntry>) -> Option<TypedBlob> {
    entry.map(VisibleEntry::content)
}

/// The entries that the base and the sides have at one path.
pub(super) struct PathVersions {
    pub(super) base: Option<VisibleEntry>,
    pub(super) sides: [Option<VisibleEntry>; 2],
}

impl PathVersions {
    pub(super) fn read(
        base: &StateDirectory<'_>,
        sides: &[StateDirectory<'_>; 2],
        path: &[u8],
    ) -> RecordResult<Self> {
        Ok(Self {
            base: base.entry(path)?,
            sides: for_both(|side| sides[side].entry(path))?,
        })
    }

    pub(super) fn is_changed_by(&self, side: RepositorySide) -> bool {
        content_of(self.sides[side].as_ref()) != content_of(self.base.as_ref())
    }

    /// Returns the side whose entry a merge takes, or `None` if the sides made different changes.
    pub(super) fn merge(&self) -> Option<RepositorySide> {
        let contents = BOTH_SIDES.map(|side| content_of(self.sides[side].as_ref()));
        RepositorySide::merge(&content_of(self.base.as_ref()), &contents)
    }

    /// Returns the side that wrote the file last. A file is later than its absence.
    pub(super) fn later_side(&self) -> RepositorySide {
        let rank = |entry: &VisibleEntry| (entry.mtime, entry.content());
        RepositorySide::greater(&BOTH_SIDES.map(|side| self.sides[side].as_ref().map(rank)))
    }
}

/// One state, and the place of the git directory in it.
struct RepositoryPlace<'a> {
    root: StateDirectory<'a>,
    /// `None` if the state lacks the git directory.
    path: Option<Vec<u8>>,
}

impl<'a> RepositoryPlace<'a> {
    /// Looks for the git directory by its ids, because a side may have moved it.
    fn find(root: StateDirectory<'a>, repository: &ContestedRepository) -> RecordResult<Self> {
        let mut layout = RepositoryLayout::new(root.clone());
        let mut path = None;
        for dir in &repository.dirs {
            if path.is_none() {
                path = layout.place_of(*dir)?.map(|place| place.path.clone());
            }
        }
        Ok(Self { root, path })
    }

    fn open(&self, path: Option<&[u8]>) -> RecordResult<StateDirectory<'a>> {
        match path {
            Some(path) => self.root.subdirectory(path),
            None => Ok(self.root.with_dirs(Vec::new())),
        }
    }

    fn working_tree_path(&self, checkout: &[u8]) -> RecordResult<Option<Vec<u8>>> {
        let Some(path) = &self.path else {
            return Ok(None);
        };
        RepositoryLayout::new(self.root.clone()).working_tree_of(&join_paths(path, checkout))
    }
}

/// The working tree of one checkout in the base and on both sides.
pub(super) struct WorkingTreeSides<'a> {
    /// The path in the merged state.
    pub(super) path: Vec<u8>,
    pub(super) base: StateDirectory<'a>,
    pub(super) sides: [StateDirectory<'a>; 2],
    pub(super) merged: StateDirectory<'a>,
    /// The paths at which the sides may differ.
    pub(super) changed: BTreeSet<Vec<u8>>,
    /// The two paths of each file that the sides show at different places. A path outside the
    /// working tree is `None`.
    pub(super) moves: Vec<[Option<Vec<u8>>; 2]>,
}

/// A git directory in the base, on both sides, and in their join.
pub(super) struct RepositorySides<'a> {
    /// The path in the merged state.
    pub(super) path: Vec<u8>,
    pub(super) base: StateDirectory<'a>,
    pub(super) sides: [StateDirectory<'a>; 2],
    pub(super) merged: StateDirectory<'a>,
    pub(super) formats: [RepositoryFormat; 2],
    pub(super) objects: [RepositoryObjects<'a>; 2],
    /// The paths at which the sides may differ.
    pub(super) changed: BTreeSet<Vec<u8>>,
    has_active_borrower: [bool; 2],
    base_place: RepositoryPlace<'a>,
    side_places: [RepositoryPlace<'a>; 2],
    merged_place: RepositoryPlace<'a>,
    all_changes: &'a ChangedPaths,
    planner: RepairPlanner<'a>,
}

/// The root directories of the states that a plan reads.
#[derive(Clone)]
pub(super) struct StateRoots<'a> {
    pub(super) base: StateDirectory<'a>,
    pub(super) sides: [StateDirectory<'a>; 2],
    pub(super) merged: StateDirectory<'a>,
}

impl<'a> RepositorySides<'a> {
    pub(super) fn new(
        planner: RepairPlanner<'a>,
        roots: &StateRoots<'a>,
        all_changes: &'a ChangedPaths,
        repository: &ContestedRepository,
    ) -> RecordResult<Self> {
        let find = |root: &StateDirectory<'a>| RepositoryPlace::find(root.clone(), repository);
        let open = |place: &RepositoryPlace<'a>| place.open(place.path.as_deref());
        let base_place = find(&roots.base)?;
        let side_places = for_both(|side| find(&roots.sides[side]))?;
        let merged_place = find(&roots.merged)?;

        let sides = for_both(|side| open(&side_places[side]))?;
        let configs = for_both(|side| if_here(sides[side].read(CONFIG)))?;
        let formats = configs.map(|config| RepositoryFormat::parse(&config.unwrap_or_default()));
        let side_paths = BOTH_SIDES.map(|side| side_places[side].path.clone());

        let mut has_active_borrower = [false; 2];
        for side in BOTH_SIDES {
            for borrower in &repository.borrowers[side] {
                let borrower = Self::new(planner, roots, all_changes, borrower)?;
                has_active_borrower[side] |= borrower.has_worked_below(b"", side)?;
            }
        }
        Ok(Self {
            path: repository.path.clone(),
            base: open(&base_place)?,
            merged: open(&merged_place)?,
            objects: for_both(|side| RepositoryObjects::new(&sides[side], formats[side].objects))?,
            formats,
            has_active_borrower,
            sides,
            changed: all_changes.below(&side_paths, &repository.path),
            base_place,
            side_places,
            merged_place,
            all_changes,
            planner,
        })
    }

    pub(super) fn versions(&self, path: &[u8]) -> RecordResult<PathVersions> {
        PathVersions::read(&self.base, &self.sides, path)
    }

    /// Returns the path from the root of the merged state.
    pub(super) fn full_path(&self, path: &[u8]) -> Vec<u8> {
        join_paths(&self.path, path)
    }

    /// Lists the changed paths at or below `dir`.
    pub(super) fn changed_below<'b>(&'b self, dir: &'b [u8]) -> impl Iterator<Item = &'b [u8]> {
        let paths = self.changed.range(dir.to_vec()..).map(Vec::as_slice);
        let similar = paths.take_while(move |path| path.starts_with(dir));
        similar.filter(move |path| *path == dir || strip_directory(path, dir).is_some())
    }

    /// Gives a path the entry that it has on one side.
    pub(super) fn take(
        &self,
        path: &[u8],
        side: RepositorySide,
        patch: &mut TreePatch,
    ) -> RecordResult<()> {
        patch.set_entry(self.full_path(path), self.sides[side].entry(path)?);
        Ok(())
    }

    /// Gives a directory the entries that it has on one side.
    pub(super) fn take_below(
        &self,
        dir: &[u8],
        side: RepositorySide,
        patch: &mut TreePatch,
    ) -> RecordResult<()> {
        for path in self.changed_below(dir) {
            self.take(path, side, patch)?;
        }
        if self.sides[side].subdirectory(dir)?.dirs.is_empty() {
            patch.set_entry(self.full_path(dir), None);
        }
        Ok(())
    }

    /// Chooses a side by content alone, so that nodes that keep choosing come to one result. Returns
    /// `None` if the sides have the same content.
    pub(super) fn greater_side(&self) -> RecordResult<Option<RepositorySide>> {
        for path in &self.changed {
            let contents = for_both(|side| self.sides[side].entry(path))?
                .map(|entry| content_of(entry.as_ref()));
            if contents[0] != contents[1] {
                return Ok(Some(RepositorySide::greater(&contents)));
            }
        }
        Ok(None)
    }

    /// Returns whether a side may have begun to use an object that the other side no longer needs.
    pub(super) fn may_use_any_object(&self, side: RepositorySide) -> RecordResult<bool> {
        Ok(self.has_active_borrower[side] || self.has_worked_below(b"", side)?)
    }

    /// Returns whether a side did more below `dir` than to look, as `git status` does.
    pub(super) fn has_worked_below(&self, dir: &[u8], side: RepositorySide) -> RecordResult<bool> {
        for path in self.changed_below(dir) {
            if is_scratch_file(path) || !self.versions(path)?.is_changed_by(side) {
                continue;
            }
            let (checkout, name) = split_last_name(path);
            if name != b"index" {
                return Ok(true);
            }
            let read = |dir: &StateDirectory<'_>| {
                let index = GitIndex::read(&dir.subdirectory(checkout)?);
                RecordResult::Ok(if_here(index)?.flatten())
            };
            match (read(&self.base)?, read(&self.sides[side])?) {
                (Some(old), Some(new)) if old.differences(&new).next().is_none() => {}
                _ => return Ok(true),
            }
        }
        Ok(false)
    }

    /// Lists the main checkout, and then the linked checkouts of the merged state.
    pub(super) fn checkouts(&self) -> RecordResult<Vec<Vec<u8>>> {
        let linked = self.merged.subdirectory(LINKED_CHECKOUTS)?.list()?;
        let paths = linked
            .iter()
            .map(|entry| join_paths(LINKED_CHECKOUTS, entry.name.as_bytes()));
        Ok(std::iter::once(Vec::new()).chain(paths).collect())
    }

    pub(super) fn sides_with_checkout(&self, checkout: &[u8]) -> RecordResult<Vec<RepositorySide>> {
        let heads = for_both(|side| self.sides[side].file(&join_paths(checkout, b"HEAD")))?;
        let sides = BOTH_SIDES.into_iter();
        Ok(sides.filter(|side| heads[*side].is_some()).collect())
    }

    /// Returns the path of a checkout's working tree on one side, if the volume has it.
    pub(super) fn working_tree_path(
        &self,
        checkout: &[u8],
        side: RepositorySide,
    ) -> RecordResult<Option<Vec<u8>>> {
        self.side_places[side].working_tree_path(checkout)
    }

    /// Returns the working tree of a checkout, if the volume has it.
    pub(super) fn working_tree(
        &self,
        checkout: &[u8],
    ) -> RecordResult<Option<WorkingTreeSides<'a>>> {
        let side_paths = for_both(|side| self.working_tree_path(checkout, side))?;
        let base_path = self.base_place.working_tree_path(checkout)?;
        let merged_path = self.merged_place.working_tree_path(checkout)?;
        let Some(path) = merged_path.or_else(|| side_paths.iter().flatten().next().cloned()) else {
            return Ok(None);
        };

        let inner_paths = |paths: &[Vec<u8>; 2]| {
            BOTH_SIDES.map(|side| {
                let top = side_paths[side].as_deref()?;
                strip_directory(&paths[side], top).map(<[u8]>::to_vec)
            })
        };
        let moves = self.all_changes.moves.iter().map(inner_paths);
        Ok(Some(WorkingTreeSides {
            base: self.base_place.open(base_path.as_deref())?,
            sides: for_both(|side| self.side_places[side].open(side_paths[side].as_deref()))?,
            merged: self.merged_place.open(Some(&path))?,
            changed: self.all_changes.below(&side_paths, &path),
            moves: moves.filter(|[first, second]| first != second).collect(),
            path,
        }))
    }

    /// Returns the name of the node that last wrote one of `paths` on a side, in a form that suits a
    /// ref. Files that the side has changed count first.
    pub(super) fn author_of(&self, side: RepositorySide, paths: &[&[u8]]) -> RecordResult<String> {
        let mut written = Vec::new();
        for path in paths {
            let versions = self.versions(path)?;
            if let Some(entry) = &versions.sides[side] {
                let dot = entry.versions.first().map(|version| version.content);
                written.push((versions.is_changed_by(side), entry.mtime, dot));
            }
        }

        let objects = self.planner.src.objs;
        let mut name = String::new();
        if let Some((_, _, Some(dot))) = written.into_iter().max()
            && let Some(record) = self.planner.dots.record_commit(dot)?
            && let Some(content) = commit::decode(objects, &record)?.head.content
        {
            name = git_commit::read(objects, &content)?.author_name();
        }
        Ok(ref_component(&name))
    }
}

/// Turns the name of a node into one that `git check-ref-format` accepts.
pub(super) fn ref_component(name: &str) -> String {
    let allows_dots = !name.contains("..") && !name.ends_with(".lock");
    let is_allowed = |character: char| {
        character.is_alphanumeric() || "-_".contains(character) || character == '.' && allows_dots
    };
    let safe = name.replace(|character| !is_allowed(character), "-");
    match safe.trim_matches(['.', '-']) {
        "" => "other".to_owned(),
        trimmed => trimmed.to_owned(),
    }
}
