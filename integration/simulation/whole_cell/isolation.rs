//! Runs each sequence in a new process, with namespaces of its own and without address randomization.
//!
//! The threads of killed nodes never end, and equal seeds need equal addresses, process ids and paths.

use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::{Command, Output, Stdio};

use harness::whole_cell::cell::{Cell, MACHINES};
use harness::whole_cell::sequence::{RunReport, Violation, take_steps};
use harness::whole_cell::steps::{Step, format_steps};
use rustix::mount::{MountFlags, mount};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use serde::{Deserialize, Serialize};

use super::CATALOG;
use super::lab::{ROOT, SimulatedCell, SimulatedLab};

/// Holds the [`ChildTask`].
const TASK_VARIABLE: &str = "CELLFS_TEST_SIMULATED_TASK";
/// The test that calls [`serve_if_child`].
const ENTRY_TEST: &str = "whole_cell::random_steps_and_faults_break_no_property";
/// Precedes the [`ChildResult`] in the output.
const RESULT_PREFIX: &str = "result: ";
/// A sequence that takes more real seconds is in an endless loop.
const REAL_SECONDS_MAX: &str = "300";
/// A failure shows so many lines from the end of each log.
const LOG_LINES: usize = 25;

#[derive(Debug, Serialize, Deserialize)]
struct ChildTask {
    seed: u64,
    job: usize,
    steps: String,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct ChildResult {
    taken: String,
    accepted: usize,
    verified: usize,
    trace: Vec<String>,
    violation: Option<[String; 2]>,
    digests: String,
    logs: Vec<String>,
}

/// A sequence that has run.
#[derive(Debug)]
pub(super) struct IsolatedRun {
    pub(super) report: RunReport,
    /// Sums up all turns of all threads.
    pub(super) digests: String,
}

impl IsolatedRun {
    /// Takes steps in a new cell. The number of the job chooses the processor.
    pub(super) fn take(seed: u64, job: usize, steps: &[Step], shows_logs: bool) -> Self {
        let steps = format_steps(steps);
        let task = serde_json::json!(ChildTask {
            seed,
            job,
            steps: steps.clone()
        });
        let output = run_child(ENTRY_TEST, TASK_VARIABLE, &task.to_string());

        let printed = String::from_utf8_lossy(&output.stdout);
        let result = printed
            .split_once(RESULT_PREFIX)
            .and_then(|(_, json)| serde_json::from_str(json).ok());
        let said = String::from_utf8_lossy(&output.stderr);
        let result = result.unwrap_or_else(|| ChildResult {
            taken: steps,
            violation: Some([
                format!("the simulation ended with {}", output.status),
                said.to_string(),
            ]),
            ..ChildResult::default()
        });
        if shows_logs && (result.violation.is_some() || std::env::var_os("CELLFS_LOG").is_some()) {
            eprintln!("{said}{}", result.logs.join("\n"));
        }

        let mut trace = result.trace;
        trace.push(result.digests.clone());
        let report = RunReport {
            taken: CATALOG.parse(&result.taken).expect("valid steps"),
            accepted: result.accepted,
            verified: result.verified,
            trace,
            violation: result
                .violation
                .map(|[kind, evidence]| Violation { kind, evidence }),
            ..RunReport::default()
        };
        Self {
            report,
            digests: result.digests,
        }
    }
}

/// Runs a test of this program in a new process, with a variable that tells it of its task.
pub(super) fn run_child(test: &str, variable: &str, value: &str) -> Output {
    Command::new("timeout")
        .args(["-s", "KILL", REAL_SECONDS_MAX])
        .args([
            "unshare",
            "--map-root-user",
            "--mount",
            "--net",
            "--pid",
            "--kill-child",
            "--mount-proc",
        ])
        .args(["setarch", "--addr-no-randomize"])
        .arg(std::env::current_exe().expect("a path"))
        .args(["--exact", test, "--nocapture", "--test-threads", "1"])
        .env(variable, value)
        .stdin(Stdio::null())
        .output()
        .expect("the process starts")
}

/// Puts the process that [`run_child`] has started under the scheduler, and founds a cell.
pub(super) fn found_cell(seed: u64, job: usize) -> Cell {
    mount("none", ROOT, "tmpfs", MountFlags::empty(), None).expect("mounted");
    std::env::set_current_dir("/").expect("a directory");
    choose_processor(job);
    // What the test runner has printed must not count as the output of a command.
    std::io::stdout().flush().expect("flushed");

    scheduler::start(seed);
    let mut cell = Cell::found(Box::new(SimulatedLab::new(seed)), CATALOG);
    // Virtual time costs little.
    cell.is_patient = true;
    cell
}

/// Keeps all threads on one processor, where passing the turn is cheapest.
fn choose_processor(job: usize) {
    let allowed = sched_getaffinity(None).expect("a set of processors");
    let numbers = Vec::from_iter((0..CpuSet::MAX_CPU).filter(|number| allowed.is_set(*number)));
    let mut chosen = CpuSet::new();
    chosen.set(numbers[job % numbers.len()]);
    sched_setaffinity(None, &chosen).expect("the processor is allowed");
}

pub(super) fn read_logs(cell: &Cell) -> Vec<String> {
    let most = if std::env::var_os("CELLFS_LOG").is_some() {
        usize::MAX
    } else {
        LOG_LINES
    };
    let mut lines = Vec::new();
    for node in 1..=MACHINES {
        let log = cell.log(node);
        let skipped = log.lines().count().saturating_sub(most);
        lines.extend(
            log.lines()
                .skip(skipped)
                .map(|line| format!("n{node}: {line}")),
        );
    }
    lines
}

fn run_task(task: &ChildTask) -> ChildResult {
    let steps = CATALOG.parse(&task.steps).expect("valid steps");
    let mut report = RunReport::default();
    let mut cell = found_cell(task.seed, task.job);
    let ended = catch_unwind(AssertUnwindSafe(|| {
        take_steps(&mut cell, &steps, &mut report)
    }));
    let violation = ended.unwrap_or_else(|_| {
        Some(Violation {
            kind: "the test panicked".to_owned(),
            evidence: String::new(),
        })
    });
    let result = ChildResult {
        taken: format_steps(&report.taken),
        accepted: report.accepted,
        verified: report.verified,
        trace: report.trace,
        violation: violation.map(|violation| [violation.kind, violation.evidence]),
        digests: format!(
            "{:?}, {}",
            scheduler::summarize(),
            cell.simulation().describe()
        ),
        logs: read_logs(&cell),
    };
    // A destructor could wait for a lock that a killed node holds.
    std::mem::forget(cell);
    result
}

/// If [`IsolatedRun::take`] has started this process, takes the steps and ends the process.
pub(super) fn serve_if_child() {
    let Ok(task) = std::env::var(TASK_VARIABLE) else {
        return;
    };
    let task: ChildTask = serde_json::from_str(&task).expect("a task");
    println!("{RESULT_PREFIX}{}", serde_json::json!(run_task(&task)));
    std::process::exit(0);
}
