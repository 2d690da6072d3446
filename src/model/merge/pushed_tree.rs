//! Compares a pushed tree with the tree of the folder. Equal subtrees are never opened.

use std::collections::HashMap;

use cellfs_base::id::Oid;
use cellfs_storage::git::objects::ObjectStore;

use crate::record::RecordResult;
use crate::record::tree_difference::{list_differing, walk_difference};

/// Most paths that one push may add by repeating identical subtrees. The import needs about 3 kB of memory for each.
pub const REPEATED_PATHS_MAX: u64 = 100_000;

/// Returns whether two trees check out the same files. Such trees may still differ in empty
/// subtrees and in the spelling of modes, such as `100664` for `100644`.
///
/// # Errors
/// If a tree cannot be read.
pub fn have_same_files(objs: &dyn ObjectStore, a: Oid, b: Oid) -> RecordResult<bool> {
    for entry in walk_difference(objs, [Some(a), Some(b)], |_| true) {
        if entry?.files != [None, None] {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The paths in which one tree differs from another.
#[derive(Clone, Copy, Debug)]
pub struct ChangedPathCount {
    /// All added and changed paths. A removed directory counts once.
    pub all: u64,
    /// Those that come from repeating a subtree.
    pub repeated: u64,
}

/// Counts the changed paths of `new`. A dozen small trees that
/// refer to each other can describe billions of files.
///
/// # Errors
/// If a tree cannot be read.
pub fn count_changed_paths(
    objs: &dyn ObjectStore,
    old: Oid,
    new: Oid,
) -> RecordResult<ChangedPathCount> {
    let root = [Some(old), Some(new)];
    let mut totals: HashMap<[Option<Oid>; 2], u64> = HashMap::new();
    let mut distinct = 0;
    let mut stack = vec![root];
    while let Some(trees) = stack.pop() {
        if totals.contains_key(&trees) {
            continue;
        }
        let rows = list_differing(objs, b"", trees)?;
        let own = rows.len() as u64;
        let below = rows.into_iter().map(|row| row.subtrees);
        let below: Vec<_> = below.filter(|[_, new]| new.is_some()).collect();
        let add = |sum: u64, pair| Some(sum.saturating_add(*totals.get(pair)?));
        if let Some(total) = below.iter().try_fold(own, add) {
            distinct += own;
            totals.insert(trees, total);
        } else {
            stack.push(trees);
            stack.extend(below);
        }
    }
    let all = totals.get(&root).copied().unwrap_or(0);
    let repeated = all.saturating_sub(distinct);
    Ok(ChangedPathCount { all, repeated })
}
