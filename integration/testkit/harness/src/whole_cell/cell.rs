//! The cell of one sequence, and the ways to talk to its nodes. The machines are real or simulated.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::catalog::StepCatalog;
use super::content::ContentId;
use super::disks::{DiskScan, FileLengths, list_lengths};
use super::lab::{Folder, Lab};
use super::ledger::{Ledger, Node};
use super::steps::ordering::{knows_ordered_directory, list_lost_majority};
use super::steps::{
    Backup, Interruption, LimitHistory, MirrorServer, ProgramHistory, StepResult, violate,
};
use crate::SOON;

/// The commands that refuse to choose among several volumes. They run outside the folders, and mean the main volume.
const CHOOSY_COMMANDS: [&str; 17] = [
    "copies drop",
    "copies pin",
    "copies unpin",
    "mirror add",
    "object remove",
    "order",
    "resolve",
    "restore",
    "share",
    "undo",
    "volume convert",
    "volume default",
    "volume export",
    "volume protect",
    "volume purge",
    "volume quota",
    "volume retention",
];

/// The number of machines that can run a node.
pub const MACHINES: usize = 5;
/// The name of the ignored file.
pub const LOCAL_FILE: &str = ".env";
/// The volume that only some nodes store.
pub const RESTRICTED_VOLUME: &str = "media";
/// The time after which the test gives up a command that may wait for absent nodes by right.
pub const PATIENCE: Duration = Duration::from_secs(20);
/// The time for one large file on link b, or for one outage and a new connection on link c.
const LINK_TIME: Duration = Duration::from_secs(20);

/// The paths of a tree with their contents.
pub type Listing = BTreeMap<String, ContentId>;

/// Polls until `condition` holds. Returns false if the time runs out.
pub fn eventually(within: Duration, mut condition: impl FnMut() -> bool) -> bool {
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
pub struct Reply {
    /// The exit code, or `None` if the test gave the command up.
    pub code: Option<i32>,
    pub stdout: Vec<u8>,
    pub stderr: Vec<u8>,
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

impl From<io::Result<Vec<u8>>> for Reply {
    fn from(read: io::Result<Vec<u8>>) -> Self {
        let stderr = read
            .as_ref()
            .err()
            .map(ToString::to_string)
            .unwrap_or_default();
        Self {
            code: Some(read.is_err().into()),
            stdout: read.unwrap_or_default(),
            stderr: stderr.into_bytes(),
        }
    }
}

impl Reply {
    pub fn of(command: &mut Command) -> Self {
        command.output().expect("the command starts").into()
    }

    pub fn is_ok(&self) -> bool {
        self.code == Some(0)
    }

    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.stdout).unwrap_or_default()
    }

    /// Returns both outputs on one line.
    pub fn text(&self) -> String {
        let all = [&self.stdout[..], b" ", &self.stderr[..]].concat();
        let text = String::from_utf8_lossy(&all);
        text.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    /// Returns the trimmed standard output, or ends the step as refused.
    pub fn accept(&self) -> StepResult<String> {
        let text: String = self.text().chars().take(300).collect();
        match self.code {
            Some(0) => Ok(String::from_utf8_lossy(&self.stdout).trim().to_owned()),
            Some(code) => Err(Interruption::Refused(format!("exit {code}: {text}"))),
            None => Err(Interruption::Refused(format!("given up: {text}"))),
        }
    }
}

/// Returns the items of a JSON list, or none.
pub fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

pub fn name_of(node: Node) -> String {
    format!("n{node}")
}

/// A request to a node's HTTP port.
#[derive(Clone, Copy, Debug)]
pub struct HttpCall<'a> {
    pub method: &'a str,
    /// The path with its query.
    pub route: &'a str,
    pub body: &'a [u8],
}

#[derive(Debug)]
pub struct Machine {
    /// The value of `--keep`.
    pub keep: String,
    /// Whether the machine is on the far side of the network cut.
    pub is_cut_off: bool,
    /// Whether the node has left in good order, so that it can join again with its disk.
    pub has_left: bool,
    pub backup: Option<Backup>,
    /// Whether the node has ever gone back to its backup.
    pub was_restored: bool,
}

/// A cell under test, with its ledger.
#[derive(Debug)]
pub struct Cell {
    pub ledger: Ledger,
    pub machines: BTreeMap<Node, Machine>,
    pub mirror: Option<MirrorServer>,
    pub programs: ProgramHistory,
    /// The days by which the true time of the cell is ahead of the test's clock.
    pub days_passed: i64,
    /// Whether a step has set a number of copies, or has told a node to give up content.
    pub has_layout: bool,
    /// Whether a step has ever ordered a directory.
    pub has_ordered: bool,
    /// A quota that leaves no room.
    pub(super) full_quota: LimitHistory,
    pub(super) protection: LimitHistory,
    /// Whether the number of copies has changed since the cell last settled.
    pub has_new_number: bool,
    /// Whether each machine hears only the two with the neighbouring numbers.
    pub is_chain: bool,
    /// Whether steps get the time for a slow link although there is none, because they must succeed.
    pub is_patient: bool,
    /// The heads that nodes had after their writes.
    heads: BTreeSet<String>,
    pub catalog: &'static StepCatalog,
    pub lab: Box<dyn Lab>,
}

impl Cell {
    /// Founds a cell on machine 1.
    pub fn found(lab: Box<dyn Lab>, catalog: &'static StepCatalog) -> Self {
        let machine = || Machine {
            keep: "share".to_owned(),
            is_cut_off: false,
            has_left: false,
            backup: None,
            was_restored: false,
        };
        let mut cell = Self {
            ledger: Ledger::new(lab.large_file_bytes()),
            machines: (1..=MACHINES).map(|number| (number, machine())).collect(),
            mirror: None,
            programs: ProgramHistory::default(),
            days_passed: 0,
            has_layout: false,
            has_ordered: false,
            full_quota: LimitHistory::default(),
            protection: LimitHistory::default(),
            has_new_number: false,
            is_chain: false,
            is_patient: false,
            heads: BTreeSet::new(),
            catalog,
            lab,
        };
        cell.start(1).expect("the first node starts");
        let rule = format!("{LOCAL_FILE}\n");
        cell.folder(1)
            .write_durably(".cellfsignore", rule.as_bytes())
            .expect("written");
        cell.wait_committed(1).expect("the first commit");
        cell
    }

    /// Returns the lab as the type that the test program has passed to [`Self::found`].
    pub fn lab_as<L: Lab>(&self) -> &L {
        let lab: &dyn Any = &*self.lab;
        lab.downcast_ref().expect("the lab of this program")
    }

    pub fn lab_as_mut<L: Lab>(&mut self) -> &mut L {
        let lab: &mut dyn Any = &mut *self.lab;
        lab.downcast_mut().expect("the lab of this program")
    }

    /// Extends a time after which a step gives up, so that the step can succeed on a slow link too.
    pub fn add_link_time(&self, time: Duration) -> Duration {
        if self.lab.has_slow_links() || self.is_patient {
            time + LINK_TIME
        } else {
            time
        }
    }

    /// Returns [`Self::add_link_time`] of some seconds as the value of a timeout option.
    pub fn format_timeout(&self, seconds: u64) -> String {
        let time = self.add_link_time(Duration::from_secs(seconds));
        format!("{}s", time.as_secs())
    }

    pub fn machine(&mut self, node: Node) -> &mut Machine {
        self.machines.get_mut(&node).expect("a machine")
    }

    pub fn members(&self) -> Vec<Node> {
        self.ledger.members.iter().copied().collect()
    }

    pub fn is_running(&self, node: Node) -> bool {
        self.lab.is_running(node)
    }

    pub fn running(&self) -> Vec<Node> {
        let members = self.members().into_iter();
        members.filter(|member| self.is_running(*member)).collect()
    }

    /// Returns the running members on the node's side of the network cut, with the node itself.
    pub fn reachable_from(&self, node: Node) -> Vec<Node> {
        let side = |member: Node| self.machines[&member].is_cut_off;
        let running = self.running().into_iter();
        running
            .filter(|member| side(*member) == side(node))
            .collect()
    }

    pub fn apply_expiry(&mut self) {
        let running = self.running();
        self.ledger.apply_expiry(&running);
    }

    /// Makes the network follow [`Machine::is_cut_off`]. Both sides reach the mirror's server.
    pub fn apply_network_cut(&mut self) {
        let side = |member: Node| self.machines.get(&member).map(|machine| machine.is_cut_off);
        let is_cut = |a: Node, b| {
            let is_far = self.is_chain && a.abs_diff(b) > 1;
            side(a).zip(side(b)).is_some_and(|(a, b)| is_far || a != b)
        };
        self.lab.allow_only(&|a, b| !is_cut(a, b));
    }

    pub fn state(&self, node: Node) -> &Path {
        self.lab.state(node)
    }

    pub fn folder(&self, node: Node) -> Box<dyn Folder> {
        self.lab.folder(node)
    }

    /// Returns a path in the node's folder for a real program, or skips the step.
    pub fn mounted_path(&self, node: Node, path: &str) -> StepResult<PathBuf> {
        self.lab.programs()?;
        Ok(self.argument(node, path).into())
    }

    /// Returns a path in the node's folder as an argument of a command.
    pub fn argument(&self, node: Node, path: &str) -> String {
        self.lab.argument(node, path)
    }

    pub fn log(&self, node: Node) -> String {
        self.lab.log(node)
    }

    /// Starts a node with the machine's clock, and with further flags.
    pub fn try_start(&mut self, node: Node, flags: &[&str]) -> Result<(), String> {
        let days = self.days_passed + self.ledger.clock_error(node);
        let flags = [&["--keep", &self.machines[&node].keep], flags].concat();
        self.lab.start(node, &flags, days)?;
        self.apply_expiry();
        Ok(())
    }

    /// Starts a node unless it runs.
    pub fn start(&mut self, node: Node) -> StepResult {
        if self.is_running(node) {
            return Ok(());
        }
        let started = self.try_start(node, &[]);
        started.or_else(|why| violate("a node does not start", format!("n{node}: {why}")))?;
        self.wait_committed(node)
    }

    /// Stops a node in good order if it runs.
    pub fn stop(&mut self, node: Node) -> StepResult {
        self.apply_expiry();
        if self.lab.stop(node) {
            Ok(())
        } else {
            violate("a node ends with an error", name_of(node))
        }
    }

    pub fn kill(&mut self, node: Node) {
        self.apply_expiry();
        self.lab.kill(node);
    }

    /// Runs a command of `cellfs`, and gives it up after a time.
    pub fn run_within(&self, node: Node, args: &[&str], limit: Duration) -> Reply {
        let line = args.join(" ") + " ";
        let needs_volume = CHOOSY_COMMANDS
            .iter()
            .any(|command| line.starts_with(&format!("{command} ")));
        let mut args = args.to_vec();
        if needs_volume && !line.contains(" --volume") {
            args.push("--volume=cell");
        }
        self.lab.run_on_all(&[node], &args, limit).remove(0)
    }

    /// Runs a command of `cellfs` that ends by itself.
    pub fn run(&self, node: Node, args: &[&str]) -> Reply {
        self.run_within(node, args, 2 * SOON)
    }

    /// Runs a command of `cellfs` that may wait for absent nodes.
    pub fn run_briefly(&self, node: Node, args: &[&str]) -> Reply {
        self.run_within(node, args, self.add_link_time(PATIENCE))
    }

    /// Returns the URL of a node's HTTP port, with a token that may write in the main volume.
    pub fn find_server(&self, node: Node) -> StepResult<String> {
        self.find_server_of(node, "cell")
    }

    /// Like [`Self::find_server`], for any volume.
    pub fn find_server_of(&self, node: Node, volume: &str) -> StepResult<String> {
        let url = self
            .run(node, &["volume", "url", "--write", "--volume", volume])
            .accept()?;
        let (server, _) = url.rsplit_once('/').expect("a URL");
        Ok(server.to_owned())
    }

    /// Sends an HTTP request. The reply to `HEAD` is the entity tag.
    pub fn call_http(
        &self,
        node: Node,
        method: &str,
        route: &str,
        body: &[u8],
    ) -> StepResult<Reply> {
        let call = HttpCall {
            method,
            route,
            body,
        };
        let below = route.strip_prefix("/v1/files/");
        let volume = below.and_then(|below| below.split(['/', '?']).next());
        let server = self.find_server_of(node, volume.unwrap_or("cell"))?;
        Ok(self.lab.call_http(node, &server, call))
    }

    /// Returns the status of a node, and of its main volume.
    pub fn status(&self, node: Node) -> (Value, Value) {
        let status = self.run(node, &["status", "--json"]).json();
        let mut volumes = items(&status["volumes"]).iter();
        let volume = volumes.find(|volume| volume["name"] == "cell").cloned();
        (status, volume.unwrap_or_default())
    }

    /// Returns the names of the peers that a node shows in one of the given states.
    pub fn list_peers(status: &Value, states: &[&str]) -> BTreeSet<String> {
        let peers = items(&status["peers"]).iter();
        let peers = peers.filter(|peer| states.iter().any(|state| peer["state"] == *state));
        let names = peers.filter_map(|peer| peer["name"].as_str());
        names.map(str::to_owned).collect()
    }

    /// Waits until a node has committed its writes, and notes its heads.
    pub fn wait_committed(&mut self, node: Node) -> StepResult {
        let mut volume = Value::Null;
        // A change that lacks its voters stays uncommitted, and would hide the end of later commits.
        let is_apart = self.reachable_from(node).len() < self.members().len();
        let may_lack_voters = is_apart && knows_ordered_directory(self, node);
        let may_fail = may_lack_voters || self.lab.is_impaired(node);
        let is_committed = eventually(if may_fail { PATIENCE } else { SOON }, || {
            volume = self.status(node).1;
            volume["dirty"] == 0
        });
        if !is_committed && (may_fail || !list_lost_majority(self, node).is_empty()) {
            return Err(Interruption::Refused(
                "a change lacks voters or room".to_owned(),
            ));
        }
        if !is_committed {
            return violate("a write is not committed", format!("n{node}: {volume}"));
        }
        let heads = items(&volume["heads"])
            .iter()
            .filter_map(|head| head["id"].as_str());
        self.heads.extend(heads.map(str::to_owned));
        self.ledger.note_committed(node);
        Ok(())
    }

    pub fn scan(&self, node: Node) -> DiskScan {
        DiskScan::read(self.state(node))
    }

    /// Writes a content to a file outside all folders.
    pub fn stage(&self, content: ContentId) -> String {
        let path = self.lab.path("staged");
        fs::write(&path, self.ledger.contents.bytes(content)).expect("written");
        path.display().to_string()
    }

    /// Returns a directory outside all folders that does not exist.
    pub fn scratch(&self) -> PathBuf {
        let path = self.lab.path("scratch");
        if path.exists() {
            fs::remove_dir_all(&path).expect("removed");
        }
        path
    }

    /// Keeps the files that have the length of a content.
    fn identify(&self, files: FileLengths) -> Listing {
        let identify = |(path, len)| Some((path, self.ledger.contents.find_by_length(len)?));
        files.into_iter().filter_map(identify).collect()
    }

    /// Lists a directory outside the folders.
    pub fn list(&self, top: &Path) -> Listing {
        self.identify(list_lengths(top))
    }

    pub fn list_folder(&self, node: Node) -> Listing {
        self.identify(self.folder(node).list_lengths(""))
    }

    /// Lists each commit of the node's log with its files, newest first.
    pub fn list_history(&self, node: Node) -> Vec<(String, Listing)> {
        let log = self.run(node, &["log", "--json", "-n", "1000"]).json();
        let ids = items(&log["log"])
            .iter()
            .filter_map(|entry| entry["id"].as_str());
        ids.map(|id| self.list_commit(node, id)).collect()
    }

    /// Lists the noted heads with their files. Unlike the ids of the log, they outlast a purge.
    pub fn list_heads(&self, node: Node) -> Vec<(String, Listing)> {
        self.heads
            .iter()
            .map(|id| self.list_commit(node, id))
            .collect()
    }

    pub fn list_commit(&self, node: Node, id: &str) -> (String, Listing) {
        let files = self.folder(node).list_lengths(&format!(".cellfs/at/{id}"));
        (id.to_owned(), self.identify(files))
    }
}
