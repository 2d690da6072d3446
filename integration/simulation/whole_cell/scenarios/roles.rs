//! Writers, revoked tickets, cloned machines, and a member that a thief has forgotten first.

use std::process::Command;

use harness::whole_cell::cell::{Cell, items};

use super::{
    command, health_codes, join_as, pass_seconds, simulate_without_ledger, wait_for,
    wait_for_same_heads, write_file,
};
use crate::whole_cell::lab::SimulatedCell;

#[test]
fn a_writer_changes_files_only_and_converges_after_a_purge_and_a_cut() {
    simulate_without_ledger(1, |cell| {
        join_as(cell, 2, "writer", &[]);
        join_as(cell, 3, "admin", &[]);
        write_file(cell, 2, "secret", b"first");
        wait_for_same_heads(cell, &[1, 2, 3]);
        let file = cell.scratch().with_file_name("object");
        std::fs::write(&file, "content").expect("written");
        let id = command(cell, 2, &format!("object add {}", file.display()));
        for line in [
            &format!("object remove {}", id.trim()),
            "volume default main",
            "invite",
            "node forget n1 --yes",
            "node secret replace",
            "node drain n1",
            "volume purge secret --yes",
            "volume retention --keep-within 1s --yes",
            "volume protect",
            "volume rename cell other",
            "token create anna --all-volumes",
            "order directory",
        ] {
            let reply = cell.run(2, &Vec::from_iter(line.split(' ')));
            assert_eq!(reply.code, Some(5), "{line}: {}", reply.text());
        }

        cell.lab.allow_only(&|a, b| a != 2 && b != 2);
        write_file(cell, 2, "secret", b"second");
        write_file(cell, 2, "late", b"late");
        pass_seconds(20);
        command(cell, 1, "volume purge secret --yes");
        command(
            cell,
            1,
            "volume retention --keep-within 1s --keep-daily 0 --keep-monthly 0 --history --yes",
        );
        write_file(cell, 1, "top", b"top");
        pass_seconds(5);
        command(cell, 1, "node gc");
        cell.lab.heal(true);
        wait_for("the late file", || cell.folder(1).exists("late"));
        wait_for_same_heads(cell, &[1, 2, 3]);
        assert!(!cell.folder(2).exists("secret"));

        command(cell, 3, "node leave");
        wait_for("the departure", || {
            !Cell::list_peers(&cell.status(1).0, &["left"]).is_empty()
        });
        assert!(
            cell.run(1, &["node", "leave"])
                .text()
                .contains("no administrator would remain")
        );
        command(cell, 2, "node drain n2");
        command(cell, 2, "node leave");
    });
}

#[test]
fn a_stolen_member_cannot_join_again_with_its_ticket_even_while_the_issuer_is_down() {
    simulate_without_ledger(1, |cell| {
        join_as(cell, 2, "admin", &[]);
        let ticket = command(cell, 1, "invite --uses 5");
        let other = command(cell, 1, "invite");
        cell.try_start(3, &["--join", &ticket]).expect("joined");
        let own = command(cell, 3, "invite");
        cell.try_start(4, &["--join", &own]).expect("joined");
        wait_for("all members", || {
            Cell::list_peers(&cell.status(2).0, &["connected"]).len() == 3
        });
        cell.kill(3);

        let report = cell
            .run(2, &["node", "forget", "n3", "--stolen", "--json"])
            .json();
        assert_eq!(report["admitted"][0]["name"], "n4", "{report}");
        assert!(
            items(&report["tickets"])
                .iter()
                .all(|ticket| ticket["state"] == "revoked"),
            "{report}"
        );
        command(cell, 2, &format!("node tickets --revoke {other}"));

        for (is_issuer_down, ticket) in [(false, &other), (false, &ticket), (true, &ticket)] {
            if is_issuer_down {
                cell.lab.stop(1);
            }
            let refusal = cell
                .try_start(3, &["--new-identity", "--join", ticket])
                .expect_err("refused");
            assert!(refusal.contains("revoked"), "{refusal}");
        }
    });
}

#[test]
fn a_clone_is_named_and_keeps_its_unsent_work_under_a_new_identity() {
    simulate_without_ledger(1, |cell| {
        join_as(cell, 2, "admin", &[]);
        cell.lab.stop(2);
        harness::run(
            Command::new("cp")
                .arg("-a")
                .args([cell.state(2), cell.state(3)]),
        );
        cell.try_start(3, &[]).expect("the copy starts");
        pass_seconds(5);
        cell.try_start(2, &[]).expect("the original starts");

        let is_cloned =
            |cell: &Cell, node| health_codes(cell, node).contains(&"identity-cloned".to_owned());
        wait_for("all three know", || {
            (1..=3).all(|node| is_cloned(cell, node))
        });
        write_file(cell, 3, "unsent", b"work");

        let ticket = command(cell, 1, "invite --uses 2");
        // The second start is that of the next boot.
        for _ in 0..2 {
            cell.lab.stop(3);
            cell.try_start(3, &["--new-identity", "--join", &ticket])
                .expect("joined");
        }
        let tokens =
            [2, 3].map(|node| std::fs::read(cell.state(node).join("tokens")).expect("readable"));
        assert_ne!(tokens[0], tokens[1]);
        wait_for("the unsent work", || cell.folder(2).exists("unsent"));
        wait_for("green nodes", || {
            (1..=3).all(|node| health_codes(cell, node).is_empty())
        });
    });
}

#[test]
fn a_member_that_a_thief_has_forgotten_first_is_readmitted() {
    simulate_without_ledger(1, |cell| {
        for node in 2..=4 {
            join_as(cell, node, "admin", &[]);
        }
        wait_for("all members", || {
            Cell::list_peers(&cell.status(2).0, &["connected"]).len() == 3
        });
        cell.lab.stop(2);
        command(cell, 1, "node forget n2 --yes");
        cell.try_start(2, &[]).expect("started");
        wait_for("the refusal", || {
            health_codes(cell, 2).contains(&"not-a-member".to_owned())
        });

        assert!(command(cell, 3, "node forget n1 --stolen --readmit n2").contains("readmitted"));
        wait_for("the dispute", || {
            health_codes(cell, 4).contains(&"members-disputed".to_owned())
        });
        command(cell, 4, "node forget n1 --stolen");
        wait_for("green nodes", || {
            (2..=4).all(|node| health_codes(cell, node).is_empty())
        });
    });
}

#[test]
fn a_call_from_the_thief_changes_nothing_once_every_member_has_heard() {
    simulate_without_ledger(1, |cell| {
        join_as(cell, 2, "admin", &[]);
        join_as(cell, 3, "admin", &[]);
        cell.lab.allow_only(&|a, b| a != 1 && b != 1);
        pass_seconds(20);
        command(cell, 2, "node forget n1 --stolen");
        command(cell, 1, "node forget n2 --stolen");
        cell.lab.heal(true);

        for _ in 0..6 {
            pass_seconds(10);
            assert_eq!(
                [health_codes(cell, 2), health_codes(cell, 3)].concat(),
                [""; 0]
            );
        }
    });
}

#[test]
fn the_last_commit_of_a_lost_member_spreads_from_a_reader() {
    simulate_without_ledger(1, |cell| {
        join_as(cell, 2, "admin", &[]);
        join_as(cell, 3, "reader", &[]);
        wait_for("all members", || {
            Cell::list_peers(&cell.status(2).0, &["connected"]).len() == 2
        });
        cell.lab.allow_only(&|a, b| a != 1 && b != 1);
        write_file(cell, 2, "last", b"only the reader has this");
        wait_for("the file on the reader", || cell.folder(3).exists("last"));
        cell.lab.stop(2);
        command(cell, 1, "node forget n2 --yes");

        cell.lab.heal(true);
        wait_for("the file on the server", || cell.folder(1).exists("last"));
        wait_for_same_heads(cell, &[1, 3]);
    });
}

#[test]
fn a_writer_that_returns_as_a_reader_is_told_of_its_unsent_work() {
    simulate_without_ledger(1, |cell| {
        join_as(cell, 2, "writer", &[]);
        cell.lab.allow_only(&|a, b| a == b);
        write_file(cell, 2, "unsent", b"work");
        cell.lab.stop(2);
        command(cell, 1, "node forget n2 --yes");
        cell.lab.heal(true);
        pass_seconds(1);

        join_as(cell, 2, "reader", &["--new-identity"]);
        pass_seconds(30);
        assert_eq!(health_codes(cell, 2), ["changes-refused"]);
        assert!(!cell.folder(1).exists("unsent"));

        cell.lab.stop(2);
        join_as(cell, 2, "writer", &["--new-identity"]);
        wait_for("the unsent work", || cell.folder(1).exists("unsent"));
    });
}

/// The laptop has used the ticket, or else makes it after the theft. Either way, the desktop redeems it.
#[test]
fn a_ticket_of_a_stolen_node_admits_nobody_for_good_through_a_member_that_has_not_heard() {
    const LAPTOP: usize = 3;
    simulate_without_ledger(2, |cell| {
        join_as(cell, 2, "admin", &[]);
        let used = command(cell, 2, "invite --uses 3");
        cell.try_start(LAPTOP, &["--join", &used])
            .expect("the laptop joins");
        cell.try_start(4, &["--join", &used])
            .expect("an honest node joins");
        wait_for("all members", || {
            Cell::list_peers(&cell.status(1).0, &["connected"]).len() == 3
        });

        cell.lab.allow_only(&|a, b| a != 1 && b != 1);
        pass_seconds(20);
        command(cell, 1, "node forget n3 --stolen --yes");
        let ticket = if cell.rng().bool() {
            used
        } else {
            command(cell, LAPTOP, "invite")
        };
        pass_seconds(5);
        cell.lab.stop(LAPTOP);
        cell.try_start(5, &["--join", &ticket])
            .expect("the thief joins");
        cell.lab.stop(5);

        cell.lab.heal(true);
        pass_seconds(120);
        write_file(cell, 1, "secret", b"not for the thief");
        for node in [2, 4] {
            wait_for("the file", || cell.folder(node).exists("secret"));
        }
        for node in [1, 2, 4] {
            let members = command(cell, node, "node list");
            assert!(
                members.contains("n4") && !members.contains("n5"),
                "n{node}: {members}"
            );
            assert_eq!(health_codes(cell, node), [""; 0], "n{node}");
        }
    });
}
