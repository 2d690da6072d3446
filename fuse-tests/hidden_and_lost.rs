//! No success covers files that a folder hides, a volume that is lost, a folder with a new path, or an unsynced export.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use cellfs_base::known_folders::KnownFolders;
use cellfs_base::mount_table;
use harness::observers::{fetch_route, url_token_header};
use harness::shell::sh;
use harness::{RunningNode, SOON, TestCluster, program, run, wait_until};
use rustix::fs::{XattrFlags, getxattr, setxattr};

use crate::ordinary_user::as_ordinary_user;

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

#[track_caller]
fn assert_fails(node: &RunningNode, args: &[&str], why: &str) {
    let output = node.try_cli(args);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && said.contains(why),
        "{args:?}: {said}"
    );
}

fn has_reason(node: &RunningNode, code: &str) -> bool {
    let health = node.try_cli(&["status", "--check", "--json"]).stdout;
    String::from_utf8_lossy(&health).contains(code)
}

#[needs::fuse]
#[test]
fn a_hidden_file_fails_the_sync_until_it_is_adopted_or_moved_out() {
    let lab = TestCluster::new();
    let mut node = lab.first("n1");
    let dir = node.dir().to_owned();
    for (name, flag) in [("wanted", "--adopt"), ("unwanted", "--move-originals")] {
        let stopped = node.stop();
        fs::write(dir.join(name), "text").unwrap();
        node = stopped.start();
        assert!(has_reason(&node, "files-hidden"));
        assert_fails(
            &node,
            &["sync"],
            &format!("cellfs mount {} {flag} --state", text(&dir)),
        );

        node.cli(&["mount", text(&dir), flag]);
        assert!(!has_reason(&node, "files-hidden"));
        node.cli(&["sync"]);
        assert_eq!(node.at(name).exists(), flag == "--adopt");
    }
}

#[track_caller]
fn assert_withheld(lab: &TestCluster, node: &RunningNode) {
    assert!(fs::read_dir(node.dir()).is_err());
    assert!(fs::write(node.at("new"), "text").is_err());
    assert!(has_reason(node, "volume-incomplete"));
    assert_fails(node, &["sync", "--timeout", "1s"], "accept-loss cell");
    assert_fails(node, &["node", "scrub"], "accept-loss cell");
    assert_fails(
        node,
        &["volume", "export", text(&lab.path("export"))],
        "is lost",
    );
    let token = url_token_header(node, &[]);
    assert_eq!(fetch_route(node, "/v1/files/cell/", &["-H", &token]).0, 503);
    assert!(
        !Command::new("git")
            .args(["ls-remote", &node.url("cell")])
            .output()
            .unwrap()
            .status
            .success()
    );
}

#[needs::fuse]
#[test]
fn a_lone_node_withholds_a_lost_volume_until_it_is_back_or_given_up() {
    for (lost, is_put_back) in [
        (&[""][..], true),
        (&[""], false),
        (&["journal", "git"], false),
    ] {
        let lab = TestCluster::new();
        let node = lab.first("n1");
        node.write("letter", "text");
        node.wait_committed();
        let stopped = node.stop();
        let volume = stopped.state.join("volumes/cell");
        run(Command::new("cp")
            .arg("-a")
            .arg(&volume)
            .arg(lab.path("backup")));
        for part in lost {
            fs::remove_dir_all(volume.join(part)).unwrap();
        }

        let node = stopped.start().kill().start();
        assert_withheld(&lab, &node);
        assert_fails(&node, &["volume", "accept-loss", "cell"], "--yes");
        let stopped = if is_put_back {
            let stopped = node.stop();
            fs::remove_dir_all(&volume).unwrap();
            fs::rename(lab.path("backup"), &volume).unwrap();
            stopped
        } else {
            node.cli(&["volume", "accept-loss", "cell", "--yes"]);
            assert_eq!(fs::read_dir(node.dir()).unwrap().count(), 0);
            node.stop()
        };

        let node = stopped.start();
        assert_eq!(node.has("letter", "text"), is_put_back);
        assert!(!has_reason(&node, "volume-incomplete"));
        node.cli(&["node", "scrub"]);
        node.cli(&["sync"]);
    }
}

#[slow]
#[needs::fuse]
#[test]
fn a_folder_of_a_lost_volume_works_again_once_a_member_has_supplied_it() {
    let lab = TestCluster::new();
    let [holder, loser]: [_; 2] = lab.cell(2).try_into().expect("two");
    holder.write("letter", "text");
    holder.cli(&["sync", "--timeout", "90s"]);
    let holder = holder.stop();
    let stopped = loser.stop();
    fs::remove_dir_all(stopped.state.join("volumes/cell")).unwrap();
    let loser = stopped.start();
    assert_withheld(&lab, &loser);

    let _holder = holder.start();
    loser.wait_for("letter", "text");
    loser.cli(&["sync", "--timeout", "90s"]);
    loser.cli(&["node", "scrub"]);
}

fn is_remembered(state: &Path, dir: &Path) -> bool {
    let known = KnownFolders::of(state).read().unwrap();
    known.iter().any(|folder| folder.dir() == dir)
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn each_command_finds_a_folder_after_a_directory_above_it_was_renamed() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    let state = node.state().to_owned();
    let mut dir = lab.path("0/music");
    node.cli(&["mount", text(&dir), "--volume", "music"]);
    fs::write(dir.join("list"), "text").unwrap();
    let mut count = 0;
    let mut rename_parent = || -> PathBuf {
        count += 1;
        let parent = lab.path(&count.to_string());
        fs::rename(dir.parent().unwrap(), &parent).unwrap();
        let former = std::mem::replace(&mut dir, parent.join("music"));
        assert!(is_remembered(&state, &former));
        dir.clone()
    };

    node.cli(&["sync", text(&rename_parent().join("list"))]);
    let dir = rename_parent();
    wait_until(SOON, || is_remembered(&state, &dir), || node.log());
    let dir = rename_parent();
    node.cli(&["node", "restart"]);
    node.cli(&["log", text(&dir.join("list"))]);

    let dir = rename_parent();
    node.cli(&["umount", text(&dir)]);
    node.cli(&["mount", text(&dir)]);
    assert!(dir.join("list").exists());

    let dir = rename_parent();
    node.stop();
    assert!(mount_table::folder_on(&dir).is_none() && is_remembered(&state, &dir));
}

fn export_a_read_only_file_with_two_names() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    node.write("paper", "text");
    setxattr(node.at("paper"), "user.tag", b"read", XattrFlags::empty()).unwrap();
    sh(node.dir(), "chmod a-w paper; ln paper again");
    node.cli(&["umount", "--export", text(node.dir())]);
    let mut value = [0; 4];
    getxattr(node.at("again"), "user.tag", &mut value).unwrap();
    assert_eq!(&value, b"read");
}

#[needs::fuse]
#[needs::root]
#[test]
fn an_ordinary_user_exports_a_read_only_file_with_two_names() {
    as_ordinary_user(export_a_read_only_file_with_two_names);
}

#[needs::fuse]
#[needs::programs("strace")]
#[test]
fn an_export_to_a_fuse_file_system_syncs_each_file_and_directory() {
    let lab = TestCluster::new();
    let [source, target] = ["n1", "n2"].map(|name| lab.first(name));
    sh(
        source.dir(),
        "mkdir dir; echo text > dir/file; ln -s file dir/link; mkfifo pipe",
    );
    let trace = lab.path("trace");
    let mut strace = Command::new("strace");
    strace
        .args(["-f", "-y", "-e", "trace=fsync", "-o"])
        .arg(&trace)
        .arg(program());
    strace
        .args(["volume", "export"])
        .arg(target.at("new/export"));
    run(strace.arg("--state").arg(source.state()));

    let trace = fs::read_to_string(trace).unwrap();
    for path in ["new/export/dir/file", "new/export/dir", "new/export", "new"] {
        assert!(
            trace.contains(&format!("{}>", text(&target.at(path)))),
            "{path}: {trace}"
        );
    }
}
