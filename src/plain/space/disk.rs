//! Measures directory trees as `du` does, and divides their bytes among marked paths.
//!
//! Invariant: each allocated block counts once. A file with several names counts for the least of their marks. No walk enters
//! a mounted folder, because a node that waits for its own folder cannot be killed.
//! Threads: any that may block.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use cellfs_base::mount_table::{self, FS_TYPE};

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// A device and an inode number. Unlike a path, they are the same behind the link to a second disk.
type StoredInode = (u64, u64);

fn identify(found: &Metadata) -> StoredInode {
    (found.dev(), found.ino())
}

/// Lists the mount points of the folders of all cells.
pub(super) fn list_mounted_folders() -> Vec<PathBuf> {
    let mounts = mount_table::read().unwrap_or_default().into_iter();
    let folders = mounts.filter(|mount| mount.fs_type == FS_TYPE);
    folders.map(|mount| mount.dir).collect()
}

/// The result of [`measure_trees`].
#[derive(Debug)]
pub(super) struct MeasuredTrees<M> {
    pub(super) by_mark: BTreeMap<M, u64>,
    /// The bytes of each tree.
    pub(super) by_root: Vec<u64>,
    /// The first directory that could not be read.
    pub(super) unreadable: Option<PathBuf>,
    /// Whether the walk has stopped at its limit.
    pub(super) is_cut_short: bool,
}

impl<M: Ord> MeasuredTrees<M> {
    fn add(&mut self, root: usize, mark: M, bytes: u64) {
        self.by_root[root] += bytes;
        *self.by_mark.entry(mark).or_default() += bytes;
    }

    /// The node removes files at any time, so a missing one is no failure.
    fn note_failure(&mut self, dir: &Path, error: &io::Error) {
        if error.kind() != io::ErrorKind::NotFound {
            self.unreadable.get_or_insert_with(|| dir.to_owned());
        }
    }
}

/// Measures the trees at `roots`, which may be links. Each file has the nearest mark at or above it, or else `unmarked`.
/// The walk stops after `entries_max` entries.
pub(super) fn measure_trees<M: Copy + Ord>(
    roots: &[PathBuf],
    marks: &[(PathBuf, M)],
    unmarked: M,
    entries_max: usize,
) -> MeasuredTrees<M> {
    let locate =
        |(path, mark): &(PathBuf, M)| Some((identify(&path.symlink_metadata().ok()?), *mark));
    let marks: HashMap<StoredInode, M> = marks.iter().filter_map(locate).collect();
    let mut measured = MeasuredTrees {
        by_mark: BTreeMap::new(),
        by_root: vec![0; roots.len()],
        unreadable: None,
        is_cut_short: false,
    };

    // One tree may lie inside another, and a bind mount may show a directory twice.
    let mut visited = HashSet::new();
    let mut unvisited = Vec::new();
    for (root, dir) in roots.iter().enumerate() {
        match dir.metadata() {
            Ok(found) if visited.insert(identify(&found)) => {
                measured.add(root, unmarked, found.blocks() * BLOCK_BYTES);
                // The table of mounts has canonical paths.
                let dir = dir.canonicalize().unwrap_or_else(|_| dir.clone());
                unvisited.push((root, dir, unmarked));
            }
            Ok(_) => {}
            Err(error) => measured.note_failure(dir, &error),
        }
    }

    let mut linked = HashMap::<StoredInode, (M, usize, u64)>::new();
    let folders = list_mounted_folders();
    let mut entries_left = entries_max;
    'walk: while let Some((root, dir, above)) = unvisited.pop() {
        let entries = fs::read_dir(&dir).inspect_err(|error| measured.note_failure(&dir, error));
        let has_folder = folders.iter().any(|folder| folder.parent() == Some(&dir));
        for entry in entries.into_iter().flatten().flatten() {
            if entries_left == 0 {
                measured.is_cut_short = true;
                break 'walk;
            }
            entries_left -= 1;
            if has_folder && folders.contains(&entry.path()) {
                continue;
            }

            let found = entry.metadata();
            let Ok(found) = found.inspect_err(|error| measured.note_failure(&dir, error)) else {
                continue;
            };
            let inode = identify(&found);
            let mark = marks.get(&inode).copied().unwrap_or(above);
            let bytes = found.blocks() * BLOCK_BYTES;
            if found.is_dir() {
                if visited.insert(inode) {
                    measured.add(root, mark, bytes);
                    unvisited.push((root, entry.path(), mark));
                }
            } else if found.nlink() > 1 {
                let (least, ..) = linked.entry(inode).or_insert((mark, root, bytes));
                *least = mark.min(*least);
            } else {
                measured.add(root, mark, bytes);
            }
        }
    }
    for (mark, root, bytes) in linked.into_values() {
        measured.add(root, mark, bytes);
    }
    measured
}

/// Measures one file or tree, and follows no link. A missing one takes nothing.
pub(super) fn measure_place(path: &Path) -> u64 {
    match path.symlink_metadata() {
        Ok(found) if found.is_dir() => {
            measure_trees(&[path.to_owned()], &[], (), usize::MAX).by_root[0]
        }
        Ok(found) => found.blocks() * BLOCK_BYTES,
        Err(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_walk_stops_at_its_limit_and_says_so() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["a", "b", "c"] {
            fs::write(dir.path().join(name), testkit::noise(1, 1 << 16)).unwrap();
        }
        let measure = |limit| measure_trees(&[dir.path().to_owned()], &[], (), limit);
        let part = measure(2);
        let whole = measure(3);
        assert!(part.is_cut_short && !whole.is_cut_short);
        assert!(part.by_root[0] < whole.by_root[0]);
    }
}
