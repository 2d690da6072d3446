//! A node that has not received a volume says so, and never calls the volume empty.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use harness::whole_cell::cell::Cell;
use harness::whole_cell::ledger::Node;
use testkit::noise;

use super::{command, health_codes, join_as, play, simulate_without_ledger, wait_for, write_file};

/// At this rate, the history of [`fill_cell`] takes minutes.
const SLOW: &[&str] = &["--download-rate", "8K", "--limit-local"];

fn fill_cell(cell: &Cell) {
    for number in 0..16 {
        write_file(cell, 1, &format!("old/{number}"), &noise(number, 60_000));
    }
}

/// Returns the status and the body of the answer to a request.
fn ask(cell: &Cell, node: Node, method: &str, route: &str) -> String {
    let reply = cell.call_http(node, method, route, b"");
    reply.expect("a server").text()
}

#[track_caller]
fn assert_withheld(cell: &Cell, node: Node) {
    for (method, route) in [
        ("GET", "/v1/files/cell/"),
        ("GET", "/v1/files/cell/old/1"),
        ("DELETE", "/v1/files/cell/old/1"),
        ("GET", "/v1/objects"),
    ] {
        let answer = ask(cell, node, method, route);
        assert!(answer.contains("HTTP 503"), "{method} {route}: {answer}");
    }
    for words in [
        &["log"][..],
        &["deleted"],
        &["volume", "purge", "old/1", "--dry-run"],
        &["volume", "retention", "--keep-within", "1s", "--dry-run"],
        &["copies", "1", "--dry-run"],
        &["volume", "convert", "--media"],
    ] {
        let said = cell.run(node, words).text();
        assert!(said.contains("has not received"), "{words:?}: {said}");
    }
    assert_export_fails(cell, node);
    assert_eq!(cell.status(node).1["incomplete"], true);
    assert!(health_codes(cell, node).contains(&"volume-incomplete".to_owned()));
}

#[track_caller]
fn assert_export_fails(cell: &Cell, node: Node) {
    let target = cell.scratch();
    let reply = cell.run(node, &["volume", "export", &target.display().to_string()]);
    assert!(
        reply.text().contains("has not received"),
        "{}",
        reply.text()
    );
    assert!(!reply.is_ok() && !target.exists());
}

#[track_caller]
fn wait_until_served(cell: &Cell, node: Node) {
    let mut answer = String::new();
    wait_for("an answer", || {
        answer = ask(cell, node, "GET", "/v1/files/cell/old/?keys-only");
        !answer.contains("HTTP 503")
    });
    assert!(
        answer.contains("HTTP 200") && answer.contains("15"),
        "{answer}"
    );
}

#[test]
fn a_volume_is_withheld_across_restarts_until_it_has_arrived() {
    simulate_without_ledger(2, |cell| {
        fill_cell(cell);
        join_as(cell, 2, "admin", SLOW);
        assert!(cell.log(2).contains("volume cell is incomplete"));
        write_file(cell, 2, "own", b"the folder stays writable");
        assert_withheld(cell, 2);

        play(cell, "stop n1");
        cell.kill(2);
        assert_export_fails(cell, 2);
        cell.try_start(2, SLOW).expect("a start");
        assert_withheld(cell, 2);

        play(cell, "start n1");
        wait_until_served(cell, 2);
        play(cell, "stop n1");
        cell.kill(2);
        cell.try_start(2, &[]).expect("a start");
        assert!(ask(cell, 2, "GET", "/v1/files/cell/own").contains("HTTP 200"));
    });
}

/// Lists the indexes of the packs that a node keeps in quarantine.
fn list_slices(cell: &Cell, node: Node) -> BTreeSet<PathBuf> {
    let list = |dir: PathBuf| {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        entries.map(|entry| entry.path())
    };
    let fetches = list(cell.state(node).join("volumes/cell/git/unfinished"));
    let files = fetches.flat_map(|fetch| list(fetch.join("objects/pack")));
    BTreeSet::from_iter(files.filter(|file| file.extension() == Some("idx".as_ref())))
}

#[test]
fn a_join_keeps_its_slices_across_a_kill_and_changes_of_the_sender() {
    simulate_without_ledger(6, |cell| {
        for number in 0..64 {
            write_file(cell, 1, &format!("old/{number}"), &noise(number, 30_000));
        }
        join_as(cell, 3, "admin", &[]);
        wait_until_served(cell, 3);
        join_as(cell, 2, "admin", SLOW);
        wait_for("two slices", || list_slices(cell, 2).len() >= 2);

        for (sender, other) in [(3, 1), (1, 3)] {
            let before = list_slices(cell, 2);
            cell.kill(2);
            cell.kill(other);
            if !cell.is_running(sender) {
                cell.try_start(sender, &[]).expect("a start");
            }
            cell.try_start(2, SLOW).expect("a start");
            wait_for("a further slice", || {
                list_slices(cell, 2).len() > before.len()
            });
            assert!(list_slices(cell, 2).is_superset(&before));
            assert!(ask(cell, 2, "GET", "/v1/files/cell/old/1").contains("HTTP 503"));
        }

        wait_until_served(cell, 2);
        wait_for("the end of the quarantine", || {
            list_slices(cell, 2).is_empty()
        });
        let read = cell.call_http(2, "GET", "/v1/files/cell/old/0", b"");
        assert!(read.expect("a server").is_ok());
    });
}

#[test]
fn the_commits_of_another_joining_node_prove_nothing() {
    simulate_without_ledger(2, |cell| {
        fill_cell(cell);
        join_as(cell, 2, "admin", SLOW);
        join_as(cell, 3, "admin", SLOW);
        play(cell, "stop n1");
        write_file(cell, 2, "own", b"from a node that is joining");
        wait_for("the small commit", || cell.folder(3).exists("own"));
        assert_withheld(cell, 3);

        // After a restart, the node no longer knows who the author of that commit is.
        cell.kill(2);
        cell.kill(3);
        cell.try_start(3, SLOW).expect("a start");
        assert_withheld(cell, 3);

        play(cell, "start n1");
        wait_until_served(cell, 3);
    });
}

#[test]
fn a_node_serves_what_it_has_once_the_only_other_member_is_forgotten() {
    simulate_without_ledger(2, |cell| {
        fill_cell(cell);
        join_as(cell, 2, "admin", SLOW);
        play(cell, "stop n1");
        wait_for("the advice", || {
            command(cell, 2, "status").contains("cellfs node forget")
        });
        command(cell, 2, "node forget n1 --force --yes");
        assert!(ask(cell, 2, "GET", "/v1/files/cell/").contains("HTTP 200"));
    });
}

#[test]
fn a_writer_that_gives_up_its_join_can_export_its_own_files() {
    simulate_without_ledger(2, |cell| {
        fill_cell(cell);
        join_as(cell, 2, "writer", SLOW);
        write_file(cell, 2, "own", b"written during the join");
        play(cell, "stop n1");
        command(cell, 2, "node leave --force");
        cell.kill(2);

        let target = cell.scratch();
        command(cell, 2, &format!("volume export {}", target.display()));
        assert!(target.join("own").exists());
    });
}

/// Removes directories of a member's volume while the only other member is off.
fn check_loss(cell: &mut Cell, lost: &[&str]) {
    fill_cell(cell);
    play(cell, "join n2 share; stop n2; stop n1");
    for dir in lost {
        fs::remove_dir_all(cell.state(2).join(dir)).expect("removed");
    }
    cell.try_start(2, &[]).expect("a start");
    assert_withheld(cell, 2);

    play(cell, "start n1");
    wait_until_served(cell, 2);
}

#[test]
fn a_volume_that_was_moved_away_is_awaited_again() {
    simulate_without_ledger(2, |cell| check_loss(cell, &["volumes/cell"]));
}

#[test]
fn a_volume_that_has_lost_its_journal_and_its_repository_is_awaited_again() {
    simulate_without_ledger(2, |cell| {
        check_loss(cell, &["volumes/cell/journal", "volumes/cell/git"]);
    });
}

#[test]
fn a_new_volume_is_served_without_its_creator_or_an_absent_host() {
    simulate_without_ledger(2, |cell| {
        play(cell, "join n2 share; join n3 share; settle; stop n3");
        command(cell, 1, "volume create plain");
        command(cell, 1, "volume create placed --nodes n2,n3");
        play(cell, "stop n1");
        command(cell, 2, "volume create offline");
        for volume in ["plain", "placed", "offline"] {
            let answer = ask(cell, 2, "GET", &format!("/v1/files/{volume}/"));
            assert!(answer.contains("HTTP 200"), "{volume}: {answer}");
        }
    });
}
