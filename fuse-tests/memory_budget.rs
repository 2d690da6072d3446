//! A node with more files than its budget of memory lets the kernel forget some, which no program notices.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use harness::observers::read_metric;
use harness::{RunningNode, SOON, TestCluster, wait_until};

const DIRECTORIES: u64 = 10;
const FILES: u64 = 60;

/// Returns the inode number and the change time of each file and directory.
fn walk(node: &RunningNode) -> BTreeMap<PathBuf, (u64, i64, i64)> {
    let describe = |path: PathBuf| {
        let found = fs::metadata(node.at(&path)).unwrap();
        (path, (found.ino(), found.ctime(), found.ctime_nsec()))
    };
    list_paths().map(describe).collect()
}

fn list_paths() -> impl Iterator<Item = PathBuf> {
    (0..DIRECTORIES).flat_map(|dir| {
        let files = (0..FILES).map(move |file| format!("{dir}/{file}"));
        std::iter::once(dir.to_string())
            .chain(files)
            .map(PathBuf::from)
    })
}

fn count_lookups_of_walk(node: &RunningNode) -> u64 {
    let metric = "cellfs_fuse_request_duration_seconds_count{operation=\"lookup\"}";
    let before = read_metric(node, metric);
    walk(node);
    read_metric(node, metric) - before
}

fn start_with_files(lab: &TestCluster, name: &str, budget: &str) -> RunningNode {
    let node = lab.node(name).args(["--memory-budget", budget]).start();
    for path in list_paths() {
        if path.components().count() == 1 {
            fs::create_dir(node.at(path)).unwrap();
        } else {
            fs::write(node.at(&path), path.to_str().unwrap()).unwrap();
        }
    }
    node.wait_committed();
    node
}

#[needs::fuse]
#[needs::linux(6, 18)]
#[test]
fn inodes_beyond_the_budget_are_dropped_and_keep_their_numbers_and_times() {
    let lab = TestCluster::new();
    // These budgets have room for about 60 and 950 inodes.
    let small = start_with_files(&lab, "small", "128K");
    let large = start_with_files(&lab, "large", "2M");
    let before = walk(&small);

    let is_mostly_dropped = || count_lookups_of_walk(&small) > DIRECTORIES * FILES / 2;
    wait_until(SOON, is_mostly_dropped, || "the inodes stay".to_owned());
    assert_eq!(walk(&small), before);
    small.cli(&["node", "restart"]);
    assert_eq!(walk(&small), before);

    walk(&large);
    assert_eq!(count_lookups_of_walk(&large), 0);
}

#[needs::fuse]
#[needs::linux(6, 18)]
#[test]
fn the_sync_of_a_directory_covers_a_file_that_was_forgotten_before_a_restart() {
    let lab = TestCluster::new();
    let node = start_with_files(&lab, "small", "16K");
    // A save keeps the id that this file has from an earlier run.
    fs::create_dir(node.at("saved")).unwrap();
    node.write("saved/draft", "old");
    let node = node.stop().start();
    // A lone node can never confirm two replicas.
    node.write(".gitattributes", "*.db level=2\n");
    let dirs = ["renamed-before", "renamed-after", "saved"];
    for dir in dirs {
        fs::create_dir_all(node.at(dir)).unwrap();
        node.write("new", dir);
        fs::rename(node.at("new"), node.at(dir).join("draft")).unwrap();
    }
    for dir in &dirs[1..] {
        fs::File::open(node.at(dir)).unwrap().sync_all().unwrap();
    }
    let rename = |dir: &str| {
        let dir = node.at(dir);
        fs::rename(dir.join("draft"), dir.join("accounts.db")).unwrap();
    };
    rename("renamed-before");
    node.wait_committed();
    let is_mostly_dropped = || count_lookups_of_walk(&node) > DIRECTORIES * FILES / 2;
    wait_until(SOON, is_mostly_dropped, || "the inodes stay".to_owned());

    node.cli(&["node", "restart"]);
    rename("renamed-after");
    rename("saved");
    let sync = |dir: &str| fs::File::open(node.at(dir)).unwrap().sync_all();
    std::thread::scope(|scope| {
        for dir in dirs {
            scope.spawn(move || assert!(sync(dir).is_err(), "{dir}"));
        }
    });
    sync("0").unwrap();
}
