//! What a node recovers from its journal after a kill, and from the members after the loss of its packs.

use super::super::damage::list_files;
use super::{command, play, simulate};

#[test]
fn an_uncommitted_edit_replaces_its_base_after_a_cut_has_removed_the_last_own_commit() {
    simulate(|cell| {
        play(cell, "join n2 share; policy n1 second+history; settle");
        // The node that cuts keeps its last commit, and a kill can come after the commit. So both nodes try twice.
        for (author, other) in [(1, 2), (2, 1), (1, 2), (2, 1)] {
            play(cell, &format!("write n{author} a/1 small; settle"));
            play(
                cell,
                &format!("write n{other} top small; write n{other} top small"),
            );
            play(cell, "settle; gc n1; gc n2; settle; gc n1; gc n2");

            play(cell, &format!("write-and-kill n{author} a/1 small; settle"));
            let mut paths = Vec::from_iter(cell.list_folder(author).into_keys());
            paths.retain(|path| path.starts_with("a/"));
            assert_eq!(paths, ["a/1"]);
        }
        for node in [1, 2] {
            assert!(!cell.log(node).contains("whose commit is missing"));
        }
    });
}

#[test]
fn lost_packs_come_back_without_what_was_cut_or_purged() {
    simulate(|cell| {
        play(
            cell,
            "join n2 share; write n1 top small; add n1 large command",
        );
        let rounds = [
            "write n1 a/1 large; write n2 a/1 small",
            "write n1 a/2 small; settle; purge n1 top whole",
            "policy n1 second+history; write n1 a/2 small; write n1 a/2 small; settle; gc n1; gc n2",
        ];
        for steps in rounds {
            // A start moves the objects of the journal into a pack.
            play(
                cell,
                &format!("{steps}; settle; stop n1; start n1; stop n1"),
            );
            for path in list_files(&cell.state(1).join("volumes/cell/git/objects/pack")) {
                std::fs::remove_file(path).expect("removed");
            }
            play(cell, "start n1");
            command(cell, 1, "node scrub");
            play(cell, "settle");
        }
        play(cell, "leave n2");
    });
}
