//! Downloads whose only source goes away.

use super::{WAIT_TIME, command, play, simulate, simulate_without_ledger, wait_for, write_large};

#[test]
fn nobody_waits_for_a_replaced_version_until_its_source_is_back() {
    simulate(|cell| {
        play(cell, "join n2 none; join n3 none; settle");
        let content = write_large(cell, 1, "a/1");
        play(cell, "settle; stop n1; keep n2 share");
        wait_for("the download stalls", || {
            cell.status(2).0["transfer"]["stuck"][0].is_string()
        });

        play(cell, "write n2 a/1 small");
        let reply = cell.run_within(2, &["status", "--follow"], WAIT_TIME);
        assert!(reply.code.is_some(), "the node still waits");

        play(cell, "start n1");
        wait_for("the old version arrives", || {
            cell.scan(2).has_all_of(content, &cell.ledger.contents)
        });
    });
}

#[test]
fn the_last_member_does_not_wait_for_a_replaced_version() {
    simulate_without_ledger(1, |cell| {
        play(cell, "join n2 none; settle");
        write_large(cell, 1, "a/1");
        play(cell, "settle; stop n1; keep n2 share");
        wait_for("the download stalls", || {
            cell.status(2).0["transfer"]["stuck"][0].is_string()
        });

        play(cell, "write n2 a/1 small");
        command(cell, 2, "node forget n1 --force --yes");
        let reply = cell.run_within(2, &["status", "--follow"], WAIT_TIME);
        assert!(reply.code.is_some(), "the node still waits");
    });
}
