//! Sets aside the copies of volumes that would undo the rescue of the cell which a node has joined.
//!
//! Each directory below `STATE/former-cell` looks like a state directory, so `cellfs volume export` reads it.
//!
//! Invariant: only a person deletes such a copy, and no purge of its volume is done until then. Threads: any that may
//! block, while the volumes are closed.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use cellfs_base::id::VolumeName;
use cellfs_base::path::quote_for_shell;
use cellfs_base::{clock, durable};
use cellfs_cell::volumes::content_disk::ContentDisk;
use cellfs_control::failure::CommandResult;
use cellfs_volume::large::content_dir::LINK;

const DIR_NAME: &str = "former-cell";
/// The directory with the large content of the copies, in the node's place on a second disk.
const SECOND_DISK_DIR: &str = ".former-cell";

/// Lists the entries of a directory, as far as they can be read.
pub fn list_sorted_paths(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut paths = Vec::from_iter(entries.map(|entry| entry.path()));
    paths.sort();
    paths
}

/// Moves closed volumes out of the node's use, so that it gets them anew from the members.
///
/// # Errors
/// Fails on an I/O error, or while the second disk is missing.
pub fn set_volumes_aside(state: &Path, ids: &[VolumeName]) -> CommandResult<()> {
    ContentDisk(state).require_presence()?;
    let name = clock::now_ms().to_string();
    let dir = state.join(DIR_NAME).join(&name);
    durable::create_dirs_with_mode(&dir.join("volumes"), 0o700)?;
    let mut moves = vec![(state.join("volumes"), dir.join("volumes"))];
    if state.join(LINK).is_dir() {
        let place = fs::canonicalize(state.join(LINK))?;
        let content = place.join(SECOND_DISK_DIR).join(&name);
        durable::create_dirs_with_mode(&content, 0o700)?;
        symlink(&content, dir.join(LINK))?;
        durable::sync_dir(&dir)?;
        // After a crash before this move, the new volume has the content too. The reverse would lose content.
        moves.push((place, content));
    }

    for (from, to) in moves {
        for id in ids {
            fs::rename(from.join(id.as_str()), to.join(id.as_str()))?;
        }
        durable::sync_dir(&to)?;
        durable::sync_dir(&from)?;
    }
    Ok(())
}

/// Returns whether the node has a copy of a volume, or its large content, from a former cell.
pub(super) fn has_former_copy(state: &Path, id: &VolumeName) -> bool {
    let copies = list_sorted_paths(&state.join(DIR_NAME)).into_iter();
    let contents = list_sorted_paths(&state.join(LINK).join(SECOND_DISK_DIR));
    let mut places = copies.map(|dir| dir.join("volumes")).chain(contents);
    places.any(|place| place.join(id.as_str()).exists())
}

/// Lists the places of each copy: its directory, and that of its large content on a second disk. If the first was
/// removed, only the second is listed.
pub fn list_former_copies(state: &Path) -> Vec<Vec<PathBuf>> {
    let mut copies = BTreeMap::<_, Vec<PathBuf>>::new();
    for parent in [state.join(DIR_NAME), state.join(LINK).join(SECOND_DISK_DIR)] {
        for dir in list_sorted_paths(&parent) {
            let name = dir.file_name().unwrap_or_default().to_owned();
            copies.entry(name).or_default().push(dir);
        }
    }
    copies.into_values().collect()
}

/// Says which copies a node has set aside, and what to do with them.
#[must_use]
pub fn describe_former_copies(state: &Path) -> Vec<String> {
    let mut lines = Vec::new();
    let second_disk = state.join(LINK).join(SECOND_DISK_DIR);
    for dir in list_sorted_paths(&state.join(DIR_NAME)) {
        let path = quote_for_shell(&dir);
        for volume in list_sorted_paths(&dir.join("volumes")) {
            let id = volume.file_name().unwrap_or_default().display();
            lines.push(format!(
                "volume {id}: this cell was brought back from a backup, so the node has set aside its earlier copy, which has \
                 a later purge or pruning. To get unsent and local files out: cellfs volume export DIR --volume {id} --state {path}; \
                 then run: cellfs space remove {path}"
            ));
        }
    }
    for dir in list_sorted_paths(&second_disk) {
        let name = dir.file_name().unwrap_or_default();
        if !state.join(DIR_NAME).join(name).exists() {
            lines.push(format!(
                "{} has the large files of a copy that was set aside and removed; to delete them: cellfs space remove {}",
                dir.display(),
                quote_for_shell(&dir)
            ));
        }
    }
    lines
}
