//! Checks that the reversals of an undo fit together, and fit what stays.
//!
//! A blocked reversal leaves its file where it is, which can block others, so the caller repeats the check until it finds
//! nothing. Threads: any that may block, or the volume's.

use std::collections::{HashMap, HashSet};

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_commits::view::View;
use cellfs_model::merge::visible;
use cellfs_model::record::model::FileKind;
use cellfs_volume::{Volume, VolumeResult, adds_exception};

use super::plan::{FileReversal, GIT_IGNORE_FILE};
use super::present::PresentFiles;
use super::reversal::hides_as_much;
use crate::entries::HiddenPaths;
use crate::entries::changes::{AppearanceReader, FileAppearance, NameInDirectory, compare_views};
use crate::entries::reports::UndoObstacle;
use crate::reports::SkipReason;

/// The tree as the active reversals would leave it.
struct PlannedTree<'a> {
    vacated: HashSet<&'a NameInDirectory>,
    /// The first target at each place.
    targets: HashMap<&'a NameInDirectory, &'a FileAppearance>,
    /// The new places of the directories that move or return.
    directories: HashMap<FileId, &'a NameInDirectory>,
    receiving: HashSet<FileId>,
    /// The records of the files that go, or get their content from before the entry.
    reverted: HashSet<FileId>,
    /// The directories above each directory, from itself up to the root.
    ancestries: HashMap<FileId, Option<(Vec<FileId>, VolumePath)>>,
}

impl<'a> PlannedTree<'a> {
    fn new(reversals: &'a [FileReversal]) -> Self {
        let active = reversals.iter().filter(|reversal| reversal.is_active());
        let arrivals = active.clone().filter_map(FileReversal::arrival);
        let departures = active.clone().filter_map(FileReversal::departure);
        let reverted = active
            .clone()
            .filter(|reversal| !reversal.keeps_later_content());
        let reverted = reverted.filter_map(|reversal| reversal.now.as_ref());
        let targets = active.rev().filter_map(|reversal| reversal.target.as_ref());
        let directories = arrivals.clone().filter(|file| file.is_dir());
        Self {
            vacated: departures.map(|file| &file.place).collect(),
            targets: targets.map(|file| (&file.place, file)).collect(),
            directories: directories.map(|dir| (dir.record, &dir.place)).collect(),
            receiving: arrivals.map(|file| file.place.dir).collect(),
            reverted: reverted.map(|file| file.record).collect(),
            ancestries: HashMap::new(),
        }
    }

    /// Returns the ancestry and the path of a directory, unless it would be missing, or inside itself.
    fn locate(
        &mut self,
        present: &mut PresentFiles<'_>,
        dir: FileId,
    ) -> VolumeResult<Option<&(Vec<FileId>, VolumePath)>> {
        if !self.ancestries.contains_key(&dir) {
            let mut ids = vec![dir];
            let mut names = Vec::new();
            let mut at = dir;
            while at != FileId::ROOT {
                let place = match self.directories.get(&at) {
                    Some(place) => Some((*place).clone()),
                    None => present.place_of(at)?,
                };
                let Some(place) = place.filter(|place| !ids.contains(&place.dir)) else {
                    break;
                };
                at = place.dir;
                ids.push(at);
                names.push(place.name);
            }
            names.reverse();
            let found = (at == FileId::ROOT).then(|| (ids, VolumePath::from_names(&names)));
            self.ancestries.insert(dir, found);
        }
        Ok(self.ancestries[&dir].as_ref())
    }
}

/// See the module documentation.
pub(super) struct LayoutChecker<'a> {
    /// The state before the entry.
    past: AppearanceReader<'a>,
    /// The topmost local paths.
    local_paths: &'a HashSet<VolumePath>,
    /// What clones lacked before the entry, and what they lack now. It is read when needed.
    hidden: Option<[HiddenPaths; 2]>,
    /// What was written or moved since the entry began. It is read when needed.
    work: Option<Vec<FileAppearance>>,
    /// For the present round, whether the ignore files above a directory of the past still apply in a directory.
    keeps_rules: HashMap<[FileId; 2], bool>,
}

impl<'a> LayoutChecker<'a> {
    pub(super) fn new(
        volume: &'a Volume,
        before: &'a View,
        local_paths: &'a HashSet<VolumePath>,
    ) -> Self {
        Self {
            past: AppearanceReader::new(volume, before),
            local_paths,
            hidden: None,
            work: None,
            keeps_rules: HashMap::new(),
        }
    }

    /// Blocks the reversals that do not fit, and returns whether there were any. Otherwise each target gets its path.
    pub(super) fn block_misfits(
        &mut self,
        present: &mut PresentFiles<'_>,
        reversals: &mut [FileReversal],
    ) -> VolumeResult<bool> {
        self.keeps_rules.clear();
        let mut tree = PlannedTree::new(reversals);
        let mut paths = Vec::new();
        let mut blocked = Vec::new();
        // The verdict on a file holds only if its directories go where they are planned.
        for checks_directories in [true, false] {
            for (position, reversal) in reversals.iter().enumerate() {
                if !reversal.is_active() || reversal.is_dir() != checks_directories {
                    continue;
                }
                let verdict = match &reversal.target {
                    Some(target) => self.check_target(present, &mut tree, reversal, target)?,
                    None => self.check_removal(present, &tree, reversal)?,
                };
                match verdict {
                    Ok(path) => paths.push((position, path)),
                    Err(obstacle) => blocked.push((position, obstacle)),
                }
            }
            if !blocked.is_empty() {
                break;
            }
        }

        for (position, obstacle) in &blocked {
            reversals[*position].block(*obstacle);
        }
        for (position, path) in paths {
            if let Some(target) = &mut reversals[position].target {
                target.path = path;
            }
        }
        Ok(!blocked.is_empty())
    }

    fn is_local(&self, path: &VolumePath) -> bool {
        let names = path.names();
        let is_listed = |depth| {
            self.local_paths
                .contains(&VolumePath::from_names(&names[..depth]))
        };
        !self.local_paths.is_empty() && (1..=names.len()).any(is_listed)
    }

    fn check_removal(
        &self,
        present: &mut PresentFiles<'_>,
        tree: &PlannedTree<'_>,
        reversal: &FileReversal,
    ) -> VolumeResult<Result<VolumePath, UndoObstacle>> {
        let Some(now) = &reversal.now else {
            return Ok(Ok(VolumePath::default()));
        };
        if self.is_local(&now.path) {
            return Ok(Err(UndoObstacle::Content(SkipReason::Local)));
        }
        if now.is_dir() {
            let dir = now.record;
            let children = present.reader.at.list(&present.directory_ids(dir)?)?;
            let mut names = children.into_iter().map(|child| child.name);
            if tree.receiving.contains(&dir)
                || names.any(|name| !tree.vacated.contains(&NameInDirectory { dir, name }))
                || self
                    .local_paths
                    .iter()
                    .any(|local| local.starts_with(&now.path))
                || present.is_being_written(&now.path)
            {
                return Ok(Err(UndoObstacle::NotEmpty));
            }
        }
        Ok(Ok(now.path.clone()))
    }

    fn check_target(
        &mut self,
        present: &mut PresentFiles<'_>,
        tree: &mut PlannedTree<'_>,
        reversal: &FileReversal,
        target: &FileAppearance,
    ) -> VolumeResult<Result<VolumePath, UndoObstacle>> {
        let Some((_, dir)) = tree.locate(present, target.place.dir)? else {
            return Ok(Err(UndoObstacle::NoDirectory));
        };
        let path = dir.join(&target.place.name);
        let now = reversal.now.as_ref();
        if self.is_local(&path) || now.is_some_and(|now| self.is_local(&now.path)) {
            return Ok(Err(UndoObstacle::Content(SkipReason::Local)));
        }

        if reversal.arrival().is_some() {
            let is_first = std::ptr::eq(tree.targets[&target.place], target);
            let is_free = tree.vacated.contains(&target.place)
                || present.find_at(&target.place)?.is_none() && !present.is_being_written(&path);
            if !is_first || !is_free {
                return Ok(Err(UndoObstacle::NameTaken));
            }
        }
        let shows_something = reversal
            .arrival()
            .or_else(|| reversal.new_content())
            .is_some();
        if shows_something
            && (self.would_expose(present, tree, reversal, target, &path)?
                || self.would_expose_later_work(present, tree, reversal, &path)?
                || self.would_release_later_work(present, tree, reversal, target)?)
        {
            return Ok(Err(UndoObstacle::Content(SkipReason::Unprotected)));
        }
        Ok(Ok(path))
    }

    /// Returns whether clones would get at `path` what they lacked before the entry.
    fn would_expose(
        &mut self,
        present: &mut PresentFiles<'_>,
        tree: &mut PlannedTree<'_>,
        reversal: &FileReversal,
        target: &FileAppearance,
        path: &VolumePath,
    ) -> VolumeResult<bool> {
        let Some(original) = &reversal.original else {
            return Ok(false);
        };
        let key = [original.place.dir, target.place.dir];
        if !self.keeps_rules.contains_key(&key) {
            let verdict = self.keeps_ignore_files(present, tree, original, target.place.dir)?;
            self.keeps_rules.insert(key, verdict);
        }
        let keeps_rules = self.keeps_rules[&key];
        // After a later move, the same patterns may no longer match.
        if keeps_rules && *path == original.path {
            return Ok(false);
        }
        // A directory that moves takes files along that have no reversals, and nobody has looked at those.
        let is_directory = target.is_dir();
        if is_directory && (!keeps_rules || reversal.now.is_none()) {
            return Ok(reversal.now.is_some());
        }

        let [past, now] = self.read_hidden(present)?;
        Ok(past.hides(&original.path, is_directory)? && !now.hides(path, is_directory)?)
    }

    /// Returns whether a move back to `path` would give clones what was written under an ignored name.
    fn would_expose_later_work(
        &mut self,
        present: &mut PresentFiles<'_>,
        tree: &PlannedTree<'_>,
        reversal: &FileReversal,
        path: &VolumePath,
    ) -> VolumeResult<bool> {
        let Some(moving) = reversal.departure() else {
            return Ok(false);
        };
        if !moving.is_dir() {
            if !reversal.keeps_later_content() {
                return Ok(false);
            }
            let [_, now] = self.read_hidden(present)?;
            return Ok(now.hides(&moving.path, false)? && !now.hides(path, false)?);
        }

        // A pattern can hide a file without hiding its directory.
        let depth = moving.path.names().len();
        let original = reversal.original.as_ref();
        let former_dir = original.map_or(path, |original| &original.path);
        let work = self.list_later_work(present, tree, &moving.path)?;
        let mut unchecked = Vec::from_iter(work.into_iter().map(|file| {
            let is_directory = file.is_dir();
            (file.path, is_directory.then_some(file.file))
        }));
        while let Some((now_at, directory)) = unchecked.pop() {
            let names = now_at.names();
            let place_in = |dir: &VolumePath| {
                let mut moved = dir.names();
                moved.extend_from_slice(&names[depth..]);
                VolumePath::from_names(&moved)
            };
            let is_directory = directory.is_some();
            let [past, now] = self.read_hidden(present)?;
            // The directory takes its own ignore files along, and only the past has those at the old path.
            if now.hides(&now_at, is_directory)?
                && !now.hides(&place_in(path), is_directory)?
                && !past.hides(&place_in(former_dir), is_directory)?
            {
                return Ok(true);
            }

            // A directory that was moved here has brought files that have not changed themselves.
            if let Some(directory) = directory {
                let ids = present.directory_ids(directory)?;
                let at = present.reader.at;
                for entry in visible::list(at.src, at.state, &ids)? {
                    let is_directory = entry.content().0 == FileKind::Dir;
                    unchecked.push((now_at.join(&entry.name), is_directory.then(|| entry.id())));
                }
            }
        }
        Ok(false)
    }

    /// Returns whether the target is a `.gitignore` whose returning `!` patterns would give later work to clones.
    fn would_release_later_work(
        &mut self,
        present: &mut PresentFiles<'_>,
        tree: &PlannedTree<'_>,
        reversal: &FileReversal,
        target: &FileAppearance,
    ) -> VolumeResult<bool> {
        if target.place.name.as_bytes() != GIT_IGNORE_FILE
            || present.directory_ids(target.place.dir)?.is_empty()
        {
            return Ok(false);
        }
        let new = present.read_text(target).unwrap_or_default();
        if !new.contains(&b'!') {
            return Ok(false);
        }
        let staying = reversal
            .now
            .as_ref()
            .filter(|now| now.place == target.place);
        let old = staying.and_then(|now| present.read_text(now).ok());
        let old = old.unwrap_or_default();

        let dir = present
            .reader
            .at
            .path_of(target.place.dir)?
            .unwrap_or_default();
        let dir_depth = dir.names().len();
        let mut hidden = Vec::new();
        for file in self.list_later_work(present, tree, &dir)? {
            let [_, now] = self.read_hidden(present)?;
            let names = file.path.names();
            // Only an exception for the topmost hidden entry has an effect.
            for depth in 1..=names.len() {
                let is_directory = depth < names.len() || file.is_dir();
                if now.hides(&VolumePath::from_names(&names[..depth]), is_directory)? {
                    if depth > dir_depth {
                        let relative = VolumePath::from_names(&names[dir_depth..depth]);
                        hidden.push((relative, is_directory));
                    }
                    break;
                }
            }
        }
        Ok(adds_exception(&old, &new, &hidden))
    }

    /// Lists what was written or moved below a directory since the entry began, and is not reverted.
    fn list_later_work(
        &mut self,
        present: &PresentFiles<'_>,
        tree: &PlannedTree<'_>,
        dir: &VolumePath,
    ) -> VolumeResult<Vec<FileAppearance>> {
        if self.work.is_none() {
            self.work = Some(self.read_work(present)?);
        }
        let all = self.work.iter().flatten();
        let below = all.filter(|file| file.path != *dir && file.path.starts_with(dir));
        let staying = below.filter(|file| !tree.reverted.contains(&file.record));
        Ok(staying.cloned().collect())
    }

    fn read_work(&self, present: &PresentFiles<'_>) -> VolumeResult<Vec<FileAppearance>> {
        let changed = compare_views(present.volume, self.past.view, present.reader.view)?;
        let mut files = Vec::new();
        for transition in changed.into_values() {
            let Some(file) = transition.after else {
                continue;
            };
            let is_work = match &transition.before {
                Some(old) => old.content != file.content || old.place != file.place,
                None => !file.is_dir(),
            };
            if is_work {
                files.push(file);
            }
        }
        Ok(files)
    }

    /// Returns what clones lacked before the entry, and what they lack now.
    fn read_hidden(&mut self, present: &PresentFiles<'_>) -> VolumeResult<&mut [HiddenPaths; 2]> {
        let hidden = if let Some(hidden) = self.hidden.take() {
            hidden
        } else {
            let export = &present.volume.export;
            let view = present.reader.view;
            let heads = self.past.view.heads.iter();
            let contents = Vec::from_iter(heads.filter_map(|head| head.content));
            let filters = [
                export.past_filter(view, &contents)?,
                export.clone_filter(view, &[])?,
            ];
            filters.map(HiddenPaths::new)
        };
        Ok(self.hidden.insert(hidden))
    }

    /// Returns whether each `.gitignore` that was above a file will be above the directory `dir`, with all its patterns.
    fn keeps_ignore_files(
        &mut self,
        present: &mut PresentFiles<'_>,
        tree: &mut PlannedTree<'_>,
        original: &FileAppearance,
        dir: FileId,
    ) -> VolumeResult<bool> {
        let located = tree.locate(present, dir)?;
        let above = located.map(|(ids, _)| ids.clone()).unwrap_or_default();
        let Ok(name) = EntryName::new(GIT_IGNORE_FILE) else {
            return Ok(true);
        };
        let at = self.past.at;
        let mut dirs = vec![FileId::ROOT];
        for step in original.path.names() {
            let old = visible::lookup(at.src, at.state, &dirs, &name)?;
            if let Some(old) = old.filter(|old| old.dirs.is_empty()) {
                let old = self.past.read(&old)?;
                let place = present.resolve_place(&old.place)?;
                let staying = present
                    .find_at(&place)?
                    .filter(|_| !tree.vacated.contains(&place));
                let staying = staying
                    .map(|entry| present.reader.read(&entry))
                    .transpose()?;
                let hides_enough = |new: &FileAppearance| {
                    let texts = present
                        .read_text(new)
                        .ok()
                        .zip(present.read_text(&old).ok());
                    new.content == old.content
                        || texts.is_some_and(|(new, old)| hides_as_much(&new, &old))
                };
                let new = tree.targets.get(&place).copied().or(staying.as_ref());
                if !above.contains(&place.dir) || !new.is_some_and(hides_enough) {
                    return Ok(false);
                }
            }
            let inner = visible::lookup(at.src, at.state, &dirs, &step)?;
            dirs = inner.map(|inner| inner.dirs).unwrap_or_default();
        }
        Ok(true)
    }
}
