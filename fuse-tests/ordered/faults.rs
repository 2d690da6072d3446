//! Real nodes in network namespaces run five workloads at once, while one fault follows another.
//!
//! Every kind of fault happens at least once. `CELLFS_TEST_ORDERED_S` makes the test longer.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::{Duration, Instant};

use harness::linearizability::{find_repeated, find_violation};
use harness::net::{self, TestNetwork, sh};
use harness::{
    RunningNode, SOON, TestCluster, git, rounds, run, shift_wall_clock, wait_converged, wait_until,
};
use rustix::process::Signal;
use testkit::SeededRng;

use super::clients::{RunFile, WorkloadClient};
use super::sqlite;

const WORKLOADS: [&str; 5] = ["registers", "counter", "journal", "wal", "git"];
const BANK: &str = "create table accounts(id integer primary key, balance); create table transfers(id primary key, note);
    insert into accounts select value, 100 from generate_series(0, 9)";

#[derive(Clone, Copy, Debug)]
enum Fault {
    Partition,
    OneWayCut,
    Kill,
    Pause,
    WrongClock,
    FullDisk,
    NewVoters,
    Restart,
}

const FAULTS: [Fault; 8] = [
    Fault::Partition,
    Fault::OneWayCut,
    Fault::Kill,
    Fault::Pause,
    Fault::WrongClock,
    Fault::FullDisk,
    Fault::NewVoters,
    Fault::Restart,
];

struct FaultyCell {
    nodes: Vec<RunningNode>,
    rng: SeededRng,
    lab: TestCluster,
    net: TestNetwork,
}

impl FaultyCell {
    /// Starts three nodes, each with a disk of its own, and prepares a directory for each workload.
    fn start(seed: u64, duration: Duration) -> Self {
        let lab = TestCluster::with_timeout(duration + 10 * SOON);
        let net = TestNetwork::bridge(3);
        for number in 1..=3 {
            let disk = lab.mount_point(&format!("n{number}.state"));
            run(Command::new("mount")
                .args(["-t", "tmpfs", "-o", "size=4g,mode=700", "none"])
                .arg(disk));
        }
        let nodes = net::cell_with(&net, &lab, &["--plain-http"]);
        let first = &nodes[0];
        for workload in WORKLOADS {
            std::fs::create_dir(first.at(workload)).expect("made");
        }
        first.write("counter/counter", format!("{:020}", 0));
        sqlite(&first.at("journal/bank.db"), BANK);
        sqlite(
            &first.at("wal/bank.db"),
            &format!("pragma journal_mode=wal; {BANK}"),
        );
        let tree = git::init(first.at("git"));
        for setting in [
            ["user.name", "Test"],
            ["user.email", "test@example.invalid"],
            ["maintenance.auto", "false"],
        ] {
            git::git(&tree, &["config", setting[0], setting[1]]);
        }
        super::wait_connected(&nodes);
        for workload in WORKLOADS {
            super::order(first, workload, &[]);
        }
        Self {
            nodes,
            rng: SeededRng::new(seed),
            lab,
            net,
        }
    }

    fn restart_after(&mut self, index: usize, pause: Duration, clock: Option<&str>) {
        let setup = self.nodes.remove(index).kill();
        std::thread::sleep(pause);
        let mut wrapper = Vec::from(self.net.nsenter_prefix(index + 1));
        wrapper.extend(clock.into_iter().flat_map(shift_wall_clock));
        self.nodes.insert(index, setup.under(wrapper).start());
    }

    /// Causes a fault, and ends it. Half of the faults outlast a lease.
    fn suffer(&mut self, fault: Fault) {
        let index = self.rng.below(3_usize);
        let time = Duration::from_millis(self.rng.one_of(&[500, 3000, 12_000, 14_000]));
        let victim = index + 1;
        let other = (index + 1 + self.rng.below(2_usize)) % 3 + 1;
        eprintln!("{fault:?} on n{victim} for {time:?}");
        let node = &self.nodes[index];
        let wait = || std::thread::sleep(time);
        match fault {
            Fault::Partition | Fault::OneWayCut => {
                let is_alone = self.rng.one_in(2);
                self.net.allow_only(|me, sender| match fault {
                    Fault::Partition => me != victim && sender != victim,
                    _ => me != victim || !is_alone && sender != other,
                });
                wait();
                self.net.heal();
            }
            Fault::Kill => self.restart_after(index, time, None),
            Fault::WrongClock => {
                let offset = self.rng.one_of(&["+1h", "-1h", "+400d", "-400d"]);
                self.restart_after(index, Duration::ZERO, Some(offset));
            }
            Fault::Pause => {
                node.signal(Signal::STOP);
                wait();
                node.signal(Signal::CONT);
            }
            Fault::FullDisk => {
                let disk = node.state().display();
                sh(&format!(
                    "mount -o remount,size=$(( $(df -k --output=used {disk} | tail -1) + 50000 ))k {disk}
                     cat /dev/zero > {disk}/ballast || true"
                ));
                wait();
                sh(&format!(
                    "mount -o remount,size=4g {disk}; rm {disk}/ballast"
                ));
            }
            Fault::NewVoters => {
                let voters = self.rng.one_of(&["n1", "n2,n3", "n3", "n1,n2"]);
                for voters in [voters, "n1,n2,n3"] {
                    // The command may refuse while a node recovers from the previous fault.
                    let change = || node.try_cli(&["order", "--voters", voters]);
                    wait_until(
                        SOON,
                        || change().status.success(),
                        || format!("{:?}", change()),
                    );
                    std::thread::sleep(Duration::from_secs(1));
                }
            }
            Fault::Restart => {
                let output = node.try_cli(&["node", "restart"]);
                // After the previous fault, a client may still have a file whose changes were set aside.
                let is_refused = String::from_utf8_lossy(&output.stderr)
                    .contains("whose lease this node has lost");
                assert!(output.status.success() || is_refused, "{output:?}");
            }
        }
    }

    fn check(&self, workload: &str, clients: &[WorkloadClient]) {
        let clients = || clients.iter().filter(|client| client.workload == workload);
        let acknowledged = Vec::from_iter(clients().flat_map(WorkloadClient::acknowledged));
        eprintln!("{workload}: {} acknowledged changes", acknowledged.len());
        let distinct = BTreeSet::from_iter(acknowledged.iter().map(String::as_str));
        assert_eq!(
            find_repeated(&acknowledged),
            None,
            "{workload}: a value was acknowledged twice"
        );
        if workload == "registers" {
            let violation = find_violation(&Vec::from_iter(
                clients().flat_map(WorkloadClient::requests),
            ));
            return assert!(violation.is_none(), "not linearizable: {violation:#?}");
        }
        for node in &self.nodes {
            let directory = node.at(workload);
            let stored = match workload {
                "counter" => {
                    let count: u64 = node.read("counter/counter").parse().expect("a number");
                    (1..=count).map(|number| format!("{number}\n")).collect()
                }
                "git" => {
                    git::git(&directory, &["fsck", "--no-dangling"]);
                    git::git(&directory, &["log", "--format=%s"])
                }
                _ => {
                    let bank = directory.join("bank.db");
                    assert_eq!(
                        sqlite(
                            &bank,
                            "pragma integrity_check; select sum(balance) from accounts"
                        ),
                        "ok\n1000"
                    );
                    sqlite(&bank, "select id from transfers")
                }
            };
            let stored = BTreeSet::from_iter(stored.lines());
            let lost = Vec::from_iter(distinct.difference(&stored));
            assert!(
                lost.is_empty(),
                "{workload} on {} has lost {lost:?}",
                node.name()
            );
        }
    }
}

/// Returns how many changes the other clients of a workload may make while one client makes none.
///
/// The clients pause between changes, so no machine gets that far before a node has recovered from
/// a fault.
fn overtakes_max(workload: &str) -> usize {
    match workload {
        "git" => 60,
        "counter" | "journal" => 400,
        _ => 1200,
    }
}

/// Waits until every client has had a further change acknowledged. Fails if a whole workload is
/// silent, or if a client starves while its rivals succeed.
fn wait_for_progress(clients: &[WorkloadClient]) {
    let counts = Vec::from_iter(clients.iter().map(|client| client.acknowledged().len()));
    for (client, count) in clients.iter().zip(counts) {
        let rivals = || {
            clients
                .iter()
                .filter(|rival| rival.workload == client.workload)
        };
        let total = || {
            rivals()
                .map(|rival| rival.acknowledged().len())
                .sum::<usize>()
        };
        let describe = || Vec::from_iter(rivals().map(WorkloadClient::describe)).join("\n");

        let at_first = total();
        let mut seen = at_first;
        while client.acknowledged().len() == count {
            let overtakes = seen - at_first;
            assert!(
                overtakes <= overtakes_max(client.workload),
                "a client starves while its rivals make {overtakes} changes: {}",
                client.describe()
            );
            wait_until(2 * SOON, || total() > seen, describe);
            seen = total();
        }
    }
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[needs::programs("sqlite3")]
#[needs::linux(6, 9)]
#[test]
fn workloads_lose_nothing_under_faults() {
    let duration = Duration::from_secs(rounds("CELLFS_TEST_ORDERED_S", 60) as u64);
    let mut cell = FaultyCell::start(testkit::read_seed("CELLFS_TEST_ORDERED_SEED"), duration);
    let running = RunFile::create(&cell.lab);
    let start = |node| {
        WORKLOADS.map(|workload| {
            WorkloadClient::start(&cell.lab, &cell.net, node, workload, "registers")
        })
    };
    let mut clients = Vec::from_iter(cell.nodes.iter().flat_map(start));
    wait_for_progress(&clients);
    let began = Instant::now();
    while began.elapsed() < duration {
        let mut faults = FAULTS.to_vec();
        while !faults.is_empty() {
            let fault = faults.swap_remove(cell.rng.below(faults.len()));
            cell.suffer(fault);
            std::thread::sleep(Duration::from_millis(cell.rng.between(500, 4000)));
        }
        wait_for_progress(&clients);
    }
    drop(running);
    clients
        .iter_mut()
        .for_each(|client| client.process.wait_for_exit());
    wait_converged(&Vec::from_iter(&cell.nodes), "cell", 2 * SOON);
    for workload in WORKLOADS {
        cell.check(workload, &clients);
    }
    for node in &cell.nodes {
        super::assert_no_conflicts(node);
        let log = node.log();
        // A full disk can cut an append short, and the next start reports the rest.
        let log = log.replace("ignoring the damaged end of a file", "");
        let is_alarming = |line: &&str| line.contains("panicked") || line.contains("damaged");
        assert_eq!(log.lines().find(is_alarming), None);
    }
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[test]
fn the_checker_rejects_the_level_leader_during_a_partition() {
    let lab = TestCluster::new();
    let net = TestNetwork::bridge(2);
    let nodes = net::cell_with(&net, &lab, &["--plain-http"]);
    super::wait_connected(&nodes);
    net.allow_only(|_, _| false);
    let _running = RunFile::create(&lab);
    let start = |node| {
        WorkloadClient::start(
            &lab,
            &net,
            node,
            "registers",
            "plain?consistency=leader&timeout=1s",
        )
    };
    let clients = Vec::from_iter(nodes.iter().map(start));
    let history = || Vec::from_iter(clients.iter().flat_map(WorkloadClient::requests));
    // A request that is not in its log yet must not be the reason, so the newest registers are left out.
    let is_rejected = || {
        let latest = clients
            .iter()
            .map(|client| client.requests().last().map_or(0, |request| request.key))
            .min();
        find_violation(&Vec::from_iter(
            history()
                .into_iter()
                .filter(|request| Some(request.key) < latest),
        ))
        .is_some()
    };
    wait_until(SOON, is_rejected, || format!("{:?}", history().last()));
}
