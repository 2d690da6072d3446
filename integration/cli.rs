//! The command line and the control socket, tested against a fake node.

mod config;
mod fake;
mod keep;
mod objects;
mod protocol;

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use cellfs_control::lock::StateLock;
use rustix::process::{Pid, Signal};

use fake::cellfs;

struct CommandOutput {
    code: i32,
    out: String,
    err: String,
}

impl From<Output> for CommandOutput {
    fn from(o: Output) -> Self {
        let out = String::from_utf8(o.stdout).expect("text");
        let out = out
            .strip_prefix(fake::HARNESS_PREFIX)
            .unwrap_or(&out)
            .to_owned();
        Self {
            code: o.status.code().unwrap_or(-1),
            out,
            err: String::from_utf8(o.stderr).expect("text"),
        }
    }
}

/// A state directory and a mount point. Stops the node on drop.
struct CliFixture {
    dir: tempfile::TempDir,
    state: PathBuf,
}

impl CliFixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("tempdir");
        std::fs::create_dir(dir.path().join("mnt")).expect("made");
        let state = dir.path().join("state");
        Self { dir, state }
    }

    fn mnt(&self) -> String {
        let mnt = self.dir.path().join("mnt").canonicalize().expect("there");
        mnt.display().to_string()
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut c = cellfs(args);
        c.env("CELLFS_STATE", &self.state);
        c
    }

    fn run(&self, args: &[&str]) -> CommandOutput {
        self.command(args).output().expect("runs").into()
    }

    fn run_as(&self, fake: &str, args: &[&str]) -> CommandOutput {
        let mut c = self.command(args);
        c.env(fake::ENV_KIND, fake).output().expect("runs").into()
    }

    fn ok(&self, words: &[&str]) -> String {
        let output = self.run(words);
        assert_eq!(output.code, 0, "{words:?}: {}", output.err);
        output.out
    }

    fn json(&self, args: &[&str]) -> serde_json::Value {
        serde_json::from_str(&self.ok(args)).expect("JSON")
    }

    fn pid(&self) -> Option<u32> {
        StateLock::holder(&self.state)
    }
}

impl Drop for CliFixture {
    fn drop(&mut self) {
        if let Some(pid) = self.pid() {
            kill(pid, Signal::TERM);
            let begin = Instant::now();
            while self.pid().is_some() && begin.elapsed() < Duration::from_secs(90) {
                std::thread::sleep(Duration::from_millis(5));
            }
        }
    }
}

fn kill(pid: u32, signal: Signal) {
    if let Some(pid) = Pid::from_raw(pid.cast_signed()) {
        let _ = rustix::process::kill_process(pid, signal);
    }
}

fn eventually(what: &str, mut is: impl FnMut() -> bool) {
    let begin = Instant::now();
    while !is() {
        assert!(begin.elapsed() < Duration::from_secs(90), "{what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn mount_daemonizes_and_prints_connection_details() {
    let home = CliFixture::new();
    let mnt = home.mnt();
    let out = home.ok(&["mount", &mnt, "--name", "n1", "--listen", "127.0.0.1:9"]);
    let lines: Vec<&str> = out.lines().collect();
    assert_eq!(lines.first(), Some(&"node abc123"));
    assert_eq!(lines[1..], ["git http://127.0.0.1:9/cell.git"]);
    let status = home.json(&["status", "--json"]);
    assert_eq!(status["v"], 1);
    assert_eq!(status["name"], "n1");
    assert_eq!(status["pid"], home.pid().expect("runs"));
    assert_eq!(status["mounts"][0]["dir"], mnt.as_str());
    let volume = &status["volumes"][0];
    for key in ["name", "view", "heads", "dirty", "behind", "journal"] {
        assert!(volume.get(key).is_some(), "{key}");
    }
    for key in ["node", "branch", "seq", "id", "content"] {
        assert!(volume["heads"][0].get(key).is_some(), "{key}");
    }
    assert!(home.ok(&["status", "--verbose"]).contains("VOLUME  VIEW"));
    assert!(home.state.join("log").exists());
}

#[test]
fn a_second_mount_is_attached_and_umount_detaches() {
    let home = CliFixture::new();
    home.ok(&["serve"]);
    let pid = home.pid().expect("runs");
    let out = home.ok(&["mount", &home.mnt(), "--volume", "other", "--read-only"]);
    assert!(out.starts_with("node abc123\n"), "{out}");
    assert_eq!(home.pid(), Some(pid));
    let mounts = &home.json(&["status", "--json"])["mounts"];
    assert_eq!(mounts[0]["volume"], "other");
    assert_eq!(mounts[0]["read_only"], true);
    home.ok(&["umount", &home.mnt()]);
    let again = home.run(&["umount", &home.mnt()]);
    assert_eq!(again.code, 1);
    assert!(
        again.err.contains("Error: nothing is mounted on"),
        "{}",
        again.err
    );
    home.ok(&["umount", "--all"]);
    assert_eq!(home.pid(), None);
    let gone = home.run(&["status"]);
    assert_eq!(gone.code, 4);
    assert!(
        gone.err
            .contains("Hint: start one: cellfs mount DIR --state")
    );
}

#[test]
fn invite_and_url_print_a_single_value() {
    let home = CliFixture::new();
    home.ok(&["serve", "--listen", "127.0.0.1:9"]);
    let ticket = home.ok(&["invite", "--uses", "3", "--expires", "10min"]);
    assert_eq!(ticket, "TICKET-3-600\n");
    assert_eq!(
        home.ok(&["volume", "url"]),
        "http://cell:read@127.0.0.1:9/cell.git\n"
    );
    let url = home.ok(&["volume", "url", "--write", "--volume", "v"]);
    assert_eq!(url, "http://cell:write@127.0.0.1:9/v.git\n");
    let url = home.ok(&["volume", "url", "--host", "files.example.org"]);
    assert_eq!(url, "http://cell:read@files.example.org/cell.git\n");
    let wrong = home.run(&["invite", "--expires", "soon"]);
    assert_eq!(wrong.code, 2);
    assert!(wrong.err.contains("--expires 24h"), "{}", wrong.err);
}

#[test]
fn members_log_and_conflicts_print_text_and_json() {
    let home = CliFixture::new();
    home.ok(&["mount", &home.mnt()]);
    let members = home.ok(&["node", "list"]);
    assert!(
        members.contains("pending") && members.contains("AB-12"),
        "{members}"
    );
    assert_eq!(
        home.json(&["node", "list", "--json"])["members"][0]["code"],
        "AB-12"
    );
    assert_eq!(
        home.ok(&["node", "admit", "AB-12"]),
        "admitted def456 (n2)\n"
    );
    let refused = home.run(&["node", "admit", "XX-99"]);
    assert_eq!((refused.code, refused.out.as_str()), (5, ""));
    home.ok(&["node", "forget", "def456"]);
    let path = format!("{}/src/../a b", home.mnt());
    let log = home.json(&["log", &path, "-n", "7", "--json"]);
    // The command asks for one entry more, which shows whether the list is complete.
    assert_eq!(log["log"][0]["summary"], "cell a b 8");
    assert!(home.ok(&["log"]).contains("2026-11-21 07:55:03Z"));
    let outside = home.run(&["log", "/nowhere/x"]);
    assert_eq!(outside.code, 1);
    assert_eq!(
        home.json(&["conflicts", "--json"])["conflicts"][0]["path"],
        "a"
    );
    let both = home.json(&["conflicts", "--json"]);
    assert_eq!(both["conflicts"].as_array().map(Vec::len), Some(2));
    assert!(home.ok(&["conflicts"]).contains("WRITTEN"));
    // With `--volume`, a path is relative to the volume's root.
    let output = home.run(&["resolve", "d/f", "--take", "node:n2", "--volume", "v"]);
    assert_eq!(output.code, 1);
    assert!(
        output.err.contains("Node(\"n2\")") && output.err.contains("\"d/f\""),
        "{}",
        output.err
    );
    assert!(
        output.err.contains("Hint: cellfs conflicts"),
        "{}",
        output.err
    );
    assert_eq!(home.run(&["resolve", "f"]).code, 2);
    assert_eq!(home.run(&["restore", "f"]).code, 2);
    let done = home.json(&["restore", &path, "--at", "1h", "--json"]);
    assert_eq!(
        (&done["path"], &done["commit"]),
        (&"a b".into(), &"1h".into())
    );
    assert_eq!(
        home.json(&["volume", "merges", "-n", "3", "--json"])["merges"][0]["what"],
        "text 3"
    );
    assert_eq!(
        home.json(&["node", "gc", "--json"])["gc"][0]["after"]["packs"],
        1
    );
    assert!(home.ok(&["node", "gc"]).contains("3 -> 1"));
    let output = home.run(&["diff", "1h", "main", &path]);
    assert_eq!(
        (output.code, output.err.as_str()),
        (1, "Error: 1h main a b\n")
    );
}

#[test]
fn startup_failure_reports_reason_and_exit_code() {
    let home = CliFixture::new();
    let output = home.run_as("refuse", &["mount", &home.mnt()]);
    assert_eq!(output.code, 5);
    assert_eq!(
        output.err,
        "Error: the ticket has expired\nHint: ask for another: cellfs invite\n"
    );
    assert_eq!(home.pid(), None);
    let output = home.run_as("die", &["mount", &home.mnt()]);
    assert_eq!(output.code, 70);
    assert!(
        output.err.contains("ended before it was ready"),
        "{}",
        output.err
    );
    let output = home.run_as("panic", &["mount", &home.mnt()]);
    assert_eq!(output.code, 70, "{}", output.err);
    let what = "Error: a bug in cellfs: as told\n";
    assert!(output.err.starts_with(what), "{}", output.err);
    let output = home.run_as("quit", &["serve"]);
    assert_eq!(output.code, 1, "{}", output.err);
    let output = home.run_as("refuse", &["serve", "-f"]);
    assert_eq!(output.code, 5);
    assert!(output.err.contains("Hint: ask for another"));
}

#[test]
fn pairing_code_must_be_confirmed() {
    let home = CliFixture::new();
    let output = home.run_as("pair", &["mount", &home.mnt()]);
    assert_eq!(output.code, 5);
    let shown = output.err.matches("pairing code QX-77").count();
    assert_eq!(shown, 1, "{}", output.err);
    assert!(output.err.contains("--yes QX-77"), "{}", output.err);
    let output = home.run_as("pair", &["mount", &home.mnt(), "--yes", "QX-78"]);
    assert_eq!(output.code, 5);
    let output = home.run_as("pair", &["mount", &home.mnt(), "--yes", "qx77"]);
    assert_eq!(output.code, 0, "{}", output.err);
}

#[test]
fn state_directory_is_exclusive() {
    let home = CliFixture::new();
    home.ok(&["serve"]);
    let pid = home.pid().expect("runs");
    for words in [
        &["serve"][..],
        &["serve", "-f"],
        &["mount", "-f", &home.mnt()],
    ] {
        let output = home.run(words);
        assert_eq!(output.code, 1, "{words:?}");
        let state = home.state.clone();
        let what = format!(
            "Error: state {} is in use by process {pid}\n",
            state.display()
        );
        assert!(output.err.starts_with(&what), "{}", output.err);
    }
    // A killed node leaves a stale socket, which the next node replaces.
    kill(pid, Signal::KILL);
    eventually("the lock is free", || home.pid().is_none());
    assert!(home.state.join("control.sock").exists());
    assert_eq!(home.run(&["status"]).code, 4);
    home.ok(&["serve"]);
    assert_ne!(home.pid(), Some(pid));
}

#[test]
fn foreground_node_exits_cleanly_on_sigterm() {
    let home = CliFixture::new();
    let mut child = home
        .command(&["mount", "-f", &home.mnt()])
        .stdout(Stdio::piped())
        .spawn()
        .expect("runs");
    eventually("it runs", || home.run(&["status"]).code == 0);
    assert_eq!(home.pid(), Some(child.id()));
    kill(child.id(), Signal::TERM);
    assert_eq!(child.wait().expect("waited").code(), Some(0));
    let mut out = String::new();
    let mut stdout = child.stdout.take().expect("piped");
    stdout.read_to_string(&mut out).expect("text");
    assert!(
        out.contains("node abc123\n") && !out.contains("join"),
        "{out}"
    );
}

#[test]
fn node_exits_if_its_parent_dies_during_startup() {
    let home = CliFixture::new();
    let mut child = home
        .command(&["mount", &home.mnt()])
        .env(fake::ENV_KIND, "slow")
        .stdout(Stdio::null())
        .spawn()
        .expect("runs");
    eventually("the node begins", || home.pid().is_some());
    child.kill().expect("ours");
    child.wait().expect("waited");
    eventually("the node has gone", || home.pid().is_none());
}

#[test]
fn wrong_usage_and_configuration_exit_with_2() {
    let home = CliFixture::new();
    let file = home.dir.path().join("c.toml");
    let config = |text: &str| {
        std::fs::write(&file, text).expect("written");
        let file = file.display().to_string();
        home.run(&["mount", &home.mnt(), "--config", &file])
    };
    let output = config("lisen = '1.2.3.4'\n");
    assert_eq!(output.code, 2);
    assert!(output.err.contains("unknown key `lisen`"), "{}", output.err);
    assert!(
        output.err.ends_with("Hint: did you mean `listen`?\n"),
        "{}",
        output.err
    );
    assert_eq!(config("listen = 5\n").code, 2);
    assert_eq!(config("listen = 'x'\n").code, 2);
    assert_eq!(config("log = '==='\n").code, 2);
    for words in [
        &["mount"][..],
        &["mout", "x"],
        &["invite", "--uses", "0"],
        &["hook", "x"],
        &[],
    ] {
        let output = home.run(words);
        assert_eq!(output.code, 2, "{words:?}: {}{}", output.out, output.err);
    }
    assert!(
        home.run(&["mout"])
            .err
            .starts_with("Error: unrecognized subcommand")
    );
    let missing = home.run(&["mount", "/proc/nonexistent/x"]);
    assert_eq!(missing.code, 1);
    assert!(
        missing.err.contains("cannot create /proc/nonexistent/x"),
        "{}",
        missing.err
    );
    assert_eq!(home.run(&["umount", "/"]).code, 1);
}

#[test]
fn flag_overrides_environment_overrides_file() {
    let home = CliFixture::new();
    let file = home.dir.path().join("c.toml");
    std::fs::write(
        &file,
        "name = 'file'\nlisten = '127.0.0.1:7'\nvolume = 'fv'\n",
    )
    .expect("written");
    let output: CommandOutput = home
        .command(&["mount", &home.mnt(), "--volume", "flag"])
        .env("CELLFS_CONFIG", &file)
        .env("CELLFS_NAME", "env")
        .env("CELLFS_VOLUME", "env")
        .output()
        .expect("runs")
        .into();
    assert_eq!(output.code, 0, "{}", output.err);
    let status = home.json(&["status", "--json"]);
    assert_eq!(status["name"], "env");
    assert_eq!(status["listen"], "127.0.0.1:7");
    assert_eq!(status["mounts"][0]["volume"], "flag");
}

#[test]
fn the_former_variable_of_a_setting_counts_unless_the_present_one_is_set() {
    let home = CliFixture::new();
    for (variable, value) in [("CELLFS_ZONE", "3"), ("CELLFS_COPIES_BEFORE_DROP", "2")] {
        let mut command = home.command(&["config"]);
        command.env("CELLFS_COPIES", "3").env(variable, "2");
        let output: CommandOutput = command.output().expect("runs").into();
        let mut rows = output.out.lines();
        let row = rows.find(|row| row.starts_with("copies-before-drop"));
        assert!(row.expect("a row").trim_end().ends_with(value), "{row:?}");
    }
}

#[test]
fn help_version_and_closed_stdout_work() {
    let home = CliFixture::new();
    assert!(home.ok(&["--help"]).contains("exit-codes"));
    let codes = home.ok(&["exit-codes"]);
    assert!(
        codes.contains("4   no node runs on this state directory"),
        "{codes}"
    );
    assert!(home.ok(&["version"]).starts_with("cellfs 0."));
    for what in ["control protocol ", "peer protocol ", "disk formats: "] {
        assert!(home.ok(&["version"]).contains(what), "{what}");
    }
    let version = home.json(&["version", "--json"]);
    assert_eq!(version["v"], 1);
    assert_eq!(version["peer"], cellfs_network::peers::PROTOCOL_VERSION);
    assert_eq!(version["disk"]["journal"], 1);
    // The read end of the pipe closes before the program writes.
    let program = env!("CARGO_BIN_EXE_cellfs");
    let script = format!("{{ sleep 0.2; {program} version; echo $? >&2; }} | true; sleep 0.5");
    let out = Command::new("sh")
        .args(["-c", &script])
        .output()
        .expect("sh");
    assert_eq!(String::from_utf8_lossy(&out.stderr), "3\n");
}

#[test]
fn the_shipped_program_runs_hooks_only_for_git() {
    for hook in ["pre-receive", "proc-receive"] {
        let mut child = Command::new(harness::program())
            .args(["hook", hook])
            .stdin(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .expect("runs");
        assert_eq!(child.wait().expect("waited").code(), Some(1));
        let mut said = String::new();
        child
            .stderr
            .take()
            .expect("piped")
            .read_to_string(&mut said)
            .expect("text");
        assert!(said.starts_with("Error: "), "{said}");
    }
}

fn send_raw_request(state: &Path, bytes: &[u8]) -> String {
    let mut stream = UnixStream::connect(state.join("control.sock")).expect("connected");
    // The node may close the connection before reading an invalid request fully.
    let _ = stream.write_all(bytes);
    let _ = stream.shutdown(std::net::Shutdown::Write);
    let mut answer = String::new();
    let _ = stream.read_to_string(&mut answer);
    answer
}

#[test]
fn control_socket_survives_malformed_requests() {
    use std::os::unix::fs::PermissionsExt;
    let home = CliFixture::new();
    home.ok(&["serve"]);
    let state = home.state.clone();
    let mode = |p: &str| {
        let m = std::fs::metadata(state.join(p)).expect("there");
        m.permissions().mode() & 0o777
    };
    assert_eq!(
        (mode(""), mode("control.sock"), mode("log")),
        (0o700, 0o600, 0o600)
    );
    assert!(send_raw_request(&state, b"{\"v\":2,\"op\":\"status\"}\n").contains("\"ok\":"));
    assert!(
        send_raw_request(&state, b"{\"v\":3,\"op\":\"future\"}\n").contains("control protocol 2")
    );
    assert!(send_raw_request(&state, b"{\"v\":2,\"op\":\"nonsense\"}\n").contains("\"error\""));
    assert!(send_raw_request(&state, &vec![b'a'; 3 << 20]).contains("at most 1048576 bytes"));
    for n in 0..300_usize {
        let mut bytes = vec![0; n];
        getrandom::fill(&mut bytes).expect("chance");
        bytes.push(b'\n');
        send_raw_request(&state, &bytes);
    }
    home.ok(&["status"]);
}

#[test]
fn a_state_with_a_long_path_works() {
    let mut home = CliFixture::new();
    home.state = home.dir.path().join("x".repeat(120)).join("state");
    home.ok(&["mount", &home.mnt()]);
    home.ok(&["status"]);
    home.ok(&["umount", "--all"]);
}
