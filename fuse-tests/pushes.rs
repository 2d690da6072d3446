//! Pushes by unmodified git to running nodes: default branches, forced pushes, and recovery.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use harness::git::{commit_all, fsck, git, init, try_git};
use harness::shell::sh;
use harness::{TestCluster, wait_until};

fn commit_file(clone: &Path, name: &str) -> String {
    fs::write(clone.join(name), name).expect("written");
    commit_all(clone, name)
}

#[track_caller]
fn assert_refused(clone: &Path, words: &[&str], cause: &str) {
    let output = try_git(clone, words);
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && text.contains(cause), "{text}");
}

#[needs::fuse]
#[test]
fn the_first_branch_is_the_default_until_a_command_changes_it() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let work = init(lab.path("work"));
    let url = nodes[0].url("cell");
    commit_file(&work, "a");
    commit_file(&work, "b");
    git(&work, &["push", &url, "main:refs/tags/first"]);
    git(
        &work,
        &[
            "push",
            &url,
            "main~:refs/heads/alpha",
            "main:refs/heads/master",
        ],
    );
    nodes[1].wait_for("b", "b");
    assert!(nodes[1].cli(&["volume", "list"]).contains("master"));
    assert_refused(
        &work,
        &["push", &url, ":master"],
        "deletion of the current branch prohibited",
    );
    assert_refused(
        &work,
        &["push", &url, "main:refs/heads/master/x"],
        "'refs/heads/master' exists; cannot create",
    );
    assert_refused(
        &work,
        &[
            "push",
            &url,
            &format!("main:refs/heads/{}", "x".repeat(251)),
        ],
        "File name too long",
    );
    assert_eq!(
        nodes[1]
            .try_cli(&["volume", "default", "none"])
            .status
            .code(),
        Some(1)
    );

    nodes[1].write("local", "local");
    nodes[1].cli(&["volume", "default", "alpha"]);
    nodes[0].wait_gone("b");
    assert!(git(&work, &["ls-remote", "--symref", &url]).contains("ref: refs/heads/alpha\tHEAD"));
    nodes[1].wait_gone("local");
    nodes[0].cli(&["volume", "default", "master"]);
    nodes[1].wait_for("local", "local");
    fsck(&nodes[1].repo("cell"));
}

#[slow]
#[needs::fuse]
#[test]
fn only_another_push_causes_a_refusal() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    let work = init(lab.path("work"));
    let url = node.url("cell");
    git(&work, &["remote", "add", "origin", &url]);
    let first = commit_file(&work, "a");
    git(&work, &["push", "-u", "origin", "main"]);

    // The lease names a commit of the folder. The write after the pull survives.
    node.write("secret", "key");
    node.wait_committed();
    git(&work, &["pull", "--ff-only"]);
    let leaked = git(&work, &["rev-parse", "HEAD"]);
    node.write("later", "later");
    git(&lab.path(""), &["clone", &url, "other"]);
    git(&work, &["reset", "--hard", &first]);
    git(&work, &["push", "--force-with-lease"]);
    node.wait_gone("secret");
    assert_eq!(node.read("later"), "later");
    assert_eq!(node.read(&format!(".cellfs/at/{leaked}/secret")), "key");

    // A shallow clone lacks the last pushed commit, and the first clone lacks the folder's commit.
    git(&lab.path(""), &["clone", "--depth=1", &url, "shallow"]);
    commit_file(&work, "b");
    git(&work, &["push", "--dry-run"]);
    commit_file(&lab.path("shallow"), "c");
    git(&lab.path("shallow"), &["push"]);
    assert_refused(&work, &["push"], "fetch first");
    assert_refused(&work, &["push", "--force-with-lease"], "stale info");
}

#[slow]
#[needs::fuse]
#[test]
fn volumes_that_the_first_release_broke_recover() {
    let lab = TestCluster::new();
    let archive =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("fuse-tests/pushes/broken-volumes.tar.gz");
    let unpack = |name: &str| {
        let setup = lab.node(name);
        fs::create_dir_all(setup.state.join("volumes/damaged")).expect("made");
        fs::write(setup.state.join("volumes/damaged/journal"), "").expect("written");
        harness::run(
            Command::new("tar")
                .arg("-xzf")
                .arg(&archive)
                .args(["--strip-components=1", name])
                .current_dir(&setup.state),
        );
        setup
    };
    let one = unpack("s1").start();
    let two = unpack("s2")
        .join(&one.invite(1))
        .args(["--bring-files"])
        .start();
    // The start waits only for the node's own volume.
    let has_all = || two.status().volumes.iter().all(|volume| !volume.incomplete);
    wait_until(Duration::from_secs(90), has_all, || two.log());
    let warnings = two.status().warnings;
    assert!(
        warnings.len() == 1 && warnings[0].contains("volume damaged"),
        "{warnings:?}"
    );
    one.cli(&["volume", "default", "master", "--volume", "master"]);
    for (volume, expected) in [
        ("nested", "refs/heads/f-x.conflict-"),
        ("long", "xxx.conflict-"),
        ("deleted", "refs/heads/fix\n"),
        ("tags", "refs/tags/v1.conflict-"),
        ("odd", "refs/heads/old"),
        ("master", "HEAD"),
    ] {
        let refs = |url: String| git(&lab.path(""), &["ls-remote", &url]);
        wait_until(
            Duration::from_secs(90),
            || refs(two.url(volume)).contains(expected),
            || refs(two.url(volume)),
        );
        assert_eq!(refs(one.url(volume)), refs(two.url(volume)));
        let folder = lab.mount_point(volume);
        two.cli(&["mount", "--volume", volume, &folder.display().to_string()]);
        assert_eq!(
            fs::read_to_string(folder.join("a")).expect("readable"),
            "a\n"
        );
    }
    assert!(
        two.cli(&["conflicts", "--volume", "tags"])
            .contains("refs/tags/v1.conflict-")
    );

    // A forced push also replaces a push that the first release merged with a folder write.
    two.wait_for("secret", "secret\n");
    git(&lab.path(""), &["clone", &one.url("odd"), "work"]);
    git(
        &lab.path("work"),
        &["push", "--force", &one.url("cell"), "main"],
    );
    two.wait_gone("secret");
    assert_eq!(two.read("local"), "local\n");
}

#[needs::fuse]
#[test]
fn a_push_gives_the_present_time_to_new_content_only() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    let make = r"mkdir d e; seq 50 >d/reworked; for f in edited moved chmod linked; do echo $f >d/$f; done
        ln d/linked d/link; echo kept >e/kept; touch -d 2001-02-03 d/* e/* d e";
    sh(node.dir(), make);
    node.cli(&["sync"]);
    git(&lab.path(""), &["clone", &node.url("cell"), "clone"]);
    let clone = lab.path("clone");
    let change = "cd d; echo 1 >edited; echo 2 >link; echo 3 >new; chmod +x chmod
        mv moved moved2; mv reworked reworked2; echo 51 >>reworked2";
    sh(&clone, change);
    git(&clone, &["add", "-A"]);
    git(
        &clone,
        &["commit", "-m", "old", "--date", "2001-01-01T00:00"],
    );
    git(&clone, &["push"]);

    let recent = sh(node.dir(), "find d e -mmin -10 | LC_ALL=C sort | xargs");
    assert_eq!(recent.trim(), "d d/edited d/link d/new d/reworked2");
}

#[needs::fuse]
#[test]
fn an_edit_follows_a_file_that_a_push_renames_and_edits() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let [a, b] = [&nodes[0], &nodes[1]];
    let text = |word: &str| String::from_iter((0..40).map(|n| format!("{word} {n}\n")));
    let edit = |word| text(word).replace(" 3\n", " of the laptop\n");
    fs::create_dir(a.at("draft")).unwrap();
    for word in ["kept", "replaced"] {
        a.write(&format!("draft/{word}"), text(word));
    }
    a.cli(&["sync"]);
    git(&lab.path(""), &["clone", &a.url("cell"), "clone"]);
    let clone = lab.path("clone");

    b.cli(&["node", "pause"]);
    for word in ["kept", "replaced"] {
        b.write(&format!("draft/{word}"), edit(word));
    }
    git(&clone, &["rm", "-r", "draft"]);
    fs::create_dir(clone.join("final")).unwrap();
    let pushed = text("kept").replace(" 30\n", " pushed\n");
    fs::write(clone.join("final/renamed"), pushed).unwrap();
    fs::write(clone.join("final/replaced"), text("another")).unwrap();
    commit_all(&clone, "move");
    git(&clone, &["push"]);
    b.cli(&["node", "resume"]);

    for node in &nodes {
        node.wait_for("final/renamed", &edit("kept").replace(" 30\n", " pushed\n"));
        node.wait_for("final/replaced", &text("another"));
        node.wait_for("draft/replaced", &edit("replaced"));
        node.wait_gone("draft/kept");
    }
}
