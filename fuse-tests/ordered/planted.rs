//! Shows that the checks of the fault test can fail.
//!
//! Four mistakes are planted in a model of a node, which uses the voters' real state machine. That
//! proves the checker of histories. It does not prove that the faults would provoke the same
//! mistakes in the program. With real nodes, the only planted mistake is a directory that is not
//! ordered.

use cellfs_base::id::{LeaseId, NodeId, Oid};
use cellfs_base::stamp::Dot;
use cellfs_model::lease::OrderedHead;
use cellfs_model::lease::registers::{LeaseCommand, LeaseOutcome, LeaseRegisters, LeaseState};
use harness::linearizability::{RegisterRequest, RequestKind, find_repeated, find_violation};
use harness::net::{self, TestNetwork};
use harness::{SOON, TestCluster, wait_until};
use testkit::SeededRng;

use super::clients::{RunFile, WorkloadClient};

const SEEDS: u64 = 50;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mistake {
    FenceIsIgnored,
    ReadIsNotConfirmed,
    NewHolderKeepsItsOldContent,
    RefusalCountsAsSuccess,
}

/// The voters' log. A commit is a position, and its content is that number.
#[derive(Default)]
struct SimulatedVoters {
    registers: LeaseRegisters,
    index: u64,
}

const LEASE: LeaseId = LeaseId(std::num::NonZeroU64::MIN);

impl SimulatedVoters {
    fn apply(&mut self, command: LeaseCommand) -> LeaseOutcome {
        self.index += 1;
        self.registers.apply(self.index, command, |_| true)
    }

    fn state(&self) -> LeaseState {
        self.registers.state(LEASE).expect("it was created").clone()
    }
}

fn commit(node: NodeId, position: u64) -> OrderedHead {
    OrderedHead {
        node,
        dot: Dot {
            seq: position,
            ..Dot::default()
        },
        id: Oid::from([0; 20]),
    }
}

fn simulate(seed: u64, mistake: Option<Mistake>) -> Vec<RegisterRequest> {
    let mut rng = SeededRng::new(seed);
    let mut voters = SimulatedVoters::default();
    let mut history = Vec::new();
    voters.apply(LeaseCommand::Create(LEASE, Vec::new()));
    // The fencing number that each node believes in, and the content that it shows.
    let mut nodes = [(0, None::<String>), (0, None), (0, None)];
    for time in 1..60_u8 {
        let number = rng.below(3_u8);
        let node = NodeId([number; 32]);
        let (fence, content) = &mut nodes[usize::from(number)];
        let state = voters.state();
        if rng.one_in(3) {
            voters.apply(LeaseCommand::Take {
                lease: LEASE,
                node,
                renewal: state.renewal,
            });
            *fence = voters.state().fence;
            if mistake != Some(Mistake::NewHolderKeepsItsOldContent) {
                *content = state.accepted.first().map(|head| head.dot.seq.to_string());
            }
            continue;
        }
        let kind = rng.one_of(&[RequestKind::Read, RequestKind::Swap]);
        let expected = content.clone();
        let (status, value) = if kind == RequestKind::Read {
            let is_confirmed =
                *fence == state.fence || mistake == Some(Mistake::ReadIsNotConfirmed);
            let status = content.as_ref().map_or(404, |_| 200);
            (
                if is_confirmed { status } else { 503 },
                content.clone().unwrap_or_default(),
            )
        } else {
            let fence = if mistake == Some(Mistake::FenceIsIgnored) {
                state.fence
            } else {
                *fence
            };
            let commit = Some((commit(node, time.into()), Vec::new()));
            let outcome = voters.apply(LeaseCommand::Accept {
                leases: vec![(LEASE, fence)],
                commit,
                answers: Vec::new(),
            });
            let is_done =
                outcome == LeaseOutcome::Done || mistake == Some(Mistake::RefusalCountsAsSuccess);
            if is_done {
                *content = Some(time.to_string());
            }
            (if is_done { 200 } else { 503 }, time.to_string())
        };
        let call = 2 * i64::from(time);
        history.push(RegisterRequest {
            kind,
            key: 0,
            value,
            expected,
            status,
            call,
            end: call + 1,
        });
    }
    history
}

#[test]
fn the_checker_passes_the_right_steps_and_catches_each_planted_mistake() {
    let count_violations = |mistake| {
        (0..SEEDS)
            .filter_map(|seed| find_violation(&simulate(seed, mistake)))
            .count()
    };
    assert_eq!(count_violations(None), 0);
    for mistake in [
        Mistake::FenceIsIgnored,
        Mistake::ReadIsNotConfirmed,
        Mistake::NewHolderKeepsItsOldContent,
        Mistake::RefusalCountsAsSuccess,
    ] {
        assert!(
            count_violations(Some(mistake)) > 0,
            "{mistake:?} goes unnoticed"
        );
    }
}

#[needs::fuse]
#[needs::namespaces]
#[test]
fn a_partition_makes_the_counter_lose_an_update_unless_it_is_ordered() {
    const ZERO: &str = "00000000000000000000";
    let lab = TestCluster::new();
    let net = TestNetwork::bridge(2);
    let nodes = net::cell_with(&net, &lab, &["--plain-http"]);
    std::fs::create_dir(nodes[0].at("counter")).expect("made");
    nodes[0].write("counter/counter", ZERO);
    nodes[1].wait_for("counter/counter", ZERO);

    net.allow_only(|_, _| false);
    let running = RunFile::create(&lab);
    let start = |node| WorkloadClient::start(&lab, &net, node, "counter", "");
    let mut clients = Vec::from_iter(nodes.iter().map(start));
    for client in &clients {
        wait_until(
            SOON,
            || !client.acknowledged().is_empty(),
            || client.describe(),
        );
    }
    drop(running);
    for client in &mut clients {
        client.process.wait_for_exit();
    }

    let acknowledged = Vec::from_iter(clients.iter().flat_map(WorkloadClient::acknowledged));
    assert_eq!(find_repeated(&acknowledged), Some("1"));
}
