//! Tests of timing that follow a script instead of random steps. Each ends with the checks of a sequence.

mod backups;
mod conversions;
mod departures;
mod downloads;
mod in_place;
mod joining;
mod placement;
mod recovery;
mod removed_volumes;
mod retention;
mod roles;
mod theft;
mod voters;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use harness::whole_cell::cell::{Cell, eventually, items};
use harness::whole_cell::checks::check_at_end;
use harness::whole_cell::content::ContentId;
use harness::whole_cell::ledger::Node;
use harness::whole_cell::steps::files::{commit, create_content};
use rustix::thread::sched_getcpu;
use testkit::{read_seed, sized};

use super::isolation::{found_cell, read_logs, run_child};

/// Holds the seed in the process that runs a scenario.
const SEED_VARIABLE: &str = "CELLFS_TEST_SIMULATED_SCENARIO_SEED";
const PASSED: &str = "the scenario has passed";
/// Longer than every pause between two attempts.
const WAIT_TIME: Duration = Duration::from_secs(900);

/// Runs the body of the calling test in a new cell, once for each seed.
fn simulate<F: FnOnce(&mut Cell)>(scenario: F) {
    run_for_seeds(scenario, 1, |cell| {
        check_at_end(cell).expect("no violation");
    });
}

/// Like [`simulate`], for a scenario whose commands the cell's ledger cannot follow, and that has checks of its own.
/// A full run takes `full_seeds` seeds, and the everyday suite one.
fn simulate_without_ledger<F: FnOnce(&mut Cell)>(full_seeds: usize, scenario: F) {
    run_for_seeds(scenario, full_seeds, |_| {});
}

fn run_for_seeds<F: FnOnce(&mut Cell)>(scenario: F, full_seeds: usize, check: fn(&mut Cell)) {
    if let Ok(seed) = std::env::var(SEED_VARIABLE) {
        run_here(seed.parse().expect("a seed"), |cell| {
            scenario(cell);
            check(cell);
        });
    }
    let closure = std::any::type_name::<F>().trim_end_matches("::{{closure}}");
    let (_, test) = closure.split_once("::").expect("the path of a test");
    let first = read_seed("CELLFS_TEST_CELL_SEED");
    for seed in (first..).take(sized("CELLFS_TEST_SIMULATED_SCENARIOS", 1, full_seeds)) {
        let output = run_child(test, SEED_VARIABLE, &seed.to_string());
        assert!(
            String::from_utf8_lossy(&output.stdout).contains(PASSED),
            "CELLFS_TEST_CELL_SEED={seed}\n{}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
}

fn run_here(seed: u64, scenario: impl FnOnce(&mut Cell)) -> ! {
    // The kernel has chosen a processor with little work. A choice by the seed would put all scenarios on one.
    let mut cell = found_cell(seed, sched_getcpu());
    let ended = catch_unwind(AssertUnwindSafe(|| scenario(&mut cell)));
    if ended.is_ok() {
        println!("{PASSED}");
    } else {
        eprintln!("{}", read_logs(&cell).join("\n"));
    }
    std::process::exit(0);
}

/// Takes steps that must all succeed.
#[track_caller]
fn play(cell: &mut Cell, steps: &str) {
    for step in cell.catalog.parse(steps).expect("valid steps") {
        let result = step.take(cell);
        cell.apply_expiry();
        assert!(result.is_ok(), "{step}: {result:?}");
    }
}

/// Runs a command that must succeed, and returns its output.
#[track_caller]
fn command(cell: &Cell, node: Node, line: &str) -> String {
    let words = Vec::from_iter(line.split(' '));
    let result = cell.run(node, &words).accept();
    result.unwrap_or_else(|why| panic!("{line}: {why:?}"))
}

#[track_caller]
fn wait_for(what: &str, condition: impl FnMut() -> bool) {
    assert!(eventually(WAIT_TIME, condition), "never: {what}");
}

/// Starts a new node that joins through node 1 with a role.
fn join_as(cell: &mut Cell, node: Node, role: &str, flags: &[&str]) {
    let ticket = command(cell, 1, &format!("invite --role {role}"));
    let flags = [&["--join", &ticket], flags].concat();
    cell.try_start(node, &flags).expect("the node joins");
}

/// Writes a file past the cell's ledger, and waits for its commit.
fn write_file(cell: &Cell, node: Node, path: &str, bytes: &[u8]) {
    cell.folder(node)
        .write_durably(path, bytes)
        .expect("written");
    wait_for("a commit", || cell.status(node).1["dirty"] == 0);
}

/// Waits until some nodes have the same heads in all volumes, and download nothing.
#[track_caller]
fn wait_for_same_heads(cell: &Cell, nodes: &[Node]) {
    let describe = |node: &Node| {
        let status = cell.status(*node).0;
        let heads = items(&status["volumes"])
            .iter()
            .map(|volume| volume["heads"].clone());
        let is_idle = status["transfer"]["files"].as_u64().unwrap_or(0) == 0;
        is_idle.then(|| Vec::from_iter(heads))
    };
    wait_for("the same heads", || {
        let all = Vec::from_iter(nodes.iter().map(describe));
        all.iter().all(|heads| heads.is_some() && *heads == all[0])
    });
}

/// Returns the codes of the reasons for a node's health.
fn health_codes(cell: &Cell, node: Node) -> Vec<String> {
    let report = cell.run(node, &["status", "--check", "--json"]).json();
    let codes = items(&report["reasons"])
        .iter()
        .filter_map(|reason| reason["code"].as_str());
    codes.map(str::to_owned).collect()
}

fn pass_seconds(seconds: u64) {
    std::thread::sleep(Duration::from_secs(seconds));
}

fn write_large(cell: &mut Cell, node: Node, path: &str) -> ContentId {
    let content = create_content(cell, "large");
    commit(cell, node, path, content).expect("written");
    content
}
