//! Changes that reuse what a node has stored: in the container of a large file, and in the tree of a wide directory.
//!
//! The ledger knows neither, so their names begin with a dot.

use std::time::Duration;

use cellfs_base::metrics::{self, OperationLabel};
use harness::whole_cell::cell::Cell;
use harness::whole_cell::ledger::Node;
use testkit::noise;

use super::{WAIT_TIME, command, pass_seconds, play, simulate};
use crate::whole_cell::lab::SimulatedCell;

const LARGE: &str = ".large";

fn name_in_wide_directory(number: usize) -> String {
    format!(".wide/{number:0250}")
}

fn sync(cell: &Cell, node: Node) {
    command(cell, node, "sync --timeout 50s");
}

/// Makes a change while either node may die at a disk call. Updates `content` if the change has survived.
fn change_and_crash(cell: &mut Cell, path: &str, content: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    let author = cell.rng().usize(1..=2);
    let victim = cell.rng().usize(1..=3);
    if victim < 3 {
        let calls = cell.rng().u64(..40);
        cell.simulation()
            .node(victim)
            .process
            .kill_after_disk_calls(calls);
    }
    let is_acknowledged = cell
        .simulated_folder(author)
        .write_part(path, at, bytes)
        .is_ok();
    if victim < 3 {
        cell.simulation()
            .node(victim)
            .process
            .wait(Duration::from_secs(3));
        cell.kill(victim);
        cell.start(victim).expect("started");
    }
    sync(cell, author);

    let found = cell.folder(author).read(path, WAIT_TIME).stdout;
    if is_acknowledged || found != *content {
        content.resize(content.len().max(at + bytes.len()), 0);
        content[at..at + bytes.len()].copy_from_slice(bytes);
    }
    for node in [1, 2] {
        assert!(
            cell.folder(node).read(path, WAIT_TIME).stdout == *content,
            "{path} on n{node}"
        );
    }
}

#[test]
fn changes_in_place_and_deltas_of_trees_survive_crashes_of_either_node() {
    simulate(|cell| {
        play(cell, "join n2 all; keep n1 all; settle");
        let mut content = noise(1, 3 << 20);
        cell.folder(1)
            .write_durably(LARGE, &content)
            .expect("written");
        for number in 0..250 {
            cell.folder(1)
                .write_durably(&name_in_wide_directory(number), b"")
                .expect("written");
        }
        sync(cell, 1);
        // Without a crash, each of these steps is certain to happen in place.
        for at in [content.len(), 0] {
            pass_seconds(70);
            cell.simulated_folder(1)
                .write_part(LARGE, at, b"first")
                .expect("written");
            content.resize(content.len().max(at + 5), 0);
            content[at..at + 5].copy_from_slice(b"first");
            sync(cell, 1);
        }

        for round in 0..8 {
            let at = [content.len(), cell.rng().usize(..content.len())][round % 2];
            change_and_crash(
                cell,
                LARGE,
                &mut content,
                at,
                &noise(round as u64 + 2, 5000),
            );
            change_and_crash(
                cell,
                &name_in_wide_directory(round * 30),
                &mut Vec::new(),
                0,
                b"edit",
            );
            pass_seconds([0, 10, 70][cell.rng().usize(..3)]);
        }
        for step in ["lend", "grow", "rehash", "patch", "delta"] {
            assert!(metrics::count(OperationLabel::Volume(step)) > 0, "{step}");
        }
    });
}
