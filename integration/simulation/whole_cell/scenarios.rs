//! Tests of timing that follow a script instead of random steps. Each ends with the checks of a sequence.

mod departures;
mod downloads;
mod in_place;
mod placement;
mod recovery;
mod removed_volumes;
mod retention;
mod voters;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use testkit::{read_seed, rounds};

use super::cell::{Cell, eventually};
use super::checks::check_at_end;
use super::content::ContentId;
use super::isolation::{found_cell, read_logs, run_child};
use super::ledger::Node;
use super::steps::files::{commit, create_content};
use super::steps::parse_steps;

/// Holds the seed in the process that runs a scenario.
const SEED_VARIABLE: &str = "CELLFS_TEST_SIMULATED_SCENARIO_SEED";
const PASSED: &str = "the scenario has passed";
/// Longer than every pause between two attempts.
const WAIT_TIME: Duration = Duration::from_secs(900);

/// Runs the body of the calling test in a new cell, once for each seed.
fn simulate<F: FnOnce(&mut Cell)>(scenario: F) {
    if let Ok(seed) = std::env::var(SEED_VARIABLE) {
        run_here(seed.parse().expect("a seed"), scenario);
    }
    let closure = std::any::type_name::<F>().trim_end_matches("::{{closure}}");
    let (_, test) = closure.split_once("::").expect("the path of a test");
    let first = read_seed("CELLFS_TEST_CELL_SEED");
    for seed in (first..).take(rounds("CELLFS_TEST_SIMULATED_SCENARIOS", 1)) {
        let output = run_child(test, SEED_VARIABLE, &seed.to_string());
        assert!(
            String::from_utf8_lossy(&output.stdout).contains(PASSED),
            "CELLFS_TEST_CELL_SEED={seed}\n{}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
}

fn run_here(seed: u64, scenario: impl FnOnce(&mut Cell)) -> ! {
    let job = usize::try_from(seed % 64).expect("small");
    let mut cell = found_cell(seed, job);
    let ended = catch_unwind(AssertUnwindSafe(|| {
        scenario(&mut cell);
        check_at_end(&mut cell).expect("no violation");
    }));
    if ended.is_ok() {
        println!("{PASSED}");
    } else {
        eprintln!("{}", read_logs(&cell.lab).join("\n"));
    }
    std::process::exit(0);
}

/// Takes steps that must all succeed.
#[track_caller]
fn play(cell: &mut Cell, steps: &str) {
    for step in parse_steps(steps).expect("valid steps") {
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

fn pass_seconds(seconds: u64) {
    std::thread::sleep(Duration::from_secs(seconds));
}

fn write_large(cell: &mut Cell, node: Node, path: &str) -> ContentId {
    let content = create_content(cell, "large");
    commit(cell, node, path, content).expect("written");
    content
}
