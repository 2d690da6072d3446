//! Decides which uncommitted changes a client of some paths could notice.
//!
//! Invariant: in doubt a change counts, which costs only a wait. Pure. Threads: any, under the lock
//! of the inode table.

use std::collections::{BTreeSet, HashSet};
use std::ops::Bound;

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_model::record::change::RecordChange;
use cellfs_model::record::model::FileKind;

use crate::history::paths::new_place;
use crate::inodes::inode::{InodeNumber, VolumeInode};
use crate::inodes::inode_table::InodeTable;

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
    fn is_name_in_scope(&self, scope: &PathScope<'_>, dir: InodeNumber, name: &EntryName) -> bool {
        scope.depends_on(&VolumePath::from_names(&self.path_of(dir)), name)
    }

    fn is_inode_in_scope(&self, scope: &PathScope<'_>, inode: &VolumeInode) -> bool {
        // Every new entry changes the time of its directory, which readers further down never see.
        if inode.kind == FileKind::Dir {
            return scope.contains(VolumePath::from_names(&self.path_of(inode.ino)).as_bytes());
        }
        // The table lacks the hard links that no program has looked up, and the name of a file that
        // another node replaced during the write.
        let known_names = inode.places().count();
        let has_unknown_name = known_names < inode.link_count.max(1) as usize;
        !inode.removed
            && (has_unknown_name
                || inode
                    .places()
                    .any(|(dir, name)| self.is_name_in_scope(scope, dir, name)))
    }

    /// Returns the uncommitted journal entries that changed a name in the scope.
    fn entries_in_scope(&self, scope: &PathScope<'_>) -> HashSet<u64> {
        let is_in_scope = |(dir, name): &(_, _)| self.is_name_in_scope(scope, *dir, name);
        let entries = self.overrides.iter();
        entries
            .filter(|(_, names)| names.iter().any(is_in_scope))
            .map(|(entry, _)| *entry)
            .collect()
    }

    /// Returns the files that may have uncommitted content and can affect the scope. That includes
    /// a file which has left the scope, because its rename is committed only with its content.
    pub(super) fn written_files_in(&self, scope: &PathScope<'_>) -> Vec<InodeNumber> {
        if self.dirty.is_empty() && self.write_passthrough.is_empty() {
            return Vec::new();
        }
        let renamed = self.files_committed_with(HashSet::new(), self.entries_in_scope(scope));
        let written = self.dirty.union(&self.write_passthrough);
        written
            .filter_map(|ino| self.inodes.get(ino))
            .filter(|inode| renamed.contains(&inode.id()) || self.is_inode_in_scope(scope, inode))
            .map(|inode| inode.ino)
            .collect()
    }

    /// Returns whether a name or an attribute in the scope is uncommitted, or the running commit has
    /// a file of the scope.
    pub(super) fn has_changes_in(&self, scope: &PathScope<'_>) -> bool {
        let changed = self.committing.iter().chain(&self.touched);
        changed
            .filter_map(|ino| self.inodes.get(ino))
            .any(|inode| self.is_inode_in_scope(scope, inode))
            || !self.entries_in_scope(scope).is_empty()
    }

    /// Returns the files that must share a commit with `files` and with the journal entries
    /// `entries`, because an entry is committed as a whole.
    pub(super) fn files_committed_with(
        &self,
        mut files: HashSet<FileId>,
        mut entries: HashSet<u64>,
    ) -> HashSet<FileId> {
        let mut known = 0;
        while known != files.len() + entries.len() {
            known = files.len() + entries.len();
            for pending in &self.pending {
                let linked = match &pending.change {
                    RecordChange::Field { .. } => continue,
                    RecordChange::Create { kind, .. } => kind.link_target(),
                    _ => None,
                };
                let ids = [pending.change.id(), linked].into_iter().flatten();
                if entries.contains(&pending.entry) || ids.clone().any(|id| files.contains(&id)) {
                    entries.insert(pending.entry);
                    files.extend(ids);
                    // The creation of the directory may be held back with another file.
                    files.extend(new_place(&pending.change).map(|(_, (dir, _))| dir));
                }
            }
        }
        files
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
