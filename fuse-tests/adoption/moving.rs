//! Moving the originals to a directory beside the folder, and the note that stays.

use std::fs;
use std::os::unix::fs::chown;
use std::process::{Command, Output};

use harness::shell::sh;
use harness::tree::manifest;
use harness::{RunningNode, TestCluster};

use super::{DESCRIBE_TREE, VARIED_TREE, adopt, warnings};
use crate::ordinary_user::{FuseDeviceGuard, USER, UnprivilegedUser};

const NOTE: &str = "CELLFS-IS-NOT-MOUNTED.txt";

fn try_move(node: &RunningNode, wrapper: &[&str]) -> Output {
    let mut command = Command::new("env");
    command.args(wrapper).arg(harness::program());
    command.args(["mount", "--move-originals"]).arg(node.dir());
    command.env("CELLFS_STATE", node.state());
    command.output().expect("it starts")
}

#[needs::fuse]
#[test]
fn moved_originals_leave_one_note_that_brings_the_folder_back() {
    let lab = TestCluster::new();
    let setup = lab.node("n1");
    sh(
        &setup.dir,
        "mkdir .stfolder; echo a > a; chown 7:8 .; chmod 750 .",
    );
    let node = setup.start();
    adopt(&node);
    let setup = node.stop();
    sh(&setup.dir, "echo late > late");
    let before = manifest(&setup.dir);
    let node = setup.start();
    assert!(warnings(&node).contains("late"), "{}", warnings(&node));

    fs::create_dir(lab.path("n1.mnt.originals")).expect("made");
    let out = try_move(&node, &[]);
    let report = String::from_utf8_lossy(&out.stderr);
    assert!(out.status.success(), "{out:?}");
    assert!(report.contains("into the folder:\n- late\n"), "{report}");
    let moved = lab.path("n1.mnt.originals-2");
    assert_eq!(manifest(&moved), before);
    assert_eq!(sh(&moved, "stat -c '%a %u %g' ."), "750 7 8\n");
    assert!(!warnings(&node).contains("hidden"), "{}", warnings(&node));

    let setup = node.stop();
    assert_eq!(sh(&setup.dir, "ls -A").trim(), NOTE);
    let script = format!(
        r#"cellfs() {{ {} "$@" --listen 127.0.0.1:0; }}; eval "$(grep 'cellfs mount' n1.mnt/{NOTE})" 2>&1"#,
        harness::program().display()
    );
    let said = sh(&lab.path(""), &script);
    lab.adopt(&setup.state);
    assert!(!said.contains("Warning"), "{said}");
    let folder = setup.dir.display().to_string();
    let out = harness::cellfs(&setup.state, &["mount", &folder, "--adopt"]);
    assert!(String::from_utf8_lossy(&out.stderr).contains("hides no files"));
    assert_eq!(sh(&setup.dir, "LC_ALL=C ls -A"), ".stfolder\na\n");
}

#[needs::fuse]
#[test]
fn a_killed_move_goes_on_and_replaces_nothing() {
    let lab = TestCluster::new();
    let setup = lab.node("n1");
    sh(&setup.dir, "for f in a b c; do echo $f > $f; done");
    let kill_at_second_rename = |node: &RunningNode| {
        let inject = "inject=renameat2:signal=KILL:when=2";
        let out = try_move(node, &["strace", "-o", "/dev/null", "-e", inject]);
        assert!(!out.status.success(), "{out:?}");
    };
    let node = setup.start();
    kill_at_second_rename(&node);
    kill_at_second_rename(&node);
    let setup = node.stop();
    assert_eq!(sh(&setup.dir, "LC_ALL=C ls"), format!("{NOTE}\nc\n"));

    // The first rename now ends the earlier move, and the last kill leaves only the final name to give.
    sh(&setup.dir, "echo again > a");
    let node = setup.start();
    for _ in 0..3 {
        kill_at_second_rename(&node);
    }
    assert!(try_move(&node, &[]).status.success());
    let found = sh(
        &lab.path(""),
        "grep -r . n1.mnt.orig* | cut -c 8- | LC_ALL=C sort",
    );
    let expected = "originals-2/a:again\noriginals-2/c:c\noriginals/a:a\noriginals/b:b\n";
    assert_eq!(found, expected);
}

#[needs::fuse]
#[test]
fn originals_on_another_file_system_stay_where_they_are() {
    let lab = TestCluster::new();
    let node = lab.node("n1").serve().start();
    let disk = lab.mount_point("disk");
    sh(&lab.path(""), "mount -t tmpfs none disk; echo a > disk/a");
    let folder = disk.display().to_string();
    let out = node.try_cli(&["mount", &folder, "--adopt", "--move-originals"]);
    let said = String::from_utf8_lossy(&out.stderr);
    assert!(said.contains("on another file system"), "{said}");
    assert_eq!(out.status.code(), Some(1));
    assert_eq!(sh(&disk, "cat a"), "a\n");
    node.cli(&["umount", &folder]);
    assert_eq!(
        sh(&lab.path(""), "ls -d disk* disk/*; umount disk"),
        "disk\ndisk/a\n"
    );
}

#[needs::fuse]
#[test]
fn an_ordinary_user_moves_the_originals_once_the_parent_is_writable() {
    let _device = FuseDeviceGuard::open_to_all();
    let lab = TestCluster::new();
    let user = UnprivilegedUser::new(&lab);
    let dir = lab.mount_point("mnt");
    chown(&dir, Some(USER), Some(USER)).expect("we may");
    let folder = dir.display().to_string();
    user.sh(&format!("cd {folder}; {VARIED_TREE}"));
    let describe = |dir: &str| {
        let described = user.sh(&format!("cd {dir}; {DESCRIBE_TREE}"));
        // The note changes the time of the top.
        described.split_once('\n').expect("lines").1.to_owned()
    };
    let before = describe(&folder);

    user.mount(&dir);
    lab.adopt(&user.state);
    let program = lab.path("cellfs").display().to_string();
    let said = user.sh(&format!(
        "if {program} mount {folder} --adopt --move-originals 2>&1; then exit 1; fi"
    ));
    assert!(said.contains("cannot write in"), "{said}");

    chown(lab.path(""), Some(USER), None).expect("we may");
    user.cellfs(&["mount", &folder, "--move-originals"]);
    assert_eq!(describe(&format!("{folder}.originals")), before);
    user.cellfs(&["node", "stop"]);
    assert_eq!(sh(&dir, "ls -A").trim(), NOTE);
}

#[needs::fuse]
#[test]
fn the_note_of_a_further_volume_exports_that_volume() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    let dir = lab.mount_point("my music");
    sh(&dir, "echo la > song");
    let folder = dir.display().to_string();
    let flags = ["--adopt", "--move-originals", "--volume", "music"];
    node.cli(&[&["mount", &folder][..], &flags].concat());
    node.stop();

    let script = format!(
        r#"cellfs() {{ {} "$@"; }}; eval "$(grep 'volume export' 'my music/{NOTE}')" >&2
           cat DIRECTORY/song 'my music.originals/song'"#,
        harness::program().display()
    );
    assert_eq!(sh(&lab.path(""), &script), "la\nla\n");
}
