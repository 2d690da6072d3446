//! What a node recovers from its journal after a kill.

use super::{play, simulate};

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
