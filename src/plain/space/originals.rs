//! Finds the directories beside the folders to which an adoption or an export has moved a person's own files.
//!
//! Invariant: cellfs only names these directories, and never deletes them. Threads: any that may block.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use cellfs_base::known_folders::KnownFolders;
use cellfs_base::path::quote_for_shell;

use super::disk::{list_mounted_folders, measure_trees};
use super::reports::MovedOriginals;
use crate::adoption::siblings::is_sibling;

/// The most directories in a report.
const LISTED_MAX: usize = 20;
/// The most entries that a report measures in all these directories. Nothing tells the node of changes there, so it can
/// keep no count.
const ENTRIES_MAX: usize = 20_000;

fn find_beside(folder: &Path) -> Vec<PathBuf> {
    let Some((parent, name)) = folder.parent().zip(folder.file_name()) else {
        return Vec::new();
    };
    let mut found = Vec::new();
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        if is_sibling(entry.file_name().as_bytes(), name.as_bytes())
            && entry.file_type().is_ok_and(|kind| kind.is_dir())
        {
            found.push(entry.path());
        }
    }
    found
}

/// Lists the originals beside the folders that the node of `state` remembers.
pub(super) fn list_moved_originals(state: &Path) -> Vec<MovedOriginals> {
    // `cellfs status` reports a damaged list.
    let known = KnownFolders::of(state).read().unwrap_or_default();
    let mounted = list_mounted_folders();
    let is_in_folder = |path: &Path| mounted.iter().any(|folder| path.starts_with(folder));
    let mut dirs = BTreeSet::new();
    for folder in &known {
        if !folder.dir().parent().is_some_and(is_in_folder) {
            dirs.extend(find_beside(folder.dir()));
        }
    }
    dirs.retain(|dir| !is_in_folder(dir) && !state.starts_with(dir));

    let entries_max = ENTRIES_MAX / dirs.len().clamp(1, LISTED_MAX);
    let describe = |dir: PathBuf| {
        let measured = measure_trees(std::slice::from_ref(&dir), &[], (), entries_max);
        MovedOriginals {
            dir: dir.to_string_lossy().into_owned(),
            bytes: measured.by_root[0],
            is_complete: !measured.is_cut_short && measured.unreadable.is_none(),
            command: format!("rm -r {}", quote_for_shell(&dir)),
        }
    };
    dirs.into_iter().take(LISTED_MAX).map(describe).collect()
}
