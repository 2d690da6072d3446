//! Test harness that runs real `cellfs` processes, with a state directory and a mount per node.
//!
//! A [`TestCluster`] owns a test's nodes, and kills and unmounts the nodes even if the test fails.
//! A watchdog kills the nodes on timeout, which unblocks any call stuck on a mount.
//!
//! This crate must not depend on the package `cellfs`, whose unit tests would then wait for a second
//! build of the library.

pub mod account;
pub mod cleanup;
pub mod copies;
pub mod curl;
pub mod edits;
pub mod git;
pub mod linearizability;
mod machine;
pub mod mirrors;
pub mod net;
pub mod observers;
pub mod ordinary_user;
pub mod runner;
pub mod shell;
pub mod trace;
pub mod tree;
mod waiting;
pub mod whole_cell;

use std::ffi::OsString;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use cellfs_control::client::ControlClient;
use cellfs_health::commands::StatusCommand;
use cellfs_health::reports::{NodeStatus, VolumeStatus};
use cleanup::{OrphanGuard, TrackedProcess};
pub use machine::{IoCount, cpu_seconds, free_port, memory_mib};
use rustix::mount::UnmountFlags;
use rustix::process::{Pid, Signal};
use tempfile::TempDir;
pub use testkit::{rounds, sized};
pub use waiting::{wait_converged, wait_converged_apart, wait_until};

/// Timeout for events that normally take far less than a second.
pub const SOON: Duration = Duration::from_secs(90);
/// Default watchdog timeout.
const TEST_TIMEOUT: Duration = Duration::from_secs(420);

/// Returns the binary under test. `CELLFS_TEST_PROGRAM` selects a different build.
pub fn program() -> PathBuf {
    let built = || {
        runner::BUILT_PROGRAM
            .get()
            .expect("the runner has started")
            .clone()
    };
    std::env::var_os("CELLFS_TEST_PROGRAM").map_or_else(built, PathBuf::from)
}

/// Returns the start of a command line that shifts the clock by an offset such as `+1h`.
pub fn faketime(offset: &str) -> [&str; 8] {
    // A killed faketime leaves files that keep the next one with its process id from starting.
    let script = r#"rm -f /dev/shm/sem.faketime_sem_$$ /dev/shm/faketime_shm_$$; exec "$@""#;
    ["sh", "-c", script, "sh", "faketime", "-m", "-f", offset]
}

/// Like [`faketime`], but keeps the program a direct child, and leaves the monotonic clock and file times alone.
pub fn shift_wall_clock(offset: &str) -> Vec<OsString> {
    let [shell, arguments @ ..] = faketime("+0");
    let library = run(Command::new(shell)
        .args(arguments)
        .args(["printenv", "LD_PRELOAD"]));
    let words = format!(
        "env LD_PRELOAD={library} FAKETIME={offset} FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1 \
         FAKETIME_DISABLE_SHM=1"
    );
    words.split_whitespace().map(OsString::from).collect()
}

/// Returns the path of a required tool. Panics if the tool is not installed.
pub fn tool(name: &str) -> PathBuf {
    find_tool(name)
        .unwrap_or_else(|| panic!("{name} is not installed: packaging/setup.sh --for-tests"))
}

/// Searches `PATH`, which the runner begins with the directory of the test tools.
fn find_tool(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    let mut candidates = std::env::split_paths(&path).map(|directory| directory.join(name));
    candidates.find(|candidate| candidate.is_file())
}

/// Runs a command, asserts success, and returns the standard output.
pub fn run(command: &mut Command) -> String {
    let out = command.stdin(Stdio::null()).output().expect("it starts");
    assert!(
        out.status.success(),
        "{command:?}: {}\n{}{}",
        out.status,
        String::from_utf8_lossy(&out.stdout),
        String::from_utf8_lossy(&out.stderr)
    );
    String::from_utf8_lossy(&out.stdout).into_owned()
}

/// Processes to kill and directories to unmount at the end of a test.
#[derive(Debug, Default)]
struct CleanupList {
    pids: Vec<TrackedProcess>,
    dirs: Vec<PathBuf>,
    guard: Option<OrphanGuard>,
}

impl CleanupList {
    fn track(&mut self, pid: u32) {
        if let (Some(process), Some(guard)) = (TrackedProcess::find(pid), &mut self.guard) {
            guard.track(process);
            self.pids.push(process);
        }
    }
}

/// The nodes and the temporary directory of a test.
#[derive(Debug)]
pub struct TestCluster {
    home: TempDir,
    running: Arc<Mutex<CleanupList>>,
    done: Arc<AtomicBool>,
    logs: Mutex<Vec<PathBuf>>,
}

impl Default for TestCluster {
    fn default() -> Self {
        Self::new()
    }
}

impl TestCluster {
    pub fn new() -> Self {
        Self::with_timeout(TEST_TIMEOUT)
    }

    pub fn with_timeout(patience: Duration) -> Self {
        let configured = Duration::from_secs(rounds("CELLFS_TEST_TIMEOUT_S", 0) as u64);
        let patience = patience.max(TEST_TIMEOUT).max(configured);
        let running = Arc::new(Mutex::new(CleanupList::default()));
        let done = Arc::new(AtomicBool::new(false));
        let r = running.clone();
        let d = done.clone();
        std::thread::spawn(move || {
            let end = Instant::now() + patience;
            while Instant::now() < end {
                std::thread::sleep(Duration::from_millis(100));
                if d.load(Ordering::Relaxed) {
                    return;
                }
            }
            eprintln!("this test took more than {patience:?}: its nodes are killed");
            end_all(&r);
        });
        let home = tempfile::Builder::new()
            .prefix("cellfs-test-")
            .tempdir()
            .expect("a temporary directory");
        running.lock().expect("unpoisoned").guard = Some(OrphanGuard::for_directory(home.path()));
        Self {
            home,
            running,
            done,
            logs: Mutex::default(),
        }
    }

    /// Returns a path in the test's temporary directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// A new empty directory.
    pub fn dir(&self, name: &str) -> PathBuf {
        let dir = self.path(name);
        std::fs::create_dir_all(&dir).expect("made");
        dir
    }

    /// Returns a builder for a new node.
    pub fn node(&self, name: &str) -> TestNodeBuilder {
        let log = self.path(&format!("{name}.log"));
        self.logs.lock().expect("unpoisoned").push(log.clone());
        let dir = self.dir(&format!("{name}.mnt"));
        self.running
            .lock()
            .expect("unpoisoned")
            .dirs
            .push(dir.clone());
        TestNodeBuilder {
            name: name.to_owned(),
            state: self.path(&format!("{name}.state")),
            dir,
            log,
            program: program(),
            wrap: ordinary_user::node_wrapper(),
            args: Vec::new(),
            listen: format!("127.0.0.1:{}", free_port()),
            join: None,
            mount: true,
            running: self.running.clone(),
        }
    }

    /// Starts a node with a mount, founding a new cell.
    pub fn first(&self, name: &str) -> RunningNode {
        self.node(name).start()
    }

    /// Starts a cell of `n` nodes.
    pub fn cell(&self, n: usize) -> Vec<RunningNode> {
        let first = self.first("n1");
        let ticket = first.invite(n);
        let mut nodes = vec![first];
        let waiting: Vec<_> = (2..=n)
            .map(|i| self.node(&format!("n{i}")).join(&ticket).spawn())
            .collect();
        nodes.extend(waiting.into_iter().map(StartingNode::ready));
        nodes
    }

    /// Registers a daemonized node for cleanup and returns the pid.
    pub fn adopt(&self, state: &Path) -> u32 {
        let pid = status(state).pid;
        self.running.lock().expect("unpoisoned").track(pid);
        pid
    }

    /// Kills an adopted node and waits for the process to exit.
    pub fn kill(&self, pid: u32) {
        kill_9(pid);
        let gone = || !Path::new(&format!("/proc/{pid}")).exists();
        wait_until(SOON, gone, || format!("{pid} is still there"));
        let mut running = self.running.lock().expect("unpoisoned");
        running.pids.retain(|p| p.pid != pid);
    }

    /// Creates a directory to be unmounted at the end of the test.
    pub fn mount_point(&self, name: &str) -> PathBuf {
        let dir = self.dir(name);
        self.running
            .lock()
            .expect("unpoisoned")
            .dirs
            .push(dir.clone());
        dir
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        self.done.store(true, Ordering::Relaxed);
        end_all(&self.running);
        if let Ok(mut running) = self.running.lock() {
            running.guard = None;
        }
        if std::thread::panicking() {
            if std::env::var_os("CELLFS_TEST_KEEP").is_some_and(|v| v == "1") {
                self.home.disable_cleanup(true);
            }
            for log in self.logs.lock().expect("unpoisoned").iter() {
                let text = std::fs::read(log).unwrap_or_default();
                let text = String::from_utf8_lossy(&text);
                let lines: Vec<&str> = text.lines().collect();
                let tail = lines.get(lines.len().saturating_sub(40)..).unwrap_or(&[]);
                eprintln!("---- {}\n{}", log.display(), tail.join("\n"));
            }
        }
    }
}

fn end_all(running: &Mutex<CleanupList>) {
    let Ok(running) = running.lock() else { return };
    for process in running.pids.iter().filter(|p| p.exists()) {
        kill_9(process.pid);
    }
    for dir in &running.dirs {
        while rustix::mount::unmount(dir, UnmountFlags::FORCE | UnmountFlags::DETACH).is_ok() {}
        if !rustix::process::geteuid().is_root() {
            let mut unmount = Command::new("fusermount3");
            let _it_may_not_be_mounted = unmount.arg("-uzq").arg(dir).output();
        }
    }
}

fn kill_9(pid: u32) {
    send(pid, Signal::KILL);
}

fn send(pid: u32, signal: Signal) {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
    if let Some(pid) = pid {
        let _ = rustix::process::kill_process(pid, signal);
    }
}

/// How to start a node.
#[derive(Clone, Debug)]
pub struct TestNodeBuilder {
    pub name: String,
    pub state: PathBuf,
    pub dir: PathBuf,
    log: PathBuf,
    program: PathBuf,
    wrap: Vec<OsString>,
    args: Vec<OsString>,
    listen: String,
    join: Option<String>,
    mount: bool,
    running: Arc<Mutex<CleanupList>>,
}

impl TestNodeBuilder {
    /// Joins a cell.
    pub fn join(mut self, ticket: &str) -> Self {
        self.join = Some(ticket.to_owned());
        self
    }

    /// Sets the listen address.
    pub fn listen(mut self, at: &str) -> Self {
        at.clone_into(&mut self.listen);
        self
    }

    /// Runs the node without a mount.
    pub fn serve(mut self) -> Self {
        self.mount = false;
        self
    }

    /// Appends command-line arguments.
    pub fn args<S: Into<OsString>>(mut self, args: impl IntoIterator<Item = S>) -> Self {
        self.args.extend(args.into_iter().map(Into::into));
        self
    }

    /// Uses a different binary.
    pub fn program(mut self, program: PathBuf) -> Self {
        self.program = program;
        self
    }

    /// Runs the node under a wrapper such as `strace` or `nsenter`.
    pub fn under<S: Into<OsString>>(mut self, wrap: impl IntoIterator<Item = S>) -> Self {
        self.wrap = wrap.into_iter().map(Into::into).collect();
        self
    }

    /// Runs the node with its clock ahead by an offset such as `+1h`.
    pub fn clock_ahead(self, offset: &str) -> Self {
        self.under(faketime(offset))
    }

    /// Starts the node and waits until ready.
    pub fn start(self) -> RunningNode {
        self.spawn().ready()
    }

    /// Starts the node and does not wait.
    pub fn spawn(self) -> StartingNode {
        let mut line = self.wrap.clone();
        line.push(self.program.clone().into());
        line.push(if self.mount { "mount" } else { "serve" }.into());
        line.extend(["-f".into(), "--state".into(), self.state.clone().into()]);
        line.extend(["--name".into(), self.name.clone().into()]);
        line.extend(["--listen".into(), self.listen.clone().into()]);
        if let Some(ticket) = &self.join {
            line.extend(["--join".into(), ticket.into()]);
        }
        line.extend(self.args.iter().cloned());
        if self.mount {
            line.push(self.dir.clone().into());
        }
        let log = File::options()
            .append(true)
            .create(true)
            .open(&self.log)
            .expect("a log");
        let (first, rest) = line.split_first().expect("a program");
        let mut child = Command::new(first)
            .args(rest)
            .env("RUST_BACKTRACE", "1")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .expect("it starts");
        self.running.lock().expect("unpoisoned").track(child.id());
        let out = BufReader::new(child.stdout.take().expect("piped"));
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            for line in out.lines() {
                let Ok(line) = line else { return };
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        StartingNode {
            setup: self,
            child,
            lines,
        }
    }
}

/// A spawned node that may not be ready yet.
#[derive(Debug)]
pub struct StartingNode {
    setup: TestNodeBuilder,
    child: Child,
    lines: mpsc::Receiver<String>,
}

impl StartingNode {
    /// Waits for the node's startup output, which ends with the git URL.
    pub fn ready(self) -> RunningNode {
        let name = self.setup.name.clone();
        self.try_ready()
            .unwrap_or_else(|e| panic!("node {name} did not start: {e}"))
    }

    /// Like [`Self::ready`], but returns an error if the node exits or times out.
    pub fn try_ready(mut self) -> Result<RunningNode, String> {
        let end = Instant::now() + 2 * SOON;
        let mut startup_lines = Vec::new();
        loop {
            let left = end.saturating_duration_since(Instant::now());
            match self.lines.recv_timeout(left) {
                Ok(line) => {
                    let last = line.starts_with("git ");
                    startup_lines.push(line);
                    if last {
                        break;
                    }
                }
                Err(mpsc::RecvTimeoutError::Timeout) => return Err("too slow".to_owned()),
                Err(mpsc::RecvTimeoutError::Disconnected) => {
                    let status = self.child.wait().expect("a child");
                    return Err(status.to_string());
                }
            }
        }
        let mut setup = self.setup;
        // The ticket is spent, and a restart does not need to join again.
        setup.join = None;
        let pid = if setup.wrap.is_empty() {
            self.child.id()
        } else {
            match ask_status(&setup.state) {
                Ok(status) => status.pid,
                // The node may have exited since.
                Err(e) => {
                    let ended = self.child.wait().expect("a child");
                    return Err(format!("{ended}, and {e}"));
                }
            }
        };
        let mut running = setup.running.lock().expect("unpoisoned");
        running.track(pid);
        drop(running);
        let id = startup_lines
            .iter()
            .find_map(|l| l.strip_prefix("node "))
            .unwrap_or_default()
            .to_owned();
        Ok(RunningNode {
            setup,
            child: self.child,
            pid,
            id,
            startup_lines,
        })
    }

    /// Waits for the node to exit and returns the exit code.
    pub fn wait_for_exit(mut self) -> Option<i32> {
        self.child.wait().expect("a child").code()
    }

    /// Returns the path of the node's log.
    pub fn log_path(&self) -> PathBuf {
        self.setup.log.clone()
    }
}

/// Reads the status from the control socket, because starting a process for each poll is costly.
pub fn ask_status(state: &Path) -> Result<NodeStatus, String> {
    let status = ControlClient::connect(state).and_then(|mut client| client.call(&StatusCommand));
    status.map_err(|e| format!("{e:?}"))
}

fn status(state: &Path) -> NodeStatus {
    ask_status(state).unwrap_or_else(|e| panic!("{e}"))
}

/// Runs a command of `cellfs` on a state directory.
pub fn cellfs(state: &Path, args: &[&str]) -> Output {
    Command::new(program())
        .args(args)
        .env("CELLFS_STATE", state)
        .stdin(Stdio::null())
        .output()
        .expect("it starts")
}

/// A running node.
#[derive(Debug)]
pub struct RunningNode {
    setup: TestNodeBuilder,
    child: Child,
    pid: u32,
    /// The node id.
    pub id: String,
    /// The lines printed at startup.
    pub startup_lines: Vec<String>,
}

impl RunningNode {
    /// Returns a path in the node's mount.
    pub fn at(&self, path: impl AsRef<Path>) -> PathBuf {
        self.setup.dir.join(path)
    }

    pub fn dir(&self) -> &Path {
        &self.setup.dir
    }

    pub fn state(&self) -> &Path {
        &self.setup.state
    }

    pub fn name(&self) -> &str {
        &self.setup.name
    }

    pub fn pid(&self) -> u32 {
        self.pid
    }

    pub fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.pid).ok().and_then(Pid::from_raw);
        rustix::process::kill_process(pid.expect("a process"), signal).expect("it runs");
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.setup.log).unwrap_or_default()
    }

    /// The bare repository of a volume.
    pub fn repo(&self, volume: &str) -> PathBuf {
        self.state().join("volumes").join(volume).join("git")
    }

    /// Runs a `cellfs` command against the node, without checking the exit status.
    pub fn try_cli(&self, args: &[&str]) -> Output {
        cellfs(&self.setup.state, args)
    }

    /// Runs a `cellfs` command line on a pseudo-terminal and types `keys`. Returns the exit code and the screen.
    pub fn cli_on_terminal(&self, line: &str, keys: &str) -> (Option<i32>, String) {
        let mut script = Command::new("script")
            .args(["--quiet", "--return", "--command"])
            .args([&format!(r#""$PROGRAM" {line}"#), "/dev/null"])
            .env("SHELL", "/bin/sh")
            .env("PROGRAM", program())
            .env("CELLFS_STATE", self.state())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("util-linux is installed");
        let keyboard = script.stdin.as_mut().expect("piped");
        keyboard.write_all(keys.as_bytes()).expect("typed");
        let output = script.wait_with_output().expect("a child");
        let screen = String::from_utf8_lossy(&output.stdout).into_owned();
        (output.status.code(), screen)
    }

    /// Runs a `cellfs` command against the node, asserts success, and returns the output.
    pub fn cli(&self, words: &[&str]) -> String {
        let out = self.try_cli(words);
        assert!(
            out.status.success(),
            "cellfs {words:?} on {}: {out:?}",
            self.name()
        );
        String::from_utf8(out.stdout)
            .expect("UTF-8")
            .trim_end()
            .to_owned()
    }

    /// Sets a retention policy that keeps the versions of one period, and no daily or monthly states.
    pub fn keep_only(&self, period: &str) -> String {
        self.set_period(period, "--no-history")
    }

    /// Like [`Self::keep_only`], and prunes the history too.
    pub fn prune_history(&self, period: &str) -> String {
        self.set_period(period, "--history")
    }

    fn set_period(&self, period: &str, history: &str) -> String {
        let command = [
            "volume",
            "retention",
            "--keep-within",
            period,
            history,
            "--yes",
        ];
        self.cli(
            &[
                &command[..],
                &[
                    "--keep-daily",
                    "0",
                    "--keep-monthly",
                    "0",
                    "--volume",
                    "cell",
                ],
            ]
            .concat(),
        )
    }

    /// Returns a ticket valid for `uses` joins.
    pub fn invite(&self, uses: usize) -> String {
        self.cli(&["invite", "--uses", &uses.max(1).to_string()])
    }

    /// Returns a git URL with push access.
    pub fn url(&self, volume: &str) -> String {
        self.cli(&["volume", "url", "--write", "--volume", volume])
    }

    /// Returns one of the node's own tokens, which no command prints.
    fn own_token(&self, token: cellfs_cell::tokens::own::OwnToken) -> String {
        let text = std::fs::read_to_string(self.state().join("tokens")).expect("the tokens");
        let line = text.lines().nth(token as usize);
        line.expect("two tokens").to_owned()
    }

    pub fn status(&self) -> NodeStatus {
        status(&self.setup.state)
    }

    /// Returns the status of the volume `cell`.
    pub fn cell(&self) -> VolumeStatus {
        self.volume("cell")
    }

    pub fn volume(&self, name: &str) -> VolumeStatus {
        let all = self.status().volumes;
        all.into_iter().find(|v| v.name == name).unwrap_or_default()
    }

    pub fn write(&self, path: &str, bytes: impl AsRef<[u8]>) {
        std::fs::write(self.at(path), bytes)
            .unwrap_or_else(|e| panic!("{}:{path}: {e}", self.name()));
    }

    pub fn read(&self, path: &str) -> String {
        std::fs::read_to_string(self.at(path))
            .unwrap_or_else(|e| panic!("{}:{path}: {e}", self.name()))
    }

    /// Returns whether a file has the given content.
    pub fn has(&self, path: &str, bytes: &str) -> bool {
        std::fs::read(self.at(path)).is_ok_and(|b| b == bytes.as_bytes())
    }

    /// Waits until a file has the given content.
    pub fn wait_for(&self, path: &str, bytes: &str) {
        wait_until(
            SOON,
            || self.has(path, bytes),
            || {
                let is = std::fs::read_to_string(self.at(path));
                let is = is.map(|s| s.chars().take(200).collect::<String>());
                format!("{path} on {} is {is:?}", self.name())
            },
        );
    }

    /// Waits until a path is not there.
    pub fn wait_gone(&self, path: &str) {
        wait_until(
            SOON,
            || self.at(path).symlink_metadata().is_err(),
            || format!("{path} is still on {}", self.name()),
        );
    }

    /// Waits until every write is committed.
    pub fn wait_committed(&self) {
        wait_until(
            SOON,
            || self.status().volumes.iter().all(|v| v.dirty == 0),
            || format!("{} is dirty: {:?}", self.name(), self.cell()),
        );
    }

    /// Kills the node with SIGKILL, leaving a dead mount.
    pub fn kill(mut self) -> TestNodeBuilder {
        kill_9(self.pid);
        self.child.wait().expect("a child");
        self.forget();
        self.setup
    }

    /// Sends SIGTERM to a possibly dead node. Returns whether the exit was clean.
    pub fn terminate(mut self) -> bool {
        send(self.pid, Signal::TERM);
        let status = self.child.wait().expect("a child");
        self.forget();
        status.success()
    }

    /// Stops the node and asserts a clean exit.
    pub fn stop(mut self) -> TestNodeBuilder {
        send(self.pid, Signal::TERM);
        let status = self.child.wait().expect("a child");
        self.forget();
        assert!(
            status.success(),
            "{} ended with {status}\n{}",
            self.setup.name,
            self.log()
        );
        self.setup
    }

    /// Returns the CPU seconds used.
    pub fn cpu(&self) -> f64 {
        cpu_seconds(self.pid)
    }

    /// Returns the current and peak resident memory in MiB.
    pub fn memory_mib(&self) -> (u64, u64) {
        memory_mib(self.pid)
    }

    /// Removes the pid from the cleanup list, since pids are reused.
    fn forget(&self) {
        let mut running = self.setup.running.lock().expect("unpoisoned");
        running
            .pids
            .retain(|p| p.pid != self.pid && p.pid != self.child.id());
    }
}
