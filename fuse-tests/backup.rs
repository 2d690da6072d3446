//! `cellfs volume export` on running and killed nodes, and nodes that are restored from a backup.

mod damage;
mod rescue;

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::{Command, Output};

use harness::shell::{sh, shell_words};
use harness::{RunningNode, SOON, TestCluster, cellfs, program, run, wait_converged, wait_until};
use rustix::process::Signal;
use serde_json::Value;

/// Fills the current directory with every kind of entry.
const EVERY_KIND: &str = r#"
    printf 'build/\n*.o\n' > .cellfsignore
    mkdir -p deep/er locked empty build/sub
    echo text > deep/er/file; ln deep/er/file locked/hard; ln -s ../outside link
    seq 900000 > large; ln large deep/large; truncate -s 50M hole; echo end >> hole
    echo odd > $'new\nline \xe9'; mkfifo pipe; : > nothing
    echo secret > owned; chown 1234:99 owned; chmod 6750 owned; chown -h 7:8 link
    python3 -c 'import os; os.setxattr("deep/er/file", "user.note", b"kept")'
    setfacl -m u:1000:rw deep/er/file; chmod 440 deep/er/file; setfacl -dm g:50:rx deep
    echo local > build/sub/out; ln build/sub/out build/again; ln -s sub build/link; echo o > deep/a.o
    touch -d '1965-01-02 03:04:05.678' nothing; chmod 2770 empty; chmod 500 locked
"#;

/// Prints all that an export keeps of each entry below the current directory.
const DESCRIBE: &str = r#"
import hashlib, os, stat
for top, dirs, files in os.walk(b"."):
    dirs.sort()
    for name in sorted(dirs + files):
        path = os.path.join(top, name); s = os.lstat(path); content = None
        if stat.S_ISREG(s.st_mode): content = s.st_nlink, hashlib.md5(open(path, "rb").read()).hexdigest()
        if stat.S_ISLNK(s.st_mode): content = os.readlink(path)
        names = sorted(os.listxattr(path, follow_symlinks=False))
        xattrs = [(it, os.getxattr(path, it)) for it in names]
        print(path, oct(s.st_mode), s.st_uid, s.st_gid, s.st_mtime_ns, s.st_rdev, content, xattrs)
"#;

fn describe(dir: &Path) -> String {
    run(Command::new("python3")
        .args(["-c", DESCRIBE])
        .current_dir(dir))
}

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

fn commit(node: &RunningNode) {
    node.cli(&["sync", "--level", "1", "--volume", "cell"]);
}

/// Returns the report of an export, after checking that the exit code agrees with the report.
fn report_of(output: &Output) -> Value {
    let report: Value =
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("no report: {output:?}"));
    let is_whole = report["problems"] == serde_json::json!([]);
    assert_eq!(output.status.code(), Some(i32::from(!is_whole)), "{report}");
    report
}

fn export(state: &Path, dir: &Path, flags: &[&str]) -> Value {
    report_of(&cellfs(
        state,
        &[&["volume", "export", "--json", text(dir)], flags].concat(),
    ))
}

fn assert_whole(report: &Value) {
    assert_eq!(report["problems"], serde_json::json!([]));
}

#[slow]
#[needs::fuse]
#[test]
fn export_keeps_every_kind_of_entry() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    sh(node.dir(), &format!("{EVERY_KIND} mknod null c 1 3"));
    assert_whole(&export(node.state(), &lab.path("live"), &[]));
    let expected = describe(&lab.path("live"));
    let state = node.state().to_owned();
    // A restart takes the times of directories from the records, as an export does.
    let node = node.stop().start();
    assert_eq!(expected, describe(node.dir()));
    node.stop();
    assert_whole(&export(&state, &lab.path("stopped"), &[]));
    assert_eq!(describe(&lab.path("stopped")), expected);
    assert!(
        fs::metadata(lab.path("stopped/hole"))
            .expect("a file")
            .blocks()
            < 100
    );
}

#[slow]
#[needs::fuse]
#[test]
fn killed_node_is_exported_whole_from_a_read_only_disk_without_fuse() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    node.write("edited", "one\n");
    node.write("gone", "soon");
    commit(&node);
    // No commit of this size succeeds without the directory, so the writes stay uncommitted.
    let incoming = node.repo("cell").join("incoming");
    fs::remove_dir(&incoming)
        .and_then(|()| fs::write(&incoming, ""))
        .expect("replaced");
    sh(node.dir(), "seq 100000 > blocker");
    assert!(
        !node
            .try_cli(&["sync", "--level", "1", "--volume", "cell"])
            .status
            .success()
    );
    sh(
        node.dir(),
        &format!("{EVERY_KIND} echo two >> edited; rm gone"),
    );
    sh(node.dir(), "echo dated > dated; touch -d @1000 dated");
    let mut open = File::create(node.at("open")).expect("a file");
    open.write_all(&vec![7; 5 << 20]).expect("written");
    assert_whole(&export(node.state(), &lab.path("live"), &[]));
    let state = node.state().to_owned();
    let stopped = node.kill();
    drop(open);

    let before = describe(&state);
    let script = r#"mount --bind -o ro "$1" "$2"; mount -t tmpfs none /dev
        exec "$0" volume export --json --state "$2" "$3""#;
    let mut isolated = Command::new("unshare");
    isolated.arg("-mn").args(shell_words(script)).arg(program());
    isolated.args([&state, &lab.dir("read-only"), &lab.path("out")]);
    assert_whole(&report_of(&isolated.output().expect("it starts")));
    assert_whole(&export(&state, &lab.path("again"), &[]));
    assert_eq!(describe(&state), before, "the export changed the state");

    fs::remove_file(&incoming).expect("removed");
    let node = stopped.start();
    assert_eq!(node.read("edited"), "one\ntwo\n");
    assert_eq!(
        fs::metadata(node.at("dated")).expect("a file").mtime(),
        1000
    );
    for dir in ["live", "out", "again"] {
        assert_eq!(describe(&lab.path(dir)), describe(node.dir()), "{dir}");
    }
}

#[slow]
#[needs::fuse]
#[test]
fn running_node_fetches_what_its_disk_lacks() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    sh(a.dir(), "seq 900000 > large; echo small > small");
    commit(&a);
    let b = lab.node("b").serve().args(["--keep", "none"]);
    let b = b.join(&a.invite(1)).start();
    wait_converged(&[&a, &b], "cell", SOON);
    let state = b.state().to_owned();
    let stopped = b.stop();
    let report = export(&state, &lab.path("alone"), &[]);
    assert_eq!(report["problems"][0]["path"], "large");
    assert_eq!(sh(&lab.path("alone"), "ls -A"), "small\n");

    let _b = stopped.start();
    assert_whole(&export(&state, &lab.path("fetched"), &[]));
    assert_eq!(describe(&lab.path("fetched")), describe(a.dir()));

    // The node's own copy is damaged, and the other node now has one in its cache.
    sh(
        a.state(),
        "ls volumes/cell/chunks/*/*.{data,pack} > ../files || true",
    );
    for path in fs::read_to_string(lab.path("files"))
        .expect("a list")
        .lines()
    {
        let file = File::options().write(true).open(a.state().join(path));
        file.and_then(|file| file.write_all_at(b"damage", 1 << 20))
            .expect("written");
    }
    assert_whole(&export(a.state(), &lab.path("repaired"), &[]));
    assert_eq!(
        describe(&lab.path("repaired")),
        describe(&lab.path("fetched"))
    );
}

#[needs::fuse]
#[test]
fn export_selects_revisions_and_withholds_purged_versions() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    sh(
        node.dir(),
        "echo '*.o' > .cellfsignore; echo o > a.o; echo 1 > f; echo s > secret",
    );
    commit(&node);
    let first = node.cell().view.expect("a commit");
    node.write("f", "2\n");
    node.cli(&["volume", "purge", "--yes", "--volume", "cell", "secret"]);
    // The packs now have deltas.
    node.cli(&["node", "gc"]);
    let state = node.state().to_owned();
    node.stop();
    let report = export(&state, &lab.path("past"), &["--at", &first[..10]]);
    assert_eq!(report["problems"][0]["path"], "secret");
    assert_eq!(sh(&lab.path("past"), "ls; cat f"), "f\n1\n");
    assert_whole(&export(&state, &lab.path("now"), &[]));
    assert_eq!(sh(&lab.path("now"), "ls; cat f"), "a.o\nf\n2\n");
}

#[needs::fuse]
#[test]
fn export_refuses_bad_targets_and_serves_an_ordinary_user() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    sh(node.dir(), EVERY_KIND);
    let state = node.state().to_owned();
    node.stop();
    sh(
        &lab.path(""),
        "mkdir full; echo mine > full/owned; ln -s a.state/volumes in",
    );
    for (dir, flags, cause) in [
        ("full", &[][..], "not empty"),
        ("full/owned", &[], "Not a directory"),
        ("a.state/out", &[], "inside the state"),
        ("in/new/out", &[], "inside the state"),
        ("new", &["--volume", "other"], "no volume other"),
        ("new", &["--at", "never"], "not a time"),
    ] {
        let output = cellfs(
            &state,
            &[&["volume", "export", text(&lab.path(dir))], flags].concat(),
        );
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && said.contains(cause),
            "{dir}: {said}"
        );
    }
    sh(
        &lab.path(""),
        "grep mine full/owned; test ! -e new -a ! -e in/new",
    );

    fs::copy(program(), lab.path("cellfs")).expect("a copy");
    sh(&lab.path(""), "chmod 777 .; chown -hR 4000:4000 a.state");
    let mut user = Command::new("setpriv");
    user.args(["--reuid=4000", "--regid=4000", "--clear-groups", "./cellfs"]);
    user.args(["volume", "export", "--json", "--state", "a.state", "out"]);
    let report = report_of(&user.current_dir(lab.path("")).output().expect("it starts"));
    assert_whole(&report);
    assert!(report["notes"].to_string().contains("cannot set the owner"));
    let modes = sh(&lab.path("out"), "stat -c '%u %a %h' owned locked/hard");
    assert_eq!(modes, "4000 750 1\n4000 440 2\n");
}

#[slow]
#[needs::fuse]
#[test]
fn export_goes_on_without_a_hung_node() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    node.write("file", "content");
    node.signal(Signal::STOP);
    assert_whole(&export(node.state(), &lab.path("out"), &[]));
    assert_eq!(sh(&lab.path("out"), "cat file"), "content");
}

#[needs::fuse]
#[test]
fn restored_node_refuses_a_cursor_from_after_the_backup() {
    let lab = TestCluster::new();
    let write = |node: &RunningNode, names: &[&str]| {
        for name in names {
            node.write(name, "content");
            commit(node);
        }
    };
    let watch = |node: &RunningNode, cursor: &str| {
        let flags = [
            "volume",
            "watch",
            "--once",
            "--since",
            "start",
            "--cursor-file",
        ];
        node.try_cli(&[&flags[..], &[text(&lab.path(cursor))]].concat())
    };
    let node = lab.first("a");
    write(&node, &["first"]);
    assert!(watch(&node, "before").status.success());
    let stopped = node.stop();
    sh(&lab.path(""), "cp -a a.state backup");
    let node = stopped.start();
    write(&node, &["lost"]);
    assert!(watch(&node, "after").status.success());
    let stopped = node.stop();
    sh(&lab.path(""), "rm -r a.state; mv backup a.state");
    let node = stopped.start();
    let names = ["new-1", "new-2", "new-3", "new-4"];
    write(&node, &names);

    let refused = watch(&node, "after");
    assert_eq!(refused.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("backup"));
    let events = String::from_utf8(watch(&node, "before").stdout).expect("UTF-8");
    assert!(names.iter().all(|name| events.contains(name)), "{events}");
}

#[needs::fuse]
#[test]
fn members_hear_a_node_that_was_restored_after_a_run_with_a_wrong_clock() {
    let lab = TestCluster::new();
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    let state = b.state().to_owned();
    let backup = lab.path("backup");
    let hears = |b: &RunningNode, text: &str| {
        b.cli(&["gossip", "kv", "set", "run", text]);
        let entries = || a.cli(&["gossip", "kv", "list"]);
        wait_until(SOON, || entries().contains(text), entries);
    };
    let b = b.stop();
    run(Command::new("cp").arg("-a").args([&state, &backup]));
    let b = b.clock_ahead("+1825d").start();
    hears(&b, "undone");
    let b = b.stop();
    fs::remove_dir_all(&state).expect("removed");
    fs::rename(&backup, &state).expect("restored");
    hears(&b.clock_ahead("+0").start(), "restored");
}
