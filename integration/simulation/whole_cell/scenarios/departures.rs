//! Nodes that leave or are forgotten: earlier writes stay available, and later writes are rejected.

use harness::whole_cell::cell::{Cell, items};
use harness::whole_cell::ledger::Node;

use super::{command, pass_seconds, play, simulate, wait_for};
use crate::whole_cell::faults::take_text;

/// Waits until every head of the members has an author among them, and checks that they then make no commits.
fn wait_for_cover_commits(cell: &Cell) {
    let members = cell.members();
    let id_of = |member: &Node| cell.status(*member).0["node"].clone();
    let ids = Vec::from_iter(members.iter().map(id_of));
    let heads_of = |member: &Node| cell.status(*member).1["heads"].clone();
    let list_heads = || Vec::from_iter(members.iter().map(heads_of));
    wait_for("cover commits", || {
        let all = list_heads();
        let mut heads = all.iter().flat_map(items);
        heads.all(|head| ids.contains(&head["node"])) && all.iter().all(|heads| *heads == all[0])
    });
    pass_seconds(10);
    let before = list_heads();
    pass_seconds(60);
    assert_eq!(list_heads(), before, "commits without writes");
}

#[test]
fn a_new_member_gets_only_the_earlier_writes_of_a_forgotten_node() {
    simulate(|cell| {
        play(
            cell,
            "join n2 share; join n3 share; write n3 top small; settle",
        );
        command(cell, 1, "node forget n3");
        cell.ledger.dismiss(3);
        wait_for_cover_commits(cell);
        cell.folder(3)
            .write_durably("since", b"late")
            .expect("written");
        pass_seconds(1);
        cell.kill(3);
        let _it_may_refuse = cell.try_start(3, &[]);

        play(cell, "join n4 share; settle");
        wait_for_cover_commits(cell);
        assert!(cell.folder(4).exists("top"));
        assert!(
            cell.members()
                .iter()
                .all(|node| !cell.folder(*node).exists("since"))
        );
    });
}

#[test]
fn a_returning_node_delivers_the_head_of_a_forgotten_node() {
    simulate(|cell| {
        play(
            cell,
            "join n2 share; join n3 share; settle; stop n1; write n3 top small",
        );
        wait_for("the write arrives", || cell.folder(2).exists("top"));
        play(cell, "run-only n1; forget n1 n3");
        assert!(!cell.folder(1).exists("top"));
        play(cell, "settle");
        assert!(cell.folder(1).exists("top"));
        wait_for_cover_commits(cell);
    });
}

#[test]
fn a_head_replicates_after_its_announcement_is_lost() {
    simulate(|cell| {
        play(
            cell,
            "join n2 share; write n1 top small; settle; kill n1; stop n2",
        );
        std::fs::remove_file(cell.state(2).join("volumes/cell/notices")).expect("removed");
        play(cell, "start n2; join n3 share");
        wait_for("the write arrives", || cell.folder(3).exists("top"));
    });
}

#[test]
fn a_node_that_has_lost_an_announcement_still_counts_as_up_to_date() {
    simulate(|cell| {
        play(cell, "join n2 share; write n1 top small; settle; stop n2");
        std::fs::remove_file(cell.state(2).join("volumes/cell/notices")).expect("removed");
        play(cell, "settle");
        pass_seconds(10);
        assert_eq!(cell.status(1).0["peers"][0]["lag"], 0);
    });
}

#[test]
fn a_node_with_unreplicated_writes_leaves_only_once_they_have_spread() {
    simulate(|cell| {
        play(cell, "join n2 share; settle; stop n1; write n2 top small");
        let reply = cell.run(2, &["node", "leave"]);
        let said = reply.text();
        assert_eq!(reply.code, Some(1), "{said}");
        assert!(
            said.contains("would be lost") && said.contains("--force"),
            "{said}"
        );
        assert!(cell.folder(2).exists("top"));

        play(cell, "settle; leave n2");
        wait_for_cover_commits(cell);
        play(cell, "join n3 share; settle; leave n3");
        assert!(command(cell, 1, "node list").contains("left"));
    });
}

#[test]
fn a_node_from_a_snapshot_keeps_a_volume_that_it_has_deleted_since() {
    simulate(|cell| {
        play(cell, "join n2 share; settle");
        command(cell, 1, "volume create films");
        let volume = cell.state(2).join("volumes/films");
        wait_for("the volume spreads", || volume.exists());
        play(cell, "back-up n2; settle");
        command(cell, 1, "volume remove films --yes");
        wait_for("the volume goes", || !volume.exists());
        pass_seconds(5);

        // With this clock, the node dates the restore before the removal, as if it had not noticed it.
        play(cell, "clock n2 behind; restore-backup n2; settle");
        pass_seconds(30);
        let warnings = cell.status(2).0["warnings"].to_string();
        assert!(
            volume.exists() && warnings.contains("films was removed"),
            "{warnings}"
        );
        command(cell, 2, "volume remove films --yes");
        wait_for("the volume goes", || !volume.exists());
    });
}

#[test]
fn a_forced_leave_lists_its_losses_although_a_change_cannot_be_committed() {
    simulate(|cell| {
        play(cell, "join n2 none; settle; add n1 large command");
        play(
            cell,
            "count n2; count n1; fill-disk n2; write-until-refused n2",
        );
        wait_for("the full voter refuses a change", || {
            take_text(cell, "count n1").is_err()
        });
        // The step checks that the command names the object.
        play(cell, "force-leave n1");
    });
}
