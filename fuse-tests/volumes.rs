//! Renaming and removing volumes, with members that are away.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use harness::observers::{fetch_route, own_token_header, wait_for_health};
use harness::{RunningNode, SOON, TestCluster, run, wait_until};

fn has_volume(node: &RunningNode, id: &str) -> bool {
    node.state().join("volumes").join(id).exists()
}

/// Waits until a node has neither the directory of a volume nor a descriptor below it.
fn wait_until_freed(node: &RunningNode, id: &str) {
    let list_remains = || -> Vec<PathBuf> {
        let open = fs::read_dir(format!("/proc/{}/fd", node.pid())).expect("a process");
        let open = open.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
        let open = open.filter(|target| target.to_string_lossy().contains(&format!("/{id}/")));
        open.chain(has_volume(node, id).then(|| id.into()))
            .collect()
    };
    let describe = || format!("{} frees {:?}", node.name(), list_remains());
    wait_until(SOON, || list_remains().is_empty(), describe);
}

fn refusal(node: &RunningNode, words: &[&str]) -> String {
    let output = node.try_cli(words);
    assert!(!output.status.success(), "{words:?} has succeeded");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Writes a file into a volume through a folder that is unmounted afterwards.
fn write_into(lab: &TestCluster, node: &RunningNode, volume: &str, name: &str, content: &[u8]) {
    let dir = lab.mount_point(&format!("{}-{name}", node.name()));
    let folder = dir.to_str().expect("UTF-8");
    node.cli(&["mount", folder, "--volume", volume]);
    fs::write(dir.join(name), content).expect("written");
    node.cli(&["sync", folder, "--level", "1"]);
    node.cli(&["umount", folder]);
}

#[needs::fuse]
#[test]
fn a_renamed_volume_answers_to_both_names_everywhere() {
    let lab = TestCluster::new();
    let [a, b]: [RunningNode; 2] = lab.cell(2).try_into().ok().unwrap();
    a.cli(&["volume", "create", "photos"]);
    let token = a.cli(&["token", "create", "app", "--volume", "photos"]);
    write_into(&lab, &a, "photos", "first", b"1");
    b.cli(&["node", "pause"]);
    a.cli(&["volume", "rename", "photos", "pictures"]);
    write_into(&lab, &b, "photos", "offline", b"2");
    b.cli(&["node", "resume"]);
    b.cli(&["sync", "--volume", "photos"]);

    let joined = lab
        .node("late")
        .join(&a.invite(1))
        .args(["--volume", "pictures"])
        .start();
    joined.wait_for("offline", "2");
    assert!(!has_volume(&joined, "pictures"));
    let url = a.cli(&["volume", "url", "--volume", "photos"]);
    let url = url.trim();
    assert!(url.ends_with("/pictures.git"), "{url}");
    assert!(run(Command::new("git").args(["ls-remote", url])).contains("refs/heads/main"));
    for name in ["photos", "pictures"] {
        let file = format!("http://{}/v1/files/{name}/first", a.status().listen);
        let header = format!("Authorization: Bearer {}", token.trim());
        assert_eq!(
            run(Command::new("curl").args(["-fsS", "-H", &header, &file])).trim(),
            "1"
        );
        assert!(
            a.cli(&["log", "offline", "--volume", name])
                .contains(b.name())
        );
    }
    a.cli(&["volume", "create", "other"]);
    assert!(refusal(&a, &["volume", "rename", "other", "pictures"]).contains("already a volume"));
    assert!(refusal(&a, &["volume", "rename", "other", "photos"]).contains("first name"));
    assert!(refusal(&a, &["volume", "create", "photos"]).contains("first name"));
}

#[slow]
#[needs::fuse]
#[test]
fn a_removal_frees_every_disk_and_spares_changes_that_it_has_not_seen() {
    let lab = TestCluster::new();
    let [a, b, c]: [RunningNode; 3] = lab.cell(3).try_into().ok().unwrap();
    a.cli(&["volume", "create", "old"]);
    write_into(&lab, &a, "old", "film", &vec![7; 6 << 20]);
    a.cli(&["sync", "--volume", "old"]);
    let stopped = b.stop();
    c.cli(&["node", "pause"]);
    write_into(&lab, &c, "old", "unseen", b"mine");

    assert!(refusal(&a, &["volume", "remove", "old"]).contains("--yes"));
    a.cli(&["volume", "remove", "old", "--dry-run"]);
    assert!(has_volume(&a, "old"));
    a.cli(&["volume", "remove", "old", "--yes"]);
    let b = stopped.start();
    c.cli(&["node", "resume"]);
    wait_until_freed(&a, "old");
    wait_until_freed(&b, "old");
    let warns = || c.cli(&["status"]).contains("volume old was removed");
    wait_until(SOON, warns, || c.cli(&["status"]));
    wait_for_health(&c, "yellow", &["volume-removed"]);
    assert!(refusal(&c, &["sync", "--volume", "old"]).contains("was removed"));
    let saved = lab.path("saved");
    c.cli(&[
        "volume",
        "export",
        saved.to_str().unwrap(),
        "--volume",
        "old",
    ]);
    assert_eq!(fs::read(saved.join("unseen")).unwrap(), b"mine");

    let dir = lab.mount_point("again");
    let mount = ["mount", dir.to_str().unwrap(), "--volume", "old"];
    assert!(refusal(&a, &mount).contains("was removed"));
    a.cli(&["volume", "create", "old"]);
    c.cli(&["volume", "remove", "old", "--yes"]);
    assert!(!has_volume(&c, "old") && !has_volume(&a, "old"));
    write_into(&lab, &c, "old", "new", b"3");
    c.cli(&["sync", "--volume", "old"]);
    a.cli(&mount);
    let names = fs::read_dir(&dir)
        .unwrap()
        .map(|entry| entry.unwrap().file_name());
    assert_eq!(Vec::from_iter(names), ["new"]);
    assert!(refusal(&a, &["volume", "remove", "old", "--yes"]).contains("is mounted"));
    b.cli(&["node", "leave"]);
}

#[slow]
#[needs::fuse]
#[test]
fn a_removal_spares_what_only_one_node_can_see() {
    let lab = TestCluster::new();
    let [a, b]: [RunningNode; 2] = lab.cell(2).try_into().ok().unwrap();
    for volume in ["ignoring", "uploading", "aside"] {
        a.cli(&["volume", "create", volume]);
        write_into(&lab, &a, volume, volume, b"shared");
        a.cli(&["sync", "--volume", volume]);
    }
    write_into(&lab, &b, "ignoring", ".cellfsignore", b".env\n");
    b.cli(&["sync", "--volume", "ignoring"]);
    let dir = lab.mount_point("local");
    b.cli(&["mount", dir.to_str().unwrap(), "--volume", "ignoring"]);
    fs::write(dir.join(".env"), "mine").unwrap();
    b.cli(&["umount", dir.to_str().unwrap()]);
    let sha256 = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
    let route = format!("/uploading.git/info/lfs/objects/{sha256}");
    let header = own_token_header(&b);
    let upload = fetch_route(&b, &route, &["-X", "PUT", "-d", "abc", "-H", &header]);
    assert_eq!(upload.0, 200, "{upload:?}");
    let aside = b.state().join("volumes/aside/aside");
    fs::create_dir(&aside).unwrap();
    fs::write(aside.join("1-1"), "rescued").unwrap();

    for volume in ["ignoring", "uploading", "aside"] {
        a.cli(&["volume", "remove", volume, "--yes"]);
    }
    // A start judges the volumes again, and no longer knows when the upload came.
    let b = b.stop().start();
    a.cli(&["volume", "create", "witness"]);
    a.cli(&["volume", "remove", "witness", "--yes"]);
    wait_until_freed(&b, "witness");
    // Each opening of the volume reports the file, so the node has not begun to delete the volume.
    let log = fs::read_to_string(lab.path("n2.log")).unwrap();
    assert!(log.matches("aside/1-1").count() <= 1, "{log}");
    for volume in ["ignoring", "uploading", "aside"] {
        assert!(
            b.cli(&["status"])
                .contains(&format!("volume {volume} was removed"))
        );
        b.cli(&["volume", "remove", volume, "--yes"]);
        wait_until_freed(&b, volume);
    }
}

#[needs::fuse]
#[test]
fn a_deleted_tree_comes_back_without_a_revision_and_the_log_tells_the_story() {
    let lab = TestCluster::new();
    let [a, b]: [RunningNode; 2] = lab.cell(2).try_into().ok().unwrap();
    fs::create_dir_all(a.at("work/deep")).unwrap();
    for path in ["work/one", "work/deep/two", "moved", "both"] {
        a.write(path, path);
    }
    a.cli(&["sync"]);
    fs::rename(b.at("moved"), b.at("elsewhere")).unwrap();
    for path in ["work/one", "work/deep/two"] {
        fs::remove_file(b.at(path)).unwrap();
        b.cli(&["sync"]);
    }
    fs::remove_dir_all(b.at("work")).unwrap();
    b.cli(&["sync"]);
    let list_deleted = || {
        let report: serde_json::Value =
            serde_json::from_str(&a.cli(&["deleted", "--json"])).unwrap();
        Vec::from_iter(
            report["files"]
                .as_array()
                .unwrap()
                .iter()
                .map(|file| file["path"].to_string()),
        )
    };
    let mut deleted = list_deleted();
    deleted.sort();
    assert_eq!(deleted, ["\"work/deep/two\"", "\"work/one\""]);
    let work = a.at("work");
    let restore = ["restore", work.to_str().unwrap()];
    a.cli(&restore);
    b.wait_for("work/one", "work/one");
    b.wait_for("work/deep/two", "work/deep/two");
    assert_eq!(list_deleted(), [""; 0]);
    assert!(refusal(&a, &restore).contains("--at"));

    b.cli(&["node", "pause"]);
    a.write("both", "a");
    b.write("both", "b");
    b.cli(&["node", "resume"]);
    let lines = [
        "the node has started",
        "a member has joined",
        "a file has a conflict",
        "path=both",
    ];
    wait_until(
        SOON,
        || lines.iter().all(|line| a.log().contains(line)),
        || a.log(),
    );
}

#[needs::fuse]
#[test]
fn deleted_files_are_found_in_a_directory_that_was_renamed_later() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    fs::create_dir_all(node.at("draft/old")).unwrap();
    for path in [
        "draft/one",
        "draft/old/two",
        "draft/old/three",
        "draft/stays",
    ] {
        node.write(path, path);
    }
    node.cli(&["sync"]);
    fs::remove_file(node.at("draft/one")).unwrap();
    fs::remove_dir_all(node.at("draft/old")).unwrap();
    node.cli(&["sync"]);
    fs::rename(node.at("draft"), node.at("book")).unwrap();
    node.cli(&["sync"]);

    let run_on = |command, path| node.cli(&[command, node.at(path).to_str().unwrap(), "--json"]);
    let report: serde_json::Value = serde_json::from_str(&run_on("deleted", "book")).unwrap();
    let files = report["files"].as_array().unwrap();
    let one = files
        .iter()
        .find(|file| file["path"] == "book/one")
        .unwrap();
    assert!(
        files.len() == 3 && one["former_path"] == "draft/one",
        "{report}"
    );
    run_on("restore", "book/one");
    run_on("restore", "book/old/two");
    assert_eq!(node.read("book/one"), "draft/one");
    assert_eq!(node.read("book/old/two"), "draft/old/two");
    assert!(!node.at("draft").exists());
}

#[needs::fuse]
#[test]
fn content_that_an_earlier_policy_deleted_is_not_offered() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    node.write("film", testkit::fresh_noise(6 << 20));
    node.cli(&["sync"]);
    fs::remove_file(node.at("film")).unwrap();
    node.cli(&["sync"]);
    assert!(node.cli(&["deleted"]).contains("To bring back"));
    node.keep_only("1s");
    let is_freed = || {
        node.cli(&["node", "gc"]);
        crate::large::chunk_store_bytes(&node) < 1 << 20
    };
    wait_until(SOON, is_freed, || node.cli(&["volume", "retention"]));
    node.keep_only("30d");
    let list = node.cli(&["deleted"]);
    assert!(
        list.contains("film (on no connected node)") && !list.contains("To bring back"),
        "{list}"
    );
    let path = node.at("film");
    assert!(
        refusal(&node, &["info", path.to_str().unwrap()])
            .contains("its content is on no connected node")
    );
}

fn wait_for_warning(node: &RunningNode, text: &str) {
    let warnings = || node.status().warnings.join("\n");
    wait_until(SOON, || warnings().contains(text), warnings);
}

#[needs::fuse]
#[test]
fn a_node_keeps_a_removed_volume_that_it_protects_or_has_from_a_backup() {
    let lab = TestCluster::new();
    let [server, laptop]: [RunningNode; 2] = lab.cell(2).try_into().ok().unwrap();
    for volume in ["archive", "films"] {
        server.cli(&["volume", "create", volume]);
        write_into(&lab, &server, volume, volume, b"content");
        server.cli(&["sync", "--volume", volume]);
    }
    let backup = lab.path("backup");
    let stopped = server.stop();
    harness::tree::copy(&stopped.state, &backup);
    let server = stopped.start();
    server.cli(&["volume", "remove", "films", "--yes"]);
    wait_until_freed(&laptop, "films");

    let stopped = server.stop();
    fs::remove_dir_all(&stopped.state).expect("removed");
    fs::rename(&backup, &stopped.state).expect("moved");
    let server = stopped.start();
    wait_for_warning(&server, "volume films was removed");
    let header = own_token_header(&server);
    let put = |path: &str| {
        let route = format!("/v1/files/films/{path}");
        fetch_route(&server, &route, &["-H", &header, "-X", "PUT", "-d", "text"]).0
    };
    assert_eq!(put("lost"), 404);
    let protection = server.try_cli(&["volume", "protect", "--volume", "films"]);
    assert!(!protection.status.success());
    laptop.cli(&["node", "pause"]);
    server.cli(&["volume", "protect", "--volume", "archive"]);
    laptop.cli(&["volume", "remove", "archive", "--yes"]);
    laptop.cli(&["node", "resume"]);
    wait_for_warning(&server, "because it is protected");
    // The node judges the earlier removals before this one.
    laptop.cli(&["volume", "create", "later"]);
    wait_until(
        SOON,
        || has_volume(&server, "later"),
        || server.cli(&["volume", "list"]),
    );
    laptop.cli(&["volume", "remove", "later", "--yes"]);
    wait_until_freed(&server, "later");
    assert!(has_volume(&server, "archive") && has_volume(&server, "films"));

    server.cli(&["volume", "remove", "films", "--yes"]);
    server.cli(&["volume", "protect", "--off", "--volume", "archive"]);
    wait_until_freed(&server, "films");
    wait_until_freed(&server, "archive");
}

#[needs::fuse]
#[test]
fn the_voter_of_a_removed_volume_blocks_nothing() {
    let lab = TestCluster::new();
    let [a, b] = lab.cell(2).try_into().expect("two nodes");
    a.cli(&["volume", "create", "trial"]);
    let dir = lab.mount_point("trial");
    let folder = dir.to_str().expect("UTF-8");
    a.cli(&["mount", folder, "--volume", "trial"]);
    a.cli(&["order", &format!("{folder}/db"), "--voters", a.name()]);
    a.cli(&["umount", folder]);
    a.cli(&["volume", "remove", "trial", "--yes"]);
    wait_until_freed(&b, "trial");
    let name = a.name().to_owned();
    a.stop();

    b.cli(&["node", "forget", &name, "--yes"]);
    b.cli(&["order", b.at("db").to_str().expect("UTF-8")]);
    b.write("db/file", "ordered by a new voter");
    wait_for_health(&b, "green", &[]);
}

#[needs::fuse]
#[test]
fn the_status_names_a_volume_that_another_machine_has_made() {
    let lab = TestCluster::new();
    let [desktop, laptop]: [_; 2] = lab.cell(2).try_into().expect("two");
    let folder = lab.mount_point("work");
    desktop.cli(&["mount", folder.to_str().unwrap(), "--volume", "work"]);
    fs::write(folder.join("offer"), "text").unwrap();
    desktop.cli(&["sync", "--volume", "work"]);
    assert!(!desktop.cli(&["status"]).contains("Not mounted"));
    let status = laptop.cli(&["status"]);
    assert!(status.contains("Not mounted here: work."), "{status}");
}
