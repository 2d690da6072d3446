//! Changes stored bytes behind a running node, as a failing disk does, and reads them in each way.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use harness::copies::LONG;
use harness::edits::files;
use harness::observers::{curl_route, url_token_header};
use harness::{RunningNode, TestCluster, run, wait_until};
use rustix::fs::{Advice, fadvise};
use testkit::noise;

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
