//! Volumes with the rule for media: what a node with pins fetches, and the conversion of existing files.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::MetadataExt;

use harness::copies::{copy_on_node, wait_for_copy, where_file};
use harness::shell::sh;
use harness::{RunningNode, SOON, TestCluster, wait_converged, wait_until};
use serde_json::Value;
use testkit::noise;

const PHOTO_BYTES: usize = 2 << 20;

/// Runs a conversion that is to fail, and returns its messages.
fn fail_to_convert(node: &RunningNode) -> String {
    let output = node.try_cli(&["volume", "convert", "--media"]);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn convert(node: &RunningNode, flags: &[&str]) -> Value {
    let command = [&["volume", "convert", "--json"], flags].concat();
    serde_json::from_str(&node.cli(&command)).expect("JSON")
}

fn measure_chunks(node: &RunningNode) -> usize {
    // The directory may not exist yet, and files may vanish while `du` counts.
    let kib = sh(
        node.state(),
        "du -sk volumes/cell/chunks 2>/dev/null | cut -f1 || true",
    );
    kib.trim().parse::<usize>().unwrap_or(0) << 10
}

#[needs::fuse]
#[test]
fn a_node_with_pins_fetches_headers_and_albums_but_no_library() {
    let lab = TestCluster::new();
    let server = lab.first("server");
    server.cli(&["volume", "create", "cell", "--media"]);
    fs::create_dir(server.at("album")).expect("created");
    let names: Vec<String> = (0..20).map(|number| format!("{number}.JPG")).collect();
    for (seed, name) in (0..).zip(&names) {
        server.write(name, noise(seed, PHOTO_BYTES));
    }
    server.write("album/a.heic", noise(99, PHOTO_BYTES));
    server.cli(&["sync"]);

    let laptop = lab.node("laptop").args(["--keep", "pinned"]);
    let laptop = laptop.join(&server.invite(1)).start();
    server.cli(&["sync", "--level", "all"]);
    let library_bytes = names.len() * PHOTO_BYTES;
    let git_kib = sh(
        laptop.state(),
        "du -sk volumes/cell/git/objects | cut -f1 || true",
    );
    assert!(git_kib.trim().parse::<usize>().unwrap() << 10 < library_bytes / 100);
    for name in &names {
        read_header(&laptop, name);
    }
    assert!(
        measure_chunks(&laptop) < library_bytes / 3,
        "{}",
        measure_chunks(&laptop)
    );

    laptop.cli(&["copies", "pin", &laptop.at("album").display().to_string()]);
    laptop.cli(&["sync", "--level", "all"]);
    drop(server.kill());
    assert_eq!(
        fs::read(laptop.at("album/a.heic")).unwrap(),
        noise(99, PHOTO_BYTES)
    );
}

#[needs::fuse]
#[test]
fn a_conversion_keeps_files_as_they_are_and_skips_open_ones() {
    let lab = TestCluster::new();
    let first = lab.first("n1");
    let second = lab.node("n2").join(&first.invite(1)).start();
    let photo = noise(1, 300 << 10);
    first.write(".gitattributes", "kept.png large=4M\n");
    for (name, bytes) in [("a.jpg", &photo), ("open.jpg", &noise(2, PHOTO_BYTES))] {
        first.write(name, bytes);
    }
    first.write("kept.png", noise(3, 300 << 10));
    sh(
        &first.at(""),
        "chmod 600 a.jpg && touch -d 2001-02-03 a.jpg",
    );
    first.cli(&["sync", "--level", "all"]);
    let describe = |node: &RunningNode| {
        let metadata = fs::metadata(node.at("a.jpg")).expect("a file");
        (
            metadata.mode(),
            metadata.mtime(),
            fs::read(node.at("a.jpg")).expect("read"),
        )
    };
    let before = describe(&first);

    let plan = convert(&first, &["--media", "--dry-run"]);
    assert_eq!(
        (&plan["files"], &plan["adds_rule"]),
        (&2.into(), &true.into())
    );
    assert_eq!(first.read(".gitattributes"), "kept.png large=4M\n");
    let open = File::options().append(true).open(first.at("open.jpg"));
    let refusal = fail_to_convert(&first);
    assert!(refusal.contains("1 file is open"), "{refusal}");
    drop(open);
    first.cli(&["sync", "--level", "all"]);
    assert_eq!(convert(&first, &[])["converted"], 1);
    assert_eq!(convert(&first, &["--media"])["files"], 0);

    first.cli(&["sync", "--level", "all"]);
    let path = first.at("a.jpg").display().to_string();
    assert!(first.cli(&["log", &path]).contains("created"));
    for node in [&first, &second] {
        assert!(describe(node) == before);
        assert!(measure_chunks(node) >= PHOTO_BYTES);
        assert_eq!(node.cli(&["conflicts"]), "");
    }
}

#[needs::fuse]
#[test]
fn a_purge_treats_both_forms_of_a_converted_file_as_one_content() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    let marked = |marker: &str| [marker.as_bytes(), &noise(1, 300 << 10)].concat();
    node.write("a.jpg", marked("first"));
    node.cli(&["sync"]);
    node.write("a.jpg", marked("second"));
    node.write("b.jpg", marked("third"));
    node.cli(&["sync"]);
    convert(&node, &["--media"]);
    let purge = |name: &str, flags: &[&str]| {
        let path = node.at(name).display().to_string();
        let command = [&["volume", "purge", &path, "--yes"], flags].concat();
        node.cli(&command);
    };
    let is_in_git = |marker: &str| {
        let objects = "git --git-dir volumes/cell/git cat-file --batch --batch-all-objects";
        sh(
            node.state(),
            &format!("{objects} | (grep -ac ^{marker} || true)"),
        )
        .trim()
            != "0"
    };

    purge("a.jpg", &["--before", "0s"]);
    assert!(!is_in_git("first") && is_in_git("second"));
    let clone = format!(
        "git clone -q {} clone && cd clone && git lfs install --local && git lfs pull",
        node.url("cell")
    );
    sh(&lab.path(""), &clone);
    assert_eq!(fs::read(lab.path("clone/a.jpg")).unwrap(), marked("second"));

    purge("b.jpg", &["--at", "0s"]);
    assert!(!is_in_git("third") && !node.at("b.jpg").exists());
}

#[needs::fuse]
#[test]
fn a_conversion_waits_for_absent_writers_and_spares_a_protected_volume() {
    let lab = TestCluster::new();
    let first = lab.first("n1");
    let second = lab.node("n2").join(&first.invite(1)).start();
    first.write("a.jpg", noise(1, 300 << 10));
    first.cli(&["volume", "protect"]);
    assert!(fail_to_convert(&first).contains("is protected"));
    first.cli(&["volume", "protect", "--off"]);

    drop(second.stop());
    assert!(fail_to_convert(&first).contains("--force"));
    assert!(!first.at(".gitattributes").exists());
    assert_eq!(convert(&first, &["--media", "--force"])["converted"], 1);
}

/// Returns a server with the photos `album/0.jpg` and so on, and a laptop that has none of their content.
fn start_library(lab: &TestCluster, photos: u64, laptop_flags: &[&str]) -> [RunningNode; 2] {
    let server = lab.first("server");
    server.cli(&["volume", "create", "cell", "--media"]);
    fs::create_dir(server.at("album")).expect("created");
    for number in 0..photos {
        server.write(&format!("album/{number}.jpg"), noise(number, PHOTO_BYTES));
    }
    let flags = [&["--keep", "pinned"], laptop_flags].concat();
    let laptop = lab
        .node("laptop")
        .args(flags)
        .join(&server.invite(1))
        .start();
    server.cli(&["sync", "--level", "all"]);
    [server, laptop]
}

fn read_header(node: &RunningNode, path: &str) {
    let mut photo = File::open(node.at(path)).expect("a photo");
    photo.read_exact(&mut [0; 4096]).expect("a header");
}

#[needs::fuse]
#[test]
fn a_program_cannot_replace_a_photo_that_it_has_read_only_in_part() {
    let lab = TestCluster::new();
    let [server, laptop] = start_library(&lab, 1, &[]);
    read_header(&laptop, "album/0.jpg");
    drop(server.kill());
    let [photo, draft] = ["album/0.jpg", "draft"].map(|path| laptop.at(path));
    fs::write(&draft, "only the header").expect("written");
    fs::read(&photo).expect_err("the rest is away");

    let attempts = [
        fs::remove_file(&photo),
        fs::rename(&draft, &photo),
        fs::rename(&photo, laptop.at("album/0.jpg_original")),
        fs::write(&photo, "only the header"),
    ];
    let codes = attempts.map(|attempt| attempt.err()?.raw_os_error());
    assert_eq!(codes, [Some(libc::EIO); 4]);
    assert_eq!(fs::metadata(&photo).unwrap().len(), PHOTO_BYTES as u64);
    sh(
        laptop.dir(),
        "! mv draft album/0.jpg && setsid --wait mv draft album/0.jpg",
    );
}

#[needs::fuse]
#[test]
fn a_photo_is_fetched_again_right_after_its_eviction() {
    let lab = TestCluster::new();
    let [server, laptop] = start_library(&lab, 1, &["--cache-size", "4K"]);
    // A file of up to 1 MiB has no container.
    server.write("album/small.jpg", noise(1, 1 << 20));
    server.cli(&["sync", "--level", "all"]);
    let names = ["album/0.jpg", "album/small.jpg"];
    names.iter().for_each(|name| read_header(&laptop, name));
    let cached_bytes = || names.map(|name| copy_on_node(&where_file(&laptop, name), &laptop).1);
    wait_until(
        SOON,
        || cached_bytes() == [0; 2],
        || format!("{:?}", cached_bytes()),
    );
    // A direct read bypasses the kernel's copy of the header.
    sh(
        laptop.dir(),
        "dd if=album/0.jpg of=/dev/null iflag=direct bs=4096 count=1",
    );
    assert!(fs::read(laptop.at(names[0])).unwrap() == noise(0, PHOTO_BYTES));
}

#[needs::fuse]
#[test]
fn a_pin_follows_a_renamed_album() {
    let lab = TestCluster::new();
    let [server, laptop] = start_library(&lab, 1, &[]);
    laptop.cli(&["copies", "pin", &laptop.at("album").display().to_string()]);
    let laptop = laptop.stop();
    sh(server.dir(), "mkdir 2026 && mv album 2026/summer");
    server.write("2026/summer/new.jpg", noise(7, PHOTO_BYTES));
    let laptop = laptop.start();
    server.cli(&["sync", "--level", "all"]);
    for path in ["2026/summer/0.jpg", "2026/summer/new.jpg"] {
        wait_for_copy(&server, path, &laptop, true);
    }

    commit_in_clone(&lab, &server, "git mv 2026 best");
    sh(&lab.path("clone"), "git push -q");
    server.write("best/summer/late.jpg", noise(8, PHOTO_BYTES));
    server.cli(&["sync", "--level", "all"]);
    wait_for_copy(&server, "best/summer/late.jpg", &laptop, true);
}

#[needs::fuse]
#[test]
fn a_pin_follows_a_photo_that_was_renamed_and_then_saved_with_a_backup() {
    let lab = TestCluster::new();
    let [server, laptop] = start_library(&lab, 1, &[]);
    laptop.cli(&[
        "copies",
        "pin",
        &laptop.at("album/0.jpg").display().to_string(),
    ]);
    let laptop = laptop.stop();
    sh(server.dir(), "mv album/0.jpg a.jpg");
    server.write("a.jpg_exiftool_tmp", noise(7, PHOTO_BYTES));
    server.cli(&["sync", "--level", "1"]);
    sh(
        server.dir(),
        "mv a.jpg a.jpg_original && mv a.jpg_exiftool_tmp a.jpg",
    );
    server.cli(&["sync", "--level", "1"]);
    let laptop = laptop.start();
    server.cli(&["sync", "--level", "all"]);
    wait_for_copy(&server, "a.jpg", &laptop, true);
}

#[needs::fuse]
#[test]
fn a_pin_covers_hard_links_and_the_successor_of_a_dropped_photo() {
    let lab = TestCluster::new();
    let [server, laptop] = start_library(&lab, 2, &[]);
    sh(
        server.dir(),
        "mkdir best && ln album/0.jpg best && ln album/1.jpg link.jpg",
    );
    server.write("best/a.jpg", noise(7, PHOTO_BYTES));
    server.cli(&["sync", "--level", "all"]);
    let set_rule = |rule, path| laptop.cli(&["copies", rule, laptop.at(path).to_str().unwrap()]);
    set_rule("pin", "best");
    wait_for_copy(&server, "best/0.jpg", &laptop, true);
    set_rule("drop", "best/a.jpg");

    sh(server.dir(), "mv link.jpg best && rm best/a.jpg");
    server.cli(&["sync", "--level", "all"]);
    wait_for_copy(&server, "best/link.jpg", &laptop, true);
    server.write("best/a.jpg", noise(8, PHOTO_BYTES));
    server.cli(&["sync", "--level", "all"]);
    wait_for_copy(&server, "best/a.jpg", &laptop, true);
}

#[needs::fuse]
#[test]
fn a_copied_pointer_becomes_a_photo_on_a_node_that_lacks_its_content() {
    let lab = TestCluster::new();
    let [server, laptop] = start_library(&lab, 1, &[]);
    commit_in_clone(
        &lab,
        &laptop,
        "git show HEAD:album/0.jpg > copy.jpg; git add copy.jpg",
    );
    sh(&lab.path("clone"), "git push -q");
    laptop.cli(&["sync", "--level", "all"]);
    assert!(fs::read(server.at("copy.jpg")).unwrap() == noise(0, PHOTO_BYTES));
}

/// Makes the directory `clone`, and commits there what a script changes.
fn commit_in_clone(lab: &TestCluster, node: &RunningNode, change: &str) {
    let url = node.cli(&["volume", "url", "--write"]);
    let script = format!(
        "GIT_LFS_SKIP_SMUDGE=1 git clone -q {} clone; cd clone; {change}
        git -c user.name=Tester -c user.email=tester@example.com commit -qam change",
        url.trim()
    );
    sh(&lab.path(""), &script);
}

#[needs::fuse]
#[test]
fn work_that_did_not_know_of_a_conversion_wins_over_it() {
    let lab = TestCluster::new();
    let first = lab.first("n1");
    let second = lab.node("n2").join(&first.invite(1)).start();
    let photo = |seed| noise(seed, 300 << 10);
    for number in 0..4 {
        first.write(&format!("{number}.jpg"), photo(number));
    }
    first.cli(&["sync", "--level", "all"]);
    second.cli(&["node", "pause"]);
    sh(second.dir(), "rm 0.jpg && echo rated >> 1.jpg");
    second.write("twice.jpg", photo(9));
    second.cli(&["sync", "--level", "1"]);

    commit_in_clone(&lab, &first, "git rm -q 2.jpg; echo rated >> 3.jpg");
    assert_eq!(convert(&first, &["--media", "--force"])["converted"], 4);
    first.write("twice.jpg", photo(9));
    sh(&lab.path("clone"), "git push -q");
    second.cli(&["node", "resume"]);
    second.cli(&["sync", "--level", "all"]);
    first.cli(&["sync", "--level", "all"]);
    wait_converged(&[&first, &second], "cell", SOON);
    for node in [&first, &second] {
        assert_eq!(sh(node.dir(), "echo *"), "1.jpg 3.jpg twice.jpg\n");
        for name in ["1.jpg", "3.jpg"] {
            assert!(fs::read(node.at(name)).unwrap().ends_with(b"rated\n"));
        }
        assert!(fs::read(node.at("twice.jpg")).unwrap() == photo(9));
        let path = node.at("twice.jpg").display().to_string();
        assert_eq!(convert(node, &[&path, "--dry-run"])["files"], 0);
    }
}

#[needs::fuse]
#[test]
fn a_purge_of_a_large_file_takes_the_same_bytes_from_a_small_one() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    let photo = noise(1, 300 << 10);
    node.write("old.jpg", &photo);
    node.cli(&["sync"]);
    let blob = sh(node.dir(), "git hash-object old.jpg && rm old.jpg");
    convert(&node, &["--media"]);
    node.write("new.jpg", &photo);
    node.cli(&["sync"]);

    let path = node.at("new.jpg").display().to_string();
    let report = node.cli(&["volume", "purge", &path, "--yes"]);
    assert!(report.contains("old.jpg"), "{report}");
    sh(
        node.state(),
        &format!(
            "git -C volumes/cell/git cat-file --batch-check <<<{} | grep missing",
            blob.trim()
        ),
    );
}

#[needs::fuse]
#[test]
fn a_node_with_pins_is_told_to_convert_and_can_then_change_photos_offline() {
    let lab = TestCluster::new();
    let server = lab.first("server");
    for number in 0..25 {
        server.write(&format!("{number}.jpg"), noise(number, PHOTO_BYTES));
    }
    let laptop = lab.node("laptop").args(["--keep", "pinned"]);
    let laptop = laptop.join(&server.invite(1)).start();
    server.cli(&["sync", "--level", "all"]);
    assert!(laptop.cli(&["status"]).contains("volume convert --media"));
    assert_eq!(server.status().hints, [""; 0]);
    convert(&server, &["--media"]);
    server.cli(&["sync", "--level", "all"]);
    assert_eq!(laptop.status().hints, [""; 0]);

    let server = server.stop();
    assert!(fs::read(laptop.at("0.jpg")).unwrap() == noise(0, PHOTO_BYTES));
    sh(laptop.dir(), "echo rated >> 0.jpg && rm 1.jpg");
    let server = server.start();
    laptop.cli(&["sync", "--level", "all"]);
    wait_converged(&[&server, &laptop], "cell", SOON);
    assert_eq!(server.cli(&["conflicts"]), "");
    assert!(fs::read(server.at("0.jpg")).unwrap().ends_with(b"rated\n"));
    assert!(!server.at("1.jpg").exists());
}

#[needs::fuse]
#[test]
fn a_drop_names_the_history_that_keeps_converted_files() {
    let lab = TestCluster::new();
    let server = lab.first("server");
    let laptop = lab.node("laptop").join(&server.invite(1)).start();
    let drop_file = |name: &str| {
        server.cli(&["sync", "--level", "all"]);
        wait_converged(&[&server, &laptop], "cell", SOON);
        laptop.cli(&["copies", "drop", &laptop.at(name).display().to_string()])
    };
    server.write("old.jpg", noise(1, PHOTO_BYTES));
    server.write("film", noise(2, 5 << 20));
    let said = drop_file("film");
    assert!(!said.contains("history"), "{said}");

    convert(&server, &["--media"]);
    let said = drop_file("old.jpg");
    assert!(said.contains("history still takes 2."), "{said}");
}
