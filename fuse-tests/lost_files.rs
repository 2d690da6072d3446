//! Takes whole files of content from a node's state directory, or damages its latest commit.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use harness::copies::LONG;
use harness::edits::files;
use harness::{RunningNode, SOON, TestCluster, run, wait_until};
use testkit::noise;

/// A file in a git pack, one in a container, and one in a pack of chunks.
const FILES: [(&str, usize); 3] = [("photo", 3 << 20), ("film", 5 << 20), ("a.bin", 300 << 10)];

fn sync(node: &RunningNode) {
    node.cli(&["sync", "--timeout", "90s"]);
}

/// Returns two nodes with [`FILES`]. The first has written them, and has its latest commits in a later pack.
fn start_pair(lab: &TestCluster) -> [RunningNode; 2] {
    let [first, second]: [_; 2] = lab.cell(2).try_into().expect("two");
    first.write(".gitattributes", "*.bin filter=lfs\n");
    sync(&first);
    for (seed, (name, len)) in (0..).zip(FILES) {
        first.write(name, noise(seed, len));
    }
    sync(&first);
    let first = first.stop().start();
    first.write("note", "later");
    sync(&first);
    [first, second]
}

fn has_files(node: &RunningNode) -> bool {
    let is_right = |(seed, (name, len)): (u64, (&str, usize))| {
        fs::read(node.at(name)).is_ok_and(|bytes| bytes == noise(seed, len))
    };
    (0..).zip(FILES).all(is_right)
}

/// Lists the files with an extension below a directory of the volume, the largest last.
fn list_stored(state: &Path, dir: &str, extension: &str) -> Vec<PathBuf> {
    let mut paths = files(&state.join("volumes/cell").join(dir));
    paths.retain(|path| path.extension().is_some_and(|found| found == extension));
    paths.sort_by_key(|path| path.metadata().expect("a file").len());
    assert!(!paths.is_empty(), "no {extension} in {dir}");
    paths
}

fn remove_largest_git_pack(state: &Path) {
    let pack = list_stored(state, "git/objects", "pack").pop().unwrap();
    fs::remove_file(pack.with_extension("idx")).unwrap();
    fs::remove_file(pack).unwrap();
}

fn wait_for_peer(node: &RunningNode) {
    let is_connected = || node.cli(&["status", "--json"]).contains("\"connected\"");
    wait_until(LONG, is_connected, || node.log());
}

fn check_with_git(node: &RunningNode) {
    let mut git = Command::new("git");
    run(git
        .arg("-C")
        .arg(node.repo("cell"))
        .args(["fsck", "--strict"]));
}

#[needs::fuse]
#[test]
fn a_lost_pack_fails_the_scrub_until_a_member_has_sent_its_objects() {
    let lab = TestCluster::new();
    let [first, second] = start_pair(&lab);
    let second = second.stop();
    let stopped = first.stop();
    remove_largest_git_pack(&stopped.state);

    let first = stopped.start();
    let scrub = first.try_cli(&["node", "scrub"]);
    let said = String::from_utf8_lossy(&scrub.stderr);
    assert!(
        !scrub.status.success() && said.contains("has lost"),
        "{said}"
    );
    let health = first.try_cli(&["status", "--check", "--json"]).stdout;
    assert!(String::from_utf8_lossy(&health).contains("pack-damaged"));

    let _second = second.start();
    wait_until(LONG, || has_files(&first), || first.log());
    first.cli(&["node", "scrub"]);
    check_with_git(&first);
}

#[slow]
#[needs::fuse]
#[test]
fn a_failed_read_brings_a_lost_pack_back() {
    let lab = TestCluster::new();
    let [first, _second] = start_pair(&lab);
    let stopped = first.stop();
    remove_largest_git_pack(&stopped.state);
    let first = stopped.start();
    wait_until(LONG, || has_files(&first), || first.log());
}

#[slow]
#[needs::fuse]
#[test]
fn a_member_leaves_only_after_the_other_has_replaced_each_lost_file() {
    let kinds = [
        ("git/objects", "pack"),
        ("git/objects", "idx"),
        ("chunks/containers", "data"),
        ("chunks/containers", "pieces"),
        ("chunks/packs", "pack"),
        ("chunks/packs", "index"),
    ];
    for is_running in [false, true] {
        for (dir, extension) in kinds {
            let lab = TestCluster::new();
            let [mut first, second] = start_pair(&lab);
            let remove = |state: &Path| {
                for path in list_stored(state, dir, extension) {
                    fs::remove_file(path).unwrap();
                }
            };
            if is_running {
                remove(first.state());
            } else {
                let stopped = first.stop();
                remove(&stopped.state);
                first = stopped.start();
                wait_for_peer(&first);
            }

            second.cli(&["node", "leave"]);
            let first = first.stop().start();
            let case = format!("{dir} {extension}, running: {is_running}");
            assert!(has_files(&first), "{case}: {}", first.log());
            first.cli(&["node", "scrub"]);
            check_with_git(&first);
        }
    }
}

#[needs::fuse]
#[test]
fn a_node_without_its_latest_commit_shows_nothing_until_a_member_has_sent_it() {
    for is_lost in [true, false] {
        let lab = TestCluster::new();
        let [first, second] = start_pair(&lab);
        // The next start moves the latest commit from the journal into a pack.
        let stopped = first.stop().start().stop();
        for pack in list_stored(&stopped.state, "git/objects", "pack") {
            let len = pack.metadata().unwrap().len();
            fs::remove_file(&pack).unwrap();
            if is_lost {
                fs::remove_file(pack.with_extension("idx")).unwrap();
            } else {
                fs::write(&pack, noise(len, 100)).unwrap();
            }
        }

        if is_lost {
            let second = second.stop();
            assert!(stopped.clone().spawn().try_ready().is_err());
            let second = second.start();
            let first = stopped.start();
            assert!(has_files(&first) && second.has("note", "later"));
        } else {
            let first = stopped.start();
            assert!(has_files(&first) && first.has("note", "later"));
            check_with_git(&first);
        }
    }
}

#[needs::fuse]
#[test]
fn a_lone_node_keeps_a_pack_that_has_lost_its_index_in_a_crash() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    node.write("photo", noise(1, 3 << 20));
    node.wait_committed();
    let killed = node.stop().start().kill();
    for index in list_stored(&killed.state, "git/objects", "idx") {
        fs::remove_file(index).unwrap();
    }
    let node = killed.start();
    assert!(fs::read(node.at("photo")).unwrap() == noise(1, 3 << 20));
}

fn forget(node: &RunningNode, name: &str) -> String {
    let forget = node.try_cli(&["node", "forget", name, "--yes"]);
    let said = String::from_utf8_lossy(&forget.stderr).into_owned();
    assert!(forget.status.success(), "{said}");
    said
}

#[needs::fuse]
#[test]
fn forget_warns_of_a_lost_pack_unless_the_node_can_still_send_it() {
    for is_reachable in [false, true] {
        let lab = TestCluster::new();
        let [first, second] = start_pair(&lab);
        let second = second.stop();
        let stopped = first.stop();
        remove_largest_git_pack(&stopped.state);
        let first = stopped.start();
        let _second = is_reachable.then(|| second.start());
        if is_reachable {
            wait_for_peer(&first);
        }

        let said = forget(&first, "n2");
        let warns = said.contains("volume cell: small files and history that this node has lost");
        assert_eq!(warns, !is_reachable, "{said}");
        assert!(!is_reachable || has_files(&first));
    }
}

#[needs::fuse]
#[test]
fn a_member_leaves_only_after_the_other_has_replaced_a_damaged_loose_object() {
    let lab = TestCluster::new();
    let [first, second] = start_pair(&lab);
    let repo = first.repo("cell");
    let stopped = first.stop();
    let pack = list_stored(&stopped.state, "git/objects", "pack")
        .pop()
        .unwrap();
    let packed = fs::File::open(&pack).unwrap();
    remove_largest_git_pack(&stopped.state);
    let mut git = Command::new("git");
    git.arg("-C").arg(&repo).arg("unpack-objects").stdin(packed);
    assert!(git.status().unwrap().success());
    let mut loose = files(&repo.join("objects"));
    loose.retain(|path| path.extension().is_none());
    let photo = loose
        .iter()
        .max_by_key(|path| path.metadata().unwrap().len())
        .unwrap();
    let mut bytes = fs::read(photo).unwrap();
    bytes[1 << 20] ^= 1;
    fs::remove_file(photo).unwrap();
    fs::write(photo, bytes).unwrap();

    let first = stopped.start();
    wait_for_peer(&first);
    second.cli(&["node", "leave"]);
    assert!(has_files(&first), "{}", first.log());
    check_with_git(&first);
}

#[needs::fuse]
#[test]
fn restore_puts_no_damaged_version_in_the_place_of_an_intact_one() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    node.write("photo", noise(1, 3 << 20));
    sync(&node);
    let node = node.stop().start();
    node.write("photo", "retouched");
    sync(&node);

    let stopped = node.stop();
    let pack = list_stored(&stopped.state, "git/objects", "pack")
        .pop()
        .unwrap();
    let mut bytes = fs::read(&pack).unwrap();
    bytes[1 << 20] ^= 1;
    fs::remove_file(&pack).unwrap();
    fs::write(&pack, bytes).unwrap();

    let node = stopped.start();
    let restore = node.try_cli(&["restore", "photo", "--at", "previous"]);
    let said = String::from_utf8_lossy(&restore.stderr);
    assert!(!restore.status.success(), "{said}");
    assert!(said.contains("no connected node has"), "{said}");
    assert_eq!(fs::read(node.at("photo")).unwrap(), b"retouched");
}

#[needs::fuse]
#[test]
fn the_list_of_losses_has_current_names_and_no_removed_volume() {
    let lab = TestCluster::new();
    let [first, second] = start_pair(&lab);
    let _second = second.stop();
    let input = lab.path("input");
    fs::write(&input, noise(1, 5 << 20)).unwrap();
    for volume in ["former", "gone"] {
        first.cli(&["volume", "create", volume]);
        first.cli(&["object", "add", input.to_str().unwrap(), "--volume", volume]);
    }
    first.cli(&["volume", "rename", "former", "renamed"]);
    first.cli(&["volume", "remove", "gone", "--yes"]);

    let leave = first.try_cli(&["node", "leave", "--force"]);
    let said = String::from_utf8_lossy(&leave.stderr);
    assert!(said.contains("volume renamed: object"), "{said}");
    assert!(
        !said.contains("volume former") && !said.contains("volume gone:"),
        "{said}"
    );
}

#[slow]
#[needs::fuse]
#[test]
fn a_volume_that_goes_under_a_running_node_is_reported_also_after_a_start() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    node.cli(&["volume", "create", "photos"]);
    fs::rename(node.state().join("volumes/photos"), lab.path("gone")).unwrap();
    // A job of the node does this if it opens the chunk store just then.
    fs::create_dir_all(node.state().join("volumes/photos/chunks")).unwrap();
    let is_reported =
        |node: &RunningNode| node.cli(&["status"]).contains("volumes/photos is missing");
    wait_until(SOON, || is_reported(&node), || node.log());
    assert!(is_reported(&node.stop().start()));
}
