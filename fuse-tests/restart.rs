//! `cellfs node restart` while programs have files open: the programs see only a delay.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use cellfs_cell::lifecycle::RestartCommand;
use cellfs_control::client::ControlClient;
use harness::{
    RunningNode, SOON, TestCluster, cellfs, git, program, rounds, run, tool, wait_converged,
    wait_until,
};

use crate::programs::FsxRun;

/// Returns whether the kernel can keep folders mounted during a restart. Elsewhere, sequences leave that step out.
fn can_restart_in_place() -> bool {
    let system = rustix::system::uname();
    harness::runner::parse_kernel_release(&system.release().to_string_lossy()) >= (6, 9)
}

/// The step of a sequence that restarts a node under its programs.
pub(crate) fn restart_in_place(node: &RunningNode) {
    if can_restart_in_place() {
        eprintln!("{} restarts in place", node.name());
        node.cli(&["node", "restart"]);
    }
}

/// Starts a process that works in the mount with several kinds of files open.
fn spawn_workload(node: &RunningNode) -> Child {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/fuse-tests/programs/held.py");
    let mut c = Command::new(tool("python3"));
    c.arg(script).arg(node.dir());
    c.stdin(Stdio::piped()).stdout(Stdio::piped());
    c.spawn().expect("it starts")
}

/// Creates more entries than one `getdents` call returns, so that a listing spans restarts.
fn create_wide_directory(node: &RunningNode) {
    let many = node.at("many");
    std::fs::create_dir(&many).expect("made");
    for n in 0..1200 {
        std::fs::File::create(many.join(format!("entry{n}"))).expect("made");
    }
}

fn prepare(node: &RunningNode) {
    // `large` uses passthrough. `behind` goes through the node and starts in memory.
    node.write("large", vec![b'.'; 6_000_000]);
    node.write("behind", vec![b'.'; 100_000]);
    node.wait_committed();
}

/// Asserts that both nodes have the workload's writes.
fn check(a: &RunningNode, b: &RunningNode, times: usize) {
    a.wait_committed();
    wait_converged(&[a, b], "cell", 2 * SOON);
    for node in [a, b] {
        let log = node.read("log");
        assert_eq!(log.lines().count(), times);
        let large = std::fs::read(node.at("large")).expect("read");
        let behind = std::fs::read(node.at("behind")).expect("read");
        let last = times - 1;
        let text = format!("{last:010}");
        let at = last % 10_000 * 100;
        let is_there = |bytes: &[u8], at: usize| bytes[at..at + 10] == *text.as_bytes();
        assert!(is_there(&large, at), "stored, on {}", node.name());
        assert!(
            is_there(&large, 2_000_000 + at),
            "written, on {}",
            node.name()
        );
        assert!(is_there(&behind, at), "behind, on {}", node.name());
        let copies = std::fs::read_dir(node.dir()).expect("read");
        let names = copies.map(|e| e.expect("read").file_name().into_string().expect("text"));
        let copies: Vec<String> = names.filter(|n| n.contains(".conflict-")).collect();
        assert_eq!(copies, Vec::<String>::new(), "on {}", node.name());
    }
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn open_files_survive_restart() {
    let lab = TestCluster::with_timeout(Duration::from_secs(600));
    let mut nodes = lab.cell(2);
    let b = nodes.pop().expect("two");
    let a = nodes.pop().expect("two");
    create_wide_directory(&a);
    prepare(&a);
    let pid = a.pid();
    let mut works = spawn_workload(&a);
    let has_started = || a.at("log").metadata().is_ok_and(|m| m.len() > 0);
    wait_until(SOON, has_started, || "the program wrote nothing".to_owned());
    for n in 0..rounds("CELLFS_TEST_RESTARTS", 4) {
        std::thread::sleep(Duration::from_millis(300 + 170 * (n as u64 % 5)));
        assert_eq!(works.try_wait().expect("asked"), None, "it goes on");
        let said = a.cli(&["node", "restart"]);
        assert!(said.ends_with("serves 1 folder"), "{said}");
        assert_eq!(a.status().pid, pid, "the same process, another program");
        b.write("elsewhere", n.to_string());
        a.wait_for("elsewhere", &n.to_string());
    }
    drop(works.stdin.take());
    let out = works.wait_with_output().expect("it ends");
    assert!(out.status.success(), "{}\n{}", out.status, a.log());
    let said = String::from_utf8_lossy(&out.stdout);
    let (times, slowest) = said.trim().split_once(' ').expect("two numbers");
    eprintln!("{times} times, the slowest took {slowest} ms");
    check(&a, &b, times.parse().expect("a number"));
    let repo = a.repo("cell");
    a.stop();
    b.stop();
    git::fsck(&repo);
}

#[slow]
#[needs::fuse]
#[needs::programs("fsx")]
#[needs::linux(6, 9)]
#[test]
fn fsx_notices_no_restart() {
    let lab = TestCluster::with_timeout(Duration::from_secs(1200));
    let nodes = lab.cell(2);
    let most = rounds("CELLFS_TEST_RESTARTS", 4);
    let mut times = 0;
    // On a fast machine one run of fsx ends before the last restart.
    while times < most {
        let mut fsx = FsxRun::start(&lab, &nodes[0], 200 * most);
        while fsx.is_running() && times < most {
            std::thread::sleep(Duration::from_millis(250));
            nodes[0].cli(&["node", "restart"]);
            times += 1;
        }
        fsx.assert_success();
    }
    wait_converged(&[&nodes[0], &nodes[1]], "cell", 2 * SOON);
    nodes.into_iter().for_each(|n| drop(n.stop()));
}

#[slow]
#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn a_kill_after_a_restart_loses_nothing() {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(2);
    let b = nodes.pop().expect("two");
    let a = nodes.pop().expect("two");
    prepare(&a);
    let mut file = std::fs::OpenOptions::new();
    let mut file = file.append(true).create(true).open(a.at("log"));
    let log = file.as_mut().expect("opened");
    let large = std::fs::OpenOptions::new().write(true).open(a.at("large"));
    let large = large.expect("opened");
    writeln!(log, "before").expect("written");
    a.cli(&["node", "restart"]);
    writeln!(log, "between").expect("written");
    std::os::unix::fs::FileExt::write_all_at(&large, b"between", 77).expect("written");
    a.cli(&["node", "restart"]);
    writeln!(log, "after").expect("written");
    std::os::unix::fs::FileExt::write_all_at(&large, b"after", 99).expect("written");
    let a = a.kill().start();
    for node in [&a, &b] {
        node.wait_for("log", "before\nbetween\nafter\n");
        let has = || {
            let bytes = std::fs::read(node.at("large")).unwrap_or_default();
            bytes.get(77..84) == Some(b"between") && bytes.get(99..104) == Some(b"after")
        };
        wait_until(SOON, has, || format!("{} lacks some", node.name()));
    }
    a.stop();
    b.stop();
}

/// Sends `request` behind so many others that the socket has no room for its answer, and reads late.
fn answer_for_a_slow_client(node: &RunningNode, request: &serde_json::Value) -> Option<String> {
    let send = |fillers: usize, last: &str| {
        let mut socket = UnixStream::connect(node.state().join("control.sock")).expect("connected");
        let lines = "{\"v\":2,\"op\":\"none\"}\n".repeat(fillers) + last;
        socket.write_all(lines.as_bytes()).expect("sent");
        socket
    };
    let probe = send(2000, "");
    let mut unread = vec![0; 1 << 20];
    // A count that is too low only lets the answer leave early.
    std::thread::sleep(Duration::from_secs(1));
    let (length, _) = rustix::net::recv(&probe, &mut unread[..], rustix::net::RecvFlags::PEEK)
        .expect("some answers");
    let fitting = unread[..length].lines().count();
    let endings = || node.log().matches("shutdown requested").count();
    let before = endings();
    let socket = send(fitting, &format!("{request}\n"));
    wait_until(SOON, || endings() > before, || node.log());
    std::thread::sleep(Duration::from_secs(1));
    let answer = BufReader::new(socket).lines().nth(fitting);
    answer.and_then(Result::ok)
}

#[slow]
#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn a_node_answers_before_it_restarts_stops_or_leaves() {
    for request in [
        serde_json::json!({"v": 2, "op": "restart", "program": program()}),
        serde_json::json!({"v": 2, "op": "shutdown"}),
        serde_json::json!({"v": 2, "op": "leave", "force": true}),
    ] {
        let lab = TestCluster::new();
        let node = lab.first("n1");
        let answer = answer_for_a_slow_client(&node, &request).unwrap_or_default();
        assert!(answer.contains(r#""ok""#), "{request}: {answer:?}");
        if request["op"] == "restart" {
            node.write("file", "text");
        }
        node.terminate();
    }
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn concurrent_restarts_keep_the_folder() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    let mut log = std::fs::File::create(node.at("log")).expect("created");
    let state = node.state();
    for _ in 0..5 {
        let outputs = std::thread::scope(|scope| {
            let commands = [(); 3].map(|()| scope.spawn(|| cellfs(state, &["node", "restart"])));
            commands.map(|thread| thread.join().expect("no panic"))
        });
        assert!(
            outputs.iter().any(|output| output.status.success()),
            "{outputs:?}"
        );
        log.write_all(b"x").expect("written");
    }
    drop(log);
    assert_eq!(node.read("log"), "xxxxx");
    node.stop();
}

#[needs::fuse]
#[test]
fn restart_rejects_an_unusable_binary() {
    let lab = TestCluster::new();
    let a = lab.first("n1");
    a.write("f", "text");
    for (other, why) in [
        ("/bin/true", "it is not a cellfs binary"),
        ("/nowhere", "No such file"),
    ] {
        let mut client = ControlClient::connect(a.state()).expect("it answers");
        let program = other.into();
        let e = client
            .call(&RestartCommand { program })
            .expect_err("it cannot");
        assert!(e.what.contains(why), "{e:?}");
        assert_eq!(e.hint, None, "the command lists the steps");
        a.write("f", other);
        assert_eq!(a.read("f"), other);
    }
    a.stop();
}

#[needs::fuse]
#[test]
fn status_and_doctor_notice_a_replaced_program() {
    let lab = TestCluster::new();
    let installed = lab.path("cellfs");
    let install = || {
        std::fs::copy(program(), lab.path("new")).expect("copied");
        std::fs::rename(lab.path("new"), &installed).expect("renamed");
    };
    let node = lab.first("n1");
    let restart = || {
        run(Command::new(&installed)
            .args(["node", "restart", "--state"])
            .arg(node.state()))
    };
    let is_noticed = |command| {
        String::from_utf8_lossy(&node.try_cli(&[command]).stdout).contains("has been replaced")
    };

    node.cli(&["umount", node.dir().to_str().expect("UTF-8")]);
    install();
    restart();
    assert!(!is_noticed("status"));
    install();
    assert!(is_noticed("status") && is_noticed("doctor"));
    restart();
    assert!(!is_noticed("status"));
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn a_restart_is_refused_for_settings_that_it_cannot_apply() {
    let lab = TestCluster::new();
    let config = lab.path("config.toml");
    let write = |text: &str| std::fs::write(&config, text).expect("written");
    write("options = 'noatime'");
    let path = config.to_str().expect("UTF-8");
    let node = lab.node("n1").args(["--config", path]).start();
    let busy = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let busy_port = format!("ssh-listen = '{}'", busy.local_addr().expect("an address"));
    for (text, cause) in [
        ("kep = 'all'", "kep"),
        ("options = 'ro'", "mounted folder"),
        (&busy_port, "cannot listen"),
    ] {
        write(text);
        let output = node.try_cli(&["node", "restart"]);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(2) && said.contains(cause),
            "{said}"
        );
        node.write("still", "writable");
    }
    write("options = 'noatime'\nkeep = 'pinned'");
    node.cli(&["node", "restart"]);
    assert!(node.cli(&["node", "tags"]).contains("pinned"));
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn a_restart_applies_stored_settings_in_place_of_the_flags_that_they_replace() {
    let lab = TestCluster::new();
    let node = lab
        .node("old")
        .args(["--keep", "all", "--zone=attic", "--weight", "1G"])
        .start();
    let stored = node.try_cli(&["config", "set", "name=new", "keep=pinned"]);
    assert!(
        !String::from_utf8_lossy(&stored.stderr).contains("Warning"),
        "{stored:?}"
    );
    node.cli(&["config", "unset", "zone"]);
    for _ in 0..2 {
        node.cli(&["node", "restart"]);
        assert_eq!(node.status().name, "new");
        let config = crate::conflicts::json(&node, &["config"]);
        let describe = |key: &str| {
            let mut settings = config["settings"].as_array().expect("a list").iter();
            let setting = settings
                .find(|setting| setting["key"] == key)
                .expect("a setting");
            assert!(setting["running"].is_null(), "{setting}");
            setting["origin"].clone()
        };
        assert_eq!(
            ["keep", "zone", "weight"].map(describe),
            ["stored", "default", "flag"]
        );
    }
}
