//! Reading, comparing and restoring earlier versions of files and directories.

use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::Path;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use harness::shell::shell_command;
use harness::tree::{assert_same, manifest};
use harness::{RunningNode, SOON, TestCluster, git, wait_converged, wait_until};
use serde_json::Value;

use crate::conflicts::{expect_failure, json, lines, names};

fn errno(r: std::io::Result<impl Sized>) -> Option<i32> {
    r.err().and_then(|e| e.raw_os_error())
}

fn file_history(n: &RunningNode, path: &str) -> Vec<(String, String)> {
    let all = json(n, &["log", path, "--volume", "cell"]);
    let text = |v: &Value| v.as_str().unwrap_or_default().to_owned();
    let what = |e: &Value| {
        let all: Vec<String> = e["what"]
            .as_array()
            .expect("what")
            .iter()
            .map(text)
            .collect();
        all.join(",")
    };
    let list = all["log"].as_array().expect("a list");
    list.iter().map(|e| (what(e), text(&e["path"]))).collect()
}

#[needs::fuse]
#[test]
fn a_file_is_followed_through_moves_deletes_and_restores() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let a = &nodes[0];
    let b = &nodes[1];
    let step = |n: &RunningNode| {
        n.wait_committed();
        wait_converged(&[a, b], "cell", SOON);
    };
    a.write("f0", "one");
    step(a);
    for i in 0..10 {
        let n = [a, b][i % 2];
        fs::rename(n.at(format!("f{i}")), n.at(format!("f{}", i + 1))).expect("renamed");
        step(n);
    }
    b.write("f10", "two");
    step(b);
    fs::create_dir(a.at("d")).expect("made");
    fs::rename(a.at("f10"), a.at("d/f")).expect("moved");
    step(a);
    fs::rename(b.at("d"), b.at("e")).expect("moved");
    step(b);
    fs::set_permissions(a.at("e/f"), Permissions::from_mode(0o600)).expect("set");
    step(a);
    let pair = |a: &str, b: &str| (a.to_owned(), b.to_owned());
    let past = file_history(b, "e/f");
    assert_eq!(
        past[..4],
        [
            pair("mode", "e/f"),
            pair("moved", "e/f"),
            pair("moved", "d/f"),
            pair("edited", "f10")
        ]
    );
    assert_eq!(past.len(), 15, "{past:?}");
    assert_eq!(past[13], pair("moved", "f1"));
    assert_eq!(past[14], pair("created", "f0"));
    let all = json(b, &["log", "e/f", "--volume", "cell"]);
    let first = &all["log"][14];
    assert_eq!(
        (&first["author"], &first["node"]),
        (&"n1".into(), &a.id.as_str().into())
    );
    assert_eq!(all["log"][13]["from"], "f0");
    assert_eq!(all["log"][3]["author"], "n2");
    assert_eq!(
        json(b, &["log", "e/f", "-n", "2", "--volume", "cell"])["log"]
            .as_array()
            .map(Vec::len),
        Some(2)
    );

    fs::remove_file(a.at("e/f")).expect("removed");
    step(a);
    let past = file_history(a, "e/f");
    assert_eq!(past[..2], [pair("deleted", "e/f"), pair("mode", "e/f")]);
    assert_eq!(past.len(), 16);
    // Restoring from the edit's commit brings back the same file identity at the requested path.
    let edited = all["log"][3]["id"].as_str().expect("an id").to_owned();
    b.cli(&["restore", "f10", "--at", &edited[..12], "--volume", "cell"]);
    assert_eq!(b.read("f10"), "two");
    step(b);
    let past = file_history(a, "f10");
    assert_eq!(past[..2], [pair("restored", "f10"), pair("deleted", "e/f")]);
    assert_eq!(past.len(), 17);

    // The log of a directory covers every entry below the directory.
    assert!(a.cli(&["log", "e", "--volume", "cell"]).lines().count() >= 2);
    let said = expect_failure(a, &["log", "never", "--volume", "cell"]).1;
    assert!(said.contains("never was"), "{said}");
    let said = expect_failure(a, &["log", "/etc/passwd"]).1;
    assert!(said.contains("in no mounted folder"), "{said}");
}

#[needs::fuse]
#[test]
fn diff_shows_a_change_of_type_and_reports_lost_output() {
    let lab = TestCluster::new();
    let a = lab.first("n1");
    let outside = lab.dir("outside");
    fs::write(outside.join("in"), "not in the volume\n").expect("written");
    a.write("was-file", "file\n");
    symlink(&outside, a.at("was-link")).expect("linked");
    a.wait_committed();
    let before = a.cell().view.expect("a commit");
    for name in ["was-file", "was-link"] {
        fs::remove_file(a.at(name)).expect("removed");
        fs::create_dir(a.at(name)).expect("made");
        a.write(&format!("{name}/in"), "inner\n");
    }
    a.wait_committed();
    let args = ["diff", &before, "main", a.dir().to_str().expect("UTF-8")];
    let text = a.cli(&args);
    let count = |line| text.lines().filter(|shown| *shown == line).count();
    let lines = ["-file", "+inner", "--- /dev/null", "+++ /dev/null"];
    assert_eq!(lines.map(count), [1, 2, 2, 2], "{text}");

    let mut command = Command::new(harness::program());
    command.args(args).env("CELLFS_STATE", a.state());
    command.stdout(fs::File::create("/dev/full").expect("opened"));
    assert_eq!(command.output().expect("it runs").status.code(), Some(1));
}

#[needs::fuse]
#[test]
fn diff_compares_two_revisions() {
    let lab = TestCluster::new();
    let a = lab.first("n1");
    a.write("f", lines("first", "last"));
    a.write("bin", b"\0\x01\x02");
    fs::create_dir(a.at("d")).expect("made");
    a.write("d/x", "x\n");
    a.wait_committed();
    let before = a.cell().view.expect("a commit");
    a.write("f", lines("FIRST", "last"));
    a.write("bin", b"\0\x01\x03");
    a.write("d/y", "y\n");
    fs::remove_file(a.at("d/x")).expect("removed");
    fs::set_permissions(a.at("f"), Permissions::from_mode(0o755)).expect("set");
    a.wait_committed();
    let diff = |path: &str| a.cli(&["diff", &before[..8], "main", path, "--volume", "cell"]);
    let text = diff("f");
    assert!(text.contains("--- a/f\n+++ b/f\n@@ "), "{text}");
    assert!(
        text.contains("-first\n+FIRST\n") && text.contains("new mode 100755"),
        "{text}"
    );
    let text = diff("bin");
    assert!(
        text.contains("Binary files a/bin and b/bin differ"),
        "{text}"
    );
    let text = diff("d");
    assert!(
        text.contains("+++ /dev/null") && text.contains("--- /dev/null"),
        "{text}"
    );
    assert!(text.contains("\n-x\n") && text.ends_with("\n+y"), "{text}");
    assert_eq!(
        a.cli(&["diff", "main", "main", "f", "--volume", "cell"]),
        ""
    );
    let in_folder = a.at("f");
    let path = in_folder.to_str().expect("UTF-8");
    assert_eq!(a.cli(&["diff", &before, "main", path]), diff("f"));
    for (from, output) in [
        ("2001-01-01", "nothing was written before"),
        ("2999-01-01T00:00", "is in the future"),
        ("yesterday", "nothing was written before"),
        ("someday", "not a time, commit, branch or tag"),
        ("ffffffffffff", "not a time, commit, branch or tag"),
    ] {
        let (code, told) = expect_failure(&a, &["diff", from, "main", path]);
        assert_eq!(code, Some(1));
        assert!(told.contains(output), "{told}");
    }
    let told = expect_failure(&a, &["diff", &before, "main", "no", "--volume", "cell"]).1;
    assert!(told.contains("there was no no at"), "{told}");
    assert_eq!(
        fs::read_dir(a.state().join("tmp")).expect("listed").count(),
        0
    );
}

#[needs::fuse]
#[test]
fn restore_recreates_a_directory_tree() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let a = &nodes[0];
    let b = &nodes[1];
    let odd = OsStr::from_bytes(b"odd \xff\xfe name");
    for d in ["d", "d/sub", "d/sub/deep", "d/empty", "d/moved"] {
        fs::create_dir(a.at(d)).expect("made");
    }
    a.write("d/f", "f");
    a.write("d/sub/g", "g");
    a.write("d/sub/deep/h", "h");
    a.write("d/moved/i", "i");
    a.write("d/leaves", "l");
    fs::write(a.at("d").join(odd), "odd").expect("written");
    symlink("f", a.at("d/link")).expect("linked");
    fs::set_permissions(a.at("d/f"), Permissions::from_mode(0o640)).expect("set");
    a.wait_committed();
    wait_converged(&[a, b], "cell", SOON);
    let was = manifest(&a.at("d"));
    // Use the head, not the view: git cannot represent mode 0640, so a commit with only the chmod
    // leaves the view unchanged.
    let commit = a.cell().heads[0].id.clone();
    let at = format!(".cellfs/at/{commit}/d");
    assert_same(&a.at(&at), &a.at("d"));
    assert_same(&b.at(&at), &a.at("d"));

    // Change the directory in every way.
    b.write("d/f", "other");
    b.write("d/new", "n");
    fs::remove_dir_all(b.at("d/sub")).expect("removed");
    fs::remove_dir(b.at("d/empty")).expect("removed");
    fs::rename(b.at("d/moved"), b.at("d/elsewhere")).expect("moved");
    b.write("d/elsewhere/j", "j");
    b.write("d/elsewhere/i", "changed");
    fs::rename(b.at("d/leaves"), b.at("left")).expect("moved");
    fs::remove_file(b.at("d").join(odd)).expect("removed");
    b.wait_committed();
    wait_converged(&[a, b], "cell", SOON);
    assert_same(&a.at(&at), &b.at(&at));
    b.cli(&["restore", "d", "--at", &commit, "--volume", "cell"]);
    wait_converged(&[a, b], "cell", SOON);
    let now = manifest(&a.at("d"));
    // Ignore directory mtimes, which change when entries are added.
    let facts = |m: &std::collections::BTreeMap<_, harness::tree::PathSummary>| -> Vec<_> {
        m.iter()
            .map(|(p, e): (&std::path::PathBuf, _)| (p.clone(), e.mode, e.content.clone()))
            .collect()
    };
    assert_eq!(facts(&now), facts(&was));
    let files =
        |m: &std::collections::BTreeMap<std::path::PathBuf, harness::tree::PathSummary>| -> Vec<_> {
            m.iter()
                .filter(|(_, e)| !e.content.is_empty())
                .map(|(p, e)| (p.clone(), e.mtime))
                .collect()
        };
    assert_eq!(files(&now), files(&was));
    assert_eq!(a.read("left"), "l", "what lives elsewhere stays there");
    // Moved and deleted files keep their history when restored.
    let past = file_history(a, "d/moved/i");
    assert_eq!(past.last().map(|p| p.0.as_str()), Some("created"));
    assert!(past.iter().any(|p| p.1 == "d/elsewhere/i"), "{past:?}");
    assert_eq!(file_history(a, "d/sub/deep/h")[0].0, "restored");

    // Restore a directory whose parent is deleted too.
    fs::remove_dir_all(a.at("d")).expect("removed");
    a.wait_committed();
    a.cli(&["restore", "d/sub", "--at", &commit, "--volume", "cell"]);
    assert_eq!(names(&a.at("d")), ["sub"]);
    assert_eq!(a.read("d/sub/deep/h"), "h");
    a.cli(&["restore", "d", "--at", &commit, "--volume", "cell"]);
    assert_eq!(facts(&manifest(&a.at("d"))), facts(&was));
    let again = a.cli(&["restore", "d", "--at", &commit, "--volume", "cell"]);
    assert!(again.contains("is as it was"), "{again}");
    wait_converged(&[a, b], "cell", SOON);
    assert_same(a.dir(), b.dir());

    // Restore fails if the path never existed or an entry blocks the path.
    let said = expect_failure(
        a,
        &["restore", "nothing", "--at", &commit, "--volume", "cell"],
    )
    .1;
    assert!(said.contains("there was no nothing at"), "{said}");
    fs::remove_file(a.at("d/f")).expect("removed");
    fs::create_dir(a.at("d/f")).expect("made");
    a.wait_committed();
    let said = expect_failure(a, &["restore", "d/f", "--at", &commit, "--volume", "cell"]).1;
    assert!(said.contains("is a directory now"), "{said}");
    // The whole folder.
    a.cli(&["restore", a.dir().to_str().expect("UTF-8"), "--at", &commit]);
    assert_eq!(facts(&manifest(&a.at("d"))), facts(&was));
    assert!(!a.at("left").exists());
    let repo = a.repo("cell");
    let last = nodes.into_iter().map(RunningNode::stop).count();
    assert_eq!(last, 2);
    git::fsck(&repo);
}

#[needs::fuse]
#[test]
fn snapshots_are_read_only_directories() {
    let lab = TestCluster::new();
    let a = lab.first("n1");
    fs::create_dir(a.at("d")).expect("made");
    a.write("d/f", "one");
    symlink("d/f", a.at("l")).expect("linked");
    fs::set_permissions(a.at("d/f"), Permissions::from_mode(0o751)).expect("set");
    a.wait_committed();
    let first = a.cell().view.expect("a commit");
    std::thread::sleep(Duration::from_millis(2_100));
    let big = "x".repeat(3 << 20);
    let overwritten = Instant::now();
    a.write("d/f", &big);
    a.wait_committed();
    let second = a.cell().view.expect("a commit");
    let at = |spec: &str, path: &str| a.at(format!(".cellfs/at/{spec}/{path}"));
    assert_eq!(fs::read_to_string(at(&first, "d/f")).expect("read"), "one");
    assert_eq!(
        fs::read_to_string(at(&first[..7], "l")).expect("read"),
        "one"
    );
    // The age of the first version depends on how long the second commit took.
    let mut age = String::new();
    let shows_first = || {
        age = format!("{}s", overwritten.elapsed().as_secs() + 1);
        fs::read(at(&age, "d/f")).is_ok_and(|bytes| bytes == b"one")
    };
    wait_until(SOON, shows_first, || {
        "no age shows the first version".into()
    });
    assert_eq!(fs::read_to_string(at(&second, "d/f")).expect("read"), big);
    assert_eq!(fs::read_to_string(at("main", "d/f")).expect("read"), big);
    let meta = at(&first, "d/f").metadata().expect("there");
    assert_eq!((meta.len(), meta.mode() & 0o7777), (3, 0o751));
    assert_eq!(
        fs::read_link(at(&first, "l")).expect("a link"),
        Path::new("d/f")
    );
    assert_same(&at(&second, ""), a.dir());
    // A relative time such as `1s` moves with the clock.
    wait_until(
        SOON,
        || fs::read(at(&age, "d/f")).is_ok_and(|b| b.len() == big.len()),
        || format!("{age} ago"),
    );
    // Absolute times: RFC 3339, minute precision, and times outside the history.
    let now = harness::run(Command::new("date").args(["-u", "+%Y-%m-%dT%H:%M:%SZ"]));
    assert_eq!(
        fs::read(at(now.trim(), "d/f")).expect("read").len(),
        big.len()
    );
    let now = harness::run(Command::new("date").args(["-u", "+%Y-%m-%dT%H:%M"]));
    assert_eq!(
        fs::read(at(now.trim(), "d/f")).expect("read").len(),
        big.len()
    );
    for none in [
        "2001-01-01",
        "2999-01-01",
        "1000000h",
        "zzz",
        "abc",
        "0000000",
        "1h",
        "x y",
        "...",
    ] {
        assert_eq!(errno(at(none, "").read_dir()), Some(libc::ENOENT), "{none}");
    }
    // Recursive tools do not see `.cellfs`.
    assert_eq!(names(a.dir()), ["d", "l"]);
    let grep = Command::new("grep")
        .args(["-rl", "one"])
        .arg(a.dir())
        .output()
        .expect("grep");
    assert_eq!(String::from_utf8_lossy(&grep.stdout), "");
    let find = harness::run(Command::new("find").arg(a.dir()).args(["-name", ".cellfs"]));
    assert_eq!(find, "");
    assert_eq!(names(&a.at(".cellfs")), ["at", "conflicts"]);
    assert_eq!(names(&a.at(".cellfs/at")), Vec::<String>::new());
    // Recursive tools work on an explicit snapshot path.
    let find = harness::run(Command::new("find").arg(at(&first, "")).arg("-ls"));
    assert_eq!(find.lines().count(), 4, "{find}");
    let to = lab.dir("copy");
    harness::run(Command::new("cp").arg("-a").arg(at(&first, "d")).arg(&to));
    assert_eq!(fs::read_to_string(to.join("d/f")).expect("read"), "one");

    // Snapshots are read-only.
    let erofs = Some(libc::EROFS);
    assert_eq!(errno(fs::write(at(&first, "d/f"), "x")), erofs);
    assert_eq!(errno(fs::write(at(&first, "d/new"), "x")), erofs);
    assert_eq!(errno(fs::remove_file(at(&first, "d/f"))), erofs);
    assert_eq!(errno(fs::create_dir(at(&first, "new"))), erofs);
    assert_eq!(errno(fs::rename(at(&first, "d/f"), a.at("g"))), erofs);
    assert_eq!(errno(fs::rename(a.at("d/f"), at(&first, "d/f"))), erofs);
    assert_eq!(errno(fs::create_dir(a.at(".cellfs/at/x"))), erofs);
    assert_eq!(
        errno(fs::set_permissions(
            at(&first, "d"),
            Permissions::from_mode(0o700)
        )),
        erofs
    );
    assert_eq!(errno(fs::remove_dir(a.at(".cellfs"))), erofs);
    assert_eq!(errno(fs::write(a.at(".cellfs/conflicts"), "x")), erofs);
    assert_eq!(errno(fs::rename(a.at(".cellfs"), a.at("other"))), erofs);
    assert_eq!(errno(fs::create_dir(a.at(".cellfs"))), Some(libc::EEXIST));
    assert_eq!(errno(fs::write(a.at(".cellfs"), "x")), Some(libc::EISDIR));
    fs::create_dir(a.at("mine")).expect("made");
    assert_eq!(errno(fs::rename(a.at("mine"), a.at(".cellfs"))), erofs);
    // The name is reserved only at the root.
    fs::create_dir(a.at("mine/.cellfs")).expect("made");
    assert_eq!(names(&a.at("mine")), [".cellfs"]);
    // An open snapshot file does not change when the branch moves.
    let held = fs::File::open(at("main", "d/f")).expect("opened");
    a.write("d/f", "later");
    assert_eq!(std::io::read_to_string(held).expect("read"), big);
}

#[needs::fuse]
#[test]
fn git_refs_name_snapshots_and_reserved_name_is_rejected() {
    let lab = TestCluster::new();
    let a = lab.first("n1");
    a.write("f", "one");
    a.wait_committed();
    let clone = lab.path("clone");
    let url = a.url("cell");
    harness::run(Command::new("git").args(["clone", "-q", &url]).arg(&clone));
    let sh = |script: &str| -> Output {
        shell_command(script)
            .current_dir(&clone)
            .env("GIT_AUTHOR_NAME", "p")
            .env("GIT_AUTHOR_EMAIL", "p@example.org")
            .env("GIT_COMMITTER_NAME", "p")
            .env("GIT_COMMITTER_EMAIL", "p@example.org")
            .output()
            .expect("bash starts")
    };
    let ok = |script: &str| {
        let out = sh(script);
        assert!(out.status.success(), "{script}: {out:?}");
        String::from_utf8_lossy(&out.stdout).trim().to_owned()
    };
    // Push three commits at once, so that no mount ever shows the middle commit.
    ok(
        "echo 2 > f; git commit -qam 2; git tag two; chmod +x f; echo 3 > f; git commit -qam 3; \
        git checkout -q -b side/way; mkdir d; echo s > d/s; git add d; git commit -qm s; \
        git checkout -q main; echo 4 > f; git commit -qam 4; git push -q origin main side/way two",
    );
    a.wait_for("f", "4\n");
    let middle = ok("git rev-parse main~1");
    let read =
        |spec: &str, path: &str| fs::read_to_string(a.at(format!(".cellfs/at/{spec}/{path}")));
    assert_eq!(read("two", "f").expect("read"), "2\n");
    assert_eq!(read(&middle[..10], "f").expect("read"), "3\n");
    let meta = a
        .at(format!(".cellfs/at/{middle}/f"))
        .metadata()
        .expect("there");
    assert_eq!(meta.mode() & 0o777, 0o755);
    assert_eq!(
        meta.mtime().to_string(),
        ok("git log -1 --format=%ct main~1")
    );
    assert_eq!(read("side:way", "d/s").expect("read"), "s\n");
    a.cli(&["restore", "f", "--at", "two", "--volume", "cell"]);
    assert_eq!(a.read("f"), "2\n");
    a.cli(&["restore", "d", "--at", "side/way", "--volume", "cell"]);
    assert_eq!(a.read("d/s"), "s\n");
    // A push cannot create the reserved name `.cellfs`.
    let out = sh(
        "git pull -q --no-edit origin main; mkdir .cellfs; echo x > .cellfs/x; git add .cellfs; \
                  git commit -qm own; git push -q origin main",
    );
    let said = String::from_utf8_lossy(&out.stderr).into_owned();
    assert!(
        !out.status.success() && said.contains(".cellfs at the top is the folder's own"),
        "{said}"
    );
    ok("git mv .cellfs own; git commit -qm renamed; git push -q origin main");
    a.wait_for("own/x", "x\n");
    assert_eq!(names(&a.at(".cellfs")), ["at", "conflicts"]);
}

#[needs::fuse]
#[test]
fn a_directory_returns_whole_or_the_command_names_the_rest() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let [a, b] = [&nodes[0], &nodes[1]];
    let remove_in_two_steps = |dir: &str, between: &dyn Fn()| {
        fs::create_dir(a.at(dir)).unwrap();
        for name in ["early", "late", ".late.swp"] {
            a.write(&format!("{dir}/{name}"), name);
        }
        a.cli(&["sync"]);
        for name in ["early", ".late.swp"] {
            fs::remove_file(a.at(format!("{dir}/{name}"))).unwrap();
        }
        a.cli(&["sync"]);
        between();
        fs::remove_dir_all(a.at(dir)).unwrap();
        a.cli(&["sync"]);
    };
    let restore = |dir| a.try_cli(&["restore", dir, "--volume", "cell"]);

    let began = Instant::now();
    remove_in_two_steps("whole", &|| {
        b.write("log", "elsewhere");
        a.wait_for("log", "elsewhere");
    });
    // On a very slow machine, the pause makes two removals of it.
    let is_one_removal = began.elapsed() < Duration::from_secs(10);
    let is_complete = restore("whole").status.success();
    assert!(is_complete || !is_one_removal);
    assert_eq!(a.at("whole/early").exists(), is_complete);

    remove_in_two_steps("split", &|| {
        b.write("split/late", "edited");
        a.wait_for("split/late", "edited");
    });
    let output = restore("split");
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1));
    assert!(
        said.contains("not restored: split/early") && !said.contains("swp"),
        "{said}"
    );
    assert_eq!(a.read("split/late"), "edited");
    a.cli(&["restore", "split/early", "--volume", "cell"]);
    assert_eq!(a.read("split/early"), "early");
}

#[needs::fuse]
#[test]
fn a_restore_names_the_newer_files_that_it_removes() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    fs::create_dir(node.at("d")).expect("made");
    node.write("d/old", "old");
    node.wait_committed();
    let log = json(&node, &["log"]);
    let at = log["log"][0]["id"].as_str().expect("a commit");
    let restore = format!("restore d --volume cell --at {at}");

    // An edit is undone without a question.
    node.write("d/old", "edited");
    let (code, screen) = node.cli_on_terminal(&restore, "");
    assert!(code == Some(0) && !screen.contains("[y/N]"), "{screen}");

    node.write("d/newer", "newer");
    let (code, screen) = node.cli_on_terminal(&restore, "n\n");
    assert!(code == Some(1) && screen.contains("  d/newer"), "{screen}");
    assert_eq!(node.read("d/newer"), "newer");
    for (flag, keys) in [("", "y\n"), ("--yes", "")] {
        node.write("d/newer", "newer");
        let (code, screen) = node.cli_on_terminal(&format!("{restore} {flag}"), keys);
        assert_eq!(code, Some(0), "{screen}");
        node.wait_gone("d/newer");
    }

    // A script is told afterwards.
    node.write("d/newer", "newer");
    let printed = node.cli(&["restore", "d", "--volume", "cell", "--at", at]);
    assert!(printed.ends_with("1 removed"), "{printed}");
}

#[needs::fuse]
#[test]
fn each_line_of_the_log_has_a_verb_a_path_and_a_time_that_restores() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    assert!(
        fs::metadata(node.dir())
            .expect("a folder")
            .modified()
            .expect("a time")
            > std::time::UNIX_EPOCH
    );
    fs::create_dir(node.at("d")).expect("made");
    for content in ["one", "two"] {
        node.write("d/f", content);
        node.cli(&["sync"]);
    }
    assert!(
        node.cli(&["diff", "previous", "d/f", "--volume", "cell"])
            .ends_with("+two\n\\ No newline at end of file")
    );
    // The printed time of the edit must not cover the deletion.
    std::thread::sleep(Duration::from_millis(1100));
    fs::remove_file(node.at("d/f")).expect("removed");
    node.cli(&["sync"]);

    let log = node.cli(&["log"]);
    let lines = Vec::from_iter(log.lines().skip(1));
    for (line, what) in lines
        .iter()
        .zip(["deleted d/f", "edited d/f", "created d/f"])
    {
        assert!(line.ends_with(what), "{log}");
    }
    let time = lines[1].split("  ").nth(1).expect("a time");
    node.cli(&["restore", "d/f", "--volume", "cell", "--at", time]);
    assert_eq!(node.read("d/f"), "two");
}

#[needs::fuse]
#[test]
fn the_previous_version_precedes_a_save_that_removes_its_file() {
    let lab = TestCluster::new();
    let node = lab.node("n1").start();
    node.write("doc", "old");
    node.write("doc.part", "new");
    node.wait_committed();
    fs::remove_file(node.at("doc")).unwrap();
    node.wait_committed();
    fs::rename(node.at("doc.part"), node.at("doc")).unwrap();
    node.wait_committed();
    node.cli(&[
        "restore",
        node.at("doc").to_str().unwrap(),
        "--at",
        "previous",
    ]);
    assert_eq!(node.read("doc"), "old");
}

/// Runs each script in the folder, and commits it.
pub(crate) fn commit_each(node: &RunningNode, scripts: &[&str]) {
    for script in scripts {
        harness::shell::sh(node.dir(), script);
        node.cli(&["sync"]);
    }
}

#[needs::fuse]
#[test]
fn the_previous_version_is_that_of_the_same_file_across_moves() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    // One file is spoiled before its directory takes the path of another, and one afterwards.
    let scripts = [
        "mkdir d next; for f in early late; do echo other >d/$f; echo good >next/$f; done",
        "echo spoiled >next/early",
        "mv d old",
        "mv next d",
        "echo spoiled >d/late",
    ];
    commit_each(&node, &scripts);
    for path in ["d/early", "d/late"] {
        let diff = node.cli(&["diff", path, "--volume", "cell"]);
        assert!(diff.ends_with("-good\n+spoiled"), "{diff}");
        node.cli(&["restore", path, "--volume", "cell", "--at", "previous"]);
        assert_eq!(node.read(path), "good\n");
    }
    assert_eq!(node.read("old/early"), "other\n");
}

#[needs::fuse]
#[test]
fn restore_takes_several_paths_and_goes_on_after_a_failure() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    commit_each(&node, &["echo 1 | tee a b once", "echo 2 | tee a b"]);
    let words = "restore a once b a --volume cell --at previous --json";
    let answer = node.try_cli(&Vec::from_iter(words.split(' ')));
    let said = String::from_utf8_lossy(&answer.stderr);
    assert_eq!(answer.status.code(), Some(1), "{said}");
    assert!(said.contains("no earlier version of /once"), "{said}");
    assert_eq!([node.read("a"), node.read("b")], ["1\n", "1\n"]);

    commit_each(&node, &["rm a b"]);
    let report = json(&node, &["restore", "a", "b", "--volume", "cell"]);
    assert_eq!(report["restored"][1]["path"], "b", "{report}");
    assert_eq!([node.read("a"), node.read("b")], ["1\n", "1\n"]);
}

#[needs::fuse]
#[test]
fn the_log_names_renames_and_temporary_files_are_listed_last() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    for script in [
        "mkdir dir; echo 1 >dir/file; echo 2 >a; echo 3 >letter; for n in 1 2 3; do echo $n >.$n.swp; done",
        "mv a b",
        "mv dir moved",
        "rm letter",
        "rm .*.swp",
    ] {
        harness::shell::sh(node.dir(), script);
        node.cli(&["sync"]);
    }
    let log = node.cli(&["log"]);
    assert!(log.contains("renamed a to b\n"), "{log}");
    assert!(log.contains("renamed dir/ to moved/\n"), "{log}");

    let deleted = json(&node, &["deleted", "-n", "2"]);
    let paths = [0, 1].map(|index| deleted["files"][index]["path"].as_str().expect("a path"));
    assert!(
        paths[0] == "letter" && paths[1].ends_with(".swp"),
        "{deleted}"
    );
    assert_eq!(deleted["more"], true);
}

#[needs::fuse]
#[test]
fn a_deleted_branch_is_listed_with_the_command_that_brings_it_back() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    node.write("file", "text");
    node.cli(&["sync"]);
    let url = node.url("cell");
    let [work, other] = ["work", "other"].map(|name| {
        git::git(&lab.path(""), &["clone", "-q", &url, name]);
        lab.path(name)
    });
    let mut tip = String::new();
    for text in ["first", "second"] {
        fs::write(work.join("draft"), text).expect("written");
        tip = git::commit_all(&work, text);
        git::git(&work, &["push", "-q", "origin", "HEAD:refs/heads/draft"]);
    }
    assert_eq!(json(&node, &["deleted"])["refs"], Value::Null);
    git::git(&work, &["push", "-q", "origin", ":draft"]);

    let node_refs = json(&node, &["deleted"])["refs"].clone();
    assert_eq!(node_refs.as_array().map(Vec::len), Some(1), "{node_refs}");
    assert_eq!(node_refs[0]["ref"], "refs/heads/draft");
    assert_eq!(node_refs[0]["commit"], tip.as_str());
    let said = node.cli(&["deleted"]);
    for command in said.lines().last().expect("a command").split("&&") {
        git::git(&other, &Vec::from_iter(command.split_whitespace().skip(1)));
    }
    let listed = git::git(&work, &["ls-remote", "origin", "draft"]);
    assert!(listed.starts_with(&tip), "{listed}");
    assert_eq!(json(&node, &["deleted"])["refs"], Value::Null);
}
