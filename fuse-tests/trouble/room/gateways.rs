//! Uploads, pushes and pulls leave the room that commits and deletions need, and no garbage.

use std::fs;
use std::path::{Path, PathBuf};

use harness::observers::{fetch_route, url_token_header};
use harness::{RunningNode, SOON, TestCluster, git, wait_until};
use testkit::fresh_noise;

use super::{MIB, free_bytes, mount_small_disk};

/// This much fits on the disk, but only by taking the room that must stay free.
const UPLOAD_BYTES: usize = 5 << 20;

fn start_nearly_full(lab: &TestCluster) -> (RunningNode, PathBuf) {
    let disk = mount_small_disk(lab, "a");
    let node = lab.node("a").start();
    node.cli(&["sync"]);
    wait_until(SOON, || disk.join("reserve").exists(), || node.log());
    let free = usize::try_from(free_bytes(&disk)).expect("a small disk");
    fs::write(
        disk.join("filler"),
        vec![1; free - UPLOAD_BYTES - (400 << 10)],
    )
    .expect("written");
    (node, disk)
}

fn assert_room_is_back(node: &RunningNode, disk: &Path) {
    wait_until(SOON, || free_bytes(disk) > 5 * MIB, || node.log());
    assert!(disk.join("reserve").exists());
}

#[needs::fuse]
#[test]
fn uploads_are_refused_before_the_disk_is_full() {
    let lab = TestCluster::new();
    let (a, disk) = start_nearly_full(&lab);
    let token = url_token_header(&a, &["--write"]);
    let path = lab.path("upload").display().to_string();
    let put = |route: &str| fetch_route(&a, route, &["-H", &token, "-T", &path]).0;

    // The first content arrives whole, but its copy does not fit.
    for len in [UPLOAD_BYTES / 2, UPLOAD_BYTES] {
        fs::write(&path, fresh_noise(len)).expect("written");
        for route in ["/v1/files/cell/upload", "/v1/objects"] {
            assert_eq!(put(route), 507, "{route}");
            assert_room_is_back(&a, &disk);
        }
        let output = a.try_cli(&["object", "add", &path]);
        assert!(
            String::from_utf8_lossy(&output.stderr).contains("full"),
            "{output:?}"
        );
        assert_room_is_back(&a, &disk);
    }
    let sum = harness::run(std::process::Command::new("sha256sum").arg(&path));
    let route = format!("/cell.git/info/lfs/objects/{}", &sum[..64]);
    assert_eq!(put(&route), 507);
    assert_room_is_back(&a, &disk);

    fs::remove_file(disk.join("filler")).expect("removed");
    assert_eq!(put(&route), 200);
}

#[needs::fuse]
#[test]
fn pushes_and_pulls_are_refused_before_the_disk_is_full() {
    let lab = TestCluster::new();
    let (a, disk) = start_nearly_full(&lab);
    let repo = git::init(lab.path("clone"));
    for name in ["one", "two"] {
        fs::write(repo.join(name), fresh_noise(UPLOAD_BYTES / 2)).expect("written");
    }
    git::git(&repo, &["add", "."]);
    git::git(&repo, &["commit", "-qm", "photos"]);
    let output = git::try_git(&repo, &["push", &a.url("cell"), "main"]);
    let said = String::from_utf8_lossy(&output.stderr);
    // The last bytes may still be on their way to the disk when they are counted, and the hook then refuses.
    assert!(
        said.contains("HTTP 507") || said.contains("the disk of the node is full"),
        "{output:?}"
    );
    assert_room_is_back(&a, &disk);

    let server = lab.node("upstream").serve().start();
    let upstream = server.url("cell");
    git::git(&repo, &["push", "-q", &upstream, "main"]);
    a.cli(&["mirror", "add", &upstream, "--pull"]);
    let is_refused = || a.cli(&["status"]).contains("the disk of the node is full");
    wait_until(SOON, is_refused, || a.cli(&["status"]));
    assert_room_is_back(&a, &disk);
    assert!(!a.at("one").exists());
}
