//! `deleted`, `restore` and `undo` are complete, and name all that they remove.

use harness::shell::sh;
use harness::{RunningNode, TestCluster};

use crate::conflicts::json;

fn change(node: &RunningNode, script: &str) {
    sh(node.dir(), script);
    node.cli(&["sync"]);
}

fn last_commit(node: &RunningNode) -> String {
    let log = json(node, &["log", "-n", "1"]);
    log["log"][0]["id"].as_str().expect("a commit").to_owned()
}

#[needs::fuse]
#[test]
fn a_long_list_of_deleted_files_is_complete_or_says_so() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    // The names make the answer longer than a request may be.
    change(&node, "mkdir d; cd d; seq -f %0200g 4200 | xargs touch");
    change(&node, "rm -r d");
    for (limit, count) in [("10000", 4200), ("4200", 4200), ("4199", 4199)] {
        let list = json(&node, &["deleted", "--limit", limit]);
        assert_eq!(list["files"].as_array().map(Vec::len), Some(count));
        assert_eq!(list["more"], count < 4200);
    }
    assert_eq!(json(&node, &["log", "-n", "1"])["more"], true);
}

#[needs::fuse]
#[test]
fn a_hard_link_and_an_empty_directory_are_listed_and_return() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    change(&node, "mkdir empty; echo 1 >a; ln a b");
    change(&node, "rm a; rmdir empty");
    let list = node.cli(&["deleted"]);
    assert!(
        list.contains(" a\n") && list.contains(" empty/\n"),
        "{list}"
    );

    node.cli(&["restore", "a", "empty", "--volume", "cell"]);
    sh(node.dir(), "test a -ef b; test -d empty");
}

#[needs::fuse]
#[test]
fn a_restore_writes_to_the_named_path() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    change(&node, "mkdir old; echo first >old/a");
    let first = last_commit(&node);
    change(&node, "echo second >old/a");
    change(&node, "mv old new; mv new/a new/b");
    for script in ["true", "rm new/b", "rm -r new"] {
        change(&node, script);
        node.cli(&["restore", "new/b", "--volume", "cell", "--at", &first]);
        let found = sh(node.dir(), "grep -r . | sort");
        assert_eq!(found.trim(), "new/b:first", "{script}");
    }
}

#[needs::fuse]
#[test]
fn removals_come_first_and_in_full() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    change(&node, "mkdir d; touch d/a{10..49}");
    let first = last_commit(&node);
    // The pause ends the entry.
    change(&node, "sleep 5.1; rm d/a*; touch d/z{10..49}");
    let assert_all_named = |text: &str| {
        let is_named = |number| text.contains(&format!(" d/z{number}"));
        assert!((10..50).all(is_named), "{text}");
    };

    let (_, screen) = node.cli_on_terminal("undo --volume cell", "n\n");
    assert_all_named(&screen);
    assert!(
        screen.find("remove      d/z49") < screen.find("bring back"),
        "{screen}"
    );
    let plan = json(&node, &["undo", "--dry-run"]);
    assert!(
        plan["removals"] == 40 && plan["changes"][0]["path"] == "d/z10",
        "{plan}"
    );
    assert!(
        plan["entry"]["changes"].to_string().contains("d/z10"),
        "{plan}"
    );

    let restore = format!("restore d --volume cell --at {first}");
    assert_all_named(&node.cli_on_terminal(&restore, "n\n").1);
    assert_all_named(&node.cli(&Vec::from_iter(restore.split(' '))));
    let undone = node.cli(&["undo", &last_commit(&node)]);
    assert!(undone.contains("removed d/a49"), "{undone}");
}
