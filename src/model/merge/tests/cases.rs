//! Merge outcomes of concurrent operations, checked against complete listings.
//!
//! Every outcome must hold for any order of the heads, with or without intermediate checkpoint
//! commits, and in the projected git tree. "Later" refers to stamp order: hybrid clock, branch,
//! sequence number.

mod attributes;
mod content;
mod copies;
mod directories;
mod names;

use std::collections::BTreeSet;

use cellfs_base::id::{FileId, Oid};

use crate::merge::join::join;
use crate::merge::project::project;
use crate::merge::visible::{EntryRole, VisibleEntry, lookup};
use crate::record::git_tree;
use crate::record::model::FileKind;
use crate::record::state::RecordState;
use crate::test_kit::MergeTestWorld;

/// Starts a history with a single commit.
fn start(acts: &[&str]) -> (MergeTestWorld, usize) {
    let mut w = MergeTestWorld::default();
    let o = w.act(0, &[], 1, acts);
    (w, o)
}

/// Formats entries as `path = content`, `path -> target` or `path/`. Conflict copies also show the
/// original name.
fn listing(w: &MergeTestWorld, state: &RecordState) -> Vec<String> {
    let tree = w.tree(state);
    let line = |(path, s): (&String, &VisibleEntry)| {
        let what = match s.kind {
            FileKind::Dir => "/".to_owned(),
            FileKind::Symlink => format!(" -> {}", w.text(&s.blob)),
            _ => format!(" = {}", w.text(&s.blob)),
        };
        match &s.role {
            EntryRole::Main => format!("{path}{what}"),
            EntryRole::Copy { of } => format!("{path}{what}, copy of {of}"),
        }
    };
    tree.iter().map(line).collect()
}

/// Asserts that `heads` merge to exactly the `expected` listing.
fn assert_listing(w: &mut MergeTestWorld, heads: &[usize], expected: &[&str]) {
    let state = w.state(heads);
    let story = w.notes.join("\n");
    assert_eq!(listing(w, &state), expected, "\n{story}");
    for order in permutations(heads) {
        let mixed = w.heads(&order);
        let again = join(w.src(), w, &mixed).expect("joins");
        assert_eq!(again, state, "in the order {order:?}\n{story}");
    }
    assert_found(w, &state);
    assert_in_git(w, &state);
    // Merge incrementally through checkpoint commits.
    for order in permutations(heads) {
        let mut checkpoint = order[0];
        for (n, next) in order.iter().enumerate().skip(1) {
            let parents = [checkpoint, *next];
            let latest = parents.map(|p| w.heads[p].stamp.hlc.0 >> 16);
            checkpoint = w.checkpoint(9, &parents, latest[0].max(latest[1]) + 1);
            let mut rest = order[n + 1..].to_vec();
            rest.push(checkpoint);
            let again = listing(w, &w.state(&rest));
            assert_eq!(again, expected, "sealed {:?}\n{story}", &order[..=n]);
        }
    }
}

fn permutations(of: &[usize]) -> Vec<Vec<usize>> {
    if of.len() < 2 {
        return vec![of.to_vec()];
    }
    let mut out = Vec::new();
    for (n, first) in of.iter().enumerate() {
        let mut rest = of.to_vec();
        rest.remove(n);
        for mut order in permutations(&rest) {
            order.insert(0, *first);
            out.push(order);
        }
    }
    out
}

/// Asserts that a lookup finds every listed entry.
fn assert_found(w: &MergeTestWorld, state: &RecordState) {
    for s in w.tree(state).values() {
        let found = lookup(w.src(), state, &s.parents, &s.name);
        assert_eq!(found.expect("reads").as_ref(), Some(s));
    }
}

/// Asserts that the git tree has the same names and content.
fn assert_in_git(w: &MergeTestWorld, state: &RecordState) {
    let mut todo = vec![(
        String::new(),
        project(w.src(), None, state).expect("projects"),
    )];
    let mut found = BTreeSet::new();
    while let Some((dir, tree)) = todo.pop() {
        for e in git_tree::read(&w.objs, &tree).expect("a tree") {
            let path = format!("{dir}/{}", String::from_utf8_lossy(&e.name));
            if e.is_tree() {
                todo.push((path, e.id));
            } else {
                found.insert((path, e.id));
            }
        }
    }
    let tree = w.tree(state);
    let files = tree.iter().filter(|(_, s)| s.kind != FileKind::Dir);
    let files: BTreeSet<(String, Oid)> = files.map(|(p, s)| (p.clone(), s.blob)).collect();
    assert_eq!(found, files);
}

/// Returns the id of the file at `path`.
fn id(w: &MergeTestWorld, commits: &[usize], path: &str) -> FileId {
    w.tree(&w.state(commits))[path].id()
}
