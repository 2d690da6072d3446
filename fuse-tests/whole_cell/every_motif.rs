//! Takes each motif in a new cell of three real nodes. Only `packaging/test.sh --full` runs these tests.
//!
//! A motif is *reached* if each of its steps applies, and the nodes refuse at most a third of the
//! steps, rounded up. Several motifs provoke a refusal on purpose.

use harness::whole_cell::generate::{MOTIFS, generate_motif};

use super::{CATALOG, SequenceSetup, run_sequence};

/// The number of tests that share the motifs.
const PARTS: usize = 4;
/// No motif touches the file `top`, so the file must outlast each of them.
const OPENING: &str = "write n1 top small; join n2 share; join n3 share; settle";

/// Takes one motif. Fails if a property breaks, or if the motif is not reached.
fn take_motif(index: usize) -> Result<(), String> {
    let title = format!("motif {index}");
    let motif = generate_motif(index);
    let refused_max = motif.len().div_ceil(3);
    let mut steps = CATALOG.parse(OPENING).expect("valid steps");
    steps.extend(motif);

    let setup = SequenceSetup {
        link: None,
        is_patient: true,
    };
    let report = run_sequence(&title, &steps, setup).map_err(|kind| format!("{title}: {kind}"))?;

    // `keep` is skipped if the node has that setting already.
    let skipped = report.skipped.iter().find(|step| step.name() != "keep");
    let refused = report.taken.len() - report.accepted;
    let problem = if let Some(step) = skipped {
        format!("`{step}` did not apply")
    } else if refused > refused_max {
        format!("{refused} steps were refused")
    } else if report.verified == 0 {
        "no version was read back".to_owned()
    } else {
        return Ok(());
    };
    let trace = report.trace.join("\n");
    Err(format!("{title} was not reached: {problem}\n{trace}"))
}

fn take_part(part: usize) {
    let indexes = (part..MOTIFS.len()).step_by(PARTS);
    let failures = Vec::from_iter(indexes.filter_map(|index| take_motif(index).err()));
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[needs::programs("ssh")]
#[test]
fn of_the_first_part_is_reached() {
    take_part(0);
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[needs::programs("ssh")]
#[test]
fn of_the_second_part_is_reached() {
    take_part(1);
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[needs::programs("ssh")]
#[test]
fn of_the_third_part_is_reached() {
    take_part(2);
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[needs::programs("ssh")]
#[test]
fn of_the_fourth_part_is_reached() {
    take_part(3);
}
