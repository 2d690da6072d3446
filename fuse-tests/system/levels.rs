//! The level of an `fsync` follows a file through hard links, saves, and the changes of other nodes.

use std::fs::{self, File};
use std::io::Write;

use harness::{RunningNode, SOON, TestCluster, wait_until};
use rustix::fs::{CWD, RenameFlags, renameat_with};

fn open_to_append(node: &RunningNode, path: &str) -> File {
    let file = File::options().append(true).open(node.at(path));
    file.expect("opened")
}

#[slow]
#[needs::fuse]
#[test]
fn fsync_misses_its_level_under_every_name_of_a_file() {
    let lab = TestCluster::new();
    let [node, other] = lab.cell(2).try_into().expect("two nodes");
    for dir in ["ledger", "free", "moved", "db"] {
        fs::create_dir(node.at(dir)).expect("created");
    }
    node.write(".gitattributes", "ledger/** level=all\n*.db level=all\n");
    let paths = [
        "ledger/edited",
        "ledger/removed",
        "moved/file",
        "free/linked",
    ];
    for path in paths {
        node.write(path, "old\n");
    }
    fs::hard_link(node.at("free/linked"), node.at("ledger/link")).expect("linked");
    node.cli(&["sync"]);
    let mut cases = Vec::from_iter(paths.map(|path| (path, open_to_append(&node, path))));

    other.write("ledger/edited", "new\nold\n");
    fs::remove_file(other.at("ledger/removed")).expect("removed");
    fs::rename(other.at("moved"), other.at("ledger/moved")).expect("renamed");
    other.cli(&["sync"]);
    wait_until(SOON, || !node.at("moved").exists(), || node.log());
    let _stopped = other.stop();

    for (_, file) in &mut cases {
        file.write_all(b"entry\n").expect("written");
    }
    node.write("db/new.tmp", "text");
    fs::rename(node.at("db/new.tmp"), node.at("db/new.db")).expect("renamed");
    cases.push(("db", File::open(node.at("db")).expect("opened")));
    // Each call fails only after the level's timeout, so they wait side by side.
    std::thread::scope(|scope| {
        for (path, file) in &cases {
            scope.spawn(move || {
                let error = file.sync_all().expect_err(path);
                assert_eq!(error.raw_os_error(), Some(libc::EIO), "{path}");
            });
        }
    });
    let free = File::open(node.at("free")).expect("opened");
    free.sync_all().expect("no level");
}

/// Lets `bring` put the new file `stage/film` at `path`, and asserts that an `fsync` of `ledger` covers its content.
fn assert_directory_covers(path: &str, bring: impl FnOnce(&RunningNode)) {
    let lab = TestCluster::new();
    let node = lab.first("a");
    // The content would arrive at once without a limit.
    let slow = ["--download-rate", "2M", "--limit-local=true"];
    let other = lab.node("b").args(slow).join(&node.invite(1)).start();
    for dir in ["ledger", "stage"] {
        fs::create_dir(node.at(dir)).expect("created");
    }
    node.write(".gitattributes", "ledger/** level=all\n");
    node.write("ledger/film", "old");
    node.cli(&["sync"]);

    let content = testkit::fresh_noise(6 << 20);
    node.write("stage/film", &content);
    bring(&node);
    let ledger = File::open(node.at("ledger")).expect("opened");
    ledger.sync_all().expect("synced");
    drop(ledger);
    let _stopped = node.kill();
    assert!(fs::read(other.at(path)).expect("read") == content);
}

#[slow]
#[needs::fuse]
#[test]
fn the_level_of_a_directory_covers_an_exchanged_file() {
    assert_directory_covers("ledger/film", |node| {
        let [from, to] = ["stage/film", "ledger/film"].map(|path| node.at(path));
        renameat_with(CWD, from, CWD, to, RenameFlags::EXCHANGE).expect("exchanged");
    });
}

#[slow]
#[needs::fuse]
#[test]
fn the_level_of_a_directory_covers_a_directory_that_is_renamed_into_it() {
    assert_directory_covers("ledger/new/film", |node| {
        fs::rename(node.at("stage"), node.at("ledger/new")).expect("renamed");
    });
}
