//! Sums up the lengths of the files below each directory of a volume, at the cost of the changes.
//!
//! The index has a row for each directory and each hard link, and none for other files. Threads: any that may block.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use cellfs_base::id::{FileId, Oid};
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_commits::view::View;
use cellfs_model::record::model::{FileKind, Record};
use cellfs_model::record::state::NameEntry;
use cellfs_storage::chunk::manifest;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};
use cellfs_volume::history::paths::ViewPathResolver;
use cellfs_volume::{Volume, VolumeResult};

use super::SpaceService;
use super::cache::visit_changes;
use super::reports::{DirectoryContents, DirectorySizes, SubdirectorySize};

/// The entries of one directory.
#[derive(Debug, Default, PartialEq, Eq)]
struct DirectoryRow {
    /// The entries that are no directories, and their lengths without those of the hard links.
    own: DirectoryContents,
    subdirectories: BTreeMap<FileId, EntryName>,
    /// The hard links with their targets.
    links: BTreeMap<FileId, FileId>,
}

/// The rows of all directories. Pure.
#[derive(Debug, Default, PartialEq, Eq)]
struct DirectoryTable {
    rows: HashMap<FileId, DirectoryRow>,
    /// The lengths of the files that have hard links.
    linked_lengths: HashMap<FileId, u64>,
}

/// The table of a view.
#[derive(Default)]
pub(super) struct DirectoryIndex {
    view: Option<View>,
    table: DirectoryTable,
}

impl DirectoryContents {
    fn add(&mut self, other: Self) {
        self.files += other.files;
        self.bytes = self.bytes.saturating_add(other.bytes);
    }
}

impl DirectoryTable {
    fn add(&mut self, entry: NameEntry, kind: FileKind, bytes: u64) {
        let row = self.rows.entry(entry.parent).or_default();
        if kind == FileKind::Dir {
            row.subdirectories.insert(entry.id, entry.name);
        } else {
            row.own.add(DirectoryContents { files: 1, bytes });
            row.links
                .extend(kind.link_target().map(|target| (entry.id, target)));
        }
    }

    fn remove(&mut self, entry: &NameEntry, bytes: u64) {
        let row = self.rows.entry(entry.parent).or_default();
        if row.subdirectories.remove(&entry.id).is_none() {
            row.own.files = row.own.files.saturating_sub(1);
            row.own.bytes = row.own.bytes.saturating_sub(bytes);
            row.links.remove(&entry.id);
        }
        if row.own.files == 0 && row.subdirectories.is_empty() {
            self.rows.remove(&entry.parent);
        }
    }

    fn sum_own(&self, row: &DirectoryRow) -> DirectoryContents {
        let mut sum = row.own;
        for target in row.links.values() {
            let bytes = self.linked_lengths.get(target).copied().unwrap_or(0);
            sum.add(DirectoryContents { files: 0, bytes });
        }
        sum
    }

    fn sum_below(&self, dir: FileId) -> DirectoryContents {
        let mut sum = DirectoryContents::default();
        let mut unvisited = vec![dir];
        while let Some(dir) = unvisited.pop() {
            if let Some(row) = self.rows.get(&dir) {
                sum.add(self.sum_own(row));
                unvisited.extend(row.subdirectories.keys());
            }
        }
        sum
    }

    /// Measures the directory with these ids. Directories that several nodes have made under one name count as one.
    fn measure(&self, ids: &[FileId]) -> DirectorySizes {
        let mut total = DirectoryContents::default();
        let mut by_name = BTreeMap::<&EntryName, DirectoryContents>::new();
        for row in ids.iter().filter_map(|id| self.rows.get(id)) {
            total.add(self.sum_own(row));
            for (id, name) in &row.subdirectories {
                let below = self.sum_below(*id);
                total.add(below);
                by_name.entry(name).or_default().add(below);
            }
        }

        let mut subdirectories = Vec::new();
        for (name, contents) in by_name {
            let name = VolumePath::ROOT.join(name);
            subdirectories.push(SubdirectorySize { name, contents });
        }
        subdirectories.sort_by_key(|row| std::cmp::Reverse(row.contents.bytes));
        DirectorySizes {
            total,
            subdirectories,
            more: 0,
        }
    }
}

/// Returns the length of a version. Purged or unreadable content has the length 0.
fn measure_version(volume: &Volume, view: &View, kind: FileKind, blob: &Oid) -> u64 {
    let read = || view.stage.get(blob, ObjectKind::Blob).ok();
    let length = match kind {
        FileKind::Large => read().and_then(|head| Some(manifest::parse_head(&head).ok()?.len)),
        FileKind::File | FileKind::Symlink => {
            let stored = volume.repo.size(blob).ok();
            stored.or_else(|| Some(read()?.len() as u64))
        }
        _ => None,
    };
    length.unwrap_or(0)
}

/// Returns the length of a file, together with that of its conflict copies.
fn measure_record(volume: &Volume, view: &View, record: &Record) -> u64 {
    let merged = record.derived.text.as_deref();
    let mut bytes = merged.map_or(0, |text| {
        measure_version(volume, view, FileKind::File, &text.blob)
    });
    for version in record.visible_versions() {
        if merged.is_none_or(|text| !text.versions.contains(&version.stamp.dot())) {
            let length = measure_version(volume, view, version.kind, &version.blob);
            bytes = bytes.saturating_add(length);
        }
    }
    bytes
}

/// A folder hides submodules.
fn is_shown(record: &&Record) -> bool {
    record.is_visible() && record.kind() != Some(FileKind::Gitlink)
}

impl DirectoryIndex {
    fn update(&mut self, volume: &Volume, view: &View) -> VolumeResult<()> {
        let before = self.view.replace(view.clone());
        let table = &mut self.table;
        visit_changes(volume, before.as_ref(), view, |id, old, new| {
            table.linked_lengths.remove(&id);
            if let Some((record, before)) = old.filter(is_shown).zip(before.as_ref())
                && let Some(entry) = record.name_entry()
            {
                table.remove(&entry, measure_record(volume, before, record));
            }
            if let Some(record) = new.filter(is_shown) {
                let bytes = measure_record(volume, view, record);
                if record.derived.links > 0 {
                    table.linked_lengths.insert(id, bytes);
                }
                if let Some((entry, kind)) = record.name_entry().zip(record.kind()) {
                    table.add(entry, kind, bytes);
                }
            }
        })
    }
}

impl SpaceService {
    /// Measures a directory and each of its subdirectories. Any other path is empty.
    pub(super) fn measure_directory(
        &self,
        volume: &Arc<Volume>,
        path: &VolumePath,
    ) -> VolumeResult<DirectorySizes> {
        self.caches.directories.with(volume, |index| {
            let view = volume.view();
            index.update(volume, &view)?;
            let ids = ViewPathResolver::new(&volume.store, &view).ids_at(path)?;
            Ok(index.table.measure(&ids))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_that_follows_changes_equals_a_new_one() {
        let id = |n: u64| FileId { branch: 1, n };
        for seed in 0..50 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let mut table = DirectoryTable::default();
            let mut present = BTreeMap::<u64, (NameEntry, FileKind, u64)>::new();
            for _ in 0..100 {
                let n = rng.u64(1..20);
                if let Some((entry, _, bytes)) = present.remove(&n) {
                    table.remove(&entry, bytes);
                }
                let entry = NameEntry {
                    parent: id(rng.u64(..n)),
                    name: EntryName::new(rng.u8(..3).to_string()).unwrap(),
                    id: id(n),
                };
                let (kind, bytes) = match rng.u8(..4) {
                    0 => continue,
                    1 => (FileKind::Dir, 0),
                    2 => (FileKind::Link(id(99)), 0),
                    _ => (FileKind::File, rng.u64(..1000)),
                };
                table.add(entry.clone(), kind, bytes);
                present.insert(n, (entry, kind, bytes));
            }

            let mut fresh = DirectoryTable::default();
            for (entry, kind, bytes) in present.into_values() {
                fresh.add(entry, kind, bytes);
            }
            assert_eq!(table, fresh, "seed {seed}");
            assert_eq!(table.measure(&[id(0)]).total, table.sum_below(id(0)));
        }
    }
}
