//! Real machines: each node is a process with a mounted folder, in a network namespace of its own.
//!
//! The simulation has a type of the same name with the same methods.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::cell::{HttpCall, MACHINES, Reply, name_of};
use super::disks::{FileLengths, list_lengths, write_durably};
use super::ledger::Node;
use super::link::{LinkRelay, LinkSetup};
use super::program_lab::{ProgramLab, limited};
use super::steps::StepResult;
use crate::harness::net::TestNetwork;
use crate::harness::{self, RunningNode, TestCluster, TestNodeBuilder};

#[derive(Debug)]
pub(super) struct Lab {
    setups: BTreeMap<Node, TestNodeBuilder>,
    processes: BTreeMap<Node, RunningNode>,
    /// The slow link between the machines, if they have no bridge.
    pub(super) relay: Option<LinkRelay>,
    programs: ProgramLab,
}

impl Lab {
    pub(super) fn new(link: Option<LinkSetup>) -> Self {
        // One more namespace is for the mirror's server.
        let net = match link {
            Some(_) => TestNetwork::bare(MACHINES + 1, false),
            None => TestNetwork::bridge(MACHINES + 1),
        };
        let relay = link.map(|link| LinkRelay::start(&net, MACHINES + 1, link));
        let cluster = TestCluster::with_timeout(Duration::from_secs(1800));
        let setup = |node| (node, net.node(&cluster, node).args(["--plain-http"]));
        Self {
            setups: (1..=MACHINES).map(setup).collect(),
            processes: BTreeMap::new(),
            relay,
            programs: ProgramLab { cluster, net },
        }
    }

    /// Returns the means to run real programs, or skips the step.
    pub(super) fn programs(&self) -> StepResult<&ProgramLab> {
        Ok(&self.programs)
    }

    /// Returns the length above which a file is a large file.
    pub(super) fn large_file_bytes(&self) -> usize {
        4 << 20
    }

    pub(super) fn has_slow_links(&self) -> bool {
        self.relay.is_some()
    }

    /// Returns whether a fault keeps a node from doing its work. Real machines get no such faults.
    pub(super) fn is_impaired(&self, _: Node) -> bool {
        false
    }

    /// Returns a path outside all folders and state directories.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.programs.cluster.path(name)
    }

    pub(super) fn state(&self, node: Node) -> &Path {
        &self.setups[&node].state
    }

    /// Returns a path in the node's folder as an argument of a command.
    pub(super) fn argument(&self, node: Node, path: &str) -> String {
        self.folder(node).path(path).display().to_string()
    }

    pub(super) fn folder(&self, node: Node) -> Folder {
        Folder(self.setups[&node].dir.clone())
    }

    pub(super) fn log(&self, node: Node) -> String {
        let log = self.path(&format!("{}.log", name_of(node)));
        String::from_utf8_lossy(&fs::read(log).unwrap_or_default()).into_owned()
    }

    pub(super) fn is_running(&self, node: Node) -> bool {
        self.processes.contains_key(&node)
    }

    /// Starts a node whose clock is ahead by some days.
    pub(super) fn start(&mut self, node: Node, flags: &[&str], days: i64) -> Result<(), String> {
        let mut wrapper: Vec<OsString> = self.programs.net.nsenter_prefix(node).into();
        if days != 0 {
            wrapper.extend(harness::shift_wall_clock(&format!("{days:+}d")));
        }
        let setup = self.setups[&node].clone().under(wrapper).args(flags);
        self.processes.insert(node, setup.spawn().try_ready()?);
        Ok(())
    }

    /// Stops a node in good order if it runs. Returns false if it ends with an error.
    pub(super) fn stop(&mut self, node: Node) -> bool {
        self.processes
            .remove(&node)
            .is_none_or(RunningNode::terminate)
    }

    pub(super) fn kill(&mut self, node: Node) {
        if let Some(process) = self.processes.remove(&node) {
            process.kill();
        }
    }

    /// Lets a machine hear only the machines that `hears` allows.
    pub(super) fn allow_only(&mut self, hears: impl Fn(Node, Node) -> bool) {
        self.programs.net.allow_only(hears);
    }

    /// Ends all faults. `is_cut` says whether the network may have one.
    pub(super) fn heal(&mut self, is_cut: bool) {
        if is_cut {
            self.programs.net.heal();
        }
    }

    /// Runs a command of `cellfs` on each of some nodes, all at the same time.
    pub(super) fn run_on_all(&self, nodes: &[Node], args: &[&str], limit: Duration) -> Vec<Reply> {
        let spawn = |node: &Node| {
            let mut command = limited(limit, harness::program());
            command.args(args).env("CELLFS_STATE", self.state(*node));
            command.spawn().expect("the command starts")
        };
        let children = Vec::from_iter(nodes.iter().map(spawn));
        let outputs = children
            .into_iter()
            .map(std::process::Child::wait_with_output);
        outputs
            .map(|output| output.expect("a child").into())
            .collect()
    }

    /// Sends a request with curl. The reply to `HEAD` is the entity tag.
    pub(super) fn call_http(&self, node: Node, server: &str, call: HttpCall<'_>) -> Reply {
        let mut curl = self.programs.client(node, "curl");
        curl.args([
            "-sS",
            "--fail-with-body",
            &format!("{server}{}", call.route),
        ]);
        match call.method {
            "GET" => &mut curl,
            "HEAD" => curl.args(["--head", "-o", "/dev/null", "-w", "%header{etag}"]),
            method => {
                let body = self.path("request");
                fs::write(&body, call.body).expect("written");
                curl.args(["-X", method, "-T"]).arg(body)
            }
        };
        Reply::of(&mut curl)
    }
}

impl Drop for Lab {
    /// Waits for the killed nodes, which would otherwise stay as zombies through a long run.
    fn drop(&mut self) {
        (1..=MACHINES).for_each(|node| self.kill(node));
    }
}

/// A mounted folder.
#[derive(Debug)]
pub(super) struct Folder(PathBuf);

impl Folder {
    fn path(&self, path: &str) -> PathBuf {
        self.0.join(path)
    }

    pub(super) fn exists(&self, path: &str) -> bool {
        self.path(path).exists()
    }

    /// Reads a file in a process of its own, because a read of absent content blocks.
    pub(super) fn read(&self, path: &str, limit: Duration) -> Reply {
        Reply::of(limited(limit, "cat").arg(self.path(path)))
    }

    /// Creates or overwrites a file, with the directories above it, and syncs it.
    pub(super) fn write_durably(&self, path: &str, bytes: &[u8]) -> io::Result<()> {
        write_durably(&self.path(path), bytes)
    }

    pub(super) fn set_len(&self, path: &str, len: u64) -> io::Result<()> {
        File::options()
            .write(true)
            .open(self.path(path))?
            .set_len(len)
    }

    pub(super) fn remove(&self, path: &str) -> io::Result<()> {
        fs::remove_file(self.path(path))
    }

    /// Moves a file, and creates the directories above its new name.
    pub(super) fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::create_dir_all(self.path(to).parent().expect("a directory"))?;
        fs::rename(self.path(from), self.path(to))
    }

    /// Lists the files below a directory, but for the names at its top that begin with a dot.
    pub(super) fn list_lengths(&self, top: &str) -> FileLengths {
        list_lengths(&self.path(top))
    }
}
