//! Puts a report together: marks what each path of the state directory is, measures the disks, and divides the bytes.
//!
//! Invariant: a volume that cannot be read costs the report a note, and no bytes. Threads: any that may block.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use cellfs_base::disk_space;
use cellfs_base::id::VolumeName;
use cellfs_base::path::VolumePath;
use cellfs_cell::volumes::content_disk::ContentDisk;
use cellfs_volume::large::content_dir::LINK;
use cellfs_volume::{LocalEntry, Volume, VolumeResult};

use super::SpaceService;
use super::content::{ContentSizes, LARGEST_MAX};
use super::disk::measure_trees;
use super::originals::list_moved_originals;
use super::parts::{PartSizes, SpacePart};
use super::reports::{LargestPath, ReportedDirectory, SpaceOnDisk, SpaceReport};
use super::set_aside::{AsideEntry, ITEMS_MAX};
use super::tally::TalliedPath;

/// The most directories that a report names below the roots of the volumes.
const DIRECTORIES_MAX: usize = 8;

/// The parts that whole directories of a volume belong to, on either disk.
const VOLUME_DIRS: [(&str, SpacePart); 7] = [
    ("cache", SpacePart::Caches),
    ("local", SpacePart::Local),
    ("journal", SpacePart::RecentWrites),
    ("overlay", SpacePart::RecentWrites),
    ("uploads", SpacePart::RecentWrites),
    ("adding", SpacePart::RecentWrites),
    ("lfs/incoming", SpacePart::RecentWrites),
];

/// The same for the other directories of a node.
const NODE_DIRS: [(&str, SpacePart); 2] = [
    ("backups", SpacePart::Backups),
    ("volumes/.uploads", SpacePart::RecentWrites),
];

/// What a path of the state directory holds. Each number is a position in a list of [`SpaceSurvey`].
///
/// The order decides about hard links, so a pack that a backup shares with its volume counts for the volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum PathMark {
    Repository(usize),
    Chunks(usize),
    LocalPath(usize),
    SetAside(usize),
    Part(SpacePart),
}

/// What is known of a node before its disks are measured.
#[derive(Default)]
struct SpaceSurvey {
    marks: Vec<(PathBuf, PathMark)>,
    volumes: Vec<(VolumeName, ContentSizes)>,
    local_paths: Vec<(VolumeName, LocalEntry)>,
    set_aside: Vec<AsideEntry>,
    directories: Vec<ReportedDirectory>,
    notes: Vec<String>,
}

impl SpaceSurvey {
    fn or_note<T: Default>(&mut self, volume: &VolumeName, result: VolumeResult<T>) -> T {
        result.unwrap_or_else(|error| {
            let note = format!("volume {volume} cannot be counted in detail: {error}");
            if !self.notes.contains(&note) {
                self.notes.push(note);
            }
            T::default()
        })
    }

    fn add_set_aside(&mut self, entries: Vec<AsideEntry>) {
        for entry in entries {
            let mark = PathMark::SetAside(self.set_aside.len());
            let places = entry.places.iter().cloned();
            self.marks.extend(places.map(|place| (place, mark)));
            self.set_aside.push(entry);
        }
    }

    fn mark_volume(&mut self, volume: &Volume, name: &VolumeName, local: Vec<LocalEntry>) {
        let position = self.volumes.len();
        let repository = volume.repo.path().to_owned();
        self.marks
            .push((repository, PathMark::Repository(position)));
        for place in [volume.dir().to_owned(), volume.dir().join(LINK)] {
            self.marks
                .push((place.join("chunks"), PathMark::Chunks(position)));
            for (dir, part) in VOLUME_DIRS {
                self.marks.push((place.join(dir), PathMark::Part(part)));
            }
        }
        for entry in local.into_iter().filter(|entry| entry.path.is_some()) {
            let mark = PathMark::LocalPath(self.local_paths.len());
            self.marks.push((entry.stored_at.clone(), mark));
            self.local_paths.push((name.clone(), entry));
        }
    }

    fn divide(&self, by_mark: &BTreeMap<PathMark, u64>) -> PartSizes {
        let mut sizes = PartSizes::default();
        for (mark, bytes) in by_mark {
            match *mark {
                PathMark::Repository(volume) => {
                    let counted = &self.volumes[volume].1.in_repository;
                    sizes.divide(*bytes, counted, SpacePart::History);
                }
                PathMark::Chunks(volume) => {
                    let counted = &self.volumes[volume].1.in_chunks;
                    sizes.divide(*bytes, counted, SpacePart::OtherContent);
                }
                PathMark::LocalPath(_) => sizes.add(SpacePart::Local, *bytes),
                PathMark::SetAside(_) => sizes.add(SpacePart::SetAside, *bytes),
                PathMark::Part(part) => sizes.add(part, *bytes),
            }
        }
        sizes
    }

    fn list_largest(&self, by_mark: &BTreeMap<PathMark, u64>) -> Vec<LargestPath> {
        let mut all = Vec::new();
        for (volume, sizes) in &self.volumes {
            all.extend(sizes.largest.iter().map(|path| (volume, path.clone())));
        }
        for (mark, bytes) in by_mark {
            if let PathMark::LocalPath(position) = *mark {
                let (volume, entry) = &self.local_paths[position];
                let stored = entry.stored_at.symlink_metadata();
                let path = TalliedPath {
                    part: SpacePart::Local,
                    path: entry.path.clone().unwrap_or_default(),
                    is_directory: stored.is_ok_and(|found| found.is_dir()),
                    bytes: *bytes,
                };
                all.push((volume, path));
            }
        }

        all.sort_by_key(|(_, path)| (path.part, Reverse(path.bytes)));
        let mut largest = Vec::new();
        for part in all.chunk_by(|(_, one), (_, next)| one.part == next.part) {
            for (volume, path) in part.iter().take(LARGEST_MAX) {
                largest.push(LargestPath {
                    part: path.part.wording().name.to_owned(),
                    volume: VolumeName::clone(volume),
                    path: path.path.clone(),
                    is_directory: path.is_directory,
                    bytes: path.bytes,
                });
            }
        }
        largest
    }
}

/// Keeps the roots and the largest other directories, and lists them volume by volume.
fn choose_directories(mut all: Vec<ReportedDirectory>) -> Vec<ReportedDirectory> {
    all.sort_by_key(|dir| (!dir.path.is_root(), Reverse(dir.contents.bytes)));
    let roots = all.partition_point(|dir| dir.path.is_root());
    all.truncate(roots + DIRECTORIES_MAX);
    all.sort_by(|one, other| one.volume.cmp(&other.volume));
    all
}

impl SpaceService {
    fn list_top_directories(
        &self,
        volume: &Arc<Volume>,
        name: &VolumeName,
    ) -> VolumeResult<Vec<ReportedDirectory>> {
        let sizes = self.measure_directory(volume, VolumePath::ROOT)?;
        let below = sizes.subdirectories.into_iter().take(DIRECTORIES_MAX);
        let below = below.map(|row| (row.name, row.contents));
        let all = std::iter::once((VolumePath::default(), sizes.total)).chain(below);
        let describe = |(path, contents)| ReportedDirectory {
            volume: name.clone(),
            path,
            contents,
        };
        Ok(all.map(describe).collect())
    }

    fn survey_volume(&self, volume: &Arc<Volume>, survey: &mut SpaceSurvey) {
        let name = self.volumes.name_of(volume.name());
        drop(volume.settled_view(VolumePath::ROOT));
        let local = survey.or_note(&name, volume.local_rules.entries());
        survey.add_set_aside(self.list_aside_in(volume, &local));
        // All of a removed volume is set aside.
        if self.volumes.roles.is_removed(volume.name()) {
            return;
        }

        survey.mark_volume(volume, &name, local);
        let directories = survey.or_note(&name, self.list_top_directories(volume, &name));
        survey.directories.extend(directories);
        let sizes = survey.or_note(&name, self.count_content(volume));
        survey.volumes.push((name, sizes));
    }

    fn survey(&self) -> SpaceSurvey {
        let mut survey = SpaceSurvey::default();
        for (dir, part) in NODE_DIRS {
            let path = self.options.state.join(dir);
            survey.marks.push((path, PathMark::Part(part)));
        }
        survey.add_set_aside(self.list_aside_elsewhere());
        for volume in self.volumes.all() {
            self.survey_volume(&volume, &mut survey);
        }

        let unopened = Vec::from_iter(self.volumes.open_failures().keys().cloned());
        for id in unopened {
            let name = self.volumes.name_of(&id);
            survey.notes.push(format!(
                "volume {name} cannot be opened, so all of it counts as Other; `cellfs status` says why"
            ));
        }
        for dir in self.folders.list_hiding_files() {
            survey.notes.push(format!(
                "the folder {} hides files that take further space, such as the originals of an adoption; \
                 `cellfs status` says how to reach them",
                dir.display()
            ));
        }
        survey
    }

    /// Says what takes the node's disk space.
    pub(super) fn report(&self) -> SpaceReport {
        let state = &self.options.state;
        let mut survey = self.survey();
        let mut roots = vec![state.clone()];
        if let Some(second) = ContentDisk(state).status() {
            if second.missing {
                survey.notes.push(format!(
                    "the second disk is missing; `cellfs status` says how to get {} back",
                    second.place.display()
                ));
            }
            roots.push(second.place);
        }
        let unmarked = PathMark::Part(SpacePart::Other);
        let measured = measure_trees(&roots, &survey.marks, unmarked, usize::MAX);
        survey.notes.extend(measured.unreadable.map(|dir| {
            format!(
                "the total lacks directories that the node cannot read, such as {}",
                dir.display()
            )
        }));

        let mut set_aside = Vec::new();
        for (position, entry) in survey.set_aside.iter().enumerate() {
            let bytes = measured.by_mark.get(&PathMark::SetAside(position));
            set_aside.push(entry.describe(state, bytes.copied().unwrap_or(0)));
        }
        set_aside.sort_by_key(|item| Reverse(item.bytes));
        let more_set_aside = set_aside.len().saturating_sub(ITEMS_MAX) as u64;
        set_aside.truncate(ITEMS_MAX);

        let describe_disk = |(dir, bytes): (PathBuf, &u64)| SpaceOnDisk {
            free_bytes: disk_space::measure(&dir).ok().map(|disk| disk.free_bytes),
            dir,
            bytes: *bytes,
        };
        let disks = roots.into_iter().zip(&measured.by_root);
        let backups = self.backups.report().backups;
        SpaceReport {
            bytes: measured.by_root.iter().sum(),
            disks: disks.map(describe_disk).collect(),
            parts: survey.divide(&measured.by_mark).describe(),
            largest: survey.list_largest(&measured.by_mark),
            directories: choose_directories(survey.directories),
            set_aside,
            more_set_aside,
            originals: list_moved_originals(state),
            backups: backups.len() as u64,
            backups_expire: backups.iter().filter_map(|backup| backup.expires).min(),
            notes: survey.notes,
        }
    }
}
