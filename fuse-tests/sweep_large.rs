//! Kills a node at the k-th sync of a change that happens in a large file's container, or in a wide directory.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use harness::observers::count_steps;
use harness::{RunningNode, TestCluster, ask_status};
use testkit::fresh_noise;

use crate::sweep::bounds;

const MIB: usize = 1 << 20;

/// Runs `work` while the node is to die at the k-th sync of any of its threads. Returns the node after a new start.
fn kill_during(node: RunningNode, k: usize, work: impl FnOnce(&RunningNode)) -> RunningNode {
    let mut strace = Command::new(harness::tool("strace"))
        .args(["-f", "-o", "/dev/null", "-p", &node.pid().to_string()])
        .arg(format!("--inject=fsync,fdatasync:signal=SIGKILL:when={k}"))
        .stderr(Stdio::piped())
        .spawn()
        .expect("strace starts");
    let mut messages = BufReader::new(strace.stderr.take().expect("piped")).lines();
    let message = messages.next().expect("a line").expect("text");
    assert!(message.contains("attached"), "{message}");
    work(&node);
    let node = node.kill().start();
    strace.wait().expect("strace ends");
    node
}

/// The places of the kills. The last is never reached, so that the counters can be read.
fn list_kills() -> impl Iterator<Item = usize> {
    let (step, most) = bounds(2, 11);
    (1..=most.min(30)).step_by(step).chain([NEVER])
}

const NEVER: usize = 10_000;

fn write_durably(node: &RunningNode, path: &str, at: usize, bytes: &[u8]) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(node.at(path))?;
    file.write_all_at(bytes, at as u64)?;
    file.sync_all()
}

fn sync(node: &RunningNode) {
    node.cli(&["sync", "--timeout", "2m"]);
}

/// Returns the path of the present version of a file in the history.
fn locate_version(node: &RunningNode, path: &str) -> String {
    format!(".cellfs/at/{}/{path}", node.cell().heads[0].id)
}

#[slow]
#[needs::fuse]
#[test]
fn killed_at_each_fsync_of_a_change_in_place() {
    let lab = TestCluster::with_timeout(Duration::from_secs(600));
    let mut node = lab.first("n1");
    let first = fresh_noise(33 * MIB);
    node.write("huge", &first);
    sync(&node);
    let original = locate_version(&node, "huge");
    let mut expected = first.clone();
    for k in list_kills() {
        for (at, step) in [(k % 31 * MIB, "lend"), (expected.len(), "grow")] {
            let change = fresh_noise(4096);
            let mut is_acknowledged = false;
            // The stop puts the file into a container.
            node = kill_during(node.stop().start(), k, |node| {
                is_acknowledged = write_durably(node, "huge", at, &change).is_ok();
                let is_committed = node.try_cli(&["sync"]).status.success();
                assert!(
                    k < NEVER || is_committed && count_steps(node, step) == 1,
                    "{step}"
                );
            });
            let found = fs::read(node.at("huge")).expect("read");
            if is_acknowledged || found[at..].starts_with(&change) {
                expected.resize(expected.len().max(at + change.len()), 0);
                expected[at..at + change.len()].copy_from_slice(&change);
            }
            assert!(found == expected, "{step}, call {k}");
            assert!(
                fs::read(node.at(&original)).expect("read") == first,
                "{step}, call {k}"
            );
            // A recovery can leave a version without a container, and the next change then makes one.
            write_durably(&node, "huge", 0, &expected[..1]).expect("written");
        }
    }
}

#[slow]
#[needs::fuse]
#[test]
fn killed_at_each_fsync_of_a_patch_and_of_a_delta() {
    let lab = TestCluster::with_timeout(Duration::from_secs(600));
    let mut nodes = lab.cell(2);
    let mut receiver = nodes.pop().expect("two");
    let mut author = nodes.pop().expect("one");
    let name = |number: usize| format!("{number:0250}");
    for number in 0..300 {
        author.write(&name(number), "");
    }

    for k in list_kills() {
        let path = format!("large{k}");
        let first = fresh_noise(5 * MIB);
        author.write(&path, &first);
        sync(&author);
        let original = locate_version(&author, &path);
        let mut expected = first.clone();
        expected[MIB..][..6].copy_from_slice(b"change");
        receiver = kill_during(receiver, k, |receiver| {
            write_durably(&author, &path, MIB, b"change").expect("written");
            let has_arrived = || {
                author
                    .try_cli(&["sync", "--timeout", "1s"])
                    .status
                    .success()
            };
            let is_over = || ask_status(receiver.state()).is_err() || has_arrived();
            harness::wait_until(harness::SOON, is_over, || receiver.log());
            assert!(k < NEVER || count_steps(receiver, "patch") == 1);
        });

        let mut is_acknowledged = false;
        author = kill_during(author, k, |author| {
            is_acknowledged = write_durably(author, &name(k % 300), 0, b"edit").is_ok();
            let is_committed = author.try_cli(&["sync", "--level", "1"]).status.success();
            assert!(k < NEVER || is_committed && count_steps(author, "delta") > 0);
        });
        sync(&author);
        assert!(
            !is_acknowledged || receiver.read(&name(k % 300)) == "edit",
            "call {k}"
        );

        // The receiver has both versions without the author.
        let stopped = author.stop();
        assert!(
            fs::read(receiver.at(&path)).expect("read") == expected,
            "call {k}"
        );
        assert!(
            fs::read(receiver.at(&original)).expect("read") == first,
            "call {k}"
        );
        author = stopped.start();
    }
}
