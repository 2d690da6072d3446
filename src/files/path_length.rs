//! Keeps the clients of all gateways from making paths that Linux cannot name, because git cannot check those out.
//!
//! Invariant: an entry whose path is too long already can be deleted, and moved to a shorter path.

use cellfs_base::limit::PATH_BYTES_MAX;
use cellfs_base::path::VolumePath;
use cellfs_control::failure::CommandError;
use cellfs_volume::Volume;
use cellfs_volume::fs::by_path::{PathChange, PathEdit, PathVisibility};

use super::error::{FilesError, FilesResult};
use super::store::FilesStore;

/// Fails if the path that a change writes is too long. Pure.
pub(super) fn check_new_path(change: &PathChange) -> FilesResult<()> {
    let written = match &change.edit {
        PathEdit::Write(_)
        | PathEdit::Revise(..)
        | PathEdit::MakeDirectory(_)
        | PathEdit::MakeLink(_) => &change.path,
        PathEdit::Transfer { to, .. } | PathEdit::Rename(to) => to,
        PathEdit::SetAttributes(_) | PathEdit::Delete { .. } => return Ok(()),
    };
    if written.as_bytes().len() > PATH_BYTES_MAX {
        return Err(FilesError::PathTooLong);
    }
    Ok(())
}

impl FilesStore {
    /// Fails if a directory that is moved or copied to a longer path has an entry that does not fit there. Blocking.
    pub(super) fn check_paths_below(
        &self,
        volume: &Volume,
        from: &VolumePath,
        to: &VolumePath,
    ) -> FilesResult<()> {
        if from.is_root() || to.as_bytes().len() <= from.as_bytes().len() {
            return Ok(());
        }
        let reader = self.open_reader(volume, from, None, PathVisibility::Folder)?;
        let top = reader.find(from)?.and_then(|entry| entry.dir);
        let mut unvisited = Vec::from_iter(top.map(|dir| (dir, to.as_bytes().len())));
        while let Some((dir, dir_len)) = unvisited.pop() {
            for entry in reader.snapshot.list(&dir)? {
                let len = dir_len + 1 + entry.name.as_bytes().len();
                if len > PATH_BYTES_MAX {
                    // A leader sends this refusal to nodes that may not know `PathTooLong`.
                    let what = format!(
                        "a path in the directory would get longer than the limit of {PATH_BYTES_MAX} bytes"
                    );
                    return Err(CommandError::usage(what).hint("use shorter names").into());
                }
                unvisited.extend(entry.dir.map(|dir| (dir, len)));
            }
        }
        Ok(())
    }
}
