//! A number of copies, judged by the disks of four nodes. The writer keeps nothing, and does not count.

use std::fs;

use harness::whole_cell::cell::{Cell, name_of};
use harness::whole_cell::content::ContentId;
use harness::whole_cell::ledger::Node;

use super::{command, pass_seconds, play, simulate, wait_for, write_large};
use crate::whole_cell::damage::list_files;
use crate::whole_cell::lab::SimulatedCell;

const FILES: usize = 6;
const STORES: [Node; 4] = [2, 3, 4, 5];

fn open_cell(cell: &mut Cell) {
    play(
        cell,
        "keep n1 none; join n2 share; join n3 share; join n4 share; join n5 share; settle",
    );
}

fn write_files(cell: &mut Cell, directory: &str) -> Vec<ContentId> {
    let write = |number| write_large(cell, 1, &format!("{directory}/file{number}"));
    (0..FILES).map(write).collect()
}

/// Lists those of `nodes` that have each file.
fn list_holders(cell: &Cell, files: &[ContentId], nodes: &[Node]) -> Vec<Vec<Node>> {
    let mut holders = vec![Vec::new(); files.len()];
    for node in nodes {
        let scan = cell.scan(*node);
        for (file, holders) in files.iter().zip(&mut holders) {
            holders.extend(
                scan.has_all_of(*file, &cell.ledger.contents)
                    .then_some(*node),
            );
        }
    }
    holders
}

#[track_caller]
fn wait_for_copies(
    cell: &Cell,
    files: &[ContentId],
    nodes: &[Node],
    copies: usize,
) -> Vec<Vec<Node>> {
    wait_for(&format!("{copies} copies on {nodes:?}"), || {
        let holders = list_holders(cell, files, nodes);
        holders.iter().all(|holders| holders.len() == copies)
    });
    list_holders(cell, files, nodes)
}

fn list_stores_but(absent: Node) -> Vec<Node> {
    STORES.into_iter().filter(|node| *node != absent).collect()
}

#[test]
fn only_a_long_absence_moves_copies_and_a_return_ends_the_surplus() {
    simulate(|cell| {
        open_cell(cell);
        play(cell, "replicas n1 2");
        command(cell, 1, "copies --heal-after 2m");
        let files = write_files(cell, "a");
        let before = wait_for_copies(cell, &files, &STORES, 2);

        let absent = before[0][0];
        cell.stop(absent).expect("stopped");
        pass_seconds(90);
        assert_eq!(
            list_holders(cell, &files, &STORES),
            before,
            "a short absence"
        );
        wait_for_copies(cell, &files, &list_stores_but(absent), 2);
        cell.start(absent).expect("started");
        assert_eq!(wait_for_copies(cell, &files, &STORES, 2), before);
    });
}

#[test]
fn copies_are_in_distinct_zones_and_avoid_a_draining_node() {
    simulate(|cell| {
        open_cell(cell);
        play(cell, "replicas n1 2");
        for (node, zone) in STORES.into_iter().zip(["east", "east", "east", "west"]) {
            command(
                cell,
                1,
                &format!("copies layout --node n{node} --zone {zone}"),
            );
        }
        let early = write_files(cell, "a");
        let holders = wait_for_copies(cell, &early, &STORES, 2);
        assert!(holders.iter().all(|holders| holders[1] == 5), "{holders:?}");

        play(cell, "drain n1 n5");
        let late = write_files(cell, "b");
        wait_for_copies(cell, &[&early[..], &late].concat(), &list_stores_but(5), 2);
        wait_for_copies(cell, &late, &[5], 0);
    });
}

#[test]
fn the_next_node_takes_what_an_owner_declines_or_has_no_room_for() {
    simulate(|cell| {
        open_cell(cell);
        play(cell, "replicas n1 2; stop n2");
        cell.try_start(2, &["--disk-reserve", "9T"])
            .expect("started");
        play(cell, "settle");
        let files = write_files(cell, "a");
        let holders = wait_for_copies(cell, &files, &list_stores_but(2), 2);
        wait_for_copies(cell, &files, &[2], 0);

        let declining = holders[0][0];
        cell.run(declining, &["copies", "drop", "a/file0"]);
        wait_for_copies(cell, &files[..1], &list_stores_but(declining), 2);
    });
}

/// Flips bits all over the large files of a running node, which goes on claiming them.
fn spoil_content(cell: &Cell, node: Node) {
    for path in list_files(&cell.state(node).join("volumes/cell/chunks")) {
        let mut bytes = fs::read(&path).expect("a file");
        if bytes.len() >= cell.lab.large_file_bytes() {
            bytes
                .iter_mut()
                .skip(999)
                .step_by(9999)
                .for_each(|byte| *byte ^= 1);
            fs::write(path, bytes).expect("written");
        }
    }
}

#[test]
fn a_damaged_copy_lets_no_good_one_go() {
    simulate(|cell| {
        play(
            cell,
            "keep n1 none; join n2 share; join n3 share; join n4 share; settle",
        );
        let files = write_files(cell, "a");
        wait_for_copies(cell, &files, &[2, 3, 4], 3);

        // The repair does not end while the test looks.
        let rate = |rate: &str| format!("node rate --download {rate} --limit-local");
        command(cell, 3, &rate("8K"));
        spoil_content(cell, 3);
        play(cell, "replicas n1 2");
        pass_seconds(4);
        let holders = list_holders(cell, &files, &[2, 4]);
        assert_eq!(
            holders,
            vec![vec![2, 4]; FILES],
            "a drop left one good copy"
        );
        command(cell, 3, &rate("none"));
    });
}

#[test]
fn damaged_old_versions_and_objects_are_repaired_without_a_number() {
    simulate(|cell| {
        play(
            cell,
            "join n2 share; write n1 top large; write n1 top large; add n1 large command; settle",
        );
        command(cell, 2, "status --follow");
        spoil_content(cell, 2);
        play(cell, "stop n1");
        assert!(!cell.run(2, &["node", "scrub"]).is_ok());
        let health = cell.run(2, &["status", "--check", "--json"]).text();
        assert!(health.contains("content-damaged"), "{health}");
        play(cell, "start n1");
        wait_for("a repair", || cell.run(2, &["node", "scrub"]).is_ok());
    });
}

#[test]
fn concurrent_drops_leave_one_copy() {
    simulate(|cell| {
        play(cell, "join n2 share; settle");
        cell.has_layout = true;
        for round in 0..6 {
            let path = format!("file{round}");
            let file = write_large(cell, 1 + round % 2, &path);
            wait_for_copies(cell, &[file], &[1, 2], 2);
            let victim = 1 + cell.rng().usize(..2);
            let process = cell.simulation().node(victim).process;
            match round % 3 {
                0 => {}
                1 => process.stall_some_threads(std::time::Duration::from_millis(500)),
                _ => process.kill_after_disk_calls(cell.rng().u64(..6)),
            }
            let replies =
                cell.lab
                    .run_on_all(&[1, 2], &["copies", "drop", &path], super::WAIT_TIME);
            assert!(!replies.iter().all(|reply| reply.is_ok()), "both went");
            play(cell, &format!("kill {}; settle", name_of(victim)));
        }
    });
}
