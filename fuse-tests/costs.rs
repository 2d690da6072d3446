//! Tries each route that decodes users' content at and past its limits, on nodes with little memory.
//!
//! The tables of cases are in the folder `costs`. Each case gets new nodes. A node that needs too much memory or
//! processor time ends, so the load of the machine decides no result.

use std::path::Path;
use std::process::Command;

use harness::{RunningNode, TestCluster, program, run};

const LIMITS: [&str; 4] = ["prlimit", "--data=536870912", "--cpu=60", "--core=0"];

fn case_runner() -> Command {
    let mut python = Command::new("python3");
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuse-tests/costs/run.py");
    python.arg("-B").arg(script).env("CELLFS", program());
    python
}

fn start_nodes(lab: &TestCluster, count: usize) -> Vec<RunningNode> {
    let mut nodes: Vec<RunningNode> = Vec::new();
    for number in 1..=count {
        let mut node = lab.node(&format!("n{number}")).under(LIMITS);
        if let Some(first) = nodes.first() {
            node = node.join(&first.invite(1));
        }
        nodes.push(node.args(["--ssh-listen", "127.0.0.1:0"]).start());
    }
    nodes
}

/// Runs the quick cases, or the slow ones of a table.
fn run_cases(selection: &str) {
    let cases = run(case_runner().args(["list", selection]));
    assert!(!cases.is_empty(), "{selection} has no cases");
    for line in cases.lines() {
        let (name, count) = line.split_once(' ').expect("a name and a count");
        let lab = TestCluster::new();
        let nodes = start_nodes(&lab, count.parse().expect("a count"));

        let mut case = case_runner();
        case.arg(name);
        for node in &nodes {
            case.arg(node.state()).arg(node.dir());
        }
        run(&mut case);
    }
}

#[needs::fuse]
#[needs::programs("prlimit")]
#[test]
fn no_decoder_takes_a_small_node_down() {
    run_cases("quick");
}

#[slow]
#[needs::fuse]
#[needs::programs("prlimit", "ssh")]
#[test]
fn requests_to_the_api_have_bounded_costs() {
    run_cases("api");
}

#[slow]
#[needs::fuse]
#[needs::programs("prlimit")]
#[test]
fn pages_have_bounded_costs() {
    run_cases("web");
}

#[slow]
#[needs::fuse]
#[needs::programs("prlimit")]
#[test]
fn pushes_and_fetches_have_bounded_costs() {
    run_cases("git");
}

#[slow]
#[needs::fuse]
#[needs::programs("prlimit")]
#[test]
fn stored_content_has_bounded_costs() {
    run_cases("stored");
}
