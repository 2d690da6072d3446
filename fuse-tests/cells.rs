//! Several cells on one machine: sharing one folder, and what a directory remembers.

mod directories;
mod exposure;
pub(crate) mod machine;
mod targets;

use harness::TestCluster;

use self::machine::BareMachine;
use crate::docs::examples::runnable_blocks;
use crate::docs::read_page;

/// Gives a machine a default cell with a private file in `~/private`.
fn keep_diary(machine: &BareMachine, port: u16) {
    machine.run(&format!(
        "cellfs mount private --listen 127.0.0.1:{port}; echo diary >private/diary-$HOSTNAME; cellfs sync"
    ));
}

/// Gives a machine the named cell `trip`, with a file in `~/trip`.
fn plan_trip(machine: &BareMachine) {
    let said = machine.run("cellfs mount trip --cell trip; echo plan >trip/plan");
    assert!(
        said.contains("Making the cell trip") && !said.contains("--join"),
        "{said}"
    );
}

/// Starts Ann's machine with a private and a shared cell, and Bob's with a private one.
fn start_two_people(lab: &TestCluster) -> [BareMachine; 2] {
    let [ann, bob] = BareMachine::start_all(lab, ["ann", "bob"]);
    keep_diary(&ann, 3901);
    keep_diary(&bob, 3902);
    plan_trip(&ann);
    [ann, bob]
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part:?} in:\n{text}");
    }
}

#[needs::fuse]
#[needs::programs("ip")]
#[test]
fn one_folder_is_shared_and_commands_find_its_cell() {
    let lab = TestCluster::new();
    let [ann, bob] = start_two_people(&lab);
    let said = ann.run("cd trip; cellfs invite >../ticket");
    assert_contains(
        &said,
        &[
            "the cell trip",
            "whole history",
            "files: ~/trip. ",
            "a writer",
        ],
    );
    let ticket = ann.run("cat ticket");
    bob.run(&format!(
        "cellfs mount holiday --join {ticket}; soon 'grep plan holiday/plan'"
    ));
    bob.run("echo reply >holiday/reply; cellfs sync holiday");

    assert_eq!(
        ann.run("ls trip private | xargs"),
        "private: diary-ann trip: plan reply"
    );
    assert_eq!(
        bob.run("ls holiday private | xargs"),
        "holiday: plan reply private: diary-bob"
    );
    assert_contains(&bob.run("cd holiday; cellfs node list"), &["ann", "writer"]);
    assert!(!bob.run("cellfs node list").contains("ann"));
    assert_contains(&ann.run("cd private; cellfs log ../trip/reply"), &["bob"]);
    assert_contains(&ann.run("cellfs status"), &["OTHER CELL", "trip", "~/trip"]);
    assert_contains(
        &ann.run("cellfs sync"),
        &["Cell default:", "Cell trip:\ndurable on 2 of 2"],
    );
    assert_contains(&ann.run("cellfs config --cell trip"), &["127.0.0.1:3839"]);
    bob.run("cd holiday; curl -fsT reply \"$(cellfs volume url --write | sed 's|cell.git$|v1/files/cell/up|')\"");

    let said = ann.run("ln -s ~/trip private/trip; cellfs invite private/trip; rm private/trip");
    assert_contains(&said, &["the cell trip", "a writer"]);
    ann.refuse("cellfs log trip/plan --cell default", "another node");
    ann.refuse("cellfs invite bin", "is in no mounted folder");
    ann.refuse("cellfs invite trip --token", "only by ticket");
    ann.refuse("cellfs status --cell tirp", "no cell tirp");
    ann.refuse("cellfs info trip/nothing", "cellfs --cell trip deleted");
    ann.refuse(
        "cellfs mount private/inner --cell inner",
        "inside the other",
    );
    ann.refuse(
        "cellfs mount other --state state --listen 127.0.0.1:0; cd other; cellfs invite",
        "cannot find the node",
    );

    // The place of a stopped cell must not lead to the private one.
    ann.run("cellfs umount --all");
    ann.refuse("cd trip; cellfs invite", "cellfs mount --cell trip");
    assert_eq!(
        ann.run("cellfs mount"),
        "Mounted ~/private.\nMounted ~/trip."
    );
    assert_contains(&ann.run("cellfs status --verbose"), &["127.0.0.1:3901"]);
    ann.run("echo later >trip/later; cellfs sync trip --timeout 90s");
    ann.run("cd trip; cellfs node forget bob --yes; echo last >last; cellfs sync");
    assert_eq!(bob.run("ls holiday | xargs"), "later plan reply up");
    bob.run("cd holiday; soon 'cellfs status 2>&1 | grep forgotten'");
    assert!(
        !bob.run("cellfs node leave --cell holiday --force")
            .contains("has ended")
    );
}

#[needs::fuse]
#[needs::programs("ip")]
#[test]
fn the_ticket_of_a_named_cell_moves_no_node_and_makes_no_default_one() {
    let lab = TestCluster::new();
    let [ann, bob, new] = BareMachine::start_all(&lab, ["ann", "bob", "new"]);
    ann.run("cellfs mount trip --cell trip --listen 127.0.0.1:3901");
    keep_diary(&bob, 3902);
    let ticket = ann.invite("trip --uses 3 --role admin");

    for stops in ["", "cellfs node stop;"] {
        bob.run(stops);
        for command in [
            "cellfs mount private --join",
            "cellfs mount private --new-identity --join",
            "cellfs mount private --join 127.0.0.1:3901 --token",
            "cellfs mount other --cell default --join",
            "cellfs serve --state /var/lib/cellfs --join",
            "CELLFS_STATE=/var/lib/cellfs cellfs mount other --join",
        ] {
            bob.refuse(&format!("{command} {ticket}"), "leads to another cell");
        }
    }
    assert_contains(
        &bob.run(&format!("cellfs serve --join {ticket}")),
        &["Making the cell shared"],
    );

    new.refuse(
        &format!("cellfs mount trip --cell default --join {ticket}"),
        "default cell",
    );
    new.run(&format!(
        "cellfs mount trip --join {ticket}; test ! -e /var/lib/cellfs"
    ));
    // A node in a container keeps the rules of the cell.
    new.run(&format!(
        "cellfs serve --state state --listen 127.0.0.1:3903 --join {ticket}"
    ));
    new.refuse("cellfs invite --state state --token", "only by ticket");
    new.refuse(
        "cellfs mount paired --state other --listen 127.0.0.1:3904 --join 127.0.0.1:3901",
        "join it with a ticket",
    );
    assert_eq!(
        ann.run("cellfs sync trip --timeout 90s >/dev/null; ls trip"),
        ""
    );
}

#[needs::fuse]
#[needs::programs("ip")]
#[test]
fn a_lone_node_moves_only_if_it_is_named_and_its_user_agrees() {
    let lab = TestCluster::new();
    let [ann, bob] = BareMachine::start_all(&lab, ["ann", "bob"]);
    ann.run("cellfs mount cell --listen 127.0.0.1:3901");
    keep_diary(&bob, 3902);
    let said = bob.run(&format!("cellfs mount beside --join {}", ann.invite("")));
    assert_contains(&said, &["Making the cell beside"]);
    assert_eq!(ann.run("cellfs sync --timeout 90s >/dev/null; ls cell"), "");

    bob.run("cellfs node stop");
    let line = format!(
        "cellfs mount private --listen 127.0.0.1:3902 --join {}",
        ann.invite("")
    );
    let declined = bob.run_on_terminal(&line, "\n");
    assert_eq!(declined.code, Some(1), "{declined:?}");
    assert_contains(&declined.text, &["the volume cell in ~/private", "[y/N]"]);
    let agreed = bob.run_on_terminal(&line, "y\n");
    assert_eq!(agreed.code, Some(0), "{agreed:?}");
    ann.run("soon 'test -e cell/diary-bob'");
}

#[needs::fuse]
#[needs::programs("ip")]
#[test]
fn the_examples_of_the_guide_run() {
    let lab = TestCluster::new();
    let [ann, bob] = BareMachine::start_all(&lab, ["ann", "bob"]);
    let mut output = String::new();
    for block in runnable_blocks(&read_page("guide/other-people.md")) {
        let machine = match block.lines().next() {
            Some("# On Ann's machine") => &ann,
            Some("# On Bob's machine") => &bob,
            _ => panic!("the block does not name its machine:\n{block}"),
        };
        let ticket = output.lines().rfind(|line| line.starts_with("cellfs1"));
        let script = block.replace("TICKET", ticket.unwrap_or_default());
        output += &(machine.run(&format!("{script}\ncellfs sync --level 1")) + "\n");
    }
    assert_contains(&output, &["Day 1: the lake", "writer", "forgot"]);
}
