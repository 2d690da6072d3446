//! Takes a list of steps in a cell, and runs many seeded lists.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use testkit::rounds;

use super::cell::Cell;
use super::steps::{Interruption, Step, format_steps};
use super::{checks, shrink};

/// The least number of accepted steps in an average seeded sequence.
const ACCEPTED_STEPS_MIN: usize = 15;
/// The least number of versions that are read back after an average seeded sequence.
const VERIFIED_VERSIONS_MIN: usize = 3;

/// A broken property.
#[derive(Debug)]
pub struct Violation {
    /// The same words for every failure of one sort, so that failures can be compared and counted.
    pub kind: String,
    pub evidence: String,
}

/// What happened in one run of a list of steps.
#[derive(Debug, Default)]
pub struct RunReport {
    /// The steps that were not skipped, with the nodes that took them.
    pub taken: Vec<Step>,
    /// The steps that did not apply to the cell.
    pub skipped: Vec<Step>,
    /// The number of taken steps that succeeded.
    pub accepted: usize,
    /// A line for each step, with its time and result.
    pub trace: Vec<String>,
    /// The number of versions that the final check read back.
    pub verified: usize,
    /// The bytes that have crossed a slow link.
    pub delivered_bytes: u64,
    pub violation: Option<Violation>,
}

/// Takes the steps and makes the final checks. Returns the first violation.
pub fn take_steps(cell: &mut Cell, steps: &[Step], report: &mut RunReport) -> Option<Violation> {
    let began = Instant::now();
    for step in steps {
        let Some(step) = step.assign_nodes(cell) else {
            report.skipped.push(step.clone());
            continue;
        };
        report.taken.push(step.clone());
        let result = step.take(cell);
        cell.apply_expiry();
        let remark = match &result {
            Ok(()) => {
                report.accepted += 1;
                String::new()
            }
            Err(Interruption::Skipped) => {
                report.skipped.extend(report.taken.pop());
                continue;
            }
            Err(Interruption::Refused(why)) => format!("  # refused: {why}"),
            Err(Interruption::Violated(_)) => "  # violation".to_owned(),
        };
        let seconds = began.elapsed().as_secs_f32();
        report
            .trace
            .push(format!("{seconds:6.1} s  {step}{remark}"));
        if let Err(Interruption::Violated(violation)) = result {
            return Some(violation);
        }
    }
    match checks::check_at_end(cell) {
        Ok(verified) => report.verified = verified,
        Err(Interruption::Violated(violation)) => return Some(violation),
        Err(other) => panic!("the final checks did not run: {other:?}"),
    }
    None
}

pub fn is_set(variable: &str) -> bool {
    rounds(variable, 0) == 1
}

pub fn read_seconds(variable: &str, default: usize) -> Duration {
    Duration::from_secs(rounds(variable, default) as u64)
}

/// Runs and reports one sequence, and shortens a failing one. Fails with the kind of its violation.
///
/// `run` takes steps in a new cell. Its flag says whether a failure is to print the logs of the nodes.
pub fn report_sequence(
    title: &str,
    steps: &[Step],
    run: impl Fn(&[Step], bool) -> RunReport,
) -> Result<RunReport, String> {
    let began = Instant::now();
    let mut report = run(steps, true);
    let trace = report.trace.join("\n");
    let seconds = began.elapsed().as_secs();
    let Some(Violation { kind, evidence }) = report.violation.take() else {
        let count = report.taken.len();
        let accepted = report.accepted;
        let verified = report.verified;
        eprintln!(
            "{title}: passed; {accepted} of {count} steps accepted, {verified} versions read back, {seconds} s"
        );
        if is_set("CELLFS_TEST_CELL_WATCH") {
            eprintln!("{trace}");
        }
        return Ok(report);
    };

    let replay = |steps: &[Step]| format!("CELLFS_TEST_CELL_STEPS='{}'", format_steps(steps));
    eprintln!(
        "{title}: FAILED: {kind}\n{evidence}\n{trace}\n{}",
        replay(&report.taken)
    );
    let budget = read_seconds("CELLFS_TEST_CELL_SHRINK_S", 180);
    if !budget.is_zero() {
        let deadline = Instant::now() + budget;
        let fails_alike = |steps: &[Step]| {
            let violation = run(steps, false).violation;
            violation.is_some_and(|violation| violation.kind == kind)
        };
        let short = shrink::shorten(report.taken, fails_alike, || Instant::now() < deadline);
        eprintln!("{title}: {kind}; shortened to\n{}", replay(&short));
    }
    Err(kind)
}

/// The seeds that a test runs.
#[derive(Clone, Copy, Debug)]
pub struct SeedRange {
    pub first: u64,
    /// The least number of sequences.
    pub count: usize,
    /// Further sequences start until this time has passed.
    pub time: Duration,
    /// The number of sequences that run side by side.
    pub jobs: usize,
}

/// Runs the sequences of some seeds. `run` gets the seed and the number of the job.
pub fn run_seed_range(
    seeds: SeedRange,
    run: impl Fn(u64, usize) -> Result<RunReport, String> + Sync,
) {
    let end = Instant::now() + seeds.time;
    let keeps_going = is_set("CELLFS_TEST_CELL_KEEP_GOING");
    let next = AtomicUsize::new(0);
    let accepted = AtomicUsize::new(0);
    let verified = AtomicUsize::new(0);
    let finished = AtomicUsize::new(0);
    let failures = Mutex::new(BTreeMap::<String, Vec<u64>>::new());
    let work = |job| {
        while keeps_going || failures.lock().expect("unpoisoned").is_empty() {
            let index = next.fetch_add(1, Ordering::Relaxed);
            if index >= seeds.count && Instant::now() >= end {
                return;
            }
            let seed = seeds.first + index as u64;
            match run(seed, job) {
                Ok(report) => {
                    accepted.fetch_add(report.accepted, Ordering::Relaxed);
                    verified.fetch_add(report.verified, Ordering::Relaxed);
                }
                Err(kind) => {
                    let mut failures = failures.lock().expect("unpoisoned");
                    failures.entry(kind).or_default().push(seed);
                }
            }
            finished.fetch_add(1, Ordering::Relaxed);
        }
    };
    std::thread::scope(|scope| {
        for job in 0..rounds("CELLFS_TEST_CELL_JOBS", seeds.jobs).max(1) {
            scope.spawn(move || work(job));
        }
    });

    let failures = failures.into_inner().expect("unpoisoned");
    let tally: Vec<_> = failures
        .iter()
        .map(|(kind, seeds)| format!("{:4}  {kind}; seeds {seeds:?}", seeds.len()))
        .collect();

    let finished = finished.into_inner();
    let accepted = accepted.into_inner();
    let verified = verified.into_inner();
    let counts = format!("{accepted} steps accepted, {verified} versions read back");
    eprintln!("{finished} sequences from seed {}: {counts}", seeds.first);
    assert!(tally.is_empty(), "failures by kind:\n{}", tally.join("\n"));
    // A cell that refuses everything breaks no property.
    assert!(
        accepted >= finished * ACCEPTED_STEPS_MIN && verified >= finished * VERIFIED_VERSIONS_MIN,
        "{finished} sequences prove too little: {counts}"
    );
}
