//! Recognizes the ordinary directories that hold earlier versions of files: repositories and trashes.
//!
//! A client that may see only the present gets none of them. Threads: any that may block.

use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_model::merge::trash::{INFO_SUFFIX, is_trash};
use cellfs_past::snapshot::{SnapshotDirId, SnapshotEntry};

use super::PathResult;
use super::read::PathReader;

/// The names that version control systems, desktops and editors give to such directories.
const NAMES: [&[u8]; 12] = [
    b".git",
    b".hg",
    b".svn",
    b".jj",
    b".bzr",
    b".pijul",
    b"_darcs",
    b".stversions",
    b".Trash",
    b".Trashes",
    b".trash",
    b"$RECYCLE.BIN",
];

/// Returns whether the names alone tell that a path below its first `depth` names leads into the past.
#[must_use]
pub fn names_past(path: &VolumePath, depth: usize) -> bool {
    let names = path.names();
    (depth..names.len()).any(|index| {
        let parent = index.checked_sub(1).map(|above| names[above].as_bytes());
        is_name_of_past(names[index].as_bytes(), parent.unwrap_or_default())
    })
}

fn is_name_of_past(name: &[u8], parent: &[u8]) -> bool {
    NAMES.contains(&name) || name.starts_with(b".Trash-") || is_trash(name, parent)
}

impl PathReader {
    /// Returns whether the reader hides a path because it leads into the past.
    pub(super) fn hides_as_past(&self, path: &VolumePath) -> PathResult<bool> {
        let Some(depth) = self.present_below else {
            return Ok(false);
        };
        if names_past(path, depth) {
            return Ok(true);
        }

        let mut dir = self.snapshot.root();
        for (index, name) in path.names().iter().enumerate() {
            let found = self.snapshot.lookup(&dir, name)?;
            let Some(inner) = found.and_then(|entry| entry.dir) else {
                break;
            };
            if index >= depth && self.has_layout_of_past(&inner)? {
                return Ok(true);
            }
            dir = inner;
        }
        Ok(false)
    }

    /// Like [`Self::hides_as_past`], for an entry of a directory that the reader shows.
    pub(super) fn hides_entry_as_past(
        &self,
        entry: &SnapshotEntry,
        parent: &[u8],
    ) -> PathResult<bool> {
        if self.present_below.is_none() {
            return Ok(false);
        }
        if is_name_of_past(entry.name.as_bytes(), parent) {
            return Ok(true);
        }
        match &entry.dir {
            Some(dir) => self.has_layout_of_past(dir),
            None => Ok(false),
        }
    }

    /// Returns whether the entries of a directory make it a git directory or a trash.
    fn has_layout_of_past(&self, dir: &SnapshotDirId) -> PathResult<bool> {
        // Any one of the other parts is enough, because a repository is copied and deleted part by part.
        if let Some(objects) = self.find_subdirectory(dir, "objects")?
            && (self.find_child(dir, "HEAD")?.is_some()
                || self.find_subdirectory(dir, "refs")?.is_some()
                || self.find_subdirectory(&objects, "pack")?.is_some()
                    && self.find_subdirectory(&objects, "info")?.is_some())
        {
            return Ok(true);
        }

        let Some(info) = self.find_subdirectory(dir, "info")? else {
            return Ok(false);
        };
        if self.find_subdirectory(dir, "files")?.is_none() {
            return Ok(false);
        }
        let is_note = |name: &[u8]| name.ends_with(INFO_SUFFIX);
        let notes = self
            .history
            .first_names(&self.snapshot, &info, is_note, 1)?;
        Ok(!notes.is_empty())
    }

    fn find_child(&self, dir: &SnapshotDirId, name: &str) -> PathResult<Option<SnapshotEntry>> {
        let name = EntryName::new(name).expect("a constant is a valid name");
        Ok(self.snapshot.lookup(dir, &name)?)
    }

    fn find_subdirectory(
        &self,
        dir: &SnapshotDirId,
        name: &str,
    ) -> PathResult<Option<SnapshotDirId>> {
        Ok(self.find_child(dir, name)?.and_then(|entry| entry.dir))
    }
}
