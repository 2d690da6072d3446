//! Ordered directories, and what locks and databases can rely on without them.

mod behaviour;
mod clients;
mod faults;
mod lock_waits;
mod planted;
mod unordered;
mod voters;

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use cellfs_replication::reports::PeerState;
use harness::{RunningNode, SOON, run, tool, wait_until};
use rustix::fs::FlockOperation;

fn wait_connected(nodes: &[RunningNode]) {
    for node in nodes {
        let count = || {
            node.status()
                .peers
                .iter()
                .filter(|peer| peer.state == PeerState::Connected)
                .count()
        };
        wait_until(
            SOON,
            || count() == nodes.len() - 1,
            || format!("{:?}", node.status().peers),
        );
    }
}

fn order(node: &RunningNode, directory: &str, flags: &[&str]) -> String {
    node.cli(&[&["order", &node.at(directory).display().to_string()], flags].concat())
}

/// Returns the error output of a command that must fail.
fn refusal(node: &RunningNode, words: &[&str]) -> String {
    let output = node.try_cli(words);
    assert!(!output.status.success(), "{words:?}: {output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

pub(crate) fn assert_no_conflicts(node: &RunningNode) {
    let listed: serde_json::Value =
        serde_json::from_str(&node.cli(&["conflicts", "--json"])).expect("JSON");
    assert_eq!(
        listed["conflicts"],
        serde_json::json!([]),
        "on {}",
        node.name()
    );
}

fn open(path: &Path) -> File {
    let file = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(path);
    file.unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn try_lock(file: &File) -> rustix::io::Result<()> {
    rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive)
}

fn lock(path: &Path) -> File {
    let file = open(path);
    file.lock().expect("locked");
    file
}

/// Runs statements with the stock `sqlite3`, and returns the output.
pub(crate) fn sqlite(database: &Path, statements: &str) -> String {
    let mut command = Command::new(tool("sqlite3"));
    command
        .args(["-cmd", ".timeout 60000"])
        .arg(database)
        .arg(statements);
    run(&mut command).trim_end().to_owned()
}

/// A `sqlite3` that keeps its connection open. Dropping it kills the program.
pub(crate) struct SqliteSession(Child, BufReader<ChildStdout>);

impl SqliteSession {
    pub(crate) fn open(database: &Path) -> Self {
        let mut command = Command::new(tool("sqlite3"));
        command
            .args(["-bail", "-cmd", ".timeout 60000"])
            .arg(database);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("it starts");
        let output = BufReader::new(child.stdout.take().expect("piped"));
        Self(child, output)
    }

    /// Runs statements that print one line, and returns it.
    pub(crate) fn ask(&mut self, statements: &str) -> String {
        writeln!(self.0.stdin.as_mut().expect("piped"), "{statements};").expect("it runs");
        let mut line = String::new();
        self.1.read_line(&mut line).expect("read");
        line.trim_end().to_owned()
    }

    /// Lets the program close its connection and end.
    pub(crate) fn close(mut self) {
        drop(self.0.stdin.take());
        self.0.wait().expect("a child");
    }
}

impl Drop for SqliteSession {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
