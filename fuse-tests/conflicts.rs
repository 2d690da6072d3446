//! Listing and resolving conflicts, and listing and undoing merges.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::{Command, Output};

use harness::shell::shell_command;
use harness::tree::assert_same;
use harness::{RunningNode, SOON, TestCluster, git, program, wait_converged, wait_until};
use serde_json::Value;

/// Starts two nodes and replicates `before`. Then runs `here` and `there` on the disconnected nodes
/// and waits for convergence.
fn diverge_and_merge(
    lab: &TestCluster,
    before: impl FnOnce(&RunningNode),
    here: impl FnOnce(&RunningNode),
    there: impl FnOnce(&RunningNode),
) -> (RunningNode, RunningNode) {
    let mut nodes = lab.cell(2);
    let b = nodes.pop().expect("two");
    let a = nodes.pop().expect("two");
    before(&a);
    a.write("ready", "1");
    b.wait_for("ready", "1");
    wait_converged(&[&a, &b], "cell", SOON);
    edit_disconnected(a, b, here, there)
}

fn edit_disconnected(
    a: RunningNode,
    b: RunningNode,
    here: impl FnOnce(&RunningNode),
    there: impl FnOnce(&RunningNode),
) -> (RunningNode, RunningNode) {
    let b = b.stop();
    here(&a);
    a.wait_committed();
    let a = a.stop();
    let b = b.start();
    there(&b);
    b.wait_committed();
    let a = a.start();
    wait_converged(&[&a, &b], "cell", SOON);
    (a, b)
}

pub(crate) fn json(n: &RunningNode, args: &[&str]) -> Value {
    let args = [args, &["--json"]].concat();
    serde_json::from_str(&n.cli(&args)).expect("JSON")
}

/// Runs a command that must fail. Returns the exit code and stderr.
pub(crate) fn expect_failure(n: &RunningNode, words: &[&str]) -> (Option<i32>, String) {
    let out = n.try_cli(words);
    assert!(!out.status.success(), "{words:?}: {out:?}");
    let said = String::from_utf8_lossy(&out.stderr).into_owned();
    assert!(said.starts_with("Error: "), "{words:?}: {said}");
    assert!(said.contains("\nHint: "), "{words:?}: {said}");
    (out.status.code(), said)
}

pub(crate) fn names(dir: &Path) -> Vec<String> {
    let mut all: Vec<String> = fs::read_dir(dir)
        .expect("listed")
        .map(|e| {
            e.expect("an entry")
                .file_name()
                .to_string_lossy()
                .into_owned()
        })
        .collect();
    all.sort();
    all
}

fn create_conflict(lab: &TestCluster) -> (RunningNode, RunningNode) {
    let write = |text: &'static str| move |n: &RunningNode| n.write("d/f.txt", text);
    diverge_and_merge(
        lab,
        |a| {
            fs::create_dir(a.at("d")).expect("made");
            a.write("d/f.txt", "base\n");
        },
        write("from one\n"),
        write("from two\n"),
    )
}

/// Returns the path of the only conflict copy.
fn conflict_copy_path(n: &RunningNode) -> String {
    let all = json(n, &["conflicts"]);
    let copies = all["conflicts"][0]["copies"].as_array().expect("copies");
    assert_eq!(copies.len(), 1, "{all}");
    copies[0]["path"].as_str().expect("a path").to_owned()
}

#[needs::fuse]
#[test]
fn conflict_is_listed_and_resolved_on_all_nodes() {
    let lab = TestCluster::new();
    let (a, b) = create_conflict(&lab);
    let all = json(&a, &["conflicts"]);
    let one = &all["conflicts"][0];
    assert_eq!(all["conflicts"].as_array().map(Vec::len), Some(1), "{all}");
    assert_eq!(one["path"], "d/f.txt");
    // The later version keeps the name.
    assert_eq!(
        (&one["main"]["name"], &one["main"]["size"]),
        (&"n2".into(), &9.into())
    );
    assert_eq!(one["main"]["node"], b.id.as_str());
    assert_eq!(one["copies"][0]["name"], "n1");
    assert_eq!(one["copies"][0]["node"], a.id.as_str());
    let early = &one["copies"][0]["time"];
    let late = &one["main"]["time"];
    assert!(early.as_i64() > Some(1_700_000_000) && early.as_i64() <= late.as_i64());
    let copy = conflict_copy_path(&a);
    assert_eq!(a.read(&copy), "from one\n");
    // The second node shows the same list in `.cellfs/conflicts` and when filtering by directory.
    let listed: Value = serde_json::from_str(&b.read(".cellfs/conflicts")).expect("JSON");
    assert_eq!(listed["conflicts"], all["conflicts"]);
    let below = b.at("d");
    let below = below.to_str().expect("UTF-8");
    assert!(b.cli(&["conflicts", below]).contains(&copy));
    assert_eq!(b.cli(&["conflicts", "ready", "--volume", "cell"]), "");

    let path = a.at("d/f.txt");
    let path = path.to_str().expect("UTF-8");
    let (code, said) = expect_failure(&a, &["resolve", path, "--take", "node:nobody"]);
    assert_eq!(code, Some(1));
    assert!(said.contains(&copy), "{said}");
    let said = expect_failure(
        &a,
        &["resolve", "ready", "--volume", "cell", "--take", "main"],
    )
    .1;
    assert!(said.contains("no conflict at ready"), "{said}");
    let of_copy = a.at(&copy);
    let said = expect_failure(
        &a,
        &[
            "resolve",
            of_copy.to_str().expect("UTF-8"),
            "--take",
            "main",
        ],
    )
    .1;
    assert!(said.contains("cellfs resolve d/f.txt --take"), "{said}");
    expect_failure(
        &a,
        &["resolve", "no/such", "--volume", "cell", "--take", "main"],
    );

    a.cli(&["resolve", path, "--take", &copy]);
    assert_eq!(a.read("d/f.txt"), "from one\n");
    for n in [&a, &b] {
        n.wait_for("d/f.txt", "from one\n");
        n.wait_gone(&copy);
        assert_eq!(names(&n.at("d")), ["f.txt"]);
        assert_eq!(json(n, &["conflicts"])["conflicts"], Value::Array(vec![]));
    }
    // The losing version stays in the history.
    let repo = a.repo("cell");
    a.stop();
    git::fsck(&repo);
    let found = Command::new("git")
        .args(["log", "--all", "-p", "--format="])
        .current_dir(&repo)
        .output()
        .expect("git");
    assert!(String::from_utf8_lossy(&found.stdout).contains("from two"));
}

#[needs::fuse]
#[test]
fn both_versions_can_be_kept_unless_the_new_name_would_be_published() {
    let lab = TestCluster::new();
    let (a, b) = create_conflict(&lab);
    let shown = a.read("d/f.txt");
    let copy = a.read(&conflict_copy_path(&a));
    let keep_both = ["resolve", "d/f.txt", "--keep-both", "--volume", "cell"];

    a.write(".gitignore", "f.txt\n");
    a.cli(&["sync"]);
    let (code, said) = expect_failure(&a, &keep_both);
    assert!(code == Some(1) && said.contains("would not hide"), "{said}");

    a.write(".gitignore", "*.txt\n");
    for taken in ["d/f (n1).txt", "d/f (n2).txt"] {
        a.write(taken, "taken");
    }
    a.cli(&["sync"]);
    let report = json(&a, &keep_both);
    let kept = report["kept"][0].as_str().expect("a path");
    assert!(kept.ends_with(" 2).txt"), "{report}");
    wait_converged(&[&a, &b], "cell", SOON);
    for node in [&a, &b] {
        node.wait_for(kept, &copy);
        assert_eq!(node.read("d/f.txt"), shown);
        assert_eq!(
            json(node, &["conflicts"])["conflicts"],
            serde_json::json!([])
        );
    }
}

#[needs::fuse]
#[test]
fn a_directory_can_be_chosen_by_its_node() {
    let lab = TestCluster::new();
    let make_directory = |n: &RunningNode| fs::create_dir(n.at("k")).expect("made");
    let (a, _b) = diverge_and_merge(&lab, |_| {}, make_directory, |n| n.write("k", "file"));
    a.cli(&["resolve", "k", "--volume", "cell", "--take", "node:n1"]);
    assert_eq!(names(a.dir()), ["k", "ready"]);
    assert!(a.at("k").is_dir());
}

#[slow]
#[needs::fuse]
#[test]
fn conflict_is_resolved_by_node_or_in_an_editor() {
    let lab = TestCluster::new();
    let (a, b) = create_conflict(&lab);
    let copy = conflict_copy_path(&a);
    let path = b.at("d/f.txt");
    let path = path.to_str().expect("UTF-8");
    let editor = |script: &str| -> Output {
        let file = lab.path("editor.sh");
        fs::write(&file, format!("#!/bin/sh\n{script}\n")).expect("written");
        fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).expect("set");
        Command::new(program())
            .args(["resolve", path, "--edit"])
            .env("CELLFS_STATE", b.state())
            .env("EDITOR", format!("{} --wait", file.display()))
            .env_remove("VISUAL")
            .output()
            .expect("it starts")
    };
    // The conflict stays if the editor changes nothing, fails, or leaves conflict markers.
    for script in ["true", "exit 3", "echo more >> \"$2\""] {
        let out = editor(script);
        assert_eq!(out.status.code(), Some(1), "{script}: {out:?}");
        assert_eq!(b.read(&copy), "from one\n");
    }
    // A second command resolves the conflict while the editor is open.
    let faster = format!(
        "echo mine > \"$2\"; CELLFS_STATE={} {} resolve {path} --take main",
        b.state().display(),
        program().display()
    );
    let out = editor(&faster);
    assert_eq!(out.status.code(), Some(1), "{out:?}");
    wait_converged(&[&a, &b], "cell", SOON);
    assert_eq!(b.read("d/f.txt"), "from two\n");
    a.wait_gone(&copy);

    let text = |text: &'static str| move |n: &RunningNode| n.write("d/f.txt", text);
    let (a, b) = edit_disconnected(a, b, text("1\n2\nA\n4\n"), text("1\n2\nB\n4\n"));
    let editor = |n: &RunningNode, script: &str| -> Output {
        let file = lab.path("editor.sh");
        fs::write(&file, format!("#!/bin/sh\n{script}\n")).expect("written");
        Command::new(program())
            .args(["resolve", "d/f.txt", "--edit", "--volume", "cell"])
            .env("CELLFS_STATE", n.state())
            .env("VISUAL", &file)
            .output()
            .expect("it starts")
    };
    // The editor shows both versions, with common lines only once.
    let seen = lab.path("seen");
    let script = format!(
        "cp \"$1\" {}; printf '1\\nboth\\n' > \"$1\"",
        seen.display()
    );
    let out = editor(&a, &script);
    assert!(out.status.success(), "{out:?}");
    let seen = fs::read_to_string(seen).expect("seen");
    assert_eq!(seen.matches("2\n").count(), 1, "{seen}");
    assert!(
        seen.contains("\nA\n") && seen.contains("\nB\n") && seen.contains("n1"),
        "{seen}"
    );
    for n in [&a, &b] {
        n.wait_for("d/f.txt", "1\nboth\n");
        wait_until(
            SOON,
            || names(&n.at("d")) == ["f.txt"],
            || "a copy stays".into(),
        );
    }
    assert_eq!(
        fs::read_dir(a.state().join("tmp")).expect("listed").count(),
        0
    );

    // Choosing a version by author also takes the mode.
    let (a, b) = edit_disconnected(
        a,
        b,
        |a| {
            a.write("d/f.txt", "#!/bin/sh\n");
            fs::set_permissions(a.at("d/f.txt"), fs::Permissions::from_mode(0o755)).expect("set");
        },
        text("plain\n"),
    );
    a.cli(&[
        "resolve", "d/f.txt", "--take", "node:n1", "--volume", "cell",
    ]);
    b.wait_for("d/f.txt", "#!/bin/sh\n");
    let mode = || b.at("d/f.txt").metadata().expect("there").mode() & 0o7777;
    wait_until(SOON, || mode() == 0o755, || format!("{:o}", mode()));
    assert_eq!(names(&b.at("d")), ["f.txt"]);
}

#[slow]
#[needs::fuse]
#[test]
fn concurrent_resolutions_are_both_kept() {
    let lab = TestCluster::new();
    let (a, b) = create_conflict(&lab);
    let copy = conflict_copy_path(&a);
    let take = |what: &str| {
        let what = what.to_owned();
        move |n: &RunningNode| {
            n.cli(&["resolve", "d/f.txt", "--volume", "cell", "--take", &what]);
        }
    };
    // Different choices produce a new conflict.
    let (a, b) = edit_disconnected(a, b, take(&copy), take("main"));
    let all = json(&a, &["conflicts"]);
    assert_eq!(all["conflicts"].as_array().map(Vec::len), Some(1), "{all}");
    let copy = conflict_copy_path(&b);
    let mut both = [a.read("d/f.txt"), a.read(&copy)];
    both.sort();
    assert_eq!(both, ["from one\n", "from two\n"]);
    assert_eq!(names(&a.at("d")).len(), 2);
    // Equal choices resolve the conflict.
    let (a, b) = edit_disconnected(a, b, take(&copy), take(&copy));
    assert_same(a.dir(), b.dir());
    assert_eq!(names(&a.at("d")), ["f.txt"]);
    assert_eq!(json(&b, &["conflicts"])["conflicts"], Value::Array(vec![]));
    // Two new files with the same name.
    let write = |text: &'static str| move |n: &RunningNode| n.write("new", text);
    let (a, b) = edit_disconnected(a, b, write("a"), write("b"));
    let copy = conflict_copy_path(&a);
    let (a, b) = edit_disconnected(a, b, take_new(&copy), |b| b.write("new", "b, edited"));
    // A resolution and a concurrent edit both survive.
    let copy = conflict_copy_path(&a);
    let mut both = [b.read("new"), b.read(&copy)];
    both.sort();
    assert_eq!(both, ["a", "b, edited"]);
}

fn take_new(copy: &str) -> impl FnOnce(&RunningNode) + use<> {
    let copy = copy.to_owned();
    move |n: &RunningNode| {
        n.cli(&["resolve", "new", "--volume", "cell", "--take", &copy]);
    }
}

pub(crate) fn lines(first: &str, last: &str) -> String {
    let mut all: Vec<String> = (0..30).map(|i| format!("line {i}")).collect();
    first.clone_into(&mut all[0]);
    last.clone_into(&mut all[29]);
    all.join("\n") + "\n"
}

/// Creates `dir` by a rename, so that no commit shows `dir` empty.
fn create_dir_with_file(n: &RunningNode, name: &str) {
    fs::create_dir(n.at("new")).expect("made");
    n.write(&format!("new/{name}"), name);
    n.wait_committed();
    fs::rename(n.at("new"), n.at("dir")).expect("renamed");
}

#[needs::fuse]
#[test]
fn merges_are_listed_with_undo_commands() {
    let lab = TestCluster::new();
    let (a, b) = diverge_and_merge(
        &lab,
        |a| {
            a.write("text", lines("first", "last"));
            a.write("both", "base\n");
        },
        |a| {
            a.write("text", lines("FIRST", "last"));
            a.write("both", "a\n");
            create_dir_with_file(a, "a");
        },
        |b| {
            b.write("text", lines("first", "LAST"));
            b.write("both", "b\n");
            create_dir_with_file(b, "b");
        },
    );
    let merged = lines("FIRST", "LAST");
    assert_eq!(a.read("text"), merged);
    for mark in ["<<<<<<<", "=======", ">>>>>>>", "|||||||"] {
        assert!(!merged.contains(mark));
    }
    let look = |n: &RunningNode| -> Vec<(String, String)> {
        let all = json(n, &["volume", "merges"]);
        assert_eq!(all["complete"], true);
        let of = |m: &Value, key: &str| m[key].as_str().expect("text").to_owned();
        let mut found: Vec<_> = all["merges"]
            .as_array()
            .expect("a list")
            .iter()
            .map(|m| {
                let mut who: Vec<_> = m["sides"].as_array().expect("sides").iter().collect();
                who.sort_by_key(|s| s["name"].as_str());
                assert_eq!(
                    (&who[0]["name"], &who[1]["name"]),
                    (&"n1".into(), &"n2".into()),
                    "{m}"
                );
                (of(m, "what"), of(m, "path"))
            })
            .collect();
        found.sort();
        found
    };
    let pair = |a: &str, b: &str| (a.to_owned(), b.to_owned());
    let expected = [
        pair("copy", "both"),
        pair("directory", "dir"),
        pair("text", "text"),
    ];
    assert_eq!(look(&a), expected);
    assert_eq!(look(&b), expected);
    // After a later edit, every merge is still listed exactly once.
    a.write("text", merged.replace("line 7", "LINE 7"));
    wait_converged(&[&a, &b], "cell", SOON);
    assert_eq!(look(&b), expected);
    assert_eq!(
        json(&a, &["volume", "merges", "-n", "1"])["merges"]
            .as_array()
            .map(Vec::len),
        Some(1)
    );

    // Run the undo commands exactly as printed.
    let all = json(&a, &["volume", "merges"]);
    let undo = |what: &str, who: &str| -> String {
        let m = all["merges"].as_array().expect("a list").iter();
        let m = m.clone().find(|m| m["what"] == what).expect("listed");
        let side = m["sides"]
            .as_array()
            .expect("sides")
            .iter()
            .find(|s| s["name"] == who);
        side.expect("a side")["undo"]
            .as_str()
            .expect("text")
            .to_owned()
    };
    assert!(a.cli(&["volume", "merges"]).contains(&undo("text", "n2")));
    let run = |line: String| {
        let line = line.replacen("cellfs", &program().to_string_lossy(), 1);
        harness::run(shell_command(&line).env("CELLFS_STATE", a.state()));
    };
    fs::rename(a.at("text"), a.at("renamed")).expect("renamed");
    a.wait_committed();
    let line = {
        let all = json(&a, &["volume", "merges"]);
        let m = all["merges"]
            .as_array()
            .expect("a list")
            .iter()
            .find(|m| m["what"] == "text");
        let sides = m.expect("listed")["sides"].clone();
        let of = sides
            .as_array()
            .expect("sides")
            .iter()
            .find(|s| s["name"] == "n2");
        of.expect("a side")["undo"]
            .as_str()
            .expect("text")
            .to_owned()
    };
    run(line);
    assert_eq!(a.read("renamed"), lines("first", "LAST"));
    run(undo("directory", "n1"));
    assert_eq!(names(&a.at("dir")), ["a"]);
    run(undo("directory", "n2"));
    assert_eq!(names(&a.at("dir")), ["b"]);
    run(undo("copy", "n1"));
    assert_eq!(a.read("both"), "a\n");
    wait_converged(&[&a, &b], "cell", SOON);
    assert_same(a.dir(), b.dir());
}
