//! Real machines: each node is a process with a mounted folder, in a network namespace of its own.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use harness::net::TestNetwork;
use harness::whole_cell::cell::{HttpCall, MACHINES, Reply, name_of};
use harness::whole_cell::disks::{FileLengths, list_lengths, write_durably};
use harness::whole_cell::lab::{FileWriter, Folder, Lab};
use harness::whole_cell::ledger::Node;
use harness::whole_cell::program_lab::{ProgramLab, limited};
use harness::whole_cell::steps::StepResult;
use harness::{RunningNode, TestCluster, TestNodeBuilder};

use super::link::{LinkRelay, LinkSetup};

#[derive(Debug)]
pub(super) struct RealLab {
    setups: BTreeMap<Node, TestNodeBuilder>,
    processes: BTreeMap<Node, RunningNode>,
    /// The slow link between the machines, if they have no bridge.
    pub(super) relay: Option<LinkRelay>,
    programs: ProgramLab,
}

impl RealLab {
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
}

impl Lab for RealLab {
    fn programs(&self) -> StepResult<&ProgramLab> {
        Ok(&self.programs)
    }

    fn large_file_bytes(&self) -> usize {
        4 << 20
    }

    fn has_slow_links(&self) -> bool {
        self.relay.is_some()
    }

    /// Real machines get no such faults.
    fn is_impaired(&self, _: Node) -> bool {
        false
    }

    fn path(&self, name: &str) -> PathBuf {
        self.programs.cluster.path(name)
    }

    fn state(&self, node: Node) -> &Path {
        &self.setups[&node].state
    }

    fn argument(&self, node: Node, path: &str) -> String {
        self.setups[&node].dir.join(path).display().to_string()
    }

    fn folder(&self, node: Node) -> Box<dyn Folder> {
        Box::new(MountedFolder(self.setups[&node].dir.clone()))
    }

    fn log(&self, node: Node) -> String {
        let log = self.path(&format!("{}.log", name_of(node)));
        String::from_utf8_lossy(&fs::read(log).unwrap_or_default()).into_owned()
    }

    fn is_running(&self, node: Node) -> bool {
        self.processes.contains_key(&node)
    }

    fn start(&mut self, node: Node, flags: &[&str], days: i64) -> Result<(), String> {
        let mut wrapper: Vec<OsString> = self.programs.net.nsenter_prefix(node).into();
        if days != 0 {
            wrapper.extend(harness::shift_wall_clock(&format!("{days:+}d")));
        }
        let setup = self.setups[&node].clone().under(wrapper).args(flags);
        self.processes.insert(node, setup.spawn().try_ready()?);
        Ok(())
    }

    fn stop(&mut self, node: Node) -> bool {
        self.processes
            .remove(&node)
            .is_none_or(RunningNode::terminate)
    }

    fn kill(&mut self, node: Node) {
        if let Some(process) = self.processes.remove(&node) {
            process.kill();
        }
    }

    fn allow_only(&mut self, hears: &dyn Fn(Node, Node) -> bool) {
        self.programs.net.allow_only(hears);
    }

    fn heal(&mut self, is_cut: bool) {
        if is_cut {
            self.programs.net.heal();
        }
    }

    fn run_on_all(&self, nodes: &[Node], args: &[&str], limit: Duration) -> Vec<Reply> {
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

    /// Sends the request with curl.
    fn call_http(&self, node: Node, server: &str, call: HttpCall<'_>) -> Reply {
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

impl Drop for RealLab {
    /// Waits for the killed nodes, which would otherwise stay as zombies through a long run.
    fn drop(&mut self) {
        (1..=MACHINES).for_each(|node| self.kill(node));
    }
}

#[derive(Debug)]
struct MountedFolder(PathBuf);

impl MountedFolder {
    fn path(&self, path: &str) -> PathBuf {
        self.0.join(path)
    }
}

impl Folder for MountedFolder {
    fn exists(&self, path: &str) -> bool {
        self.path(path).exists()
    }

    /// Reads a file in a process of its own, because a read of absent content blocks.
    fn read(&self, path: &str, limit: Duration) -> Reply {
        Reply::of(limited(limit, "cat").arg(self.path(path)))
    }

    fn write_durably(&self, path: &str, bytes: &[u8]) -> io::Result<()> {
        write_durably(&self.path(path), bytes)
    }

    fn create(&self, path: &str) -> io::Result<Box<dyn FileWriter>> {
        fs::create_dir_all(self.path(path).parent().expect("a directory"))?;
        Ok(Box::new(File::create(self.path(path))?))
    }

    fn set_len(&self, path: &str, len: u64) -> io::Result<()> {
        File::options()
            .write(true)
            .open(self.path(path))?
            .set_len(len)
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        fs::remove_file(self.path(path))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::create_dir_all(self.path(to).parent().expect("a directory"))?;
        fs::rename(self.path(from), self.path(to))
    }

    fn list_lengths(&self, top: &str) -> FileLengths {
        list_lengths(&self.path(top))
    }
}
