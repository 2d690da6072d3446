//! The machines of one sequence, each in a network namespace, and the ways to talk to their nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::content::ContentId;
use super::disks::DiskScan;
use super::ledger::{Ledger, Node};
use super::link::{LINK_TIME, LinkRelay, LinkSetup};
use super::steps::{Backup, Interruption, MirrorServer, ProgramHistory, StepResult, violate};
use crate::harness::net::TestNetwork;
use crate::harness::{self, RunningNode, SOON, TestCluster, TestNodeBuilder};

/// The number of machines that can run a node.
pub(super) const MACHINES: usize = 5;
/// The name of the ignored file.
pub(super) const LOCAL_FILE: &str = ".env";
/// The volume that only some nodes store.
pub(super) const RESTRICTED_VOLUME: &str = "media";
/// The time after which the test gives up a command that may wait for absent nodes by right.
pub(super) const PATIENCE: Duration = Duration::from_secs(20);

/// The paths of a tree with their contents.
pub(super) type Listing = BTreeMap<String, ContentId>;

/// Polls until `condition` holds. Returns false if the time runs out.
pub(super) fn eventually(within: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let began = Instant::now();
    loop {
        // The last look begins after the deadline, so that a stall of the test decides nothing.
        let waited = began.elapsed();
        if condition() {
            return true;
        }
        if waited >= within {
            return false;
        }
        let shortest = Duration::from_millis(50);
        let longest = Duration::from_secs(2);
        std::thread::sleep((began.elapsed() / 4).clamp(shortest, longest));
    }
}

/// The result of a command.
#[derive(Debug)]
pub(super) struct Reply {
    /// The exit code, or `None` if the test gave the command up.
    pub(super) code: Option<i32>,
    pub(super) stdout: Vec<u8>,
    stderr: Vec<u8>,
}

impl From<Output> for Reply {
    fn from(output: Output) -> Self {
        Self {
            code: output.status.code().filter(|code| *code != 128 + 9),
            stdout: output.stdout,
            stderr: output.stderr,
        }
    }
}

impl Reply {
    pub(super) fn of(command: &mut Command) -> Self {
        command.output().expect("the command starts").into()
    }

    pub(super) fn is_ok(&self) -> bool {
        self.code == Some(0)
    }

    pub(super) fn json(&self) -> Value {
        serde_json::from_slice(&self.stdout).unwrap_or_default()
    }

    /// Returns both outputs on one line.
    pub(super) fn text(&self) -> String {
        let all = [&self.stdout[..], b" ", &self.stderr[..]].concat();
        let text = String::from_utf8_lossy(&all);
        text.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    /// Returns the trimmed standard output, or ends the step as refused.
    pub(super) fn accept(&self) -> StepResult<String> {
        let text: String = self.text().chars().take(300).collect();
        match self.code {
            Some(0) => Ok(String::from_utf8_lossy(&self.stdout).trim().to_owned()),
            Some(code) => Err(Interruption::Refused(format!("exit {code}: {text}"))),
            None => Err(Interruption::Refused(format!("given up: {text}"))),
        }
    }
}

/// Returns the items of a JSON list, or none.
pub(super) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

pub(super) fn name_of(node: Node) -> String {
    format!("n{node}")
}

fn limited(limit: Duration, program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("timeout");
    command.args(["-s", "KILL", &limit.as_secs().to_string()]);
    command.arg(program).stdin(Stdio::null());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Reads a file in a process of its own, because a read of absent content blocks.
pub(super) fn read_file(path: &Path, limit: Duration) -> Reply {
    Reply::of(limited(limit, "cat").arg(path))
}

#[derive(Debug)]
pub(super) struct Machine {
    setup: TestNodeBuilder,
    process: Option<RunningNode>,
    /// The value of `--keep`.
    pub(super) keep: String,
    /// Whether the machine is on the far side of the network cut.
    pub(super) is_cut_off: bool,
    /// Whether the node has left in good order, so that it can join again with its disk.
    pub(super) has_left: bool,
    pub(super) backup: Option<Backup>,
}

/// A cell under test, with its ledger.
#[derive(Debug)]
pub(super) struct Cell {
    pub(super) ledger: Ledger,
    pub(super) machines: BTreeMap<Node, Machine>,
    pub(super) mirror: Option<MirrorServer>,
    pub(super) programs: ProgramHistory,
    /// The days by which the true time of the cell is ahead of the test's clock.
    pub(super) days_passed: i64,
    /// Whether a step has set a number of copies, or has told a node to give up content.
    pub(super) has_layout: bool,
    /// Whether a step has ordered a directory.
    pub(super) has_ordered: bool,
    /// Whether the number of copies has changed since the cell last settled.
    pub(super) has_new_number: bool,
    /// Whether each machine hears only the two with the neighbouring numbers.
    pub(super) is_chain: bool,
    /// Whether steps get the time for a slow link although there is none, because they must succeed.
    pub(super) is_patient: bool,
    /// The heads that nodes had after their writes.
    heads: BTreeSet<String>,
    pub(super) lab: TestCluster,
    /// The slow link between the machines, if they have no bridge.
    pub(super) relay: Option<LinkRelay>,
    pub(super) net: TestNetwork,
}

impl Cell {
    /// Founds a cell on machine 1.
    pub(super) fn found(link: Option<LinkSetup>) -> Self {
        // One more namespace is for the mirror's server.
        let net = match link {
            Some(_) => TestNetwork::bare(MACHINES + 1, false),
            None => TestNetwork::bridge(MACHINES + 1),
        };
        let relay = link.map(|link| LinkRelay::start(&net, MACHINES + 1, link));
        let lab = TestCluster::with_timeout(Duration::from_secs(1800));
        let machine = |node| Machine {
            setup: net.node(&lab, node).args(["--plain-http"]),
            process: None,
            keep: "share".to_owned(),
            is_cut_off: false,
            has_left: false,
            backup: None,
        };
        let mut cell = Self {
            ledger: Ledger::new(),
            machines: (1..=MACHINES)
                .map(|number| (number, machine(number)))
                .collect(),
            mirror: None,
            programs: ProgramHistory::default(),
            days_passed: 0,
            has_layout: false,
            has_ordered: false,
            has_new_number: false,
            is_chain: false,
            is_patient: false,
            heads: BTreeSet::new(),
            lab,
            relay,
            net,
        };
        cell.start(1).expect("the first node starts");
        fs::write(cell.path(1, ".cellfsignore"), format!("{LOCAL_FILE}\n")).expect("written");
        cell.wait_committed(1).expect("the first commit");
        cell
    }

    /// Extends a time after which a step gives up, so that the step can succeed on a slow link too.
    pub(super) fn add_link_time(&self, time: Duration) -> Duration {
        if self.relay.is_some() || self.is_patient {
            time + LINK_TIME
        } else {
            time
        }
    }

    /// Returns [`Self::add_link_time`] of some seconds as the value of a timeout option.
    pub(super) fn format_timeout(&self, seconds: u64) -> String {
        let time = self.add_link_time(Duration::from_secs(seconds));
        format!("{}s", time.as_secs())
    }

    pub(super) fn machine(&mut self, node: Node) -> &mut Machine {
        self.machines.get_mut(&node).expect("a machine")
    }

    pub(super) fn members(&self) -> Vec<Node> {
        self.ledger.members.iter().copied().collect()
    }

    pub(super) fn is_running(&self, node: Node) -> bool {
        self.machines[&node].process.is_some()
    }

    pub(super) fn running(&self) -> Vec<Node> {
        let members = self.members().into_iter();
        members.filter(|member| self.is_running(*member)).collect()
    }

    /// Returns the running members on the node's side of the network cut, with the node itself.
    pub(super) fn reachable_from(&self, node: Node) -> Vec<Node> {
        let side = |member: Node| self.machines[&member].is_cut_off;
        let running = self.running().into_iter();
        running
            .filter(|member| side(*member) == side(node))
            .collect()
    }

    pub(super) fn apply_expiry(&mut self) {
        let running = self.running();
        self.ledger.apply_expiry(&running);
    }

    /// Makes the network follow [`Machine::is_cut_off`]. Both sides reach the mirror's server.
    pub(super) fn apply_network_cut(&self) {
        let side = |member: Node| self.machines.get(&member).map(|machine| machine.is_cut_off);
        let is_cut = |a: Node, b| {
            let is_far = self.is_chain && a.abs_diff(b) > 1;
            side(a).zip(side(b)).is_some_and(|(a, b)| is_far || a != b)
        };
        self.net.allow_only(|a, b| !is_cut(a, b));
    }

    pub(super) fn state(&self, node: Node) -> &Path {
        &self.machines[&node].setup.state
    }

    /// Returns a path in the node's folder.
    pub(super) fn path(&self, node: Node, path: &str) -> PathBuf {
        self.machines[&node].setup.dir.join(path)
    }

    /// Returns a path in the node's folder as an argument of a command.
    pub(super) fn argument(&self, node: Node, path: &str) -> String {
        self.path(node, path).display().to_string()
    }

    pub(super) fn log(&self, node: Node) -> String {
        let log = self.lab.path(&format!("{}.log", name_of(node)));
        String::from_utf8_lossy(&fs::read(log).unwrap_or_default()).into_owned()
    }

    /// Starts a node with the machine's clock, and with further flags.
    pub(super) fn try_start(&mut self, node: Node, flags: &[&str]) -> Result<(), String> {
        let mut wrapper: Vec<OsString> = self.net.nsenter_prefix(node).into();
        let days = self.days_passed + self.ledger.clock_error(node);
        if days != 0 {
            wrapper.extend(harness::shift_wall_clock(&format!("{days:+}d")));
        }
        let machine = self.machine(node);
        let setup = machine.setup.clone().under(wrapper);
        let setup = setup.args(["--keep", &machine.keep]).args(flags);
        machine.process = Some(setup.spawn().try_ready()?);
        self.apply_expiry();
        Ok(())
    }

    /// Starts a node unless it runs.
    pub(super) fn start(&mut self, node: Node) -> StepResult {
        if self.is_running(node) {
            return Ok(());
        }
        let started = self.try_start(node, &[]);
        started.or_else(|why| violate("a node does not start", format!("n{node}: {why}")))?;
        self.wait_committed(node)
    }

    /// Stops a node in good order if it runs.
    pub(super) fn stop(&mut self, node: Node) -> StepResult {
        self.apply_expiry();
        match self
            .machine(node)
            .process
            .take()
            .map(RunningNode::terminate)
        {
            Some(false) => violate("a node ends with an error", name_of(node)),
            _ => Ok(()),
        }
    }

    pub(super) fn kill(&mut self, node: Node) {
        self.apply_expiry();
        if let Some(process) = self.machine(node).process.take() {
            process.kill();
        }
    }

    pub(super) fn command(&self, node: Node, args: &[&str], limit: Duration) -> Command {
        let mut command = limited(limit, harness::program());
        command.args(args).env("CELLFS_STATE", self.state(node));
        command
    }

    /// Runs a command of `cellfs` that ends by itself.
    pub(super) fn run(&self, node: Node, args: &[&str]) -> Reply {
        Reply::of(&mut self.command(node, args, 2 * SOON))
    }

    /// Runs a command of `cellfs` that may wait for absent nodes.
    pub(super) fn run_briefly(&self, node: Node, args: &[&str]) -> Reply {
        Reply::of(&mut self.command(node, args, self.add_link_time(PATIENCE)))
    }

    /// Returns a command that runs on the node's machine, without the user's settings or proxies.
    pub(super) fn client(&self, node: Node, program: &str) -> Command {
        let [nsenter, namespace] = self.net.nsenter_prefix(node);
        let mut command = limited(SOON, nsenter);
        command.arg(namespace).arg(program).env_clear();
        command.env("PATH", std::env::var_os("PATH").unwrap_or_default());
        command.env("HOME", self.lab.path(""));
        command
    }

    /// Returns a git command with git-lfs on the node's machine.
    pub(super) fn git(&self, node: Node, directory: &Path, args: &[&str]) -> Reply {
        let mut git = self.client(node, "git");
        for setting in [
            "user.name=Test",
            "user.email=test@example.invalid",
            "filter.lfs.process=git-lfs filter-process",
            "filter.lfs.required=true",
            "lfs.locksverify=false",
            "lfs.transfer.maxretries=1",
        ] {
            git.args(["-c", setting]);
        }
        git.env("GIT_CONFIG_NOSYSTEM", "1");
        Reply::of(
            git.env("GIT_TERMINAL_PROMPT", "0")
                .current_dir(directory)
                .args(args),
        )
    }

    /// Returns a curl command for a route, with a token that may write.
    pub(super) fn curl(&self, node: Node, route: &str) -> StepResult<Command> {
        let url = self.run(node, &["url", "--write"]).accept()?;
        let (server, _) = url.rsplit_once('/').expect("a URL");
        let mut curl = self.client(node, "curl");
        curl.args(["-sS", "--fail-with-body", &format!("{server}{route}")]);
        Ok(curl)
    }

    /// Returns the status of a node, and of its main volume.
    pub(super) fn status(&self, node: Node) -> (Value, Value) {
        let status = self.run(node, &["status", "--json"]).json();
        let mut volumes = items(&status["volumes"]).iter();
        let volume = volumes.find(|volume| volume["name"] == "cell").cloned();
        (status, volume.unwrap_or_default())
    }

    /// Returns the names of the peers that a node shows in one of the given states.
    pub(super) fn list_peers(status: &Value, states: &[&str]) -> BTreeSet<String> {
        let peers = items(&status["peers"]).iter();
        let peers = peers.filter(|peer| states.iter().any(|state| peer["state"] == *state));
        let names = peers.filter_map(|peer| peer["name"].as_str());
        names.map(str::to_owned).collect()
    }

    /// Waits until a node has committed its writes, and notes its heads.
    pub(super) fn wait_committed(&mut self, node: Node) -> StepResult {
        let mut volume = Value::Null;
        // A change that lacks its voters stays uncommitted, and would hide the end of later commits.
        let is_apart = self.reachable_from(node).len() < self.members().len();
        let may_lack_voters = self.has_ordered && is_apart;
        let is_committed = eventually(if may_lack_voters { PATIENCE } else { SOON }, || {
            volume = self.status(node).1;
            volume["dirty"] == 0
        });
        if !is_committed && may_lack_voters {
            return Err(Interruption::Refused("a change lacks voters".to_owned()));
        }
        if !is_committed {
            return violate("a write is not committed", format!("n{node}: {volume}"));
        }
        let heads = items(&volume["heads"])
            .iter()
            .filter_map(|head| head["id"].as_str());
        self.heads.extend(heads.map(str::to_owned));
        Ok(())
    }

    pub(super) fn scan(&self, node: Node) -> DiskScan {
        DiskScan::read(self.state(node))
    }

    /// Writes a content to a file outside all folders.
    pub(super) fn stage(&self, content: ContentId) -> String {
        let path = self.lab.path("staged");
        fs::write(&path, self.ledger.contents.bytes(content)).expect("written");
        path.display().to_string()
    }

    /// Returns a directory outside all folders that does not exist.
    pub(super) fn scratch(&self) -> PathBuf {
        let path = self.lab.path("scratch");
        if path.exists() {
            fs::remove_dir_all(&path).expect("removed");
        }
        path
    }

    /// Lists the files below a directory that have the length of a content.
    pub(super) fn list(&self, top: &Path) -> Listing {
        let mut listing = Listing::new();
        let mut pending = vec![String::new()];
        while let Some(directory) = pending.pop() {
            let entries = fs::read_dir(top.join(&directory)).into_iter().flatten();
            for name in entries.flatten().map(|entry| entry.file_name()) {
                let path = format!("{directory}{}", name.to_string_lossy());
                match fs::metadata(top.join(&path)) {
                    _ if path.starts_with('.') => {}
                    Ok(metadata) if metadata.is_dir() => pending.push(format!("{path}/")),
                    Ok(metadata) => {
                        let content = self.ledger.contents.find_by_length(metadata.len());
                        listing.extend(content.map(|content| (path, content)));
                    }
                    Err(_) => {}
                }
            }
        }
        listing
    }

    pub(super) fn list_folder(&self, node: Node) -> Listing {
        self.list(&self.path(node, ""))
    }

    /// Lists each commit of the node's log with its files, newest first.
    pub(super) fn list_history(&self, node: Node) -> Vec<(String, Listing)> {
        let log = self.run(node, &["log", "--json", "-n", "1000"]).json();
        let ids = items(&log["log"])
            .iter()
            .filter_map(|entry| entry["id"].as_str());
        ids.map(|id| self.list_commit(node, id)).collect()
    }

    /// Lists the noted heads with their files. Unlike the ids of the log, they outlast a purge.
    pub(super) fn list_heads(&self, node: Node) -> Vec<(String, Listing)> {
        self.heads
            .iter()
            .map(|id| self.list_commit(node, id))
            .collect()
    }

    fn list_commit(&self, node: Node, id: &str) -> (String, Listing) {
        (
            id.to_owned(),
            self.list(&self.path(node, &format!(".cellfs/at/{id}"))),
        )
    }
}

impl Drop for Cell {
    /// Waits for the killed nodes, which would otherwise stay as zombies through a long run.
    fn drop(&mut self) {
        for process in self
            .machines
            .values_mut()
            .filter_map(|machine| machine.process.take())
        {
            process.kill();
        }
    }
}
