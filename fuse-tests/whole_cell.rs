//! A seeded test in which real nodes take random steps from all features at once.
//!
//! The test uses the program as people do: through commands, folders, git and HTTP. It checks that:
//!
//! 1. Acknowledged content stays readable while a policy keeps it and no purge names it.
//! 2. Every success message is true, judged by reading the disks.
//! 3. Purged content is on no disk once all nodes are `done`.
//! 4. The nodes converge, and pass `git fsck`.
//!
//! The machines share a bridge, form a chain, or reach each other only over one of the slow links in `link.rs`.
//!
//! A new feature adds its steps to the table in `steps.rs`. `docs/dev/testing.md` lists the variables.

mod cell;
mod checks;
mod content;
mod disks;
mod every_motif;
mod generate;
mod ledger;
mod link;
mod shrink;
mod steps;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use testkit::read_seed;

use crate::harness::rounds;
use cell::Cell;
use link::{LINK_B, LINK_C, LinkProfile, LinkRelay, LinkSetup, LinkTraffic, SAMPLE_BYTES};
use steps::{Interruption, Step, format_steps, parse_steps};

/// The sequence for slow links in the ordinary suite, where a seeded one would take minutes.
///
/// The final check reads the first content on n1, so the large file crosses the link even if `sync`
/// gives up.
const SHORT_SEQUENCE: &str = "join n2 share; settle; join n3 none;
    write n2 a/1 large; write n1 b/1 small; sync n2 a/1 2;
    write-and-kill n1 top small; write n2 top small; start n1; put n3 b/2 small quorum";
/// The traffic before the first outage of the short sequence, which thus interrupts the large file.
const SHORT_CALM_BYTES: u64 = 1 << 20;
/// The least number of accepted steps in an average seeded sequence.
const ACCEPTED_STEPS_MIN: usize = 15;
/// The least number of versions that are read back after an average seeded sequence.
const VERIFIED_VERSIONS_MIN: usize = 3;

/// A broken property.
#[derive(Debug)]
struct Violation {
    /// The same words for every failure of one sort, so that failures can be compared and counted.
    kind: String,
    evidence: String,
}

/// What happened in one run of a list of steps.
#[derive(Debug, Default)]
struct RunReport {
    /// The steps that were not skipped, with the nodes that took them.
    taken: Vec<Step>,
    /// The steps that did not apply to the cell.
    skipped: Vec<Step>,
    /// The number of taken steps that succeeded.
    accepted: usize,
    /// A line for each step, with its time and result.
    trace: Vec<String>,
    /// The number of versions that the final check read back.
    verified: usize,
    traffic: Option<LinkTraffic>,
    violation: Option<Violation>,
}

/// Takes the steps and makes the final checks. Returns the first violation.
fn take_steps(cell: &mut Cell, steps: &[Step], report: &mut RunReport) -> Option<Violation> {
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

/// The conditions under which a sequence runs.
#[derive(Clone, Copy)]
struct SequenceSetup {
    link: Option<LinkSetup>,
    /// See [`Cell::is_patient`].
    is_patient: bool,
}

impl SequenceSetup {
    fn over(link: Option<LinkSetup>) -> Self {
        let is_patient = false;
        Self { link, is_patient }
    }
}

/// Runs steps in a new cell. With `shows_logs`, a failure prints the logs of the nodes.
fn run_steps(steps: &[Step], setup: SequenceSetup, shows_logs: bool) -> RunReport {
    let SequenceSetup { link, is_patient } = setup;
    let mut report = RunReport::default();
    let ended = catch_unwind(AssertUnwindSafe(|| {
        let mut cell = Cell::found(link);
        cell.is_patient = is_patient;
        report.violation = take_steps(&mut cell, steps, &mut report);
        report.traffic = cell.relay.as_mut().map(LinkRelay::read_traffic);
        if let Some((traffic, link)) = report.traffic.zip(link)
            && let Err(Interruption::Violated(violation)) = traffic.check(link.profile)
        {
            report.violation.get_or_insert(violation);
        }
        if report.violation.is_some() && shows_logs {
            // The harness prints the logs if it is dropped while the thread unwinds.
            resume_unwind(Box::new(()));
        }
    }));
    if let (Err(panic), None) = (ended, &report.violation) {
        report.violation = Some(Violation {
            kind: "the test panicked".to_owned(),
            evidence: panic.downcast_ref::<String>().cloned().unwrap_or_default(),
        });
    }
    report
}

fn is_set(variable: &str) -> bool {
    rounds(variable, 0) == 1
}

fn read_seconds(variable: &str, default: usize) -> Duration {
    Duration::from_secs(rounds(variable, default) as u64)
}

/// Runs and reports one sequence. Fails with the kind of its violation.
fn run_sequence(title: &str, steps: &[Step], setup: SequenceSetup) -> Result<RunReport, String> {
    let place = setup
        .link
        .map(|link| format!(" over link {}", link.profile.name));
    let title = format!("{title}{}", place.unwrap_or_default());
    let began = Instant::now();
    let mut report = run_steps(steps, setup, true);
    let trace = report.trace.join("\n");
    let seconds = began.elapsed().as_secs();
    if let Some(traffic) = report.traffic {
        eprintln!("{title}: {traffic:?}");
    }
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
            let violation = run_steps(steps, setup, false).violation;
            violation.is_some_and(|violation| violation.kind == kind)
        };
        let short = shrink::shorten(report.taken, fails_alike, || Instant::now() < deadline);
        eprintln!("{title}: {kind}; shortened to\n{}", replay(&short));
    }
    Err(kind)
}

/// Runs at least `count` seeded sequences, and starts further ones until `time` has passed.
fn run_seeds(profile: Option<&'static LinkProfile>, count: usize, time: Duration) {
    let first_seed = read_seed("CELLFS_TEST_CELL_SEED");
    // An outage from the first packet on also meets the shortest sequence.
    let link = |seed| {
        profile.map(|profile| LinkSetup {
            profile,
            seed,
            calm_bytes: 0,
        })
    };
    if let Ok(text) = std::env::var("CELLFS_TEST_CELL_STEPS") {
        let steps = parse_steps(&text).unwrap_or_else(|e| panic!("CELLFS_TEST_CELL_STEPS: {e}"));
        run_sequence(
            "the given steps",
            &steps,
            SequenceSetup::over(link(first_seed)),
        )
        .expect("no violation");
        return;
    }
    let end = Instant::now() + time;
    let keeps_going = is_set("CELLFS_TEST_CELL_KEEP_GOING");
    let next = AtomicUsize::new(0);
    let accepted = AtomicUsize::new(0);
    let verified = AtomicUsize::new(0);
    let finished = AtomicUsize::new(0);
    let failures = Mutex::new(BTreeMap::<String, Vec<u64>>::new());
    let work = || {
        while keeps_going || failures.lock().expect("unpoisoned").is_empty() {
            let index = next.fetch_add(1, Ordering::Relaxed);
            if index >= count && Instant::now() >= end {
                return;
            }
            let seed = first_seed + index as u64;
            let steps = generate::generate(seed);
            let setup = SequenceSetup::over(link(seed));
            match run_sequence(&format!("seed {seed}"), &steps, setup) {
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
        for _ in 0..rounds("CELLFS_TEST_CELL_JOBS", 3).max(1) {
            scope.spawn(work);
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
    eprintln!("{finished} sequences from seed {first_seed}: {counts}");
    assert!(tally.is_empty(), "failures by kind:\n{}", tally.join("\n"));
    // A cell that refuses everything breaks no property.
    assert!(
        accepted >= finished * ACCEPTED_STEPS_MIN && verified >= finished * VERIFIED_VERSIONS_MIN,
        "{finished} sequences prove too little: {counts}"
    );
}

/// Runs the short sequence over a slow link, unless variables ask for other sequences.
fn run_over_link(profile: &'static LinkProfile) {
    let count = rounds("CELLFS_TEST_CELL_LINK_SEQUENCES", 0);
    if count > 0 || std::env::var_os("CELLFS_TEST_CELL_STEPS").is_some() {
        return run_seeds(Some(profile), count, Duration::ZERO);
    }
    let link = LinkSetup {
        profile,
        seed: read_seed("CELLFS_TEST_CELL_SEED"),
        calm_bytes: SHORT_CALM_BYTES,
    };
    let steps = parse_steps(SHORT_SEQUENCE).expect("valid steps");
    let report = run_sequence(
        "the short sequence",
        &steps,
        SequenceSetup::over(Some(link)),
    )
    .expect("no violation");
    assert_eq!(report.taken.len(), steps.len(), "{:#?}", report.trace);
    // The large file has crossed the link, so the check of the loss had a large enough sample.
    let traffic = report.traffic.expect("a link");
    assert!(traffic.delivered_bytes() >= SAMPLE_BYTES, "{traffic:?}");
}

#[needs::fuse]
#[needs::namespaces]
#[test]
fn random_steps_lose_nothing_and_report_the_truth() {
    let count = rounds("CELLFS_TEST_CELL_SEQUENCES", 1);
    run_seeds(None, count, read_seconds("CELLFS_TEST_CELL_S", 0));
}

#[needs::fuse]
#[needs::namespaces]
#[test]
fn link_b_with_delay_and_loss_breaks_no_property() {
    run_over_link(&LINK_B);
}

#[needs::fuse]
#[needs::namespaces]
#[test]
fn link_c_with_outages_breaks_no_property() {
    run_over_link(&LINK_C);
}

#[needs::fuse]
#[needs::namespaces]
#[test]
fn purge_finds_a_version_that_a_concurrent_head_still_has() {
    const STEPS: &str = "join n2 share; write n1 a/2 small; settle; cut-off n2; write n2 top small;
        write n1 a/2 small; settle; purge n1 a/2 before";
    let steps = parse_steps(STEPS).expect("valid steps");
    let report =
        run_sequence("the purge", &steps, SequenceSetup::over(None)).expect("no violation");
    assert_eq!(report.taken.len(), steps.len(), "{:#?}", report.trace);
}

#[needs::fuse]
#[needs::namespaces]
#[test]
fn a_huge_file_is_right_on_every_node() {
    const STEPS: &str = "join n2 share; join n3 none; write n1 top small; settle; edit-huge n1";
    run_without_refusals("the huge file", STEPS);
}

#[needs::fuse]
#[needs::namespaces]
#[test]
fn a_rollback_on_the_server_reaches_every_folder() {
    const STEPS: &str = "join n2 share; write n1 a/1 large; settle; mirror n1 both; roll-back n2;
        write n1 a/2 small; settle";
    run_without_refusals("the rollback", STEPS);
}

#[needs::fuse]
#[needs::namespaces]
#[test]
fn a_chain_with_two_forwarding_members_breaks_no_property() {
    const OPENING: &str = "join n2 none; settle; join n3 none; settle; join n4 share; settle;
        write n1 a/1 large; sync n1 a/1 all; replicas n4 2; push n4 b/1 large; put n4 b/2 large all;
        add n1 large command; settle; purge n4 a/1 whole; write-and-kill n4 top large; start n4; settle";
    // These features can cut the chain, and the checks take running nodes for reachable.
    const CUTTING: [&str; 4] = ["members", "losses", "outages", "links"];
    let first_seed = read_seed("CELLFS_TEST_CELL_SEED");
    for seed in (first_seed..).take(rounds("CELLFS_TEST_CELL_CHAIN_SEQUENCES", 1)) {
        let mut cell = Cell::found(None);
        let mut report = RunReport::default();
        cell.is_chain = true;
        cell.is_patient = true;
        cell.apply_network_cut();
        for step in parse_steps(OPENING).expect("valid steps") {
            step.take(&mut cell)
                .unwrap_or_else(|why| panic!("{step}: {why:?}"));
            cell.apply_expiry();
        }
        cell.is_patient = false;
        let status = cell.run(1, &["status"]).text();
        assert!(status.contains("through n2, n3"), "{status}");
        let mut steps = generate::generate(seed);
        steps.retain(|step| !CUTTING.contains(&step.feature()));
        let violation = take_steps(&mut cell, &steps, &mut report);
        assert!(
            violation.is_none(),
            "seed {seed}: {violation:#?}\n{}",
            report.trace.join("\n")
        );
    }
}

#[needs::fuse]
#[needs::namespaces]
#[test]
fn an_ordered_directory_works_with_retention_purges_and_copies() {
    const STEPS: &str = "join n2 share; join n3 none; settle; replicas n1 2; order n1 a on; write-voted n1 a/1;
        write n2 a/1 small; put n3 a/2 large 1; batch n2 a/1 b/1 small; delete n3 a/2; settle; purge n1 a/2 whole;
        settle; policy n2 second+history; gc n1; gc n2; write-voted n3 a/2; voters n2 self; write n1 a/1 large;
        replicas n1 1; settle; leave n2; write n3 a/1 small; order n1 a off; write n1 a/2 small";
    run_without_refusals("the ordered directory", STEPS);
}

#[needs::fuse]
#[needs::namespaces]
#[test]
fn limits_and_a_second_disk_work_with_purges_and_copies() {
    const STEPS: &str = "join n2 share; join n3 none; write n1 a/1 large; second-disk n1; replicas n1 2; quota n2 1G;
        protect n3 on; put n3 a/2 large 2; push n1 b/1 large; add n1 large http; second-disk n3; settle; protect n1 off;
        quota n1 full; delete n2 a/2; quota n2 none; write-and-kill n1 b/2 large; settle; purge n2 a/2 whole; settle;
        keep n3 share; leave n1";
    run_without_refusals("the limits", STEPS);
}

fn run_without_refusals(title: &str, steps: &str) {
    let steps = parse_steps(steps).expect("valid steps");
    let setup = SequenceSetup {
        link: None,
        is_patient: true,
    };
    let report = run_sequence(title, &steps, setup).expect("no violation");
    assert_eq!(report.accepted, steps.len(), "{:#?}", report.trace);
}
