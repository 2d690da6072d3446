//! POSIX conformance: runs `pjdfstest` while a second node changes unrelated files.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use harness::{SOON, TestCluster, git, run, tool, wait_converged};

const CONFIG: &str = r#"
[features]
posix_fallocate = {}
rename_ctime = {}
utime_now = {}
utimensat = {}
[settings]
naptime = 0.01
allow_remount = false
[dummy_auth]
"#;

/// Expected failures, as (case, reason).
const EXPECTED_FAILURES: [(&str, &str); 0] = [];

/// The minimum number of passing cases. Fewer means that the suite did not run fully.
const CASES_MIN: usize = 375;

#[needs::fuse]
#[needs::programs("pjdfstest")]
#[test]
fn pjdfstest_finds_nothing_while_another_node_writes() {
    let program = tool("pjdfstest");
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let a = &nodes[0];
    let b = &nodes[1];
    let config = lab.path("pjdfstest.toml");
    // The groups of these users have other names on each distribution.
    let entries = ["nobody", "daemon"].map(|user| {
        let group = run(Command::new("id").args(["-gn", user]));
        [user.to_owned(), group.trim().to_owned()]
    });
    fs::write(&config, format!("{CONFIG}entries = {entries:?}\n")).expect("written");
    fs::create_dir(a.at("tests")).expect("made");
    fs::create_dir(a.at("elsewhere")).expect("made");
    fs::set_permissions(a.at("tests"), Permissions::from_mode(0o777)).expect("set");
    a.wait_committed();
    wait_converged(&[a, b], "cell", SOON);
    let rate = u32::try_from(harness::rounds("CELLFS_TEST_BESIDE", 10)).expect("a small rate");
    let done = AtomicBool::new(false);
    let (out, edits) = std::thread::scope(|s| {
        let writer = s.spawn(|| {
            let mut edits = 0_u32;
            while edits <= 10 || !done.load(Ordering::Relaxed) {
                b.write(&format!("elsewhere/{}", edits % 50), edits.to_string());
                edits += 1;
                std::thread::sleep(Duration::from_secs(1) / rate);
            }
            edits
        });
        let mut tests = Command::new(program);
        tests.arg("-c").arg(&config).arg("-p").arg(a.at("tests"));
        let out = tests.output();
        done.store(true, Ordering::Relaxed);
        (out.expect("it runs"), writer.join().expect("written"))
    });
    let text = String::from_utf8_lossy(&out.stdout);
    let ended = |how: &str| -> BTreeSet<&str> {
        let lines = text.lines().filter(|l| l.trim_end().ends_with(how));
        lines.filter_map(|l| l.split_whitespace().next()).collect()
    };
    let wanted: BTreeSet<&str> = EXPECTED_FAILURES.iter().map(|f| f.0).collect();
    let errors = String::from_utf8_lossy(&out.stderr);
    assert_eq!(ended("FAILED"), wanted, "{text}{errors}");
    assert!(ended("ok").len() >= CASES_MIN, "{text}{errors}");
    eprintln!("{edits} edits elsewhere");
    b.wait_committed();
    a.wait_committed();
    wait_converged(&[a, b], "cell", SOON);
    let repo = a.repo("cell");
    assert_eq!(nodes.into_iter().map(harness::RunningNode::stop).count(), 2);
    git::fsck(&repo);
}

#[needs::fuse]
#[test]
fn running_executable_cannot_be_truncated() {
    let lab = TestCluster::new();
    let a = lab.first("n1");
    let program = a.at("sleep");
    fs::copy("/bin/sleep", &program).expect("copied");
    let bytes = fs::read(&program).expect("read");
    let mut runs = Command::new(&program).arg("600").spawn().expect("runs");
    let truncate = |path| {
        let flags = rustix::fs::OFlags::RDONLY | rustix::fs::OFlags::TRUNC;
        rustix::fs::open(path, flags, rustix::fs::Mode::empty())
    };
    assert_eq!(truncate(&program).err(), Some(rustix::io::Errno::TXTBSY));
    std::thread::sleep(Duration::from_millis(200));
    let ended = runs.try_wait().expect("asked");
    assert_eq!(ended, None, "it goes on");
    runs.kill().expect("ended");
    runs.wait().expect("ended");
    assert_eq!(fs::read(&program).expect("read"), bytes);
    // After the process exits, the same open truncates the file, as on any Linux file system.
    drop(truncate(&program).expect("opened"));
    assert_eq!(fs::read(&program).expect("read"), b"");
    a.stop();
}
