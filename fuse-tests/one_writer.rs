//! Holds one writer against a plain directory, through a real mount.
//!
//! The node runs at the lowest priority, so on a busy machine its commits fall far behind the calls.
//! `src/volume/fs/tests/one_writer.rs` makes the same calls, and places the commits itself.

use std::fs;
use std::path::Path;
use std::time::Duration;

use harness::{SOON, TestCluster, wait_converged};
use testkit::SeededRng;
use testkit::one_writer::{CallGenerator, IGNORE_RULES, OrdinaryDirectory, repeat_call};

const CALLS_PER_RUN: usize = 200;

/// Makes the calls of a seed in two new directories. Returns whether the run had local paths.
fn compare_run(seed: u64, tops: [&Path; 2]) -> bool {
    let mut calls = CallGenerator::new(seed);
    let mut rng = SeededRng::new(!seed);
    for top in tops {
        fs::create_dir(top).unwrap();
        if calls.has_ignore_rules {
            fs::write(top.join(".cellfsignore"), IGNORE_RULES).unwrap();
        }
    }

    let [mut folder, mut plain] = tops.map(OrdinaryDirectory::new);
    let mut made = Vec::new();
    while made.len() < CALLS_PER_RUN {
        for call in calls.draw() {
            let answer = folder.call(&call);
            let mut difference = repeat_call(&mut plain, &call, answer, calls.has_ignore_rules);
            made.push(call);
            if difference.is_none() && (rng.one_in(8) || made.len() >= CALLS_PER_RUN) {
                difference = folder
                    .observe()
                    .unwrap()
                    .find_difference(&plain.observe().unwrap());
            }
            assert_eq!(difference, None, "seed {seed}, after {made:?}");
            if rng.one_in(4) {
                std::thread::sleep(Duration::from_micros(rng.below(4_000)));
            }
        }
    }
    calls.has_ignore_rules
}

#[needs::fuse]
#[test]
fn one_writer_sees_a_plain_directory_through_a_mount() {
    let lab = TestCluster::new();
    let writer = lab.node("writer").under(["nice", "-n", "19"]).start();
    let receiver = lab.node("receiver").join(&writer.invite(1)).start();
    let plain = lab.dir("plain");
    let first = testkit::read_seed("CELLFS_TEST_WRITER_SEED");
    let mut replicated = Vec::new();
    for seed in (first..).take(testkit::sized("CELLFS_TEST_WRITER_RUNS", 6, 60)) {
        let name = seed.to_string();
        let has_local_paths = compare_run(seed, [&writer.at(&name), &plain.join(&name)]);
        if !has_local_paths {
            replicated.push(name);
        }
    }

    writer.cli(&["sync", "--level", "1"]);
    wait_converged(&[&writer, &receiver], "cell", SOON);
    assert!(!replicated.is_empty());
    for name in replicated {
        let expected = OrdinaryDirectory::new(&plain.join(&name))
            .observe()
            .unwrap();
        for node in [&writer, &receiver] {
            let seen = OrdinaryDirectory::new(&node.at(&name)).observe().unwrap();
            assert_eq!(
                seen.find_difference(&expected),
                None,
                "seed {name} on {}",
                node.name()
            );
        }
    }
}

/// The seed sets the time of a file that is written by passthrough, and then renames it to a local name.
#[needs::fuse]
#[test]
fn a_file_that_becomes_local_keeps_the_time_that_was_set() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    assert!(compare_run(
        9_401_883,
        [&node.at("run"), &lab.path("plain")]
    ));
}
