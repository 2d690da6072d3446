//! `cellfs space`: its parts add up to `du`, its advice frees them, and it removes what a node has set aside.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, symlink};
use std::path::Path;
use std::process::Command;

use cellfs_plain::space::reports::SpaceReport;
use harness::observers::count_steps;
use harness::shell::{sh, shell_command};
use harness::{RunningNode, SOON, TestCluster, program, run, wait_converged, wait_until};
use serde_json::{Value, json};
use testkit::fresh_noise;

use crate::ordinary_user::as_ordinary_user;

const MIB: u64 = 1 << 20;

fn ask(node: &RunningNode) -> SpaceReport {
    serde_json::from_str(&node.cli(&["space", "--json"])).expect("a report")
}

/// Returns the size of a part in MiB, rounded.
fn part_mib(report: &SpaceReport, name: &str) -> u64 {
    let part = report.parts.iter().find(|part| part.part == name);
    (part.expect("a part").bytes + MIB / 2) / MIB
}

/// Waits for a report in which the parts have these sizes in MiB. Content takes a moment to reach its place.
fn wait_for_parts(node: &RunningNode, expected: &[(&str, u64)]) -> SpaceReport {
    let mut report = None;
    let holds = || {
        let report = report.insert(ask(node));
        let mut parts = expected.iter();
        parts.all(|(name, mib)| part_mib(report, name) == *mib)
    };
    wait_until(SOON, holds, || {
        format!("{expected:?} in {}", node.cli(&["space"]))
    });
    report.expect("asked")
}

/// Compares a report with `du`, at a moment when the node changes nothing on its disks.
fn assert_adds_up(node: &RunningNode, dirs: &[&Path]) {
    let measure = || {
        let output = Command::new("du").args(["-scB1"]).args(dirs).output();
        let text = String::from_utf8(output.expect("du runs").stdout).expect("UTF-8");
        let total = text.lines().last().and_then(|line| line.split('\t').next());
        total.expect("a total").parse::<u64>().expect("a number")
    };
    let is_compared = || {
        let before = measure();
        let report = ask(node);
        let sum: u64 = report.parts.iter().map(|part| part.bytes).sum();
        assert_eq!(sum, report.bytes);
        let is_resting = measure() == before;
        assert!(
            !is_resting || sum.abs_diff(before) <= before / 100,
            "du has {before}: {report:#?}"
        );
        is_resting
    };
    wait_until(SOON, is_compared, || "the node never rests".to_owned());
}

fn largest(report: &SpaceReport, part: &str) -> String {
    let first = report.largest.iter().find(|row| row.part == part);
    first.expect("a path").path.to_string()
}

fn commit(node: &RunningNode, path: &str, mib: usize) {
    node.write(path, fresh_noise(mib << 20));
    node.cli(&["sync"]);
}

/// Runs a command as a person would paste it into a shell.
fn paste(node: &RunningNode, line: &str) {
    let mut shell = shell_command(&format!("cellfs() {{ \"$PROGRAM\" \"$@\"; }}\n{line}"));
    shell.current_dir(node.dir()).env("PROGRAM", program());
    run(shell.env("CELLFS_STATE", node.state()));
}

/// Follows the first advice for a part.
fn follow_advice(node: &RunningNode, part: &str, path: &str, flags: &str) {
    let report = ask(node);
    let part = report.parts.iter().find(|row| row.part == part);
    let command = &part.expect("a part").advice[0].command;
    paste(node, &format!("{} {flags}", command.replace("PATH", path)));
}

#[needs::fuse]
#[test]
fn the_parts_add_up_and_their_advice_frees_them() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    node.write(".cellfsignore", "build/\n");
    sh(node.dir(), "mkdir -p docs scans/2020 build");
    for path in ["docs/letter", "scans/2020/tax"] {
        commit(&node, path, 2);
        commit(&node, path, 1);
    }
    commit(&node, "scans/film", 5);
    commit(&node, "docs/film", 6);
    sh(node.dir(), "cp docs/film docs/copy; rm -r scans");
    node.write("build/program", fresh_noise(3 << 20));
    let sparse = File::create(node.at("build/sparse")).expect("created");
    sparse.write_all_at(b"end", 1 << 30).expect("written");
    drop(sparse);
    sh(node.dir(), "ln build/program build/link");

    let parts = [
        ("current", 7),
        ("old-versions", 2),
        ("deleted", 8),
        ("local", 3),
    ];
    let report = wait_for_parts(&node, &parts);
    assert_adds_up(&node, &[node.state()]);
    assert_eq!(largest(&report, "old-versions"), "docs/letter");
    assert_eq!(largest(&report, "deleted"), "scans");
    assert_eq!(largest(&report, "local"), "build");
    let docs = &report.directories[1];
    assert_eq!(docs.path.to_string(), "docs");
    assert_eq!((docs.contents.files, docs.contents.bytes), (3, 13 * MIB));
    let text = node.cli(&["space"]);
    let (here, everywhere) = text.split_once("on all machines").expect("advice");
    assert!(everywhere.contains("volume purge") && !here.contains("volume purge"));
    assert!(!text.contains("object remove"), "{text}");

    let policy = everywhere.lines().find(|line| line.contains("retention"));
    paste(&node, &format!("{} --yes", policy.expect("advice")));
    follow_advice(&node, "deleted", "scans", "--yes");
    follow_advice(&node, "old-versions", "docs/letter", "--yes");
    follow_advice(&node, "local", "build", "");
    let freed = parts.map(|(part, mib)| (part, if part == "current" { mib } else { 0 }));
    wait_for_parts(&node, &freed);
    wait_for_parts(&node, &[("history", 0), ("other-content", 0)]);
    assert_adds_up(&node, &[node.state()]);
}

#[needs::fuse]
#[test]
fn backups_count_only_what_the_volumes_on_both_disks_lack() {
    let lab = TestCluster::new();
    let disk = lab.dir("disk");
    let flag = ["--content-dir".as_ref(), disk.as_os_str()];
    let writer = lab.first("a");
    let vault = lab.node("b").serve().join(&writer.invite(1));
    let vault = vault.args(flag).args(["--backups", "30d"]).start();
    commit(&writer, "small", 3);
    commit(&writer, "large", 5);
    writer.cli(&["sync", "--level", "all"]);
    wait_for_parts(&vault, &[("current", 8)]);
    vault.cli(&["node", "backups", "--now"]);

    let report = wait_for_parts(&vault, &[("current", 8)]);
    // Each backup also has directories of its own.
    assert!(report.backups > 0 && part_mib(&report, "backups") < 3);
    let place = &report.disks[1];
    assert!(place.dir.starts_with(&disk) && place.bytes >= 5 * MIB);
    assert_adds_up(&vault, &[vault.state(), &place.dir]);

    sh(writer.dir(), "rm small large");
    writer.cli(&["sync", "--level", "all"]);
    writer.cli(&["volume", "purge", "--volume", "cell", "small", "--yes"]);
    let report = wait_for_parts(&vault, &[("current", 0), ("deleted", 5)]);
    assert!((3..8).contains(&part_mib(&report, "backups")));
    assert_adds_up(&vault, &[vault.state(), &place.dir]);
    let backups = report.parts.iter().find(|part| part.part == "backups");
    assert!(backups.expect("a part").advice.is_empty());
    assert!(vault.cli(&["space"]).contains("The oldest expires at"));
}

#[needs::fuse]
#[test]
fn both_kinds_of_cache_can_be_freed() {
    let lab = TestCluster::new();
    let first = lab.first("a");
    let second = lab.node("b").join(&first.invite(1));
    let second = second.args(["--keep", "none"]).start();
    commit(&first, "small", 2);
    commit(&first, "large", 5);
    wait_converged(&[&first, &second], "cell", SOON);
    let small = fs::read(second.at("small")).expect("read");
    fs::read(second.at("large")).expect("read");
    wait_for_parts(&second, &[("current", 2), ("caches", 7)]);

    second.cli(&["node", "gc"]);
    wait_for_parts(&second, &[("current", 2), ("caches", 5)]);
    paste(&second, "cellfs copies drop large");
    wait_for_parts(&second, &[("caches", 0), ("other-content", 0)]);
    assert!(fs::read(second.at("small")).expect("read") == small);
}

#[needs::fuse]
#[test]
fn a_repeated_report_reads_only_what_has_changed() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    sh(
        node.dir(),
        "mkdir -p a/b c; for n in $(seq 100); do echo $n >a/b/$n; done; ln a/b/100 c/link",
    );
    commit(&node, "large", 5);
    wait_for_parts(&node, &[("current", 5)]);
    let count = || ["space-file", "space-large-file"].map(|step| count_steps(&node, step));
    let [files, large_files] = count();
    assert!(files >= 100 && large_files >= 1);

    ask(&node);
    assert_eq!(count(), [files, large_files]);
    // The node may still be storing and merging its packs, which a report must follow.
    let reads_no_pack = || {
        let packs = count_steps(&node, "space-pack");
        ask(&node);
        packs > 0 && count_steps(&node, "space-pack") == packs
    };
    wait_until(SOON, reads_no_pack, || "each report reads packs".to_owned());

    sh(node.dir(), "echo longer >a/b/100; rm a/b/1; mv a/b c/d");
    ask(&node);
    let [later_files, later_large_files] = count();
    assert!((1..40).contains(&(later_files - files)), "{later_files}");
    assert_eq!(later_large_files, large_files);
    let info = node.cli(&["info", "--json", "--volume", "cell", "c"]);
    let info: Value = serde_json::from_str(&info).expect("JSON");
    let below = json!([{"name": "d", "files": 99, "bytes": 293}]);
    let expected = json!({"files": 100, "bytes": 300, "subdirectories": below, "more": 0});
    assert_eq!(info["contents"], expected);
}

fn list_removal_commands(node: &RunningNode) -> Vec<String> {
    let find = |warning: &String| Some(warning[warning.find("cellfs space remove")?..].to_owned());
    node.status().warnings.iter().filter_map(find).collect()
}

#[needs::fuse]
#[test]
fn a_user_removes_a_displaced_local_path_with_the_command_of_its_warning() {
    as_ordinary_user(|| {
        let lab = TestCluster::new();
        let [desktop, laptop] = lab.cell(2).try_into().expect("two nodes");
        desktop.write(".cellfsignore", "mod*\n");
        sh(desktop.dir(), "mkdir app; echo x >app/main");
        wait_converged(&[&desktop, &laptop], "cell", SOON);
        let modules = laptop.at(OsStr::from_bytes(b"app/mod 'ules\n\xff"));
        fs::create_dir_all(modules.join("locked")).expect("made");
        fs::write(modules.join("locked/index"), fresh_noise(1 << 20)).expect("written");
        let outside = lab.dir("outside");
        fs::write(outside.join("kept"), "").expect("written");
        symlink(&outside, modules.join("link")).expect("linked");
        sh(&modules, "chmod 555 locked");
        sh(desktop.dir(), "rm -r app");
        laptop.wait_gone("app");

        let report = wait_for_parts(&laptop, &[("set-aside", 1), ("local", 0)]);
        assert_eq!(report.set_aside[0].kind, "local-path");
        let [command] = list_removal_commands(&laptop).try_into().expect("one");
        paste(&laptop, &format!("{command} --yes"));
        assert_eq!(laptop.status().warnings, [""; 0]);
        assert!(ask(&laptop).set_aside.is_empty() && outside.join("kept").exists());
        let local = fs::read_dir(laptop.state().join("volumes/cell/local"));
        assert_eq!(local.expect("listed").count(), 0);
    });
}

#[needs::fuse]
#[test]
fn only_a_name_and_a_yes_remove_what_was_set_aside() {
    let lab = TestCluster::new();
    let disk = lab.dir("disk");
    let flag = ["--content-dir".as_ref(), disk.as_os_str()];
    let node = lab.node("a").args(flag).start();
    commit(&node, "large", 5);
    let files = [
        "volumes/cell/content/aside/1-1",
        "volumes/cell/content/chunks/lost/1.pack",
        "volumes/cell/journal/damaged/1.log",
        "volumes/cell/set-aside/2026-1/files/table",
        "former-cell/1/volumes/cell/pack",
        "content/.former-cell/1/cell/pack",
        "content/.former-cell/2/cell/pack",
    ]
    .map(|name| node.state().join(name));
    for file in &files {
        fs::create_dir_all(file.parent().expect("a directory")).expect("made");
        fs::write(file, fresh_noise(1 << 20)).expect("written");
    }
    let report = wait_for_parts(&node, &[("set-aside", 7), ("current", 5)]);
    assert_eq!(report.set_aside.len(), 6);
    assert_eq!(report.set_aside[0].kind, "former-copy");

    node.cli(&["node", "gc"]);
    let fails = |args: &[&str]| {
        let output = node.try_cli(&[&["space", "remove"], args].concat());
        assert!(!output.status.success(), "{args:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    assert!(fails(&["former-cell/1"]).contains("add --yes"));
    for wrong in ["", "volumes/cell", "node.key", "former-cell/1/../.."] {
        assert!(fails(&["former-cell/1", wrong, "--yes"]).contains("is nothing that"));
    }
    let (code, screen) = node.cli_on_terminal("space remove former-cell/1", "n\n");
    assert!(code == Some(1) && screen.contains("only copy"), "{screen}");
    let writer = File::options().append(true).open(&files[0]);
    assert!(fails(&["volumes/cell/content/aside", "--yes"]).contains("still writes"));
    drop(writer);
    assert!(files.iter().all(|file| file.exists()));

    let (code, screen) = node.cli_on_terminal("space remove former-cell/1", "y\n");
    assert!(code == Some(0) && screen.contains("2.0 MiB"), "{screen}");
    let named_by_warnings = list_removal_commands(&node);
    assert_eq!(named_by_warnings.len(), 3, "{named_by_warnings:?}");
    for command in named_by_warnings {
        paste(&node, &format!("{command} --yes"));
    }
    for item in ask(&node).set_aside {
        paste(&node, &format!("{} --yes", item.command));
    }
    assert!(files.iter().all(|file| !file.exists()));
    assert_eq!(node.status().warnings, [""; 0]);
    wait_for_parts(&node, &[("set-aside", 0), ("current", 5)]);
}

#[needs::fuse]
#[test]
fn a_kept_copy_of_a_removed_volume_is_listed_with_its_command() {
    let lab = TestCluster::new();
    let [first, second] = lab.cell(2).try_into().expect("two nodes");
    first.cli(&["volume", "create", "trip"]);
    let folder = lab.mount_point("trip");
    let folder_name = folder.to_str().expect("UTF-8");
    second.cli(&["mount", folder_name, "--volume", "trip"]);
    fs::write(folder.join(".cellfsignore"), "own\n").expect("written");
    fs::write(folder.join("own"), fresh_noise(2 << 20)).expect("written");
    wait_for_parts(&second, &[("local", 2)]);
    second.cli(&["umount", folder_name]);
    first.cli(&["volume", "remove", "trip", "--yes"]);

    let report = wait_for_parts(&second, &[("set-aside", 2), ("local", 0)]);
    let refused = second.try_cli(&["space", "remove", "volumes/trip", "--yes"]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("cellfs volume remove trip"));
    paste(&second, &format!("{} --yes", report.set_aside[0].command));
    assert!(ask(&second).set_aside.is_empty());
}

#[needs::fuse]
#[test]
fn originals_below_and_beside_a_folder_are_named_but_not_counted() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    let folder = lab.mount_point("my papers");
    let folder_name = folder.to_str().expect("UTF-8");
    fs::write(folder.join("scan"), fresh_noise(2 << 20)).expect("written");
    node.cli(&["mount", folder_name, "--adopt", "--volume", "papers"]);
    let [note] = ask(&node).notes.try_into().expect("one note");
    assert!(note.contains("my papers hides files"), "{note}");

    node.cli(&["umount", folder_name]);
    let originals = folder.with_extension("originals");
    fs::rename(&folder, &originals).expect("moved");
    node.cli(&["mount", folder_name, "--volume", "papers"]);
    let report = wait_for_parts(&node, &[("current", 2)]);
    assert_adds_up(&node, &[node.state()]);
    assert_eq!(report.notes, [""; 0]);
    let volumes = report.directories.iter().map(|dir| dir.volume.as_str());
    assert_eq!(Vec::from_iter(volumes), ["cell", "papers"]);
    let [listed] = report.originals.try_into().expect("one directory");
    assert_eq!(listed.format_size(), "2.0 MiB");
    assert!(node.cli(&["space"]).contains(&listed.command));

    let refused = node.try_cli(&["space", "remove", &listed.dir, "--yes"]);
    assert!(!refused.status.success() && originals.exists());
    paste(&node, &listed.command);
    assert!(ask(&node).originals.is_empty() && folder.join("scan").exists());

    fs::remove_file(folder.join("scan")).expect("removed");
    wait_for_parts(&node, &[("deleted", 2)]);
    assert!(node.cli(&["space"]).contains("add --volume NAME"));
}

#[needs::fuse]
#[test]
fn a_folder_inside_the_state_directory_is_not_measured() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    commit(&node, "small", 3);
    let inner = node.state().join("inner");
    let inner_name = inner.to_str().expect("UTF-8");
    node.cli(&["mount", inner_name]);
    let inside = part_mib(&ask(&node), "other");
    node.cli(&["umount", inner_name]);
    assert_eq!(part_mib(&ask(&node), "other"), inside);
}
