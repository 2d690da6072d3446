//! Example tests for the merge rules, and property tests on random histories.

mod cases;
mod cost;
mod derived;
mod examples;
mod history;
mod laws;
mod links;
mod rule_versions;
mod temporary;
mod unrecorded;
mod walks;

use std::collections::BTreeMap;

use cellfs_base::id::Oid;
use cellfs_storage::git::objects::{MemoryStore, ObjectKind, ObjectStore};

use crate::record::git_tree::{self, TREE, TreeEntry};

/// Stores a tree of words such as `dir/file=content`.
pub(super) fn put_tree(objs: &MemoryStore, files: &[&str]) -> Oid {
    let mut entries = Vec::new();
    let mut dirs: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for file in files {
        if let Some((dir, rest)) = file.split_once('/') {
            dirs.entry(dir).or_default().push(rest);
        } else if let Some((name, text)) = file.split_once('=') {
            let blob = objs.put(ObjectKind::Blob, text.into()).unwrap();
            entries.push(TreeEntry::new(git_tree::FILE, name, blob));
        }
    }
    for (name, files) in dirs {
        entries.push(TreeEntry::new(TREE, name, put_tree(objs, &files)));
    }
    git_tree::put(objs, entries).unwrap()
}
