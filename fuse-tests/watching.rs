//! Programs that follow or watch files which another node changes.

use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use harness::{RunningNode, TestCluster, wait_converged, wait_until};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags as Mask, WatchFlags};

const PATIENCE: Duration = Duration::from_secs(90);

fn with_two_nodes(test: impl FnOnce(&TestCluster, RunningNode, RunningNode)) {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(2);
    test(&lab, nodes.remove(0), nodes.remove(0));
}

struct InotifyWatch {
    fd: OwnedFd,
    events: VecDeque<(Mask, String)>,
}

impl InotifyWatch {
    fn new(path: &Path) -> Self {
        let fd = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).expect("inotify");
        inotify::add_watch(&fd, path, WatchFlags::ALL_EVENTS).expect("a watch");
        Self {
            fd,
            events: VecDeque::new(),
        }
    }

    /// Skips events up to the wanted one.
    fn expect(&mut self, mask: Mask, name: &str) {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let arrived = || {
            let mut reader = inotify::Reader::new(&self.fd, &mut buffer);
            while let Ok(event) = reader.next() {
                let name = event.file_name().unwrap_or_default().to_string_lossy();
                self.events.push_back((event.events(), name.into_owned()));
            }
            std::iter::from_fn(|| self.events.pop_front())
                .any(|(m, n)| m.contains(mask) && n == name)
        };
        wait_until(PATIENCE, arrived, || format!("no {mask:?} for {name:?}"));
    }
}

fn append(path: &Path, text: &str) {
    let mut file = OpenOptions::new().append(true).open(path).expect("opened");
    file.write_all(text.as_bytes()).expect("appended");
}

/// Polls as fast as possible, to meet the moment at which the size changes.
fn read_next(reader: &mut File, expected: &str) {
    let mut found = String::new();
    let began = Instant::now();
    while found.len() < expected.len() {
        assert!(
            began.elapsed() < PATIENCE,
            "{} of {} bytes",
            found.len(),
            expected.len()
        );
        reader.read_to_string(&mut found).expect("read");
        std::thread::yield_now();
    }
    assert!(
        found == expected,
        "read {:?}",
        found.get(..100).unwrap_or(&found)
    );
}

fn log_of(len: usize) -> String {
    (0..len / 16).map(|n| format!("{n:015}\n")).collect()
}

#[slow]
#[needs::fuse]
#[test]
fn an_open_reader_follows_remote_appends_at_every_size() {
    with_two_nodes(|_, a, b| {
        // Empty, within one page, passthrough size, about to be chunked, and chunked.
        for (len, appends) in [
            (0, 3),
            (160, 40),
            (2 << 20, 2),
            ((4 << 20) - 16, 3),
            (5 << 20, 3),
        ] {
            let name = format!("output-{len}");
            let start = log_of(len);
            a.write(&name, &start);
            wait_converged(&[&a, &b], "cell", PATIENCE);
            b.wait_for(&name, &start);
            let mut reader = File::open(b.at(&name)).expect("opened");
            read_next(&mut reader, &start);
            for n in 0..appends {
                let line = format!("appended {n}\n");
                append(&a.at(&name), &line);
                read_next(&mut reader, &line);
            }
            let named = b.at(&name).metadata().expect("there");
            assert_eq!(named.ino(), reader.metadata().expect("open").ino());
        }
    });
}

#[needs::fuse]
#[test]
fn an_open_reader_follows_a_rotated_log() {
    with_two_nodes(|_, a, b| {
        a.write("log", "one\n");
        b.wait_for("log", "one\n");
        let mut reader = File::open(b.at("log")).expect("opened");
        fs::rename(a.at("log"), a.at("log.1")).expect("rotated");
        a.write("log", "fresh\n");
        append(&a.at("log.1"), "two\n");
        read_next(&mut reader, "one\ntwo\n");
        append(&a.at("log.1"), "three\n");
        read_next(&mut reader, "three\n");
    });
}

#[needs::fuse]
#[test]
fn an_open_reader_follows_a_large_log_that_grows_and_moves_at_once() {
    with_two_nodes(|_, a, b| {
        let old = log_of(5 << 20);
        a.write("x.log", &old);
        b.wait_for("x.log", &old);
        let mut reader = File::open(b.at("x.log")).expect("opened");
        read_next(&mut reader, &old);
        let mut writer = OpenOptions::new()
            .append(true)
            .open(a.at("x.log"))
            .expect("opened");
        writer.write_all(b"one\n").expect("appended");
        fs::rename(a.at("x.log"), a.at("x.log.1")).expect("rotated");
        drop(writer);
        read_next(&mut reader, "one\n");
        append(&a.at("x.log.1"), "two\n");
        read_next(&mut reader, "two\n");
    });
}

#[needs::fuse]
#[test]
fn a_reader_follows_a_binary_file_that_has_just_grown() {
    with_two_nodes(|_, a, b| {
        let old = format!("\0{}", log_of(5 << 20));
        a.write("recording", &old);
        b.wait_for("recording", &old);
        append(&a.at("recording"), "one");
        a.cli(&["sync"]);
        let grown = old + "one";
        b.wait_for("recording", &grown);
        let mut reader = File::open(b.at("recording")).expect("opened");
        read_next(&mut reader, &grown);
        append(&a.at("recording"), "two");
        read_next(&mut reader, "two");
    });
}

#[needs::fuse]
#[test]
fn an_open_reader_keeps_its_version_if_the_old_end_changed() {
    with_two_nodes(|_, a, b| {
        for len in [160, 5 << 20] {
            let name = format!("archive-{len}");
            let old = log_of(len);
            a.write(&name, &old);
            b.wait_for(&name, &old);
            let mut reader = File::open(b.at(&name)).expect("opened");
            let writer = OpenOptions::new()
                .write(true)
                .open(a.at(&name))
                .expect("opened");
            writer
                .write_all_at(b"new end", len as u64 - 1)
                .expect("written");
            drop(writer);
            b.wait_for(&name, &a.read(&name));
            read_next(&mut reader, &old);
        }
    });
}

fn change_and_expect_events(written: &Path, watched: &Path) {
    let mut watch = InotifyWatch::new(watched);
    fs::write(written.join("f"), "one").expect("written");
    for mask in [Mask::CREATE, Mask::MODIFY, Mask::CLOSE_WRITE] {
        watch.expect(mask, "f");
    }
    // An event for a later name shows that all events so far have been read.
    fs::create_dir(written.join("g")).expect("made");
    watch.expect(Mask::CREATE | Mask::ISDIR, "g");
    append(&written.join("f"), " two");
    watch.expect(Mask::MODIFY, "f");
    assert_eq!(fs::read(watched.join("f")).expect("read"), b"one two");
    fs::set_permissions(written.join("f"), Permissions::from_mode(0o700)).expect("set");
    watch.expect(Mask::ATTRIB, "f");
    fs::rename(written.join("f"), written.join("h")).expect("moved");
    watch.expect(Mask::MOVED_FROM, "f");
    watch.expect(Mask::MOVED_TO, "h");
    assert_eq!(fs::read(watched.join("h")).expect("read"), b"one two");
    fs::remove_file(written.join("h")).expect("removed");
    watch.expect(Mask::DELETE, "h");
    assert!(!watched.join("f").exists() && !watched.join("h").exists());
}

#[slow]
#[needs::fuse]
#[test]
fn a_watched_directory_reports_remote_changes_and_commits_nothing() {
    with_two_nodes(|_, a, b| {
        change_and_expect_events(a.dir(), b.dir());
        wait_converged(&[&a, &b], "cell", PATIENCE);
        let log: serde_json::Value =
            serde_json::from_str(&b.cli(&["log", "--json"])).expect("JSON");
        let commits = log["log"].as_array().expect("commits");
        assert!(
            commits.iter().all(|c| c["author"] == commits[0]["author"]),
            "{log}"
        );
    });
}

#[needs::fuse]
#[test]
fn a_watched_directory_reports_changes_through_another_folder_of_the_node() {
    with_two_nodes(|lab, a, _b| {
        let second = lab.mount_point("second");
        a.cli(&["mount", second.to_str().expect("UTF-8")]);
        change_and_expect_events(a.dir(), &second);
    });
}

#[needs::fuse]
#[test]
fn watches_follow_new_versions_and_moves_until_the_removal() {
    with_two_nodes(|_, a, b| {
        fs::create_dir(a.at("d")).expect("made");
        a.write("d/f", "first");
        b.wait_for("d/f", "first");
        let [mut dir, mut file] = ["d", "d/f"].map(|path| InotifyWatch::new(&b.at(path)));
        for text in ["second", "third"] {
            a.write("d/f", text);
            file.expect(Mask::CLOSE_WRITE, "");
            b.wait_for("d/f", text);
        }
        fs::rename(a.at("d"), a.at("e")).expect("moved");
        dir.expect(Mask::MOVE_SELF, "");
        fs::remove_dir_all(a.at("e")).expect("removed");
        dir.expect(Mask::DELETE, "f");
        file.expect(Mask::DELETE_SELF, "");
        dir.expect(Mask::DELETE_SELF, "");
    });
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn a_node_can_be_restarted_and_killed_while_it_raises_events() {
    with_two_nodes(|_, a, b| {
        let mut watch = InotifyWatch::new(b.dir());
        let mut burst = |round: &str| {
            (0..150).for_each(|n| a.write(&format!("{round}-{n:03}"), "content"));
            watch.expect(Mask::CREATE, &format!("{round}-000"));
        };
        burst("before");
        b.cli(&["node", "restart"]);
        burst("after");
        let b = b.kill().start();
        wait_converged(&[&a, &b], "cell", PATIENCE);
        harness::tree::assert_same(a.dir(), b.dir());
        assert_eq!(fs::read_dir(a.dir()).expect("listed").count(), 300);
    });
}
