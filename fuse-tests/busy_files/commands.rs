//! What commands and gateways do with a busy file, and with its neighbours.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, PermissionsExt};

use harness::observers::{fetch_route, url_token_header};
use harness::{RunningNode, SOON, TestCluster, wait_until};

use super::{
    BusyWriter, SIZES, is_named_as_busy, read_number, read_whole_step, start_pair_on, write_image,
};
use crate::retention::purge::{SECRET, assert_purged};

/// No stop of a writer lasts as long as a pass over a file of this size.
const ENDLESS_BYTES: u64 = 2 << 30;

fn make_busy(node: &RunningNode, name: &str) -> BusyWriter {
    // An `fsync` would hold up a program that calls `write`, and so give the file a rest.
    let writer = BusyWriter::start("store", &node.at(name));
    wait_until_busy(node, name);
    writer
}

fn wait_until_busy(node: &RunningNode, name: &str) {
    wait_until(
        SOON,
        || is_named_as_busy(node, name),
        || "status is silent".to_owned(),
    );
}

fn open_for_writing(node: &RunningNode, name: &str) -> File {
    File::options()
        .read(true)
        .write(true)
        .open(node.at(name))
        .expect("opened")
}

/// Makes a file so busy and large that no commit gets it.
fn make_endless(node: &RunningNode, name: &str) -> BusyWriter {
    let writer = make_busy(node, name);
    open_for_writing(node, name)
        .set_len(ENDLESS_BYTES)
        .expect("sparse");
    writer
}

/// Creates a busy file that has no version.
fn create_endless(node: &RunningNode, name: &str) -> BusyWriter {
    // A file gets passthrough only after the descriptor that has created it is closed. The kernel tells the node later.
    let created = File::create_new(node.at(name)).expect("created");
    created.set_len(ENDLESS_BYTES).expect("sparse");
    drop(created);
    node.status();

    // Python starts slowly, and the node would meanwhile read all of a file that nobody has open.
    let file = open_for_writing(node, name);
    let writer = BusyWriter::start("store", &node.at(name));
    let has_begun = || {
        let mut first = [0];
        file.read_exact_at(&mut first, 0).expect("read");
        first != [0]
    };
    wait_until(SOON, has_begun, || "the writer is silent".to_owned());
    drop(file);
    wait_until_busy(node, name);
    writer
}

#[track_caller]
fn assert_fails(node: &RunningNode, args: &[&str], text: &str) {
    let output = node.try_cli(args);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && said.contains(text),
        "{args:?}: {said}"
    );
}

fn wait_for_purges(node: &RunningNode, state: &str, count: usize) {
    let list = || node.cli(&["volume", "purge", "--volume", "cell", "--json"]);
    let has_state = || {
        let report: serde_json::Value = serde_json::from_str(&list()).expect("JSON");
        let purges = report["purges"].as_array().expect("a list").iter();
        let nodes = purges.flat_map(|purge| purge["nodes"].as_array().expect("a list"));
        nodes.filter(|node| node["state"] == state).count() == count
    };
    wait_until(SOON, has_state, list);
}

#[slow]
#[needs::fuse]
#[needs::linux(6, 9)]
#[needs::programs("mkfs.ext4")]
#[test]
fn a_file_that_is_purged_beside_its_writer_stays_gone() {
    let lab = TestCluster::new();
    let [node, other] = start_pair_on(&lab, "ext4");
    for (purging, dir) in [(&node, "near"), (&other, "far")] {
        let [image, log] = ["vm.img", "log"].map(|name| format!("{dir}/{name}"));
        fs::create_dir(node.at(dir)).expect("created");
        node.write(&log, format!("{dir} {SECRET}"));
        write_image(&node, &image, SIZES[1] + dir.len());
        let _writer = make_busy(&node, &image);
        let logger = open_for_writing(&node, &log);
        // The attempts to read the image find this text, whether or not they become a version.
        open_for_writing(&node, &image)
            .write_all_at(SECRET.as_bytes(), 100)
            .expect("written");
        node.try_cli(&["sync", "--level", "1"]);

        purging.cli(&["volume", "purge", "--volume", "cell", "--yes", dir]);
        wait_until(SOON, || !node.at(&image).exists(), || node.log());
        logger.write_all_at(b"more", 100).expect("written");
    }

    wait_for_purges(&node, "done", 4);
    assert_purged(&node);
    let node = node.kill().start();
    node.cli(&["sync"]);
    for each in [&node, &other] {
        for name in ["near/vm.img", "near/log", "far/vm.img", "far/log"] {
            assert!(!each.at(name).exists(), "{name} is back");
        }
    }
}

#[slow]
#[needs::fuse]
#[needs::linux(6, 9)]
#[needs::programs("mkfs.ext4")]
#[test]
fn uncommitted_files_that_a_purge_could_not_list_hold_it() {
    let lab = TestCluster::new();
    let [node, other] = start_pair_on(&lab, "ext4");
    fs::create_dir(node.at("vm")).expect("created");
    node.write("vm/notes", "notes");
    node.write("key", SECRET);
    write_image(&node, "huge", SIZES[0]);
    let writer = create_endless(&node, "vm/new.img");
    // The copy waits for a file that is too large for a commit.
    let huge = open_for_writing(&node, "huge");
    huge.write_all_at(b"end", 8 << 40).expect("written");
    huge.sync_all().expect("synced");
    fs::rename(node.at("huge"), node.at("moved")).expect("renamed");
    node.write("huge", SECRET);

    node.try_cli(&["volume", "purge", "--volume", "cell", "--yes", "vm"]);
    other.try_cli(&["volume", "purge", "--volume", "cell", "--yes", "key"]);
    wait_for_purges(&node, "held", 4);
    assert!(node.at("vm/new.img").exists());

    for name in ["vm/new.img", "moved"] {
        fs::remove_file(node.at(name)).expect("removed");
    }
    drop((writer, huge));
    other.wait_for("huge", SECRET);
    node.cli(&[
        "volume", "purge", "--volume", "cell", "--yes", "--accept", "vm",
    ]);
    node.cli(&["volume", "purge", "--volume", "cell", "--yes", "huge"]);
    wait_for_purges(&node, "done", 6);
    assert_purged(&node);
}

#[slow]
#[needs::fuse]
#[needs::linux(6, 9)]
#[needs::programs("mkfs.ext4")]
#[test]
fn no_file_waits_for_the_rename_of_a_busy_one() {
    let lab = TestCluster::new();
    let [node, other] = start_pair_on(&lab, "ext4");
    fs::create_dir(node.at("vm")).expect("created");
    node.write("key", SECRET);
    write_image(&node, "vm/old.img", SIZES[1]);
    let writers = [
        make_busy(&node, "vm/old.img"),
        create_endless(&node, "vm/new.img"),
    ];
    let names = ["old.img", "new.img"];
    for name in names {
        fs::rename(node.at("vm").join(name), node.at(name)).expect("renamed");
    }
    fs::remove_dir(node.at("vm")).expect("removed");
    fs::create_dir(node.at("vm")).expect("created");
    node.write("vm/copy", SECRET);

    node.cli(&["sync", "--volume", "cell", "vm/copy"]);
    other.wait_for("vm/copy", SECRET);
    read_whole_step(&other.at("old.img"));
    other.wait_for("new.img", "");
    assert_fails(
        &node,
        &["volume", "purge", "--volume", "cell", "--yes", "key"],
        "vm/copy",
    );
    node.cli(&["node", "restart"]);

    let read_step =
        |node: &RunningNode, name| read_number(&File::open(node.at(name)).expect("opened"), 0);
    let written = names.map(|name| read_step(&node, name));
    let overlay = node.state().join("volumes/cell/overlay");
    let stopped = node.kill();
    drop(writers);
    // Recovery need not read gigabytes.
    for entry in fs::read_dir(overlay).expect("listed").flatten() {
        if entry.metadata().expect("there").len() == ENDLESS_BYTES {
            let file = File::options()
                .write(true)
                .open(entry.path())
                .expect("opened");
            file.set_len(1000).expect("shortened");
        }
    }
    let node = stopped.start();
    for (name, written) in names.into_iter().zip(written) {
        assert!(read_step(&node, name) >= written);
    }
}

#[slow]
#[needs::fuse]
#[needs::linux(6, 9)]
#[needs::programs("mkfs.ext4")]
#[test]
fn gateways_serve_a_whole_version_and_commands_that_need_a_busy_file_fail() {
    let lab = TestCluster::new();
    let [node, other] = start_pair_on(&lab, "ext4");
    write_image(&node, "vm.img", SIZES[1]);
    let first = node.cell().heads[0].id.to_string();
    write_image(&node, "vm.img", SIZES[1] + 1);
    let _writer = make_endless(&node, "vm.img");

    let token = url_token_header(&node, &[]);
    let (status, body) = fetch_route(&node, "/v1/files/cell/vm.img", &["-H", &token]);
    assert_eq!(status, 200);
    fs::write(lab.path("served"), body).expect("written");
    read_whole_step(&lab.path("served"));

    // A file that has a level when it is opened gets no passthrough.
    node.write(".gitattributes", "vm.img level=all\n");
    other.wait_for(".gitattributes", "vm.img level=all\n");
    assert!(open_for_writing(&node, "vm.img").sync_all().is_err());
    let restore = ["restore", "--volume", "cell", "vm.img", "--at", &first];
    assert_fails(&node, &restore, "a program is writing vm.img");
    assert_fails(&node, &["node", "leave"], "vm.img is not committed");
}

#[slow]
#[needs::fuse]
#[needs::linux(6, 9)]
#[needs::programs("mkfs.ext4")]
#[test]
fn sync_covers_a_busy_file_under_the_name_that_another_node_has_given_it() {
    let lab = TestCluster::new();
    let [node, other] = start_pair_on(&lab, "ext4");
    node.write("note", "unrelated");
    write_image(&node, "vm.img", SIZES[1]);
    let _writer = make_endless(&node, "vm.img");
    wait_until(SOON, || other.at("vm.img").exists(), || other.log());

    fs::rename(other.at("vm.img"), other.at("moved.img")).expect("renamed");
    wait_until(SOON, || node.at("moved.img").exists(), || node.log());
    let sync = |path| ["sync", "--volume", "cell", path, "--level", "1"];
    assert_fails(&node, &sync("moved.img"), "vm.img is not committed");
    node.cli(&sync("note"));
}

#[slow]
#[needs::fuse]
#[needs::linux(6, 9)]
#[needs::programs("mkfs.ext4")]
#[test]
fn a_conflict_is_not_resolved_beside_a_writer() {
    let lab = TestCluster::new();
    let [node, other] = start_pair_on(&lab, "ext4");
    let stopped = other.stop();
    node.write("vm.img", vec![0; SIZES[1]]);
    let first = node.stop();
    let other = stopped.start();
    other.write("vm.img", vec![1; SIZES[1]]);
    let node = first.start();
    for each in [&node, &other] {
        each.cli(&["sync", "--timeout", "90s"]);
    }

    let _writer = make_endless(&node, "vm.img");
    let resolve = ["resolve", "--volume", "cell", "vm.img", "--take", "n1"];
    assert_fails(&node, &resolve, "a program is writing vm.img");
}

#[needs::fuse]
#[test]
fn sync_confirms_an_old_version_that_no_scan_has_seen() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    write_image(&node, "vm.img", SIZES[1]);
    let index = node.state().join("volumes/cell/lfs/heads");
    let earlier_index = fs::read(&index).expect("read");
    for more in 1..3 {
        write_image(&node, "vm.img", SIZES[1] + more);
    }

    // A stop beside a writer can leave this state: its last commit comes after the scans, and recovery makes another.
    let stopped = node.stop();
    fs::write(index, earlier_index).expect("written");
    stopped.start().cli(&["sync", "--timeout", "60s"]);
}

#[slow]
#[needs::fuse]
#[needs::linux(6, 9)]
#[needs::programs("mkfs.ext4")]
#[test]
fn the_last_version_of_a_busy_file_keeps_its_name_and_its_mode() {
    let lab = TestCluster::new();
    let [node, other] = start_pair_on(&lab, "ext4");
    write_image(&node, "vm.img", SIZES[1]);
    let read_permissions = || {
        fs::metadata(other.at("vm.img"))
            .expect("there")
            .permissions()
    };
    let before = read_permissions();
    let _writer = make_endless(&node, "vm.img");
    let assert_unchanged = |mark| {
        node.write(mark, "");
        other.wait_for(mark, "");
        assert_eq!(read_permissions(), before);
        assert!(!other.at("public.img").exists());
    };

    fs::rename(node.at("vm.img"), node.at("public.img")).expect("renamed");
    assert_unchanged("after the rename");
    fs::set_permissions(node.at("public.img"), fs::Permissions::from_mode(0o777)).expect("set");
    node.write("vm.img", "depends on the rename");
    assert_unchanged("after the new mode");
    fs::remove_file(node.at("public.img")).expect("removed");
}

#[slow]
#[needs::fuse]
#[needs::linux(6, 9)]
#[needs::programs("mkfs.ext4")]
#[test]
fn a_busy_file_that_replaces_another_keeps_its_last_version_meanwhile() {
    let lab = TestCluster::new();
    let [node, other] = start_pair_on(&lab, "ext4");
    node.write("vm.img", "old");
    write_image(&node, "vm.img.new", SIZES[1]);
    let _writer = make_endless(&node, "vm.img.new");
    fs::rename(node.at("vm.img.new"), node.at("vm.img")).expect("renamed");
    node.write("mark", "");
    other.wait_for("mark", "");
    assert!(other.at("vm.img.new").exists());
    assert_eq!(other.read("vm.img"), "old");
}

#[slow]
#[needs::fuse]
#[needs::linux(6, 9)]
#[needs::programs("mkfs.ext4")]
#[test]
fn sync_covers_a_busy_file_whose_directory_another_node_has_moved() {
    let lab = TestCluster::new();
    let [node, other] = start_pair_on(&lab, "ext4");
    for dir in ["images", "archive"] {
        fs::create_dir(node.at(dir)).expect("created");
    }
    write_image(&node, "images/vm.img", SIZES[1]);
    let _writer = make_endless(&node, "images/vm.img");
    wait_until(SOON, || other.at("images/vm.img").exists(), || other.log());

    fs::rename(other.at("images"), other.at("archive/images")).expect("renamed");
    wait_until(SOON, || !node.at("images").exists(), || node.log());
    let sync = ["sync", "--volume", "cell", "archive", "--level", "1"];
    assert_fails(&node, &sync, "vm.img is not committed");
}

#[slow]
#[needs::fuse]
#[needs::linux(6, 9)]
#[needs::programs("mkfs.ext4")]
#[test]
fn a_busy_file_keeps_its_writes_when_a_client_renames_it_over_another() {
    let lab = TestCluster::new();
    let [node, other] = start_pair_on(&lab, "ext4");
    node.write("target", "old");
    write_image(&node, "vm.img", SIZES[1]);
    let writer = make_endless(&node, "vm.img");
    let token = url_token_header(&node, &["--write"]);
    let route = "/v1/files/cell/vm.img?rename-to=target";
    let (status, _) = fetch_route(&node, route, &["-H", &token, "-X", "POST"]);
    assert!((200..300).contains(&status), "{status}");

    let image = open_for_writing(&node, "vm.img");
    drop(writer);
    image.set_len(0).expect("emptied");
    image.write_all_at(b"last", 0).expect("written");
    drop(image);
    other.wait_for("target", "last");
    assert!(!other.at("vm.img").exists());
}
