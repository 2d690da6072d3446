//! Finds the files whose uncommitted changes a client of some paths, or of some inodes, could notice.
//!
//! Invariant: in doubt a change counts, which costs only a wait. Pure except for reading records. Threads: any, under the lock
//! of the inode table.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ops::Bound;

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_model::record::change::RecordChange;
use cellfs_model::record::model::FileKind;

use super::plan::dependencies::placed_file;
use crate::inodes::inode::{InodeNumber, VolumeInode};
use crate::inodes::inode_table::InodeTable;
use crate::inodes::uncommitted::PendingName;

/// Files whose rules apply to everything in their directory.
const RULE_FILES: [&[u8]; 3] = [b".gitignore", b".gitattributes", b".cellfsignore"];

/// The paths that an operation reads or changes, each with everything below it.
#[derive(Debug)]
pub(super) struct PathScope<'a>(BTreeSet<&'a [u8]>);

impl<'a> PathScope<'a> {
    pub(super) fn new(paths: impl IntoIterator<Item = &'a VolumePath>) -> Self {
        Self(paths.into_iter().map(VolumePath::as_bytes).collect())
    }

    /// Returns whether `path` is one of the paths or lies below one.
    pub(super) fn contains(&self, path: &[u8]) -> bool {
        let ends = (0..path.len()).filter(|end| path[*end] == b'/');
        ends.chain([0, path.len()])
            .any(|end| self.0.contains(&path[..end]))
    }

    /// Returns whether `path` is in the scope, or on the way to a path of the scope.
    fn overlaps(&self, path: &[u8]) -> bool {
        let prefix = [path, b"/"].concat();
        let from = (Bound::Included(prefix.as_slice()), Bound::Unbounded);
        let next = self.0.range::<&[u8], _>(from).next();
        path.is_empty() || self.contains(path) || next.is_some_and(|name| name.starts_with(&prefix))
    }

    /// Returns whether the entry `name` of the directory `dir` can affect the operation.
    fn depends_on(&self, dir: &VolumePath, name: &EntryName) -> bool {
        if RULE_FILES.contains(&name.as_bytes()) {
            self.overlaps(dir.as_bytes())
        } else {
            self.overlaps(dir.join(name).as_bytes())
        }
    }
}

impl InodeTable {
    fn is_inode_in_scope(&self, scope: &PathScope<'_>, inode: &VolumeInode) -> bool {
        let is_in_scope = |path: &VolumePath| {
            // Every new entry changes the time of its directory, which readers further down never see.
            if inode.kind == FileKind::Dir {
                return scope.contains(path.as_bytes());
            }
            let names = path.names();
            let place = names.split_last();
            place.is_none_or(|(name, dir)| scope.depends_on(&VolumePath::from_names(dir), name))
        };
        // A file that another node has replaced during the write may become a conflict copy, whose name is not known yet.
        let is_displaced = inode.kind != FileKind::Dir && inode.place.is_none() && !inode.removed;
        let paths = self.list_paths(inode).ok();
        is_displaced || paths.is_none_or(|paths| paths.iter().any(is_in_scope))
    }

    /// Returns the uncommitted journal entries that have changed a selected name.
    fn entries_with_name(&self, mut is_selected: impl FnMut(&PendingName) -> bool) -> HashSet<u64> {
        let entries = self.uncommitted.names().iter();
        entries
            .filter(|(_, names)| names.iter().any(&mut is_selected))
            .map(|(entry, _)| *entry)
            .collect()
    }

    fn entries_in_scope(&self, scope: &PathScope<'_>) -> HashSet<u64> {
        let list_paths = |dir| match self.inodes.get(&dir).filter(|dir| !dir.removed) {
            Some(dir) => self.list_paths(dir).ok(),
            None => Some(vec![VolumePath::ROOT.clone()]),
        };
        let mut directories = HashMap::new();
        self.entries_with_name(|changed| {
            let paths = directories
                .entry(changed.dir)
                .or_insert_with(|| list_paths(changed.dir));
            let has_name = |dir: &VolumePath| scope.depends_on(dir, &changed.name);
            paths
                .as_ref()
                .is_none_or(|paths| paths.iter().any(has_name))
        })
    }

    fn files_of_entries(&self, entries: &HashSet<u64>) -> HashSet<FileId> {
        let changes = self.uncommitted.changes().iter();
        changes
            .filter(|pending| entries.contains(&pending.entry))
            .filter_map(placed_file)
            .collect()
    }

    /// Returns the files that may have uncommitted changes and can affect the scope. That includes a
    /// file which has left the scope.
    pub(super) fn changed_files_in(&self, scope: &PathScope<'_>) -> HashSet<FileId> {
        let writes = &self.uncommitted;
        let changed = writes.dirty_inodes().chain(writes.passthrough_inodes());
        let changed = changed.chain(writes.touched_inodes());
        let inodes = changed.filter_map(|ino| self.inodes.get(&ino));
        let in_scope = inodes.filter(|inode| self.is_inode_in_scope(scope, inode));
        let mut files = self.files_of_entries(&self.entries_in_scope(scope));
        files.extend(in_scope.map(VolumeInode::id));
        files
    }

    /// Returns the files of `inodes`, the directories above them, and the files that have entered or left
    /// a directory among them.
    pub(super) fn changed_files_of(&self, inodes: &[InodeNumber]) -> HashSet<FileId> {
        let entries = self.entries_with_name(|changed| inodes.contains(&changed.dir));
        let mut files = self.files_of_entries(&entries);
        for ino in inodes {
            files.extend(self.inodes.with_ancestors(*ino).map(VolumeInode::id));
        }
        files
    }

    /// Returns the files whose removal is not committed.
    pub(super) fn removed_files(&self) -> HashSet<FileId> {
        let changes = self
            .uncommitted
            .changes()
            .iter()
            .map(|pending| &pending.change);
        changes
            .filter(|change| {
                matches!(
                    change,
                    RecordChange::Drop { .. } | RecordChange::Unlink { .. }
                )
            })
            .filter_map(RecordChange::id)
            .collect()
    }

    /// Returns the files with uncommitted changes in ordered directories.
    pub(super) fn ordered_files(&self) -> HashSet<FileId> {
        let changes = self.uncommitted.changes().iter();
        let changed = changes.filter(|pending| pending.lease.is_some());
        let written = self.dirty_inodes().filter(|inode| inode.lease.is_some());
        let changed = changed.filter_map(|pending| pending.change.id());
        changed.chain(written.map(VolumeInode::id)).collect()
    }

    /// Returns the inodes that may have uncommitted content and can affect the scope.
    pub(super) fn written_files_in(&self, scope: &PathScope<'_>) -> Vec<InodeNumber> {
        let writes = &self.uncommitted;
        if !writes.may_have_content() {
            return Vec::new();
        }
        let files = self.changed_files_in(scope);
        let written = BTreeSet::from_iter(writes.dirty_inodes().chain(writes.passthrough_inodes()));
        let is_in_scope = |ino: &InodeNumber| {
            let inode = self.inodes.get(ino);
            inode.is_some_and(|inode| files.contains(&inode.id()))
        };
        written.into_iter().filter(is_in_scope).collect()
    }

    /// Returns whether the running commit has a change in the scope.
    pub(super) fn is_committing_in(&self, scope: &PathScope<'_>) -> bool {
        let writes = &self.uncommitted;
        let mut inodes = writes
            .committing_inodes()
            .filter_map(|ino| self.inodes.get(&ino));
        writes.has_running_commit()
            && (inodes.any(|inode| self.is_inode_in_scope(scope, inode))
                || !self.entries_in_scope(scope).is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operation_depends_on_its_paths_their_ancestors_their_contents_and_rules() {
        let path = |text: &str| VolumePath::new(text.as_bytes()).unwrap();
        let depends = |scope: &PathScope<'_>, dir, name: &str| {
            scope.depends_on(&path(dir), &EntryName::new(name).unwrap())
        };
        let paths = ["a/b", "a.txt", "x/y/z"].map(path);
        for (dir, name, expected) in [
            ("a", "b", true),
            ("a/b/c", "d", true),
            ("", "a", true),
            ("x", "y", true),
            ("", ".gitignore", true),
            ("x", ".gitattributes", true),
            ("a", "bc", false),
            ("", "a.t", false),
            ("x/y", "other", false),
            ("other", ".gitignore", false),
        ] {
            let found = depends(&PathScope::new(&paths), dir, name);
            assert_eq!(found, expected, "{dir}/{name}");
            assert!(depends(&PathScope::new([VolumePath::ROOT]), dir, name));
        }
    }
}
