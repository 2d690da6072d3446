//! Seeded runs of a made-up program on four nodes that exchange commits in any order, and settle and restart at any time.
//!
//! The program keeps its keys in one file with a new name for each run, which `v/current` names.

use std::collections::BTreeSet;

use cellfs_storage::git::objects::{ObjectKind, ObjectStore};
use testkit::{SeededRng, read_seed};

use super::super::random_ops::env_number;
use super::super::restarts::restart_in_place;
use super::*;

const NODES: u8 = 4;
const STEPS: usize = 40;

type StoreKeys = BTreeSet<String>;

/// Returns the keys of a store with the given names and contents, or `None` if no run has left it so.
fn parse_store(files: &BTreeMap<String, String>) -> Option<StoreKeys> {
    let keys = files
        .get(files.get("current")?)
        .filter(|_| files.len() == 2)?;
    Some(keys.split_whitespace().map(str::to_owned).collect())
}

fn read_folder(f: &VolumeFs) -> BTreeMap<String, String> {
    let names = f
        .list(walk(f, "v"))
        .unwrap()
        .into_iter()
        .map(|entry| entry.name.to_string());
    names
        .map(|name| (name.clone(), get(f, &format!("v/{name}"))))
        .collect()
}

/// Returns the keys of each side, or of the store if it has no entry. Only a side that is a mixture may be unsound.
fn read_states(f: &VolumeFs, allows_mixtures: bool) -> Vec<Option<StoreKeys>> {
    let history = history_of(f);
    let stores = history
        .unsettled_stores(&history_tip(&f.volume().view()))
        .unwrap();
    assert_eq!(
        list_conflicts(f).len(),
        stores.len(),
        "{:?}",
        describe_conflicts(f)
    );
    let Some(store) = stores.first() else {
        let keys = parse_store(&read_folder(f));
        assert!(keys.is_some(), "{:?}", read_folder(f));
        return vec![keys];
    };

    let mut states = Vec::new();
    for side in &store.sides {
        let contents = history
            .side_contents(side, store.identity.widest_format())
            .unwrap();
        let files = contents.unwrap().0.into_iter().map(|member| {
            let bytes = f
                .volume()
                .repo
                .get(&member.entry.blob, ObjectKind::Blob)
                .unwrap();
            (
                member.entry.name.to_string(),
                String::from_utf8_lossy(&bytes).into_owned(),
            )
        });
        let files = files.collect();
        let keys = parse_store(&files);
        assert!(
            keys.is_some() || allows_mixtures && side.is_mixture,
            "{files:?} in {store:?}"
        );
        states.push(keys);
    }
    assert!(states.iter().any(Option::is_some), "{store:?}");
    states
}

/// Runs the program, which keeps the keys that it finds, and removes all other files.
fn run_program(f: &VolumeFs, key: &str) {
    let mut files = read_folder(f);
    let found = files
        .remove("current")
        .and_then(|name| files.get(&name).cloned());
    let mut steps = Vec::from_iter(files.keys().map(|name| format!("v/{name}")));
    steps.push(format!("v/{key}={} {key}", found.unwrap_or_default()));
    steps.push(format!("v/current={key}"));
    change(f, &Vec::from_iter(steps.iter().map(String::as_str)));
}

fn run_seed(seed: u64) {
    let rng = &mut SeededRng::new(seed);
    let mut cell = StoreTestCell::new(
        NODES,
        &[".gitattributes=v store", "v/current=start", "v/start=start"],
    );
    let runs_on_mixtures = seed % 2 == 1;
    let read_states = |node: &VolumeFs| read_states(node, runs_on_mixtures);
    let mut written = StoreKeys::new();
    let mut given_up = StoreKeys::new();
    for step in 0..STEPS {
        let number = rng.below(cell.nodes.len());
        let node = &cell.nodes[number];
        let is_listed = !list_conflicts(node).is_empty();
        match rng.below(11_u8) {
            0 | 1 if runs_on_mixtures || !is_listed => {
                eprintln!("node {number} writes key-{step}");
                let key = format!("key-{step}");
                run_program(node, &key);
                written.extend((!is_listed).then_some(key));
            }
            2 | 3 => change(node, &[&format!("unrelated-{step}=")]),
            4 if is_listed => {
                let mut states = read_states(node);
                let sound = Vec::from_iter((0..states.len()).filter(|at| states[*at].is_some()));
                let chosen = sound[rng.below(sound.len())];
                eprintln!("node {number} takes {chosen} of {states:?}");
                settle(node, Some(chosen));
                let kept = states.swap_remove(chosen).unwrap();
                let others = states.into_iter().flatten().flatten();
                given_up.extend(others.filter(|key| !kept.contains(key)));
                assert_eq!(read_states(node), [Some(kept)]);
            }
            5 if !is_listed => {
                eprintln!("node {number} restarts in place, and writes key-{step}");
                let open = walk(node, "v/current");
                node.open(open, true, false).unwrap();
                let reader = &cell.nodes[(number + 1) % cell.nodes.len()];
                pull(node.volume(), reader.volume());
                read_states(reader);
                let id = u8::try_from(number + 1).unwrap();
                let home = node.volume().dir().to_owned();
                let node = restart_in_place(node, &home, id);
                let key = format!("key-{step}");
                run_program(&node, &key);
                node.release(open, true);
                written.insert(key);
                cell.nodes[number] = node;
            }
            _ => {
                let other = rng.below(cell.nodes.len());
                eprintln!("node {number} hears node {other}");
                pull(cell.nodes[other].volume(), node.volume());
            }
        }
        read_states(&cell.nodes[number]);
    }

    cell.meet();
    cell.listed();
    let found = StoreKeys::from_iter(read_states(&cell.nodes[0]).into_iter().flatten().flatten());
    let lost = Vec::from_iter(
        written
            .difference(&found)
            .filter(|key| !given_up.contains(*key)),
    );
    assert!(lost.is_empty(), "{lost:?}");
}

#[test]
fn every_write_is_in_the_store_or_in_a_sound_side() {
    let first = read_seed("CELLFS_TEST_STORE_SEED");
    for seed in first..first + env_number("CELLFS_TEST_STORE_SEEDS", 10) {
        eprintln!("seed {seed}");
        run_seed(seed);
    }
}

#[test]
fn a_write_after_a_settlement_that_meets_another_stays_a_side() {
    let cell = StoreTestCell::new(
        3,
        &[".gitattributes=v store", "v/current=start", "v/start=start"],
    );
    let [a, b, c] = [0, 1, 2].map(|number| &cell.nodes[number]);
    run_program(a, "a");
    run_program(b, "b");
    cell.meet();
    settle(a, Some(0));
    settle(b, Some(1));
    pull(a.volume(), c.volume());
    run_program(c, "late");
    pull(b.volume(), a.volume());
    settle(a, Some(1));
    change(b, &["unrelated="]);

    cell.meet();
    let states = read_states(a, false);
    let has_write = states.iter().flatten().any(|keys| keys.contains("late"));
    assert!(has_write, "{states:?}");
}
