//! Hides the ordinary directories that hold earlier versions of files from a client that may see only the present.
//!
//! Threads: any that may block.

use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_past::snapshot::{SnapshotDirId, SnapshotEntry};
use cellfs_programs::trash::past::{has_layout_of_past, is_name_of_past, names_past};

use super::PathResult;
use super::read::PathReader;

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
            if index >= depth && has_layout_of_past(|part| self.has_part(&inner, part))? {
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
            Some(dir) => has_layout_of_past(|part| self.has_part(dir, part)),
            None => Ok(false),
        }
    }

    /// Returns whether a directory has a path in the notation of [`has_layout_of_past`].
    fn has_part(&self, dir: &SnapshotDirId, path: &str) -> PathResult<bool> {
        let find = |name: &str| {
            let name = EntryName::new(name).expect("a constant is a valid name");
            self.snapshot.lookup(dir, &name)
        };
        if let Some((name, rest)) = path.split_once('/') {
            let Some(inner) = find(name)?.and_then(|entry| entry.dir) else {
                return Ok(false);
            };
            return Ok(rest.is_empty() || self.has_part(&inner, rest)?);
        }
        let Some(ending) = path.strip_prefix('*') else {
            return Ok(find(path)?.is_some());
        };
        let is_wanted = |name: &[u8]| name.ends_with(ending.as_bytes());
        let found = self
            .history
            .first_names(&self.snapshot, dir, is_wanted, 1)?;
        Ok(!found.is_empty())
    }
}
