//! Walks the paths at which two git trees differ. The difference from no tree is a plain walk.
//!
//! Invariant: equal subtrees are never read, and the depth of a tree takes no call stack. Threads: any.

use cellfs_base::id::Oid;
use cellfs_storage::git::objects::ObjectStore;

use crate::record::RecordResult;
use crate::record::git_tree::{self, TreeEntry};

/// A path at which two trees have different entries.
#[derive(Debug)]
pub struct DifferingEntry {
    /// The path below the roots, in git's spelling.
    pub path: Vec<u8>,
    /// What each tree has there, unless that is a subtree.
    pub files: [Option<TreeEntry>; 2],
    /// The subtree that each tree has there.
    pub subtrees: [Option<Oid>; 2],
}

/// Lists the entries that differ between two trees at the path `dir`, sorted by name.
pub(crate) fn list_differing(
    objs: &dyn ObjectStore,
    dir: &[u8],
    trees: [Option<Oid>; 2],
) -> RecordResult<Vec<DifferingEntry>> {
    // A pushed commit can have the empty tree, which a store need not have.
    let [old, new] =
        trees.map(|tree| tree.filter(|id| trees[0] != trees[1] && !id.is_empty_tree()));
    let mut old = git_tree::read_by_name(objs, old)?;
    let new = git_tree::read_by_name(objs, new)?.into_iter();
    let mut rows = Vec::from_iter(new.map(|(name, new)| ([old.remove(&name), Some(new)], name)));
    rows.extend(old.into_iter().map(|(name, old)| ([Some(old), None], name)));
    rows.retain(|([old, new], _)| old != new);
    rows.sort_by(|(_, first), (_, second)| first.cmp(second));

    let subtree = |entry: &Option<TreeEntry>| Some(entry.as_ref().filter(|e| e.is_tree())?.id);
    let entries = rows.into_iter().map(|(pair, name)| DifferingEntry {
        path: git_tree::join_path(dir, &name),
        subtrees: pair.each_ref().map(subtree),
        files: pair.map(|entry| entry.filter(|entry| !entry.is_tree())),
    });
    Ok(entries.collect())
}

/// Yields the differing entries of a directory by name, and then those below its subdirectories, from the last to the first.
///
/// `enters` decides whether a pair of trees is read, beginning with `roots`.
pub fn walk_difference<'a>(
    objs: &'a dyn ObjectStore,
    roots: [Option<Oid>; 2],
    mut enters: impl FnMut([Option<Oid>; 2]) -> bool + 'a,
) -> impl Iterator<Item = RecordResult<DifferingEntry>> + 'a {
    let mut unread = vec![(Vec::new(), roots)];
    let mut listed = Vec::<DifferingEntry>::new().into_iter();
    std::iter::from_fn(move || {
        while listed.as_slice().is_empty() {
            let (dir, trees) = unread.pop()?;
            if enters(trees) {
                match list_differing(objs, &dir, trees) {
                    Ok(entries) => listed = entries.into_iter(),
                    Err(error) => return Some(Err(error)),
                }
            }
        }
        let entry = listed.next()?;
        if entry.subtrees != [None, None] {
            unread.push((entry.path.clone(), entry.subtrees));
        }
        Some(Ok(entry))
    })
}

#[cfg(test)]
mod tests {
    use cellfs_storage::git::objects::MemoryStore;

    use super::*;
    use crate::record::git_tree::{EXECUTABLE, FILE, TREE};

    /// The store has no object with this id, so a walk that reads it fails.
    fn absent() -> Oid {
        Oid::from([7; 20])
    }

    fn put(objs: &MemoryStore, entries: &[(&str, u32, Oid)]) -> Oid {
        let entries = entries.iter();
        let entries = entries.map(|(name, mode, id)| TreeEntry::new(*mode, *name, *id));
        git_tree::put(objs, entries.collect()).unwrap()
    }

    /// Gives each path a letter for each side: a file, a directory, or nothing.
    fn describe(walk: impl Iterator<Item = RecordResult<DifferingEntry>>) -> Vec<String> {
        let describe_entry = |entry: DifferingEntry| {
            let [old, new] = [0, 1].map(|side| match (&entry.files[side], entry.subtrees[side]) {
                (Some(_), _) => 'f',
                (_, Some(_)) => 'd',
                _ => '-',
            });
            format!("{old}{new} {}", String::from_utf8_lossy(&entry.path))
        };
        walk.map(|entry| describe_entry(entry.unwrap())).collect()
    }

    #[test]
    fn a_walk_yields_the_differences_in_the_directories_that_it_may_enter() {
        let objs = MemoryStore::default();
        let dir = put(&objs, &[("x", FILE, absent())]);
        let same = ("same", TREE, absent());
        let old = [
            ("a", FILE, absent()),
            ("a.b", FILE, absent()),
            ("gone", TREE, dir),
            same,
        ];
        let new = [("a", TREE, dir), ("a.b", EXECUTABLE, absent()), same];
        let roots = [Some(put(&objs, &old)), Some(put(&objs, &new))];

        assert_eq!(
            describe(walk_difference(&objs, roots, |_| true)),
            ["fd a", "ff a.b", "d- gone", "f- gone/x", "-f a/x"]
        );
        assert_eq!(
            describe(walk_difference(&objs, roots, |[_, new]| new.is_some())),
            ["fd a", "ff a.b", "d- gone", "-f a/x"]
        );
        assert!(describe(walk_difference(&objs, [Some(absent()); 2], |_| true)).is_empty());
        assert!(walk_difference(&objs, [None, roots[1]], |_| true).any(|entry| entry.is_err()));
    }

    #[test]
    fn a_deep_tree_needs_no_deep_stack() {
        let objs = MemoryStore::default();
        let mut tree = put(&objs, &[("file", FILE, absent())]);
        for _ in 0..20_000 {
            tree = put(&objs, &[("d", TREE, tree)]);
        }
        let walk = walk_difference(&objs, [None, Some(tree)], |_| true);
        assert_eq!(walk.flatten().count(), 20_001);
    }
}
