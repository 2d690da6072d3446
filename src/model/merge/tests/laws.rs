//! Property tests of the merge on random histories. `CELLFS_HISTORIES` sets the number of
//! histories, and a failure prints the seed.

use std::collections::BTreeSet;

use cellfs_base::format::MergeRules;
use cellfs_base::id::{FileId, Oid};

use super::history::{HistoryFlavour, RandomHistory, TextListing, WEIGHTS, disk_of};
use crate::merge::join::join;
use crate::merge::visible::{EntryRole, VersionRef, VisibleEntry, list, lookup};
use crate::record::conflict;
use crate::record::model::{FileKind, Record};
use crate::record::state::{
    DISPLACED, MULTI_VERSION, NameEntry, RecordState, list_entry, read_list,
};
use crate::record::trie;
use crate::record::trie::TrieEdit;
use crate::test_kit::{MergeTestWorld, name};

/// Returns the number of histories. The everyday suite takes half of those of a full run.
fn histories(full: u64) -> u64 {
    let full = usize::try_from(full).expect("a small number");
    testkit::sized("CELLFS_HISTORIES", full.div_ceil(2), full) as u64
}

/// Seeds of past failures. Like [`DISPLACING_SEEDS`], they stand for histories without saves.
const REGRESSION_SEEDS: [u64; 8] = [
    118_277, 121_332, 200_012, 200_829, 408_345, 425_895, 710_383, 718_973,
];

/// Seeds of histories with displaced records, which a short seed range lacks.
const DISPLACING_SEEDS: [u64; 2] = [105, 142];

/// Returns the seeds to test, starting at `CELLFS_SEED` if set.
fn seeds(count: u64) -> Vec<u64> {
    let set = std::env::var("CELLFS_SEED").ok();
    match set.and_then(|s| s.parse::<u64>().ok()) {
        Some(first) => (first..first + histories(count)).collect(),
        None => (0..histories(count))
            .chain(REGRESSION_SEEDS)
            .chain(DISPLACING_SEEDS)
            .collect(),
    }
}

const ALL: [HistoryFlavour; 4] = [
    HistoryFlavour::Words,
    HistoryFlavour::Texts,
    HistoryFlavour::Drivers,
    HistoryFlavour::Links,
];

/// Asserts a property and prints the history on failure.
macro_rules! law {
    ($h:expr, $holds:expr, $($said:tt)+) => {
        if !$holds {
            panic!("{}\n{}", format!($($said)+), $h.world.notes.join("\n"));
        }
    };
}

pub(super) fn for_all(
    count: u64,
    flavour: impl Into<HistoryFlavour>,
    mut check: impl FnMut(&mut RandomHistory, &[Vec<usize>], u64),
) {
    let flavour = flavour.into();
    for seed in seeds(count) {
        let is_recorded = REGRESSION_SEEDS.contains(&seed) || DISPLACING_SEEDS.contains(&seed);
        let mut h = RandomHistory::random(seed, flavour, !is_recorded);
        let all: BTreeSet<usize> = (0..h.world.heads.len()).collect();
        let mut sets = vec![h.world.maximal(&all)];
        for _ in 0..2 {
            let some = (0..2 + h.rng.below(3))
                .map(|_| h.rng.below(all.len()))
                .collect();
            sets.push(h.world.maximal(&some));
        }
        let sets: Vec<Vec<usize>> = sets.into_iter().map(|s| s.into_iter().collect()).collect();
        check(&mut h, &sets, seed);
    }
}

#[test]
fn order_repetition_and_ancestors_of_heads_do_not_matter() {
    for flavour in [
        HistoryFlavour::Words,
        HistoryFlavour::Drivers,
        HistoryFlavour::Links,
    ] {
        for_all(30, flavour, |h, sets, seed| {
            for set in sets {
                let w = &h.world;
                let state = w.state(set);
                let mut mixed = w.heads(set);
                mixed.reverse();
                let turn = h.rng.below(mixed.len());
                mixed.rotate_left(turn);
                mixed.extend(w.heads(&set[..1]));
                for head in set {
                    let below: Vec<usize> = w.ancestors[*head].iter().copied().collect();
                    mixed.extend(w.heads(&[h.rng.pick(&below).expect("itself at least")]));
                }
                let again = join(w.src(), w, &mixed).expect("joins");
                law!(h, again == state, "seed {seed} heads {set:?}");
            }
        });
    }
}

#[test]
fn checkpoint_commit_changes_nothing() {
    for texts in ALL {
        for_all(30, texts, |h, sets, seed| {
            for set in sets.iter().filter(|s| s.len() > 1) {
                let state = h.world.state(set);
                let sealed: Vec<usize> =
                    set.iter().copied().filter(|_| h.rng.percent(60)).collect();
                if sealed.len() < 2 {
                    continue;
                }
                let time = h.time_after(&sealed);
                let mut heads: Vec<usize> = set.clone();
                heads.retain(|c| !sealed.contains(c));
                heads.push(h.world.checkpoint(9, &sealed, time));
                let w = &h.world;
                let again = w.state(&heads);
                let a = w.tree(&state);
                let b = w.tree(&again);
                let a = disk_of(w, &a);
                let b = disk_of(w, &b);
                law!(
                    h,
                    a == b,
                    "seed {seed} {set:?} sealed {sealed:?}: {b:?} for {a:?}"
                );
                let same = differing(w, &state, &again);
                law!(
                    h,
                    same.is_empty(),
                    "seed {seed} {set:?} sealed {sealed:?}: {same:#?}"
                );
                law!(h, again.names == state.names, "seed {seed} names");
            }
        });
    }
}

fn differing(
    w: &MergeTestWorld,
    a: &RecordState,
    b: &RecordState,
) -> Vec<(FileId, Vec<Option<Record>>)> {
    crate::test_kit::differing::<Record>(w.src(), &[a.ids, b.ids]).expect("reads")
}

#[test]
fn no_write_is_lost_and_deletes_persist() {
    for flavour in [HistoryFlavour::Words, HistoryFlavour::Links] {
        let mut back = 0;
        for_all(50, flavour, |h, sets, seed| {
            for set in sets {
                let w = &h.world;
                let state = w.state(set);
                let mut shown: BTreeSet<Oid> = w.tree(&state).values().map(|s| s.blob).collect();
                // The inputs of a text merge count as visible.
                for r in state.records(w.src()).expect("reads") {
                    let text = r.derived.text.as_ref();
                    let text = text.map(|t| t.versions.clone()).unwrap_or_default();
                    let within = r.content.iter().filter(|c| text.contains(&c.stamp.dot()));
                    shown.extend(within.map(|c| c.blob));
                    // Concurrent unlinks removed every name, so the content is legitimately gone.
                    let hidden = r.name_entry().is_none() || !r.derived.content.is_empty();
                    if hidden && r.derived.links == 0 {
                        let ended = r.content.iter().filter(|c| !c.unlinked_from.is_empty());
                        shown.extend(ended.map(|c| c.blob));
                    }
                }
                let past: BTreeSet<usize> = set
                    .iter()
                    .flat_map(|c| w.ancestors[*c].iter().copied())
                    .collect();
                let mut strong = BTreeSet::new();
                let mut weak = BTreeSet::new();
                for c in &past {
                    for (id, blob, wrote) in &w.written[*c] {
                        let ended = past.iter().any(|k| {
                            k != c
                                && w.ancestors[*k].contains(c)
                                && w.ended[*k].contains(&(*id, *blob))
                        });
                        if !ended {
                            weak.insert(*blob);
                            if *wrote {
                                strong.insert(*blob);
                            }
                        }
                    }
                }
                let lost: Vec<String> = strong.difference(&shown).map(|b| w.text(b)).collect();
                law!(
                    h,
                    lost.is_empty(),
                    "seed {seed} heads {set:?} lost {lost:?}"
                );
                let null = Oid::null(gix_hash::Kind::Sha1);
                if shown.iter().any(|b| *b != null && !weak.contains(b)) {
                    back += 1;
                }
            }
        });
        // A surviving move can revive deleted content. The case is rare and loses nothing.
        assert!(back <= histories(50) / 50 + 1, "{back} came back");
    }
}

/// Normalizes a listing to main entries and distinct conflict copies, keyed by original name.
fn outline(disk: &TextListing) -> BTreeSet<(String, bool, String)> {
    let split = |path: &str| {
        let (dir, last) = path.rsplit_once('/').expect("absolute");
        conflict::parse(&name(last))
            .map(|(plain, _)| format!("{dir}/{}", String::from_utf8_lossy(&plain)))
    };
    disk.iter()
        .filter_map(|(path, text)| match split(path) {
            None => Some((path.clone(), true, text.clone())),
            Some(plain) if disk.get(&plain) == Some(text) => None,
            Some(plain) => Some((plain, false, text.clone())),
        })
        .collect()
}

#[test]
fn commit_yields_the_listing_its_author_expects() {
    for texts in [false, true] {
        for_all(50, texts, |h, _, seed| {
            for (commit, disk) in &h.expected {
                let seen = h.world.disk(&[*commit]);
                let a = outline(&seen);
                let b = outline(disk);
                law!(
                    h,
                    a == b,
                    "seed {seed} c{commit}: unexpected {:?}, missing {:?}",
                    a.difference(&b).collect::<Vec<_>>(),
                    b.difference(&a).collect::<Vec<_>>()
                );
            }
        });
    }
}

#[test]
fn unrelated_change_leaves_other_entries_alone() {
    for texts in [false, true] {
        for_all(30, texts, |h, sets, seed| {
            for set in sets {
                let before = h.world.disk(set);
                let on: Vec<usize> = set.iter().copied().filter(|_| h.rng.percent(60)).collect();
                for on in [set.clone(), on] {
                    if on.is_empty() {
                        continue;
                    }
                    let time = h.time_after(&on);
                    let own = h.world.act(9, &on, time, &["+/zz=zz"]);
                    let mut heads = set.clone();
                    heads.retain(|c| !on.contains(c));
                    heads.push(own);
                    let mut after = h.world.disk(&heads);
                    after.remove("/zz");
                    law!(
                        h,
                        after == before,
                        "seed {seed} heads {set:?} on {on:?}: {before:?} {after:?}"
                    );
                }
            }
        });
    }
}

#[test]
fn records_names_and_lookups_are_consistent() {
    for flavour in [HistoryFlavour::Drivers, HistoryFlavour::Links] {
        for_all(50, flavour, |h, sets, seed| {
            let commits = (0..h.world.heads.len()).map(|c| vec![c]);
            for set in commits.chain(sets.iter().cloned()) {
                let w = &h.world;
                let state = w.state(&set);
                let records = state.records(w.src()).expect("reads");
                law!(
                    h,
                    state.names == rebuilt_names(w, &state, &records),
                    "seed {seed} {set:?}"
                );
                let tree = w.tree(&state);
                let shown: BTreeSet<FileId> = tree
                    .values()
                    .flat_map(|s| s.versions.iter().map(|v| v.id))
                    .collect();
                let names = tree
                    .values()
                    .flat_map(|s| s.link_records.iter().map(|l| l.id));
                let shown: BTreeSet<FileId> = shown.into_iter().chain(names).collect();
                for r in &records {
                    let unlinked = r.name_entry().is_none() && r.derived.links == 0;
                    let is_shown =
                        shown.contains(&r.id) || unlinked && flavour == HistoryFlavour::Links;
                    law!(h, is_shown, "seed {seed} {set:?} hides {r:?}");
                }
                // Lookups find exactly the listed entries.
                for (path, s) in &tree {
                    let found = lookup(w.src(), &state, &s.parents, &s.name).expect("reads");
                    law!(
                        h,
                        found.as_ref() == Some(s),
                        "seed {seed} {set:?} {path}: {found:?}"
                    );
                }
                for other in [
                    "nothing",
                    "p.conflict-00000000",
                    "p.conflict-0000000000000000",
                ] {
                    let found = lookup(w.src(), &state, &[FileId::ROOT], &name(other));
                    law!(
                        h,
                        found.expect("reads").is_none(),
                        "seed {seed} {set:?} {other}"
                    );
                }
            }
        });
    }
}

fn rebuilt_names(w: &MergeTestWorld, state: &RecordState, records: &[Record]) -> Oid {
    let mut edits: Vec<TrieEdit<NameEntry>> = records
        .iter()
        .filter_map(Record::name_entry)
        .map(TrieEdit::Put)
        .collect();
    for id in read_list(w.src(), state, DISPLACED).expect("reads") {
        edits.push(TrieEdit::Put(list_entry(DISPLACED, id)));
    }
    edits.extend(
        records
            .iter()
            .filter_map(Record::link_entry)
            .map(TrieEdit::Put),
    );
    let contested = records.iter().filter(|r| r.has_multiple_versions());
    edits.extend(contested.map(|r| TrieEdit::Put(list_entry(MULTI_VERSION, r.id))));
    let empty = trie::empty::<NameEntry>(w.src()).expect("memory");
    trie::edit(w.src(), empty, edits).expect("memory")
}

#[test]
fn listings_have_unique_names() {
    // Name collisions must never produce duplicate entries.
    for_all(50, false, |h, sets, seed| {
        for set in sets {
            let w = &h.world;
            let state = w.state(set);
            for s in w.tree(&state).values().filter(|s| s.kind == FileKind::Dir) {
                let all = list(w.src(), &state, &s.dirs).expect("lists");
                law!(
                    h,
                    all.is_sorted_by(|a, b| a.name < b.name),
                    "seed {seed} {set:?}"
                );
            }
        }
    });
}

#[test]
fn random_histories_have_every_kind_of_step() {
    for flavour in ALL {
        let mut missing = BTreeSet::from(WEIGHTS.map(|(kind, _)| kind));
        if flavour != HistoryFlavour::Links {
            missing.remove("link");
        }
        for seed in 0..50 {
            let history = RandomHistory::random(seed, flavour, true);
            missing.retain(|kind| !history.taken.contains(kind));
        }
        assert!(missing.is_empty(), "{flavour:?} never has {missing:?}");
    }
}

#[test]
fn random_histories_cover_conflicts() {
    // The properties are meaningful only if the histories contain conflicts.
    let mut copies = 0;
    let mut merged = 0;
    let mut standing_in = 0;
    let mut fallen_back = 0;
    for texts in [false, true] {
        for_all(50, texts, |h, sets, _| {
            let w = &h.world;
            for set in sets {
                let state = w.state(set);
                let tree = w.tree(&state);
                copies += usize::from(tree.values().any(|s| s.role != EntryRole::Main));
                merged += usize::from(tree.values().any(|s| s.merged));
                let records = state.records(w.src()).expect("reads");
                standing_in += usize::from(records.iter().any(|r| !r.is_asserted()));
                let moved = read_list(w.src(), &state, DISPLACED).expect("reads");
                fallen_back += usize::from(!moved.is_empty());
            }
        });
    }

    let count = usize::try_from(histories(50)).expect("small");
    let all = [copies, merged, standing_in, fallen_back];
    assert!(
        copies > count / 4 && merged > count / 20 && standing_in > count / 20,
        "{all:?}"
    );
    assert!(fallen_back > 0, "{all:?}");
}

#[test]
fn the_switch_to_new_rules_changes_no_entry() {
    for flavour in ALL {
        for_all(30, flavour, |h, sets, seed| {
            for set in sets {
                let before = h.world.tree(&h.world.state(set));
                // The other heads are concurrent with the switch.
                let mut on = set.clone();
                on.retain(|head| *head == set[0] || h.rng.percent(50));
                let time = h.time_after(&on);
                let switch = h.world.switch(9, &on, time);
                let heads = [&set[..], &[switch]].concat();
                let after = h.world.tree(&h.world.state(&heads));
                law!(h, after == before, "seed {seed} heads {set:?} on {on:?}");
            }
        });
    }
}

#[test]
fn merged_content_is_later_than_each_input_under_the_new_rules_only() {
    let second = |entry: &VisibleEntry| entry.mtime.div_euclid(1_000_000_000);
    let mut counts = [0, 0];
    for_all(300, HistoryFlavour::Texts, |h, sets, seed| {
        let w = &h.world;
        let is_new = |version: &VersionRef| {
            let commit = w
                .heads
                .iter()
                .position(|head| head.stamp.dot() == version.content);
            w.rules[commit.expect("a known commit")] == MergeRules::LATEST
        };
        for set in sets {
            let inputs = Vec::from_iter(set.iter().map(|head| w.tree(&w.state(&[*head]))));
            for merged in w.tree(&w.state(set)).values().filter(|entry| entry.merged) {
                let has_new_rules = merged.versions.iter().any(is_new);
                counts[usize::from(has_new_rules)] += 1;
                let all = inputs.iter().flat_map(|tree| tree.values());
                for input in all.filter(|input| input.id() == merged.id()) {
                    let is_part = |version: &VersionRef| {
                        merged
                            .versions
                            .iter()
                            .any(|own| own.content == version.content)
                    };
                    if input.versions.len() < merged.versions.len()
                        && input.versions.iter().all(is_part)
                    {
                        let is_later = second(merged) > second(input);
                        law!(
                            h,
                            is_later == has_new_rules,
                            "seed {seed} {set:?}: {merged:?} {input:?}"
                        );
                    }
                }
            }
        }
    });
    assert!(counts.iter().all(|count| *count > 5), "{counts:?}");
}
