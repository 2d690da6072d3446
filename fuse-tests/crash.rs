//! Data acknowledged by fsync survives `kill -9` of a node under write load.
//!
//! SIGKILL leaves the page cache intact. `integration/power.rs` covers power loss by replaying
//! recorded writes.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use harness::tree::same_soon;
use harness::{SOON, TestCluster, git, rounds, wait_converged, wait_until};

/// Acknowledged operations in order: a path and the content, or `None` for a deletion.
type AcknowledgedWrites = Mutex<Vec<(PathBuf, Option<Vec<u8>>)>>;

/// Writes in common patterns until the mount fails. Records every step after fsync returns.
fn write_until_killed(dir: &Path, round: usize, who: usize, acknowledged: &AcknowledgedWrites) {
    let acknowledge = |path: &str, bytes: Option<&[u8]>| {
        acknowledged
            .lock()
            .expect("unpoisoned")
            .push((path.into(), bytes.map(<[u8]>::to_vec)));
    };
    let step = || -> std::io::Result<()> {
        let synced = |path: &str, bytes: &[u8]| -> std::io::Result<()> {
            let mut f = File::create(dir.join(path))?;
            f.write_all(bytes)?;
            f.sync_all()
        };
        let below = format!("r{round}w{who}");
        fs::create_dir_all(dir.join(&below))?;
        for i in 0.. {
            let path = format!("{below}/f{i}");
            let size = [10, 4_000, 150_000, 0, 70_000][i % 5];
            let bytes = vec![b'a' + u8::try_from(i % 26).unwrap_or(0); size];
            synced(&path, &bytes)?;
            acknowledge(&path, Some(&bytes));

            // Write a temporary file and rename it over the target, like an editor.
            let tmp = format!("{below}/tmp");
            let text = format!("version {i}");
            synced(&tmp, text.as_bytes())?;
            fs::rename(dir.join(&tmp), dir.join(format!("{below}/saved")))?;
            File::open(dir.join(&below))?.sync_all()?;
            acknowledge(&format!("{below}/saved"), Some(text.as_bytes()));

            // Append to a log.
            let mut log = OpenOptions::new()
                .create(true)
                .append(true)
                .open(dir.join(format!("{below}/log")))?;
            log.write_all(format!("{i:08}\n").as_bytes())?;
            log.sync_data()?;
            let all: String = (0..=i).map(|k| format!("{k:08}\n")).collect();
            acknowledge(&format!("{below}/log"), Some(all.as_bytes()));

            // Overwrite in place.
            if i % 5 == 4 {
                let f = OpenOptions::new()
                    .write(true)
                    .open(dir.join(format!("{below}/f{}", i - 2)))?;
                f.write_all_at(b"CHANGED", 100_000)?;
                f.sync_all()?;
                let mut bytes = vec![b'a' + u8::try_from((i - 2) % 26).unwrap_or(0); 150_000];
                bytes[100_000..100_007].copy_from_slice(b"CHANGED");
                acknowledge(&format!("{below}/f{}", i - 2), Some(&bytes));
                let gone = format!("{below}/f{}", i - 4);
                fs::remove_file(dir.join(&gone))?;
                File::open(dir.join(&below))?.sync_all()?;
                acknowledge(&gone, None);
            }
        }
        Ok(())
    };
    // The loop only ends with an error, when the node is killed.
    let _ = step();
}

/// Asserts that the last acknowledged write to every path survived. Later writes may have survived
/// too, so a log may be longer and a file may be partly updated.
fn check(dir: &Path, acknowledged: &AcknowledgedWrites) {
    let acknowledged = acknowledged.lock().expect("unpoisoned");
    let mut last = std::collections::BTreeMap::new();
    for (path, bytes) in acknowledged.iter() {
        last.insert(path.clone(), bytes.clone());
    }
    for (path, bytes) in last {
        let is = fs::read(dir.join(&path));
        let name = path
            .file_name()
            .and_then(|n| n.to_str())
            .unwrap_or_default();
        match (bytes, is) {
            (None, Err(_)) => {}
            (None, Ok(_)) => panic!("{} is back", path.display()),
            (Some(_), Err(_)) if name.starts_with('f') && removed_next(&path, &acknowledged) => {}
            (Some(_), Err(e)) => panic!("{}: {e}", path.display()),
            (Some(want), Ok(is)) => {
                let good = is == want
                    || (name == "log" && is.starts_with(&want))
                    || (name == "saved" && is.starts_with(b"version "))
                    || (is.len() == want.len() && differs_by_change(&is, &want));
                assert!(
                    good,
                    "{}: {} bytes {:.60} and not the {} {:.60} that were synced",
                    path.display(),
                    is.len(),
                    String::from_utf8_lossy(&is),
                    want.len(),
                    String::from_utf8_lossy(&want)
                );
            }
        }
    }
}

/// Returns whether the step after the last acknowledged write deletes `path`.
fn removed_next(path: &Path, acknowledged: &[(PathBuf, Option<Vec<u8>>)]) -> bool {
    let last = acknowledged
        .iter()
        .rev()
        .find(|(p, _)| p.parent() == path.parent() && p.to_string_lossy().contains("/f"));
    last.is_some_and(|(_, b)| b.as_ref().is_some_and(|b| b.len() == 150_000))
}

/// Returns whether the contents differ only in the range of the in-place overwrite.
fn differs_by_change(is: &[u8], want: &[u8]) -> bool {
    is.len() == 150_000 && is[..100_000] == want[..100_000] && is[100_007..] == want[100_007..]
}

#[slow]
#[needs::fuse]
#[test]
fn killed_while_writing() {
    let kills = rounds("CELLFS_TEST_KILLS", 5);
    let lab = TestCluster::with_timeout(Duration::from_secs(120 + 10 * kills as u64));
    let mut nodes = lab.cell(2);
    let other = nodes.pop().expect("two");
    let mut node = nodes.pop().expect("one");
    let acknowledged = AcknowledgedWrites::default();
    let mut total = 0;
    for round in 0..kills {
        let dir = node.dir().to_owned();
        let setup = std::thread::scope(|s| {
            for writer in 0..2 {
                let dir = &dir;
                let acknowledged = &acknowledged;
                s.spawn(move || write_until_killed(dir, round, writer, acknowledged));
            }
            let progressed = || acknowledged.lock().expect("unpoisoned").len() >= total + 4;
            wait_until(SOON, progressed, || "no write was acknowledged".to_owned());
            // Vary the time of the kill.
            std::thread::sleep(Duration::from_millis(50 + (round as u64 * 137) % 700));
            node.kill()
        });
        git::fsck(&setup.state.join("volumes/cell/git"));
        node = setup.start();
        check(node.dir(), &acknowledged);
        total = acknowledged.lock().expect("unpoisoned").len();
        if round % 5 == 4 || round + 1 == kills {
            wait_converged(&[&node, &other], "cell", SOON);
            check(other.dir(), &acknowledged);
            same_soon(node.dir(), other.dir());
        }
    }
    eprintln!("{kills} kills, {total} promises kept");
    assert!(total > kills, "hardly anything was written: {total}");
    for n in [node, other] {
        let repo = n.repo("cell");
        n.stop();
        git::fsck(&repo);
    }
}

#[needs::fuse]
#[test]
fn closed_files_survive_a_kill_without_fsync() {
    let lab = TestCluster::new();
    let mut node = lab.first("n1");
    for round in 0..5 {
        for i in 0..50 {
            node.write(&format!("r{round}-{i}"), format!("{round} {i}"));
        }
        fs::rename(
            node.at(format!("r{round}-0")),
            node.at(format!("r{round}-x")),
        )
        .expect("renamed");
        let setup = node.kill();
        node = setup.start();
        for i in 1..50 {
            assert_eq!(node.read(&format!("r{round}-{i}")), format!("{round} {i}"));
        }
        assert_eq!(node.read(&format!("r{round}-x")), format!("{round} 0"));
        assert!(!node.at(format!("r{round}-0")).exists());
    }
    node.wait_committed();
    git::fsck(&node.repo("cell"));
}

#[needs::fuse]
#[test]
fn killed_receiver_catches_up() {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(2);
    let mut b = nodes.pop().expect("two");
    let a = nodes.pop().expect("one");
    for round in 0..rounds("CELLFS_TEST_RECEIVER_KILLS", 2) as u64 {
        let dir = a.dir().to_owned();
        b = std::thread::scope(|s| {
            s.spawn(move || {
                for i in 0..300 {
                    fs::write(dir.join(format!("r{round}-{i}")), vec![b'x'; i * 10])
                        .expect("written");
                }
            });
            std::thread::sleep(Duration::from_millis(100 + round * 50));
            let setup = b.kill();
            git::fsck(&setup.state.join("volumes/cell/git"));
            setup.start()
        });
        wait_until(
            SOON,
            || b.at(format!("r{round}-299")).exists(),
            || format!("round {round}: {:?} {:?}", a.cell(), b.cell()),
        );
        wait_converged(&[&a, &b], "cell", SOON);
    }
    same_soon(a.dir(), b.dir());
    git::fsck(&b.repo("cell"));
}
