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
//! The steps and the checks are in `harness::whole_cell`. `docs/dev/testing.md` lists the variables.

mod every_motif;
mod lab;
mod link;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use harness::whole_cell::catalog::StepCatalog;
use harness::whole_cell::cell::Cell;
use harness::whole_cell::generate::{assert_seeds_cover, generate};
use harness::whole_cell::sequence::{
    RunReport, SeedRange, Violation, read_seconds, report_sequence, run_seed_range, take_steps,
};
use harness::whole_cell::shrink::shorten;
use harness::whole_cell::steps::{Interruption, Step};
use testkit::{read_seed, rounds, sized};

use lab::RealLab;
use link::{LINK_B, LINK_C, LinkProfile, LinkSetup, SAMPLE_BYTES};

/// All steps and motifs of this test are shared with the simulation, which has further ones.
const CATALOG: &StepCatalog = &StepCatalog::SHARED;

/// The sequence for slow links in the ordinary suite, where a seeded one would take minutes.
///
/// The final check reads the first content on n1, so the large file crosses the link even if `sync`
/// gives up.
const SHORT_SEQUENCE: &str = "join n2 share; settle; join n3 none;
    write n2 a/1 large; write n1 b/1 small; sync n2 a/1 2;
    write-and-kill n1 top small; write n2 top small; start n1; put n3 b/2 small quorum";
/// The traffic before the first outage of the short sequence, which thus interrupts the large file.
const SHORT_CALM_BYTES: u64 = 1 << 20;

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
        let mut cell = Cell::found(Box::new(RealLab::new(link)), CATALOG);
        cell.is_patient = is_patient;
        report.violation = take_steps(&mut cell, steps, &mut report);
        if let Some((relay, link)) = cell.lab_as_mut::<RealLab>().relay.as_mut().zip(link) {
            let traffic = relay.read_traffic();
            eprintln!("link {}: {traffic:?}", link.profile.name);
            report.delivered_bytes = traffic.delivered_bytes();
            if let Err(Interruption::Violated(violation)) = traffic.check(link.profile) {
                report.violation.get_or_insert(violation);
            }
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

/// Runs and reports one sequence. Fails with the kind of its violation.
fn run_sequence(title: &str, steps: &[Step], setup: SequenceSetup) -> Result<RunReport, String> {
    let place = setup
        .link
        .map(|link| format!(" over link {}", link.profile.name));
    let title = format!("{title}{}", place.unwrap_or_default());
    report_sequence(&title, steps, |steps, shows_logs| {
        run_steps(steps, setup, shows_logs)
    })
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
        let steps = CATALOG
            .parse(&text)
            .unwrap_or_else(|e| panic!("CELLFS_TEST_CELL_STEPS: {e}"));
        run_sequence(
            "the given steps",
            &steps,
            SequenceSetup::over(link(first_seed)),
        )
        .expect("no violation");
        return;
    }
    let seeds = SeedRange {
        first: first_seed,
        count,
        time,
        jobs: 3,
    };
    run_seed_range(seeds, |seed, _| {
        let setup = SequenceSetup::over(link(seed));
        run_sequence(&format!("seed {seed}"), &generate(CATALOG, seed), setup)
    });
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
    let steps = CATALOG.parse(SHORT_SEQUENCE).expect("valid steps");
    let report = run_sequence(
        "the short sequence",
        &steps,
        SequenceSetup::over(Some(link)),
    )
    .expect("no violation");
    assert_eq!(report.taken.len(), steps.len(), "{:#?}", report.trace);
    // The large file has crossed the link, so the check of the loss had a large enough sample.
    assert!(report.delivered_bytes >= SAMPLE_BYTES, "{report:?}");
}

#[needs::fuse]
#[needs::namespaces]
#[needs::programs("ssh")]
#[test]
fn random_steps_lose_nothing_and_report_the_truth() {
    let count = sized("CELLFS_TEST_CELL_SEQUENCES", 1, 3);
    run_seeds(None, count, read_seconds("CELLFS_TEST_CELL_S", 0));
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[needs::programs("ssh")]
#[test]
fn link_b_with_delay_and_loss_breaks_no_property() {
    run_over_link(&LINK_B);
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[needs::programs("ssh")]
#[test]
fn link_c_with_outages_breaks_no_property() {
    run_over_link(&LINK_C);
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[test]
fn purge_finds_a_version_that_a_concurrent_head_still_has() {
    const STEPS: &str = "join n2 share; write n1 a/2 small; settle; cut-off n2; write n2 top small;
        write n1 a/2 small; settle; purge n1 a/2 before";
    let steps = CATALOG.parse(STEPS).expect("valid steps");
    let report =
        run_sequence("the purge", &steps, SequenceSetup::over(None)).expect("no violation");
    assert_eq!(report.taken.len(), steps.len(), "{:#?}", report.trace);
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[test]
fn a_huge_file_is_right_on_every_node() {
    const STEPS: &str = "join n2 share; join n3 none; write n1 top small; settle; edit-huge n1";
    run_without_refusals("the huge file", STEPS);
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[test]
fn a_rollback_on_the_server_reaches_every_folder() {
    const STEPS: &str = "join n2 share; write n1 a/1 large; settle; mirror n1 both; roll-back n2;
        write n1 a/2 small; settle";
    run_without_refusals("the rollback", STEPS);
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[needs::programs("ssh")]
#[test]
fn a_chain_with_two_forwarding_members_breaks_no_property() {
    const OPENING: &str = "join n2 none; settle; join n3 none; settle; join n4 share; settle;
        write n1 a/1 large; sync n1 a/1 all; replicas n4 2; push n4 b/1 large; put n4 b/2 large all; share n4 a/1;
        add n1 large command; settle; purge n4 a/1 whole; write-and-kill n4 top large; start n4; settle";
    // These features can cut the chain, and the checks take running nodes for reachable.
    const CUTTING: [&str; 4] = ["members", "losses", "outages", "links"];
    let first_seed = read_seed("CELLFS_TEST_CELL_SEED");
    for seed in (first_seed..).take(rounds("CELLFS_TEST_CELL_CHAIN_SEQUENCES", 1)) {
        let mut cell = Cell::found(Box::new(RealLab::new(None)), CATALOG);
        let mut report = RunReport::default();
        cell.is_chain = true;
        cell.is_patient = true;
        cell.apply_network_cut();
        for step in CATALOG.parse(OPENING).expect("valid steps") {
            step.take(&mut cell)
                .unwrap_or_else(|why| panic!("{step}: {why:?}"));
            cell.apply_expiry();
        }
        cell.is_patient = false;
        let status = cell.run(1, &["status"]).text();
        assert!(status.contains("through n2, n3"), "{status}");
        let mut steps = generate(CATALOG, seed);
        steps.retain(|step| !CUTTING.contains(&step.feature()));
        let violation = take_steps(&mut cell, &steps, &mut report);
        assert!(
            violation.is_none(),
            "seed {seed}: {violation:#?}\n{}",
            report.trace.join("\n")
        );
    }
}

#[slow]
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

#[slow]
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

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[test]
fn exports_have_the_current_files_of_the_cell() {
    const STEPS: &str = "join n2 share; join n3 none; write n1 a/1 large; settle; write-local n3; write n3 a/2 small;
        umount-export n3; write n2 b/1 large; settle; leave-export n3; leave-export n1";
    run_without_refusals("the exports", STEPS);
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[test]
fn an_undo_takes_a_mistake_back_on_every_node() {
    const STEPS: &str = "join n2 share; join n3 none; write n1 a/1 small; write n1 b/1 large; settle;
        undo n2 a/1 edit; undo n3 b/1 deletion; settle; undo n1 a/1 latest; settle; undo n3 a/1 deletion";
    run_without_refusals("the undo", STEPS);
}

fn run_without_refusals(title: &str, steps: &str) {
    let steps = CATALOG.parse(steps).expect("valid steps");
    let setup = SequenceSetup {
        link: None,
        is_patient: true,
    };
    let report = run_sequence(title, &steps, setup).expect("no violation");
    assert_eq!(report.accepted, steps.len(), "{:#?}", report.trace);
}

#[test]
fn seeds_reach_every_kind_of_step_and_can_be_replayed() {
    assert_seeds_cover(CATALOG);
}

#[test]
fn shortening_leaves_only_the_steps_that_the_failure_needs() {
    let fails = |steps: &[u32]| [3, 4, 17].iter().all(|step| steps.contains(step));
    assert_eq!(shorten((0..30).collect(), fails, || true), [3, 4, 17]);
    assert_eq!(shorten((0..30).collect(), fails, || false).len(), 30);
}
