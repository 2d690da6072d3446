//! Tests tree projection, diffs and git import on random histories.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::id::{BranchId, FileId, Oid};
use cellfs_base::name::EntryName;
use cellfs_base::stamp::{Hlc, Stamp};

use super::history::{HistoryFlavour, RandomHistory, TextListing, disk_of};
use super::laws::for_all;
use crate::merge::diff::diff;
use crate::merge::directory_renames::{find_directory_renames, move_subtrees, sort_renames};
use crate::merge::git_import::{PushedCommit, import_commit};
use crate::merge::project::project;
use crate::merge::unrecorded::UnrecordedCommits;
use crate::merge::visible::{EntryRole, VisibleEntry};
use crate::record::change::apply;
use crate::record::git_tree;
use crate::record::model::FileKind;
use crate::record::state::RecordState;
use crate::test_kit::MergeTestWorld;

/// Samples states of a history, including merges of several heads.
fn states(h: &mut RandomHistory, sets: &[Vec<usize>]) -> Vec<RecordState> {
    let mut out: Vec<RecordState> = sets.iter().map(|s| h.world.state(s)).collect();
    for _ in 0..4 {
        let commit = h.rng.below(h.world.heads.len());
        out.push(h.world.state(&[commit]));
    }
    out
}

/// Returns the file contents of a git tree by path.
fn files(w: &MergeTestWorld, tree: Oid) -> TextListing {
    let mut out = TextListing::new();
    let mut todo = vec![(String::new(), tree)];
    while let Some((path, tree)) = todo.pop() {
        for e in git_tree::read(&w.objs, &tree).expect("a tree") {
            let at = format!("{path}/{}", String::from_utf8_lossy(&e.name));
            if e.is_tree() {
                todo.push((at, e.id));
            } else {
                out.insert(at, w.text(&e.id));
            }
        }
    }
    out
}

#[test]
fn incremental_projection_matches_full_projection() {
    for flavour in [HistoryFlavour::Drivers, HistoryFlavour::Links] {
        for_all(25, flavour, |h, sets, seed| {
            let states = states(h, sets);
            let w = &h.world;
            let mut trees = Vec::new();
            for state in &states {
                let tree = project(w.src(), None, state).expect("projects");
                let mut disk = disk_of(w, &w.tree(state));
                disk.retain(|_, text| text != "/");
                assert_eq!(files(w, tree), disk, "seed {seed}");
                trees.push(tree);
            }
            for (a, old) in states.iter().zip(&trees) {
                for (b, new) in states.iter().zip(&trees) {
                    let tree = project(w.src(), Some((a, *old)), b).expect("projects");
                    let is = files(w, tree);
                    let want = files(w, *new);
                    assert!(
                        tree == *new,
                        "seed {seed}: {is:?} for {want:?} from {:?}\n{}",
                        files(w, *old),
                        w.notes.join("\n")
                    );
                }
            }
        });
    }
}

type Listing = BTreeMap<(FileId, EntryName), VisibleEntry>;

fn listing(w: &MergeTestWorld, state: &RecordState) -> Listing {
    let tree = w.tree(state);
    let entries = tree.into_values().map(|s| {
        let dir = s.parents.first().copied().unwrap_or(FileId::ROOT);
        ((dir, s.name.clone()), s)
    });
    entries.collect()
}

/// Returns the unified ids of `dir`, or an empty list unless `dir` is visible and canonical.
fn unified_if_placed(w: &MergeTestWorld, state: &RecordState, dir: FileId) -> Vec<FileId> {
    let record = state.record(w.src(), dir).expect("reads");
    if dir != FileId::ROOT && record.and_then(|r| r.name_entry()).is_none() {
        return Vec::new();
    }
    let group = crate::merge::visible::unified_dir_ids(w.src(), state, dir).expect("reads");
    if group.first() == Some(&dir) {
        group
    } else {
        Vec::new()
    }
}

#[test]
fn differences_turn_one_listing_into_the_other() {
    for flavour in [HistoryFlavour::Drivers, HistoryFlavour::Links] {
        for_all(25, flavour, |h, sets, seed| {
            let states = states(h, sets);
            let w = &h.world;
            for a in &states {
                for b in &states {
                    let before = listing(w, a);
                    let after = listing(w, b);
                    let mut patched = before.clone();
                    let all = diff(w.src(), a, b, &|_| true).expect("reads");
                    // A filtered diff reports only the known directories.
                    let some = |id: FileId| (id.n ^ seed).is_multiple_of(3);
                    let few = diff(w.src(), a, b, &some).expect("reads").names;
                    let want = all.names.iter().filter(|c| {
                        let groups = [a, b].map(|s| unified_if_placed(w, s, c.dir));
                        groups.iter().flatten().any(|d| some(*d))
                    });
                    assert!(few.iter().eq(want), "seed {seed}\n{}", w.notes.join("\n"));
                    for c in all.names {
                        let key = (c.dir, c.name.clone());
                        assert_eq!(before.get(&key), c.before.as_ref(), "seed {seed}");
                        assert_ne!(c.before, c.after, "seed {seed}");
                        patched.remove(&key);
                        patched.extend(c.after.map(|s| (key, s)));
                    }
                    assert!(patched == after, "seed {seed}\n{}", w.notes.join("\n"));
                }
            }
        });
    }
}

#[test]
fn imported_commit_projects_to_the_pushed_tree() {
    let mut exact = 0;
    let mut all = 0;
    let mut moved = 0;
    for flavour in [HistoryFlavour::Drivers, HistoryFlavour::Links] {
        for_all(25, flavour, |h, sets, seed| {
            let states = states(h, sets);
            let w = &h.world;
            let stamp = Stamp {
                hlc: Hlc(1 << 40),
                branch: BranchId(99),
                seq: 1,
            };
            for base in &states {
                for wanted in &states {
                    let old = project(w.src(), None, base).expect("projects");
                    let new = project(w.src(), None, wanted).expect("projects");
                    let renames = find_directory_renames(&w.objs, old, new).expect("reads");
                    let moves = sort_renames(&w.objs, old, &renames).expect("reads").moves;
                    moved += moves.len();
                    let pushed = PushedCommit {
                        base,
                        base_tree: move_subtrees(&w.objs, old, &moves).expect("writes"),
                        commit: base.ids,
                        tree: new,
                        current: base,
                        unrecorded: &UnrecordedCommits::default(),
                        directory_moves: &moves,
                        now_ns: 1,
                    };
                    let imported = import_commit(w.src(), pushed).expect("reads");
                    assert!(imported.refused.is_empty());
                    let state = apply(w.src(), w, base, stamp, &imported.changes).expect("applies");
                    let tree = project(w.src(), None, &state).expect("projects");
                    all += 1;
                    exact += usize::from(tree == pushed.tree);
                    let made = files(w, tree);
                    let wanted_files = files(w, pushed.tree);
                    let copies = w.tree(base).values().any(|s| s.role != EntryRole::Main);
                    // Changed attributes can change the merge result of multi-version files.
                    let rules = |tree| {
                        let rules = files(w, tree).into_iter();
                        let rules = rules.filter(|(path, _)| path.ends_with(".gitattributes"));
                        rules.collect::<TextListing>()
                    };
                    let ruled = || rules(old) != rules(pushed.tree);
                    assert!(
                        tree == pushed.tree || copies || ruled(),
                        "seed {seed}: {made:?} for {wanted_files:?} on {:?}\n{:?}\n{}",
                        disk_of(w, &w.tree(base)),
                        imported.changes,
                        w.notes.join("\n")
                    );
                    // Conflict copies may change names, but no content may be lost.
                    let texts = |d: &TextListing| d.values().cloned().collect::<BTreeSet<String>>();
                    assert!(
                        ruled() || texts(&made).is_superset(&texts(&wanted_files)),
                        "seed {seed}: {made:?} for {wanted_files:?} on {:?}\n{:?}\n{}",
                        disk_of(w, &w.tree(base)),
                        imported.changes,
                        w.notes.join("\n")
                    );
                }
            }
        });
    }
    assert!(exact * 100 >= all * 95, "{exact} of {all}");
    assert!(moved > 0, "no history renames a directory");
}

#[test]
fn trees_follow_modes_links_and_refused_names() {
    let mut w = MergeTestWorld::default();
    let o = w.act(0, &[], 1, &["+/run=x", "+/.git=x", "^/d", "^/empty"]);
    let o = w.act(0, &[o], 2, &["+/d/git~1=y"]);
    let state = w.state(&[o]);
    let run = &w.tree(&state)["/run"];
    let mode = crate::record::change::MetadataUpdate::SetMode(0o700);
    let changes = crate::merge::intent::set_fields(run, &[mode]);
    let c = w.commit(0, &[o], 3, "chmod", &changes);
    let tree = project(w.src(), None, &w.state(&[c])).expect("projects");
    let entries = git_tree::read(&w.objs, &tree).expect("a tree");
    let found: Vec<(String, u32)> = entries
        .iter()
        .map(|e| (String::from_utf8_lossy(&e.name).into_owned(), e.mode))
        .collect();
    let expected = [
        ("%2Egit", git_tree::FILE),
        ("d", git_tree::TREE),
        ("run", git_tree::EXECUTABLE),
    ];
    assert_eq!(found, expected.map(|(n, m)| (n.to_owned(), m)));
    assert!(files(&w, tree).contains_key("/d/%67it~1"));
    // Importing an unchanged tree yields no changes.
    let base = w.state(&[c]);
    let pushed = PushedCommit {
        base: &base,
        base_tree: tree,
        commit: tree,
        tree,
        current: &base,
        unrecorded: &UnrecordedCommits::default(),
        directory_moves: &[],
        now_ns: 1,
    };
    assert_eq!(import_commit(w.src(), pushed).expect("reads").changes, []);
    assert!(w.tree(&base).values().any(|s| s.kind == FileKind::Dir));
}
