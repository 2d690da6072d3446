//! When old versions may go. In the cell of [`open_cell`], the first node has the only copies, and a period lasts a
//! minute.

use harness::whole_cell::cell::Cell;
use harness::whole_cell::content::ContentId;
use sha2::{Digest, Sha256};

use super::{command, pass_seconds, play, simulate, wait_for, write_large};

const PERIOD_SECONDS: u64 = 60;

fn open_cell(cell: &mut Cell) {
    // The ledger takes the first policy for the second, and so expects no old version.
    play(cell, "join n2 none; join n3 none; policy n1 second; settle");
    command(
        cell,
        1,
        &format!("volume retention --keep-within {PERIOD_SECONDS}s --yes"),
    );
}

/// Waits until the third node shows the file, and stops that node.
fn show_and_stop(cell: &mut Cell, path: &str) {
    wait_for("the file arrives", || cell.folder(3).exists(path));
    pass_seconds(5);
    play(cell, "stop n3");
    pass_seconds(15);
}

fn remove(cell: &mut Cell, path: &str) {
    cell.ledger.replace(1, path);
    cell.ledger.release(|version| version.is_replaced);
    cell.folder(1).remove(path).expect("removed");
    cell.wait_committed(1).expect("committed");
}

/// Returns whether the content is still there after a collection.
fn outlasts_gc(cell: &mut Cell, content: ContentId) -> bool {
    play(cell, "gc n1");
    let bytes = cell.ledger.contents.bytes(content);
    let id = data_encoding::HEXLOWER.encode(&Sha256::digest(&bytes));
    cell.run(1, &["object", "get", &id, "-"]).stdout == bytes
}

#[test]
fn an_absent_member_keeps_what_it_shows_and_for_a_period_after_its_return() {
    simulate(|cell| {
        open_cell(cell);
        let shown = write_large(cell, 1, "shown");
        show_and_stop(cell, "shown");
        let unseen = write_large(cell, 1, "unseen");
        remove(cell, "shown");
        remove(cell, "unseen");
        pass_seconds(2 * PERIOD_SECONDS);
        assert!(outlasts_gc(cell, shown), "an absent member shows the file");
        assert!(!outlasts_gc(cell, unseen));

        play(cell, "settle");
        assert!(
            outlasts_gc(cell, shown),
            "a member has shown the file until now"
        );
        pass_seconds(2 * PERIOD_SECONDS);
        assert!(!outlasts_gc(cell, shown));
    });
}

#[test]
fn a_member_that_was_back_for_a_moment_keeps_what_it_saw_then() {
    simulate(|cell| {
        open_cell(cell);
        show_and_stop(cell, ".cellfsignore");
        let content = write_large(cell, 1, "file");
        play(cell, "start n3");
        show_and_stop(cell, "file");
        remove(cell, "file");
        pass_seconds(2 * PERIOD_SECONDS);
        assert!(outlasts_gc(cell, content));
    });
}

#[test]
fn a_member_keeps_what_it_got_through_a_node_that_is_absent_too() {
    simulate(|cell| {
        play(cell, "join n4 none; join n5 none");
        open_cell(cell);
        show_and_stop(cell, ".cellfsignore");
        let content = write_large(cell, 1, "file");
        wait_for("the file arrives", || cell.folder(2).exists("file"));
        play(cell, "run-only n2; start n3");
        show_and_stop(cell, "file");

        // Only its ledger then tells the second node of the third.
        play(cell, "stop n2; start n2; start n1; start n4; start n5");
        remove(cell, "file");
        pass_seconds(PERIOD_SECONDS / 2);
        play(cell, "stop n2");
        pass_seconds(2 * PERIOD_SECONDS);
        assert!(outlasts_gc(cell, content));
    });
}

#[test]
fn a_longer_period_keeps_the_daily_states_that_are_now_inside_it() {
    simulate(|cell| {
        // Only a daily state before the cut has the first versions, which the checks at the end read.
        play(cell, "write n1 a/2 small; write n1 b/2 small; pass-month");
        play(cell, "delete n1 a/2; write n1 b/2 small; pass-month");
        play(cell, "policy n1 month+history; gc n1");
        let longer =
            "volume retention --keep-within 365d --keep-daily 60 --keep-monthly 24 --history";
        command(cell, 1, longer);
        play(cell, "gc n1; join n2 share");
    });
}

#[test]
fn the_oldest_commit_shows_large_files_after_a_cut_at_a_change_of_metadata() {
    simulate(|cell| {
        // The new directory is empty, so its commit shares the id that the log shows for the write.
        play(cell, "write n1 b/2 large; order n1 a on");
        play(cell, "policy n1 second+history; settle; gc n1");
        // The checks at the end read the first version by that id.
        play(cell, "policy n1 all; settle; write n1 b/2 large");
    });
}

#[test]
fn a_cut_takes_a_small_file_from_the_disk_of_the_node_that_deleted_it() {
    simulate(|cell| {
        play(cell, "write n1 a/1 small");
        let content = cell.list_folder(1)["a/1"];
        play(cell, "delete n1 a/1");
        // For some seconds, an editor's new file could continue the deleted one.
        pass_seconds(20);
        assert!(cell.scan(1).has_part_of(content));
        play(cell, "write n1 a/2 small; policy n1 second+history; gc n1");
        assert!(!cell.scan(1).has_part_of(content));
    });
}

#[test]
fn a_purge_spares_what_a_node_that_is_away_begins_in_its_directory() {
    simulate(|cell| {
        play(cell, "join n2 share; write n1 a/1 small; settle");
        play(cell, "run-only n1; purge n1 a whole; run-only n2");
        play(cell, "write n2 a/1 small; write n2 a/2 large; settle");
        assert!(!cell.folder(1).exists("a/1") && cell.folder(1).exists("a/2"));
        assert!(command(cell, 1, "volume purge").contains("held"));
        play(cell, "accept n1 a; settle");
    });
}
