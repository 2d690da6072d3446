//! Changes stored bytes behind a running node, as a failing disk does, and reads them in each way.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;

use harness::copies::LONG;
use harness::edits::files;
use harness::observers::{curl_route, url_token_header};
use harness::{RunningNode, TestCluster, run, wait_until};
use rustix::fs::{Advice, copy_file_range, fadvise};
use rustix::io::Errno;
use testkit::noise;

use crate::ordinary_user::as_ordinary_user;

const FILM_BYTES: usize = 6 << 20;

/// Damages each stored copy of `content`, and keeps its time of modification.
fn rot(node: &RunningNode, content: &[u8]) {
    let mut damaged = 0;
    for path in files(&node.state().join("volumes")) {
        let has_length = path
            .metadata()
            .is_ok_and(|file| file.len() == content.len() as u64);
        if has_length && fs::read(&path).is_ok_and(|bytes| bytes == content) {
            let file = File::options().write(true).open(path).unwrap();
            let modified = file.metadata().unwrap().modified().unwrap();
            file.write_all_at(b"rotted", content.len() as u64 / 2)
                .unwrap();
            file.set_modified(modified).unwrap();
            damaged += 1;
        }
    }
    assert!(damaged > 0, "no stored copy");
}

fn write_film(node: &RunningNode, name: &str, seed: u64) -> Vec<u8> {
    let bytes = noise(seed, FILM_BYTES);
    node.write(name, &bytes);
    node.cli(&["sync", "--timeout", "90s"]);
    bytes
}

fn download(lab: &TestCluster, node: &RunningNode, name: &str) -> Vec<u8> {
    let token = url_token_header(node, &[]);
    let path = lab.path("download");
    let mut curl = curl_route(node, &format!("/v1/files/cell/{name}"));
    run(curl.args(["-f", "-H", &token, "-o"]).arg(&path));
    fs::read(path).unwrap()
}

#[needs::fuse]
#[test]
fn the_first_read_repairs_a_file_that_has_rotted_on_its_writer_or_its_receiver() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    for (seed, reader) in (0..).zip(&nodes) {
        let name = format!("film{seed}");
        let bytes = write_film(&nodes[0], &name, seed);
        // The writer's last close may still be on its way.
        let has_left_overlay = || files(&nodes[0].state().join("volumes/cell/overlay")).is_empty();
        wait_until(LONG, has_left_overlay, || nodes[0].log());
        rot(reader, &bytes);
        assert!(fs::read(reader.at(&name)).unwrap() == bytes);
        // A repaired file may get passthrough.
        assert!(fs::read(reader.at(&name)).unwrap() == bytes);
    }
}

#[needs::fuse]
#[test]
fn a_gateway_and_an_open_file_notice_damage_in_what_they_have_read_before() {
    let lab = TestCluster::new();
    let [writer, reader]: [_; 2] = lab.cell(2).try_into().expect("two");

    let bytes = write_film(&writer, "downloaded", 1);
    assert!(download(&lab, &reader, "downloaded") == bytes);
    rot(&reader, &bytes);
    assert!(download(&lab, &reader, "downloaded") == bytes);

    // The smaller file is a git blob, which the node reads through a file in its cache.
    for (name, len) in [("film", FILM_BYTES), ("photo", 2 << 20)] {
        let bytes = noise(len as u64, len);
        writer.write(name, &bytes);
        writer.cli(&["sync", "--timeout", "90s"]);
        let file = File::open(reader.at(name)).unwrap();
        let mut found = vec![0; len];
        file.read_exact_at(&mut found, 0).unwrap();
        rot(&reader, &bytes);
        fadvise(&file, 0, None, Advice::DontNeed).unwrap();
        file.read_exact_at(&mut found, 0).unwrap();
        assert!(found == bytes, "{name}");
    }
}

#[needs::fuse]
#[test]
fn a_lone_node_answers_with_an_error_for_only_the_damaged_part() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    let bytes = write_film(&node, "film", 1);
    let node = node.stop().start();
    rot(&node, &bytes);

    let error = fs::read(node.at("film")).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(libc::EIO));
    let mut start = vec![0; 1 << 20];
    let file = File::open(node.at("film")).unwrap();
    file.read_exact_at(&mut start, 0).unwrap();
    assert!(start == bytes[..start.len()]);
}

fn copy(node: &RunningNode, from: &str, to: &str) -> rustix::io::Result<usize> {
    let from = File::open(node.at(from)).unwrap();
    let to = File::create(node.at(to)).unwrap();
    copy_file_range(from, None, to, None, 2 * FILM_BYTES)
}

#[needs::fuse]
#[test]
fn a_copy_within_the_folder_repairs_its_source_or_fails() {
    let lab = TestCluster::new();
    let [first, second]: [_; 2] = lab.cell(2).try_into().expect("two");
    let repaired = write_film(&first, "repaired", 1);
    let lost = write_film(&first, "lost", 2);
    first.cli(&["sync", "--level", "all", "--timeout", "90s"]);
    rot(&second, &repaired);
    assert_eq!(copy(&second, "repaired", "copy"), Ok(FILM_BYTES));

    first.cli(&["node", "leave"]);
    assert!(fs::read(second.at("copy")).unwrap() == repaired);
    let second = second.stop().start();
    rot(&second, &lost);
    // The second copy meets damage that is known already.
    for name in ["first try", "second try"] {
        assert_eq!(copy(&second, "lost", name), Err(Errno::IO));
    }
}

#[needs::fuse]
#[test]
fn sync_names_a_lost_file_and_succeeds_once_it_is_deleted() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    let bytes = write_film(&node, "film", 1);
    let node = node.stop().start();
    rot(&node, &bytes);
    assert!(!node.try_cli(&["node", "scrub"]).status.success());

    // The node must remember the damage without another read.
    let node = node.stop().start();
    let names_damage = || {
        let check = node.try_cli(&["status", "--check", "--json"]);
        String::from_utf8_lossy(&check.stdout).contains("content-damaged")
    };
    wait_until(LONG, names_damage, || node.log());

    let sync = node.try_cli(&["sync", "--timeout", "1s"]);
    let said = String::from_utf8_lossy(&sync.stderr);
    assert!(!sync.status.success(), "{said}");
    assert!(
        said.contains("damaged copy of film") && said.contains("delete it"),
        "{said}"
    );

    fs::remove_file(node.at("film")).unwrap();
    node.cli(&["sync", "--timeout", "20s"]);
    let node = node.stop().start();
    node.write("note", "later");
    node.cli(&["sync", "--timeout", "20s"]);
}

#[needs::fuse]
#[test]
fn a_gateway_refuses_to_copy_a_lost_file() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    fs::create_dir(node.at("films")).unwrap();
    let bytes = write_film(&node, "films/lost", 1);
    write_film(&node, "intact", 2);
    let node = node.stop().start();
    rot(&node, &bytes);

    let url = node.cli(&["volume", "url", "--write"]);
    let (server, _) = url.trim().rsplit_once('/').expect("a URL");
    for (source, is_intact) in [("films", false), ("films/lost", false), ("intact", true)] {
        let route = format!("{server}/v1/files/cell/{source}?copy-to=copy");
        let mut curl = Command::new("curl");
        let answer = curl
            .args(["-sf", "--noproxy", "*", "-X", "POST", &route])
            .output()
            .unwrap();
        assert_eq!(answer.status.success(), is_intact, "{source}");
        assert_eq!(node.at("copy").exists(), is_intact, "{source}");
    }
}

#[slow]
#[needs::fuse]
#[test]
fn an_ordinary_user_gets_the_true_bytes_or_an_error() {
    as_ordinary_user(the_first_read_repairs_a_file_that_has_rotted_on_its_writer_or_its_receiver);
    as_ordinary_user(a_lone_node_answers_with_an_error_for_only_the_damaged_part);
    as_ordinary_user(a_copy_within_the_folder_repairs_its_source_or_fails);
}
