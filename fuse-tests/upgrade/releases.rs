//! Opens the stored state of each release, which `store-release.py` has put into `states/`.
//!
//! The checks are in `stored/`, beside the code that records what they compare.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use harness::{TestCluster, program, run};

fn directory() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("fuse-tests/upgrade")
}

fn check_release(release: &str) {
    let lab = TestCluster::new();
    run(Command::new("python3")
        .arg("-B")
        .arg(directory().join("check-release.py"))
        .arg(program())
        .arg(release)
        .env("TMPDIR", lab.path("")));
}

#[needs::fuse]
#[needs::namespaces]
#[needs::programs("python3", "zstd")]
#[test]
fn the_state_of_the_first_release_is_whole() {
    check_release("first");
}

#[needs::fuse]
#[needs::namespaces]
#[needs::programs("python3", "zstd")]
#[test]
fn the_state_of_release_0_1_0_is_whole() {
    check_release("0.1.0");
}

#[needs::fuse]
#[needs::namespaces]
#[needs::programs("python3", "zstd")]
#[test]
fn the_state_of_release_0_2_0_is_whole() {
    check_release("0.2.0");
}

#[needs::fuse]
#[needs::namespaces]
#[needs::programs("python3", "zstd", "sftp")]
#[test]
fn the_state_of_release_0_3_0_is_whole() {
    check_release("0.3.0");
}

#[needs::fuse]
#[needs::namespaces]
#[needs::programs("python3", "zstd", "sftp")]
#[test]
fn the_state_of_release_0_4_0_is_whole() {
    check_release("0.4.0");
}

#[test]
fn every_stored_release_has_a_test() {
    let source = include_str!("releases.rs");
    for entry in fs::read_dir(directory().join("states")).expect("a directory") {
        let name = entry.expect("an entry").file_name();
        let name = name.to_string_lossy();
        let release = name.strip_suffix(".tar.zst").expect("an archive");
        let call = format!("check_release({release:?});");
        assert!(source.contains(&call), "no test opens {name}");
    }
}
