//! Finds the directories that a push renames as a whole, and repeats such renames in a git tree.
//!
//! git knows only files. A directory counts as renamed if it is gone, and most of its files have gone
//! to one new directory. All paths are those of git trees. Pure, except for the object store.
//! Threads: any.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::id::Oid;
use cellfs_base::path::{components, join_paths, split_last_name};
use cellfs_storage::git::objects::{ObjectKind, ObjectStore, id_of};

use crate::merge::git_import::renames::{self, RenameCandidate};
use crate::record::RecordResult;
use crate::record::git_tree::{self, GITLINK, GitTreeEdits, TREE, TreeEntry};
use crate::record::tree_difference::walk_difference;

/// The old and the new path of a directory.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DirectoryRename {
    /// The new path.
    pub to: Vec<u8>,
    /// The old path.
    pub from: Vec<u8>,
}

/// Returns the directories above a path, the nearest first, without the root.
pub(crate) fn directories_above(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    let ends = (0..path.len()).rev().filter(|end| path[*end] == b'/');
    ends.map(|end| &path[..end])
}

/// The directories that only one of two trees has, and the files in them.
#[derive(Default)]
struct OneSidedPaths {
    directories: BTreeMap<Vec<u8>, Oid>,
    files: BTreeMap<Vec<u8>, Oid>,
}

impl OneSidedPaths {
    fn read(objs: &dyn ObjectStore, mut pending: Vec<(Vec<u8>, Oid)>) -> RecordResult<Self> {
        let mut paths = Self::default();
        while let Some((dir, tree)) = pending.pop() {
            for entry in git_tree::read(objs, &tree)? {
                let path = join_paths(&dir, &entry.name);
                if entry.is_tree() {
                    pending.push((path, entry.id));
                } else if entry.mode != GITLINK {
                    paths.files.insert(path, entry.id);
                }
            }
            paths.directories.insert(dir, tree);
        }
        Ok(paths)
    }

    fn files_below(&self, dir: &[u8]) -> impl Iterator<Item = &[u8]> {
        // `0` is the byte after the slash.
        let range = [dir, b"/"].concat()..[dir, b"0"].concat();
        self.files.range(range).map(|(path, _)| path.as_slice())
    }
}

/// The new path of each file or directory, by its old path.
type PathPairs<'a> = BTreeMap<&'a [u8], &'a [u8]>;

/// Lists the directories that are renamed between two trees, sorted by their new paths. A
/// subdirectory is listed too, even if it merely follows its parent.
///
/// # Errors
/// Fails if an object cannot be read.
pub fn find_directory_renames(
    objs: &dyn ObjectStore,
    old: Oid,
    new: Oid,
) -> RecordResult<Vec<DirectoryRename>> {
    let mut removed = Vec::new();
    let mut added = Vec::new();
    for entry in walk_difference(objs, [Some(old), Some(new)], |trees| !trees.contains(&None)) {
        let entry = entry?;
        match entry.subtrees {
            [Some(old), None] => removed.push((entry.path, old)),
            [None, Some(new)] => added.push((entry.path, new)),
            _ => {}
        }
    }
    if removed.is_empty() || added.is_empty() {
        return Ok(Vec::new());
    }

    let removed = OneSidedPaths::read(objs, removed)?;
    let added = OneSidedPaths::read(objs, added)?;
    let files = pair_files(objs, &removed, &added)?;
    let mut pairs = pair_by_majority(&removed, &added, &files);
    // This also finds a directory whose files are all empty.
    pairs.extend(pair_unique_objects(
        &removed.directories,
        &added.directories,
    ));

    // Directories that are united have not been renamed.
    let mut sources: BTreeMap<&[u8], Vec<&[u8]>> = BTreeMap::new();
    for (from, to) in pairs {
        sources.entry(to).or_default().push(from);
    }
    let sole = sources.into_iter().filter(|(_, from)| from.len() == 1);
    let rename = |(to, from): (&[u8], Vec<&[u8]>)| DirectoryRename {
        to: to.to_vec(),
        from: from[0].to_vec(),
    };
    Ok(sole.map(rename).collect())
}

/// Pairs the paths of each object that each side has exactly once.
fn pair_unique_objects<'a>(
    removed: &'a BTreeMap<Vec<u8>, Oid>,
    added: &'a BTreeMap<Vec<u8>, Oid>,
) -> PathPairs<'a> {
    let mut by_object: BTreeMap<Oid, [Vec<&[u8]>; 2]> = BTreeMap::new();
    for (side, paths) in [removed, added].into_iter().enumerate() {
        for (path, id) in paths {
            by_object.entry(*id).or_default()[side].push(path);
        }
    }
    by_object.remove(&id_of(ObjectKind::Blob, b""));
    let rows = by_object.into_values();
    let unique = rows.filter(|[from, to]| from.len() == 1 && to.len() == 1);
    unique.map(|[from, to]| (from[0], to[0])).collect()
}

/// Pairs the files with equal or similar content.
fn pair_files<'a>(
    objs: &dyn ObjectStore,
    removed: &'a OneSidedPaths,
    added: &'a OneSidedPaths,
) -> RecordResult<PathPairs<'a>> {
    let mut pairs = pair_unique_objects(&removed.files, &added.files);
    let taken = BTreeSet::from_iter(pairs.iter().flat_map(|(from, to)| [*from, *to]));
    let [old, new] = [removed, added].map(|side| {
        let left = side.files.iter();
        let left = left.filter(|(path, _)| !taken.contains(path.as_slice()));
        Vec::from_iter(left.map(|(path, blob)| RenameCandidate { path, blob: *blob }))
    });
    let read = |blob: &Oid| renames::read_blob_or_nothing(objs, blob);
    for (from, to) in renames::find_renames(&old, &new, &read)? {
        pairs.insert(old[from].path, new[to].path);
    }
    Ok(pairs)
}

/// The files that have gone from one directory to another.
#[derive(Default)]
struct MovedFileTally {
    files: usize,
    /// Without such a file, it is the files that were renamed.
    keeps_a_name: bool,
}

/// Pairs a directory with the one that has got most of its moved files, and half of all its files.
fn pair_by_majority<'a>(
    removed: &OneSidedPaths,
    added: &OneSidedPaths,
    files: &PathPairs<'a>,
) -> PathPairs<'a> {
    let mut tallies: BTreeMap<&[u8], BTreeMap<&[u8], MovedFileTally>> = BTreeMap::new();
    for (old, new) in files {
        let above = directories_above(old).zip(directories_above(new));
        for (from, to) in above {
            if !removed.directories.contains_key(from) || !added.directories.contains_key(to) {
                break;
            }
            let tally = tallies.entry(from).or_default().entry(to).or_default();
            tally.files += 1;
            tally.keeps_a_name |= split_last_name(old).1 == split_last_name(new).1;
        }
    }

    let mut pairs = PathPairs::new();
    for (from, targets) in tallies {
        let Some((to, tally)) = targets.into_iter().max_by_key(|(_, tally)| tally.files) else {
            continue;
        };
        let (moved, others): (Vec<&[u8]>, Vec<&[u8]>) = removed
            .files_below(from)
            .partition(|path| files.contains_key(path));
        let namesakes = others.iter().map(|path| [to, &path[from.len()..]].concat());
        let namesakes = namesakes.filter(|path| added.files.contains_key(path));
        let has_half = (tally.files + namesakes.count()) * 2 >= moved.len() + others.len();
        if tally.keeps_a_name && tally.files * 2 > moved.len() && has_half {
            pairs.insert(from, to);
        }
    }
    pairs
}

/// Renames, sorted by what they need in a given tree.
#[derive(Debug, Default)]
pub struct SortedRenames {
    /// The renames that need a move. The other possible ones follow from these.
    pub moves: Vec<DirectoryRename>,
    /// The renames whose new path is taken, or whose old path is no directory.
    pub impossible: Vec<DirectoryRename>,
}

/// Decides which renames can be repeated in `tree`. `renames` must be sorted.
///
/// # Errors
/// Fails if a tree cannot be read.
pub fn sort_renames(
    objs: &dyn ObjectStore,
    tree: Oid,
    renames: &[DirectoryRename],
) -> RecordResult<SortedRenames> {
    let mut sorted = SortedRenames::default();
    let mut old_paths = PathPairs::new();
    for rename in renames {
        let DirectoryRename { from, to } = rename;
        let (old_parent, old_name) = split_last_name(from);
        let (new_parent, new_name) = split_last_name(to);
        let follows_parent = old_name == new_name && old_paths.get(new_parent) == Some(&old_parent);

        // What would come to lie at the new path through the renames above it.
        let mut above = directories_above(to);
        let rival = above.find_map(|dir| Some([*old_paths.get(dir)?, &to[dir.len()..]].concat()));
        let rival = rival.as_deref().unwrap_or(to);
        let mode_at = |path: &[u8]| -> RecordResult<Option<u32>> {
            Ok(git_tree::find_path(objs, tree, components(path))?.map(|(mode, _)| mode))
        };
        if !follows_parent {
            let mut is_possible = mode_at(from)? == Some(TREE) && mode_at(rival)?.is_none();
            for dir in directories_above(rival) {
                is_possible &= mode_at(dir)?.is_none_or(|mode| mode == TREE);
            }
            if !is_possible {
                sorted.impossible.push(rename.clone());
                continue;
            }
            sorted.moves.push(rename.clone());
        }
        old_paths.insert(to, from);
    }
    Ok(sorted)
}

/// Returns `tree` after the [`SortedRenames::moves`]. A directory that loses all entries stays, as an
/// empty tree.
///
/// # Errors
/// Fails if a tree cannot be read or written.
pub fn move_subtrees(
    objs: &dyn ObjectStore,
    tree: Oid,
    moves: &[DirectoryRename],
) -> RecordResult<Oid> {
    let sources = moves.iter().map(|rename| (rename.from.as_slice(), None));
    let (rest, detached) = replace_subtrees(objs, tree, &sources.collect())?;
    let subtree_of = |rename: &DirectoryRename| detached.get(rename.from.as_slice()).copied();
    let targets = moves.iter();
    let targets = targets.map(|rename| (rename.to.as_slice(), subtree_of(rename)));
    Ok(replace_subtrees(objs, rest, &targets.collect())?.0)
}

/// Sets or removes the subtrees at some paths, and writes each tree above them once. Returns the new
/// root and the removed subtrees.
fn replace_subtrees<'a>(
    objs: &dyn ObjectStore,
    root: Oid,
    replacements: &BTreeMap<&'a [u8], Option<Oid>>,
) -> RecordResult<(Oid, BTreeMap<&'a [u8], Oid>)> {
    let mut paths = BTreeSet::from_iter(replacements.keys().copied());
    paths.extend(replacements.keys().flat_map(|path| directories_above(path)));

    // A directory sorts before everything in it.
    let mut trees: BTreeMap<&[u8], Oid> = BTreeMap::new();
    for &path in &paths {
        let (parent, name) = split_last_name(path);
        let found = git_tree::find(objs, trees.get(parent).unwrap_or(&root), name)?;
        let found = found.filter(TreeEntry::is_tree).map(|entry| entry.id);
        let tree = match replacements.get(path).copied().flatten().or(found) {
            Some(tree) => tree,
            None => git_tree::put(objs, Vec::new())?,
        };
        trees.insert(path, tree);
    }

    let mut edits: BTreeMap<&[u8], GitTreeEdits> = BTreeMap::new();
    let mut removed = BTreeMap::new();
    for (path, mut tree) in trees.into_iter().rev() {
        if let Some(own) = edits.remove(path) {
            tree = git_tree::edit(objs, &tree, own)?;
        }
        let (parent, name) = split_last_name(path);
        let is_removed = replacements.get(path) == Some(&None);
        if is_removed {
            removed.insert(path, tree);
        }
        let entry = (!is_removed).then(|| TreeEntry::new(TREE, name, tree));
        edits
            .entry(parent)
            .or_default()
            .insert(name.to_vec(), entry);
    }
    let root = match edits.into_values().next() {
        Some(own) => git_tree::edit(objs, &root, own)?,
        None => root,
    };
    Ok((root, removed))
}

#[cfg(test)]
mod tests {
    use cellfs_storage::git::objects::MemoryStore;

    use super::*;
    use crate::merge::tests::put_tree;

    fn describe(renames: &[DirectoryRename]) -> String {
        let words = renames
            .iter()
            .map(|rename| [&rename.from[..], &rename.to].join(&b'>'));
        String::from_utf8(Vec::from_iter(words).join(&b' ')).unwrap()
    }

    #[test]
    fn only_a_directory_that_stays_together_is_renamed() {
        let objs = MemoryStore::default();
        let tree = |files: &str| put_tree(&objs, &Vec::from_iter(files.split(' ')));
        for (old, new, expected) in [
            ("a/f=1 a/s/g=2", "b/f=1 b/s/g=2", "a>b a/s>b/s"),
            ("a/f=1 a/s/g=2", "x/b/f=1 x/b/t/g=2", "a>x/b a/s>x/b/t"),
            ("a/f=1 a/g=2 a/h=3", "b/f=1 b/g=4 b/h=5", "a>b"),
            ("a/f=1 a/g=2", "b/f=1", "a>b"),
            ("a/keep=", "b/keep=", "a>b"),
            ("a/f=1 a/g=2", "a/f=1 b/g=2", ""),
            ("a/f=1 a/g=2", "b/f=1 c/g=2", ""),
            ("a/f=1 b/g=2", "c/f=1 c/g=2", ""),
            ("a/f=1 a/g=2 a/h=3", "b/f=1 b/x=4", ""),
            ("a/f=1", "b/g=1", ""),
            ("a/f=1 a/init=", "b/g=2 b/init=", ""),
        ] {
            let found = find_directory_renames(&objs, tree(old), tree(new)).unwrap();
            assert_eq!(describe(&found), expected, "{old} to {new}");
        }
    }

    #[test]
    fn hidden_files_follow_unless_the_new_path_is_taken() {
        let objs = MemoryStore::default();
        let tree = |files: &str| put_tree(&objs, &Vec::from_iter(files.split(' ')));
        let old = "a/f=1 a/s/g=2 a/t/h=3 a/u/i=4 c/j=5 d/k=6";
        let new = "x/b/f=1 x/b/s/g=2 x/b/v/h=3 x/b/w/i=4 taken/j=5 file/d/k=6";
        let renames = find_directory_renames(&objs, tree(old), tree(new)).unwrap();
        let folder = tree(&format!("{old} a/t/y=7 a/w/y=8 taken/y=9 file=0"));

        let sorted = sort_renames(&objs, folder, &renames).unwrap();
        assert_eq!(describe(&sorted.moves), "a>x/b a/t>x/b/v");
        assert_eq!(describe(&sorted.impossible), "d>file/d c>taken a/u>x/b/w");
        let moved = "x/b/f=1 x/b/s/g=2 x/b/v/h=3 x/b/v/y=7 x/b/u/i=4 x/b/w/y=8 c/j=5 d/k=6 \
            taken/y=9 file=0";
        let result = move_subtrees(&objs, folder, &sorted.moves).unwrap();
        assert_eq!(result, tree(moved));
    }
}
