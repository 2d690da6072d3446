//! Content gets a second copy without a command, and `forget` names the content that loses its second copy.

use std::fs;

use cellfs_control::client::ControlClient;
use cellfs_handover::commands::LossesCommand;
use harness::copies::LONG;
use harness::git::{self, git};
use harness::{TestCluster, wait_until};
use testkit::fresh_noise;

use super::{LEN, assert_names, commit, join, messages, start_first};

#[needs::programs("git-lfs")]
#[needs::fuse]
#[test]
fn git_lfs_files_of_branches_and_tags_spread_even_if_they_follow_their_pointers() {
    let lab = TestCluster::new();
    let a = start_first(&lab, "a");
    let b = join(&lab, &a, "b", "share");
    let work = git::init(lab.path("work"));
    git(&work, &["lfs", "install", "--local"]);
    git(&work, &["lfs", "track", "*.raw"]);
    git(&work, &["remote", "add", "origin", &a.url("cell")]);
    let push_version = |target: &str, flags: &[&str]| {
        let bytes = fresh_noise(LEN);
        fs::write(work.join("side.raw"), &bytes).expect("written");
        git::commit_all(&work, "side");
        git(&work, &[&["push"], flags, &["origin", target]].concat());
        let id = git(&work, &["lfs", "ls-files", "--long"])[..64].to_owned();
        (id, bytes)
    };
    let of_branch = push_version("HEAD:refs/heads/side", &[]);
    let of_tag = push_version("HEAD:refs/tags/v1", &[]);
    // Without the hook, git-lfs uploads nothing.
    let late = push_version("HEAD:refs/heads/late", &["--no-verify"]);
    push_version("HEAD:refs/heads/never", &["--no-verify"]);

    // The report on losses starts no download.
    let wait_for_copies = || {
        let losses = || {
            let command = LossesCommand { node: None };
            ControlClient::connect(a.state())
                .expect("connected")
                .call(&command)
                .expect("a report")
                .lost
        };
        wait_until(LONG, || losses().is_empty(), || losses().join("\n"));
    };
    wait_for_copies();
    let status = || b.cli(&["status"]);
    wait_until(LONG, || status().contains("Up to date"), status);
    git(&work, &["lfs", "push", "--object-id", "origin", &late.0]);
    wait_for_copies();

    let _a = a.kill();
    for (id, bytes) in [of_branch, of_tag, late] {
        assert!(
            b.try_cli(&["object", "get", &id, "-"]).stdout == bytes,
            "{id}"
        );
    }
}

#[needs::fuse]
#[test]
fn forgetting_names_the_content_that_is_left_with_one_copy() {
    let lab = TestCluster::new();
    let a = start_first(&lab, "a");
    let b = join(&lab, &a, "b", "share");
    let c = join(&lab, &a, "c", "pinned");
    for _version in 0..2 {
        a.write("film.bin", fresh_noise(LEN));
        commit(&a);
    }
    a.cli(&["sync", "--volume", "cell", "--timeout", "90s"]);

    let forget = |name: &str| {
        let output = a.try_cli(&["node", "forget", name, "--yes"]);
        assert!(output.status.success(), "{output:?}");
        messages(&output)
    };
    let _c = c.kill();
    let said = forget("c");
    assert!(!said.contains("film.bin"), "{said}");
    let _b = b.kill();
    let parts = [
        "only one reachable member",
        "file film.bin",
        "old version film.bin",
        "--keep all",
    ];
    assert_names(&forget("b"), &parts);
}
