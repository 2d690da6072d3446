//! Removes random trees over several commits, and compares them after a restore without a revision.

use std::collections::BTreeSet;

use cellfs_base::path::VolumePath;
use cellfs_past::VolumeHistory;
use cellfs_past::deleted::DeletionQuery;
use testkit::{SeededRng, read_seed, sized};

use super::snapshots::restore;
use super::*;
use crate::fs::history_tip;

fn commit_sometimes(volume: &Volume, rng: &mut SeededRng) {
    if rng.below(4_u8) == 0 {
        volume.flush_all().unwrap();
    }
}

/// Fills the directories `top` and `outside`, with hard links between them.
fn make_tree(volume: &Arc<Volume>, rng: &mut SeededRng) {
    let folder = fs(volume);
    let mut dirs = vec!["top".to_owned(), "outside".to_owned()];
    for dir in &dirs {
        folder.mkdir(ROOT_INO, dir.as_bytes(), 0o755, ME).unwrap();
    }
    let mut files: Vec<String> = Vec::new();
    for number in 0..rng.below(40_usize) {
        let dir = dirs[rng.below(dirs.len())].clone();
        let parent = walk(&folder, &dir);
        let name = format!("n{number}");
        let path = format!("{dir}/{name}");
        match rng.below(8_u8) {
            0 | 1 => {
                folder.mkdir(parent, name.as_bytes(), 0o750, ME).unwrap();
                dirs.push(path);
            }
            2 => {
                folder
                    .symlink(parent, name.as_bytes(), path.as_bytes(), ME)
                    .unwrap();
                files.push(path);
            }
            3..=5 if !files.is_empty() => {
                let file = walk(&folder, &files[rng.below(files.len())]);
                folder.link(file, parent, name.as_bytes()).unwrap();
                files.push(path);
            }
            _ => {
                put(&folder, &path, &path);
                files.push(path);
            }
        }
        commit_sometimes(volume, rng);
    }
    volume.flush_all().unwrap();
}

/// Returns the paths of `all` that have nothing below them.
fn list_leaves(all: &BTreeSet<String>) -> Vec<String> {
    let is_leaf = |path: &&String| !all.iter().any(|other| split(other).0 == path.as_str());
    all.iter().filter(is_leaf).cloned().collect()
}

/// Returns the sets of paths that are names of one file.
fn group_by_file(folder: &VolumeFs) -> BTreeSet<Vec<String>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for path in tree_contents(folder).into_keys() {
        groups.entry(walk(folder, &path)).or_default().push(path);
    }
    groups.into_values().collect()
}

fn list_deleted(volume: &Volume) -> Vec<String> {
    let query = DeletionQuery {
        below: VolumePath::default(),
        since_ms: 0,
        limit: 100,
    };
    let history = VolumeHistory::new(volume.repo.clone());
    let list = history.deleted_files(&history_tip(&volume.view()), &query);
    let mut paths = Vec::from_iter(
        list.unwrap()
            .files
            .iter()
            .map(|file| format!("/{}", file.path)),
    );
    paths.sort();
    paths
}

fn remove_and_restore(seed: u64) {
    let dir = tempfile::tempdir().unwrap();
    let volume = volume(dir.path(), 1);
    let folder = fs(&volume);
    let mut rng = SeededRng::new(seed);
    make_tree(&volume, &mut rng);
    let before = tree_contents(&folder);
    let groups = group_by_file(&folder);

    let mut left = BTreeSet::from_iter(before.keys().cloned());
    left.retain(|path| path.starts_with("/top"));
    let expected = list_leaves(&left);
    while !left.is_empty() {
        let leaves = list_leaves(&left);
        let path = &leaves[rng.below(leaves.len())];
        let (parent, name) = split(path);
        let parent = walk(&folder, parent);
        match before[path].0 {
            FileKind::Dir => folder.rmdir(parent, name.as_bytes()).unwrap(),
            _ => folder.unlink(parent, name.as_bytes()).unwrap(),
        }
        left.remove(path);
        commit_sometimes(&volume, &mut rng);
    }
    volume.flush_all().unwrap();

    let history = VolumeHistory::new(volume.repo.clone());
    assert_eq!(list_deleted(&volume), expected, "seed {seed}");

    let top = VolumePath::new(b"top").unwrap();
    let last = history
        .last_state(&history_tip(&volume.view()), &top, &|_| false)
        .unwrap();
    assert_eq!(last.deleted_earlier, BTreeSet::new(), "seed {seed}");
    restore(&volume, "top", &last.revision).unwrap();
    assert_eq!(tree_contents(&folder), before, "seed {seed}");
    assert_eq!(group_by_file(&folder), groups, "seed {seed}");
    assert_eq!(list_deleted(&volume), Vec::<String>::new(), "seed {seed}");
    volume.stop().unwrap();
}

#[test]
fn a_removed_tree_returns_with_all_its_names() {
    let first = read_seed("CELLFS_TEST_SEED");
    for offset in 0..sized("CELLFS_TEST_REMOVED_TREES", 20, 200) {
        remove_and_restore(first + offset as u64);
    }
}

#[test]
fn a_restored_name_never_changes_the_other_names_of_its_file() {
    for (gone, kept) in [("a", "b"), ("b", "a")] {
        let dir = tempfile::tempdir().unwrap();
        let volume = volume(dir.path(), 1);
        let folder = fs(&volume);
        put(&folder, "a", "old");
        folder.link(walk(&folder, "a"), ROOT_INO, b"b").unwrap();
        let linked = snapshots::head(&volume);
        folder.unlink(ROOT_INO, gone.as_bytes()).unwrap();
        put(&folder, kept, "new");
        volume.flush_all().unwrap();

        restore(&volume, gone, &linked).unwrap();
        assert_eq!([get(&folder, gone), get(&folder, kept)], ["old", "new"]);
        assert_eq!(tree_contents(&folder).len(), 2);
    }
}

#[test]
fn a_link_and_an_unlink_in_one_commit_are_a_move() {
    let dir = tempfile::tempdir().unwrap();
    let volume = volume(dir.path(), 1);
    let folder = fs(&volume);
    put(&folder, "old", "text");
    volume.flush_all().unwrap();
    volume.pause_commits();
    folder.link(walk(&folder, "old"), ROOT_INO, b"new").unwrap();
    folder.unlink(ROOT_INO, b"old").unwrap();
    volume.flush_all().unwrap();
    assert!(list_deleted(&volume).is_empty());
}
