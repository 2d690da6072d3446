//! A conversion, a cut of the history and a purge in a row. The converted file is `a/1`.
//!
//! A purge of another file rewrites the history, and must spare the old version in every commit. A purge of
//! the converted file must leave no copy of the blob, although the cut has removed the blob's commits.

use harness::whole_cell::cell::Cell;
use harness::whole_cell::checks::check_purges;
use harness::whole_cell::content::{ContentId, MARKER_PREFIX};
use harness::whole_cell::disks::DiskScan;
use harness::whole_cell::ledger::Node;

use super::{WAIT_TIME, command, play, simulate, simulate_without_ledger, wait_for, write_file};

const THREE_NODES: &str = "join n2 share; join n3 none; settle";
/// Leaves the cell at a merge, for which no node has made a commit.
const MERGE: &str = "settle; cut-off n3; write n3 top small; write n2 b/1 small; settle";

/// Cuts off the older commits, and then sets a policy that keeps later ones. Returns the content of `a/1`.
fn cut_history(cell: &mut Cell) -> ContentId {
    let commits = cell.list_history(1).len();
    play(cell, "settle; policy n1 second+history; gc n1");
    wait_for("the cut", || cell.list_history(1).len() < commits);
    play(cell, "policy n1 month+history; settle");
    cell.list_folder(1)["a/1"]
}

/// Lists the contents of `a/1` in all commits of a node's log. Each must be one that was written, and no pointer.
fn read_history(cell: &Cell, node: Node) -> Vec<ContentId> {
    let contents = &cell.ledger.contents;
    let folder = cell.folder(node);
    let mut found = Vec::new();
    for (id, _) in cell.list_history(node) {
        let path = format!(".cellfs/at/{id}/a/1");
        if !folder.exists(&path) {
            continue;
        }
        let reply = folder.read(&path, WAIT_TIME);
        let content = contents.find_by_length(reply.stdout.len() as u64);
        let content = content.unwrap_or_else(|| panic!("n{node}: {path} has {}", reply.text()));
        assert!(reply.stdout == contents.bytes(content), "n{node}: {path}");
        found.push(content);
    }
    found
}

/// Waits until all nodes are done with the purges, and checks that no disk has the content.
fn wait_for_purge(cell: &mut Cell) {
    play(cell, "settle");
    wait_for("the end of the purge", || {
        check_purges(cell, 1).expect("no violation")
    });
}

/// Takes steps that replace `a/1` and purge another file. Every member must then read the old version.
fn check_old_version(cell: &mut Cell, old: ContentId, steps: &str) {
    play(cell, steps);
    wait_for_purge(cell);

    assert_ne!(cell.list_folder(1).get("a/1"), Some(&old));
    for node in cell.members() {
        assert!(read_history(cell, node).contains(&old), "n{node}");
    }
}

#[test]
fn a_sole_member_keeps_the_old_version() {
    simulate(|cell| {
        play(
            cell,
            "write-blob n1 a/1; write n1 b/2 small; convert n1 a plain",
        );
        let old = cut_history(cell);
        check_old_version(cell, old, "write n1 a/1 small; purge n1 b/2 whole");
    });
}

#[test]
fn the_old_version_stays_in_a_merge() {
    simulate(|cell| {
        play(cell, THREE_NODES);
        play(cell, "write-blob n1 a/1; settle; convert n2 a plain");
        play(cell, MERGE);
        let old = cut_history(cell);
        let steps = "write n1 a/1 small; settle; write n1 b/2 large; settle; purge n1 b/2 whole";
        check_old_version(cell, old, steps);
    });
}

#[test]
fn the_old_version_stays_if_the_purged_file_is_in_the_merge() {
    simulate(|cell| {
        play(cell, THREE_NODES);
        play(
            cell,
            "write-blob n1 a/1; write-blob n2 a/2; settle; convert n3 a plain",
        );
        play(cell, MERGE);
        let old = cut_history(cell);
        let steps = "purge n2 a/2 whole; settle; delete n3 a/1; settle; join n4 share";
        check_old_version(cell, old, steps);
    });
}

#[test]
fn the_old_version_stays_in_a_merge_that_clones_see_differently() {
    simulate(|cell| {
        play(cell, THREE_NODES);
        write_file(cell, 1, ".gitignore", b"*.log\n");
        write_file(cell, 1, "build.log", b"hidden from clones\n");
        write_file(cell, 1, ".gitattributes", b"*.txt text\n");
        write_file(cell, 1, "notes.txt", b"converted for clones\r\n");
        play(cell, "write-blob n1 a/1; settle; convert n2 a plain");
        play(cell, MERGE);
        let old = cut_history(cell);
        check_old_version(cell, old, "write n1 a/1 small; settle; purge n2 b/1 whole");
    });
}

#[test]
fn the_old_version_stays_if_two_nodes_have_converted_it_apart() {
    simulate(|cell| {
        play(
            cell,
            "join n2 share; write-blob n1 a/1; write n1 b/2 small; settle",
        );
        play(
            cell,
            "cut-off n2; convert n1 a force; convert n2 a force; write n2 top small; settle",
        );
        let old = cut_history(cell);
        let steps = "cut-off n2; write n2 a/1 small; purge n1 b/2 whole";
        check_old_version(cell, old, steps);
    });
}

#[test]
fn a_cut_takes_the_blob_from_its_overlay_file() {
    simulate(|cell| {
        play(
            cell,
            "join n2 share; write-blob n2 a/1; settle; convert n1 a plain",
        );
        cut_history(cell);
        play(cell, "purge n2 a/1 whole");
        wait_for_purge(cell);
    });
}

#[test]
fn a_cut_takes_the_blob_from_the_cache() {
    simulate_without_ledger(1, |cell| {
        // Only a blob above 1 MiB gets a cache file, once it has left its overlay file.
        let bytes = format!("{MARKER_PREFIX}0-0-").repeat(100_000);
        write_file(cell, 1, ".gitattributes", b"blob large=64M\n");
        write_file(cell, 1, "blob", bytes.as_bytes());
        let cache = cell.state(1).join("volumes/cell/cache");
        wait_for("a cache file", || {
            cell.folder(1).read("blob", WAIT_TIME);
            DiskScan::read(&cache).has_part_of(0)
        });

        write_file(cell, 1, ".gitattributes", b"");
        command(cell, 1, "volume convert blob");
        play(cell, "policy n1 second+history; gc n1");
        command(cell, 1, "volume purge blob --yes");
        assert!(!cell.scan(1).has_part_of(0));
    });
}
