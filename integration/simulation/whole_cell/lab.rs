//! Simulated machines: each node and each command runs the program's own `main` as a group of threads.
//!
//! A machine has an address on the loopback device, and a file system in memory as its disk.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::num::{NonZeroU64, NonZeroUsize};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cellfs::cli::NodeRunner;
use cellfs_base::config::NodeOptions;
use cellfs_base::sync::lock;
use cellfs_base::thresholds::Thresholds;
use fastrand::Rng;
use harness::SOON;
use harness::whole_cell::cell::{Cell, HttpCall, MACHINES, Reply, name_of};
use harness::whole_cell::lab::{Folder, Lab};
use harness::whole_cell::ledger::Node;
use harness::whole_cell::program_lab::ProgramLab;
use harness::whole_cell::steps::{Interruption, StepResult};
use rustix::mount::{MountFlags, mount, mount_remount};
use scheduler::{LinkQuality, Process, ProcessEnd, ProcessMain, ProcessSetup};

use super::folder::{NodeAccess, SimulatedFolder};
use super::http;
use super::ordered::CounterHistory;

/// The mount point of all files of a sequence.
pub(super) const ROOT: &str = "/dev/shm";
/// The machine on which a copy of a node can run.
pub(super) const SPARE_MACHINE: Node = MACHINES + 1;
const DISK_BYTES: u64 = 4 << 30;
/// Longer than a node waits for a member to join through.
const START_TIME: Duration = Duration::from_secs(400);
const START_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) const FAST_LINK: LinkQuality = LinkQuality {
    delay: Duration::from_micros(500),
    bytes_per_second: 100 << 20,
    loss: 0.0,
};

#[derive(Debug)]
struct SimulatedMachine {
    disk: PathBuf,
    state: PathBuf,
    /// The node that was started, and was neither stopped nor killed by a step.
    node: Option<Arc<NodeAccess>>,
    log: Mutex<String>,
    is_full: bool,
}

#[derive(Debug)]
pub(super) struct SimulatedLab {
    machines: BTreeMap<Node, SimulatedMachine>,
    rng: Rng,
    pub(super) counter: CounterHistory,
    link: LinkQuality,
    /// The receivers with the senders that they do not hear.
    cuts: BTreeSet<(Node, Node)>,
    /// The flags of all nodes.
    flags: Vec<&'static str>,
}

pub(super) fn address_of(node: Node) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, 1, node.try_into().expect("a small number"))
}

/// Draws each threshold from values that a short sequence crosses, or leaves it as it is.
fn draw_thresholds(rng: &mut Rng) -> Thresholds {
    let usual = Thresholds::default();
    let sizes = [
        64 << 10,
        64 << 10,
        100 << 10,
        100 << 10,
        200 << 10,
        200 << 10,
        1 << 20,
    ];
    Thresholds {
        large_file_bytes: sizes[rng.usize(..sizes.len())],
        snapshot_entries: [4, 12, 40, usual.snapshot_entries][rng.usize(..4)],
        small_cell_members: [0, 1, usual.small_cell_members, usual.small_cell_members]
            [rng.usize(..4)],
        git_packs: [3, 12, usual.git_packs][rng.usize(..3)],
        chunk_pack_bytes: [256 << 10, usual.chunk_pack_bytes][rng.usize(..2)],
        trie_cache_bytes: [4 << 10, usual.trie_cache_bytes][rng.usize(..2)],
        cached_chunks: [NonZeroUsize::MIN, usual.cached_chunks][rng.usize(..2)],
        journal_segment_bytes: [4 << 10, usual.journal_segment_bytes][rng.usize(..2)],
        upkeep_commits: [1, 1, 4, usual.upkeep_commits][rng.usize(..4)],
        landmark_generations: [
            NonZeroU64::MIN.saturating_add(2),
            usual.landmark_generations,
        ][rng.usize(..2)],
        single_file_questions: [0, 0, usual.single_file_questions][rng.usize(..3)],
        idle_inodes: usual.idle_inodes,
        in_place_bytes: 0,
        // A draw from the generator itself would change what the seeds of former violations draw next.
        slice_objects: [1, 40, 100][rng.clone().usize(..3)],
    }
}

/// Runs the program's command line.
fn run_main(arguments: Vec<OsString>, daemon: NodeRunner<'_>) -> u8 {
    let respawn = |_: &_| Err(io::ErrorKind::Unsupported.into());
    let code = cellfs::cli::main_with(arguments, daemon, &respawn);
    // All processes share the buffer.
    io::stdout().flush().expect("flushed");
    code.number()
}

fn to_arguments(words: &[&str]) -> Vec<OsString> {
    ["cellfs"].iter().chain(words).map(OsString::from).collect()
}

impl SimulatedLab {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        draw_thresholds(&mut rng).install();
        let mut flags = vec![
            "--foreground",
            "--plain-http",
            "--mdns=false",
            "--port-mapping=false",
        ];
        flags.extend((rng.u8(..3) == 0).then_some("--cache-size=300K"));

        let add_machine = |node| {
            let disk = Path::new(ROOT).join(name_of(node));
            std::fs::create_dir(&disk).expect("created");
            let options =
                std::ffi::CString::new(format!("size={DISK_BYTES}")).expect("no zero byte");
            mount("none", &disk, "tmpfs", MountFlags::empty(), &*options).expect("mounted");
            let machine = SimulatedMachine {
                state: disk.join("state"),
                disk,
                node: None,
                log: Mutex::default(),
                is_full: false,
            };
            (node, machine)
        };
        let lab = Self {
            machines: (1..=SPARE_MACHINE).map(add_machine).collect(),
            rng,
            counter: CounterHistory::default(),
            link: FAST_LINK,
            cuts: BTreeSet::new(),
            flags,
        };
        lab.apply_links();
        lab
    }

    /// Describes what the seed has drawn.
    pub(super) fn describe(&self) -> String {
        format!("{:?}, {:?}", Thresholds::current(), self.flags)
    }

    pub(super) fn is_full(&self, node: Node) -> bool {
        self.machines[&node].is_full
    }

    fn open_folder(&self, node: Node) -> SimulatedFolder {
        SimulatedFolder(self.machines[&node].node.clone())
    }

    /// Returns the running node of a machine.
    pub(super) fn node(&self, node: Node) -> &Arc<NodeAccess> {
        self.machines[&node].node.as_ref().expect("the node runs")
    }

    /// Adds a line to the log of a machine, which a failure prints.
    pub(super) fn note(&self, node: Node, line: &str) {
        lock(&self.machines[&node].log).push_str(&format!("the test has {line}\n"));
    }

    fn machine(&mut self, node: Node) -> &mut SimulatedMachine {
        self.machines.get_mut(&node).expect("a machine")
    }

    fn setup_of(&self, node: Node) -> ProcessSetup {
        let mut variable = OsString::from("CELLFS_STATE=");
        variable.push(self.state(node));
        ProcessSetup {
            variables: vec![variable],
            ..ProcessSetup::default()
        }
    }

    /// Like [`Self::start`], with the name that the state directory remembers unless a flag gives one.
    pub(super) fn start_as(&mut self, node: Node, flags: &[&str], days: i64) -> Result<(), String> {
        let listen = format!("{}:3838", address_of(node));
        let state = self.state(node).display().to_string();
        let words = [
            &["serve", "--listen", &listen, "--state", &state],
            &self.flags[..],
            flags,
        ]
        .concat();
        let setup = ProcessSetup {
            address: Some(address_of(node)),
            disk: Some(self.machines[&node].disk.clone()),
            clock_error_seconds: days * 24 * 3600,
            variables: Vec::new(),
        };

        let services = Arc::default();
        let observed = Arc::clone(&services);
        let main: ProcessMain = Arc::new(move |arguments| {
            let started_with = arguments[1..].to_vec();
            let run_node = |options, readiness| {
                let started_with = started_with.clone();
                let options = NodeOptions {
                    started_with,
                    ..options
                };
                cellfs::node::run_observed(options, readiness, &|services| {
                    NodeAccess::note_start(&observed, services);
                })
            };
            run_main(arguments, &run_node)
        });
        let process = Process::start(setup, to_arguments(&words), main);
        let access = Arc::new(NodeAccess::new(process, services, self.rng.bool()));
        self.machine(node).node = Some(access);
        self.await_start(node)
    }

    /// Waits until a node is ready. Fails with the end of its log.
    pub(super) fn await_start(&mut self, node: Node) -> Result<(), String> {
        let access = self.node(node).clone();
        let began = Instant::now();
        while !access.has_started() {
            if access.process.wait(START_POLL_INTERVAL).is_some() || began.elapsed() > START_TIME {
                self.kill(node);
                let log = self.log(node);
                return Err(Vec::from_iter(log.lines().rev().take(3)).join(" / "));
            }
        }
        Ok(())
    }

    fn apply_links(&self) {
        for from in 1..=SPARE_MACHINE {
            for to in 1..=SPARE_MACHINE {
                let loss = if self.cuts.contains(&(to, from)) {
                    1.0
                } else {
                    self.link.loss
                };
                scheduler::set_link(
                    address_of(from),
                    address_of(to),
                    LinkQuality { loss, ..self.link },
                );
            }
        }
    }

    pub(super) fn set_links(&mut self, link: LinkQuality) {
        self.link = link;
        self.apply_links();
    }

    /// Lets the packets of a machine through every cut.
    pub(super) fn let_send(&mut self, node: Node) {
        self.cuts.retain(|(_, sender)| *sender != node);
        self.apply_links();
    }

    fn resize_disk(&mut self, node: Node, bytes: u64) {
        let machine = self.machine(node);
        mount_remount(&machine.disk, MountFlags::empty(), format!("size={bytes}"))
            .expect("resized");
        machine.is_full = bytes < DISK_BYTES;
    }

    /// Leaves so many free bytes on a disk.
    pub(super) fn fill_disk(&mut self, node: Node, free_bytes: u64) {
        let disk = rustix::fs::statvfs(&self.machines[&node].disk).expect("a disk");
        self.resize_disk(
            node,
            (disk.f_blocks - disk.f_bfree) * disk.f_frsize + free_bytes,
        );
    }

    pub(super) fn make_room(&mut self, node: Node) {
        self.resize_disk(node, DISK_BYTES);
    }
}

impl Lab for SimulatedLab {
    fn programs(&self) -> StepResult<&ProgramLab> {
        Err(Interruption::Skipped)
    }

    fn large_file_bytes(&self) -> usize {
        Thresholds::current()
            .large_file_bytes
            .try_into()
            .expect("a small size")
    }

    fn has_slow_links(&self) -> bool {
        self.link.delay > FAST_LINK.delay
    }

    /// A change of an ordered directory on any node can need the voter whose disk is full.
    fn is_impaired(&self, _: Node) -> bool {
        self.machines.values().any(|machine| machine.is_full)
    }

    fn path(&self, name: &str) -> PathBuf {
        Path::new(ROOT).join(name)
    }

    fn state(&self, node: Node) -> &Path {
        &self.machines[&node].state
    }

    /// Outside a mounted folder, a command takes a path as one from the volume's root.
    fn argument(&self, _: Node, path: &str) -> String {
        path.to_owned()
    }

    fn folder(&self, node: Node) -> Box<dyn Folder> {
        Box::new(self.open_folder(node))
    }

    fn log(&self, node: Node) -> String {
        let machine = &self.machines[&node];
        let mut log = lock(&machine.log);
        if let Some(node) = &machine.node {
            log.push_str(&String::from_utf8_lossy(&node.process.take_output().stderr));
        }
        log.clone()
    }

    fn is_running(&self, node: Node) -> bool {
        self.machines[&node].node.is_some()
    }

    fn start(&mut self, node: Node, flags: &[&str], days: i64) -> Result<(), String> {
        let name = name_of(node);
        self.start_as(node, &[&["--name", &name], flags].concat(), days)
    }

    fn stop(&mut self, node: Node) -> bool {
        if !self.is_running(node) {
            return true;
        }
        self.run_on_all(&[node], &["node", "stop"], SOON);
        let end = self.node(node).process.wait(SOON);
        self.kill(node);
        end == Some(ProcessEnd::Exited(0))
    }

    fn kill(&mut self, node: Node) {
        if self.is_running(node) {
            self.node(node).process.kill();
            self.log(node);
            self.machine(node).node = None;
        }
    }

    fn allow_only(&mut self, hears: &dyn Fn(Node, Node) -> bool) {
        let pairs = (1..=MACHINES)
            .flat_map(|receiver| (1..=MACHINES).map(move |sender| (receiver, sender)));
        self.cuts = pairs
            .filter(|(receiver, sender)| !hears(*receiver, *sender))
            .collect();
        self.apply_links();
    }

    fn heal(&mut self, _: bool) {
        self.cuts.clear();
        self.set_links(FAST_LINK);
        (1..=MACHINES).for_each(|node| self.make_room(node));
    }

    fn run_on_all(&self, nodes: &[Node], args: &[&str], limit: Duration) -> Vec<Reply> {
        let main: ProcessMain = Arc::new(|arguments| run_main(arguments, &cellfs::node::run));
        let start =
            |node: &Node| Process::start(self.setup_of(*node), to_arguments(args), main.clone());
        let commands = Vec::from_iter(nodes.iter().map(start));
        let deadline = Instant::now() + limit;
        let finish = |command: Process| {
            let end = command.wait(deadline.saturating_duration_since(Instant::now()));
            if end.is_none() {
                command.disconnect();
                command.wait(Duration::from_millis(1));
                command.kill();
            }
            let output = command.take_output();
            Reply {
                code: match end {
                    Some(ProcessEnd::Exited(code)) => Some(code.into()),
                    _ => None,
                },
                stdout: output.stdout,
                stderr: output.stderr,
            }
        };
        commands.into_iter().map(finish).collect()
    }

    fn call_http(&self, _: Node, server: &str, call: HttpCall<'_>) -> Reply {
        match http::send(server, call, "") {
            Ok(answer) => Reply {
                code: Some((answer.status >= 400).into()),
                stdout: if call.method == "HEAD" {
                    answer.tag.into_bytes()
                } else {
                    answer.body
                },
                stderr: format!("HTTP {}", answer.status).into_bytes(),
            },
            Err(error) => Reply::from(Err(error)),
        }
    }
}

/// Gives the steps of the simulation what only simulated machines have.
pub(super) trait SimulatedCell {
    fn simulation(&self) -> &SimulatedLab;

    fn simulation_mut(&mut self) -> &mut SimulatedLab;

    /// Returns the generator that draws the details of faults.
    fn rng(&mut self) -> &mut Rng {
        &mut self.simulation_mut().rng
    }

    fn simulated_folder(&self, node: Node) -> SimulatedFolder {
        self.simulation().open_folder(node)
    }
}

impl SimulatedCell for Cell {
    fn simulation(&self) -> &SimulatedLab {
        self.lab_as()
    }

    fn simulation_mut(&mut self) -> &mut SimulatedLab {
        self.lab_as_mut()
    }
}
