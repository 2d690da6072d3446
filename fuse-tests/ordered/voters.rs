//! Choosing, losing and replacing the voters.

use std::fs;
use std::process::Command;

use harness::copies::wait_for_copy;
use harness::{RunningNode, SOON, TestCluster, run, wait_until};
use rustix::io::Errno;

use super::behaviour::ordered_cell;
use super::{lock, order, refusal, try_lock, wait_connected};

fn voters(node: &RunningNode) -> Vec<String> {
    let ordering = node.status().ordering.unwrap_or_default();
    ordering
        .voters
        .into_iter()
        .map(|voter| voter.name)
        .collect()
}

#[slow]
#[needs::fuse]
#[test]
fn a_cell_of_two_has_one_voter_who_passes_the_vote_on_when_leaving() {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(2);
    wait_connected(&nodes);
    assert!(
        !nodes[0].state().join("ordering").exists(),
        "no group runs yet"
    );
    let absent = nodes.remove(1).stop();
    let directory = nodes[0].at("db").display().to_string();
    assert!(refusal(&nodes[0], &["order", &directory]).contains("n2 is not connected"));
    nodes.push(absent.start());
    wait_connected(&nodes);
    order(&nodes[0], "db", &[]);
    assert_eq!(voters(&nodes[0]), ["n1"]);
    nodes[0].write("db/file", "before");
    nodes[0].cli(&["node", "leave"]);
    assert_eq!(voters(&nodes[1]), ["n2"]);
    let _held = lock(&nodes[1].at("db/file"));
    assert_eq!(nodes[1].read("db/file"), "before");
    nodes[1].write("db/file", "after");
}

#[slow]
#[needs::fuse]
#[test]
fn a_lost_majority_refuses_changes_until_it_is_recovered() {
    let lab = TestCluster::new();
    let mut nodes = ordered_cell(&lab, 3);
    assert_eq!(voters(&nodes[0]), ["n1", "n2", "n3"]);
    assert!(refusal(&nodes[0], &["order", "--recover"]).contains("nothing to recover"));
    nodes[1].write("db/file", "accepted");
    let last = nodes.remove(0);
    last.wait_for("db/file", "accepted");
    let lost = Vec::from_iter(nodes.into_iter().map(RunningNode::kill));
    let file = fs::File::open(last.at("db/file")).expect("reads go on");
    assert_eq!(
        rustix::fs::flock(&file, rustix::fs::FlockOperation::LockExclusive),
        Err(Errno::NOLCK)
    );
    assert!(fs::write(last.at("db/file"), "refused").is_err());
    assert_eq!(last.read("db/file"), "accepted");
    let health = || format!("{:?}", last.try_cli(&["status", "--check", "--json"]));
    wait_until(SOON, || health().contains("ordering-blocked"), health);
    assert!(refusal(&last, &["node", "forget", "n2"]).contains("--force"));
    assert!(refusal(&last, &["order", "--recover"]).contains("could come back"));
    for name in ["n2", "n3"] {
        last.cli(&["node", "forget", "--force", name]);
    }
    drop(file);
    last.cli(&["order", "--recover"]);
    assert_eq!(voters(&last), ["n1"]);
    assert_eq!(try_lock(&super::open(&last.at("db/file"))), Ok(()));
    assert_eq!(last.read("db/file"), "accepted");
    last.write("db/file", "recovered");

    let returned = Vec::from_iter(lost.into_iter().map(|node| node.start()));
    for node in &returned {
        let health = || format!("{:?}", node.try_cli(&["status", "--check", "--json"]));
        wait_until(SOON, || health().contains("not-a-member"), health);
    }
    let is_refused = || try_lock(&super::open(&returned[0].at("db/file"))) == Err(Errno::NOLCK);
    wait_until(SOON, is_refused, || {
        "a forgotten voter grants locks".to_owned()
    });
    assert!(fs::write(returned[1].at("db/file"), "lost").is_err());
}

#[slow]
#[needs::fuse]
#[test]
fn voters_keep_large_files_whatever_their_rules_say() {
    let lab = TestCluster::new();
    let first = lab.first("n1");
    let ticket = first.invite(2);
    let mut nodes = Vec::from(["n2", "n3"].map(|name| {
        lab.node(name)
            .join(&ticket)
            .args(["--keep", "none"])
            .start()
    }));
    nodes.push(first);
    wait_connected(&nodes);
    order(&nodes[2], "db", &[]);
    let content = testkit::noise(1, 6 << 20);
    nodes[2].write("db/large", &content);
    for voter in &nodes[..2] {
        wait_for_copy(voter, "db/large", voter, true);
    }
    nodes.pop().expect("the writer").kill();
    for voter in &nodes {
        assert!(
            voter
                .cli(&["info", &voter.at("db/large").display().to_string()])
                .contains("votes for")
        );
        assert!(fs::read(voter.at("db/large")).expect("read") == content);
    }
}

/// Backs a node up, lets `meanwhile` work, and starts the node from the backup.
fn restore<T>(
    lab: &TestCluster,
    node: RunningNode,
    meanwhile: impl FnOnce() -> T,
) -> (RunningNode, T) {
    let state = node.state().to_owned();
    let backup = lab.path("backup");
    let stopped = node.stop();
    run(Command::new("cp").arg("-a").args([&state, &backup]));
    let node = stopped.start();
    let output = meanwhile();
    let stopped = node.kill();
    fs::remove_dir_all(&state).expect("removed");
    fs::rename(backup, state).expect("moved");
    (stopped.start(), output)
}

#[slow]
#[needs::fuse]
#[test]
fn an_only_voter_from_a_backup_grants_nothing_until_it_is_recovered() {
    let lab = TestCluster::new();
    let mut nodes = ordered_cell(&lab, 2);
    nodes[0].write("db/file", "early");
    let voter = nodes.remove(0);
    let other = &nodes[0];
    let (voter, held) = restore(&lab, voter, || {
        wait_until(
            SOON,
            || fs::write(other.at("db/file"), "late").is_ok(),
            || other.cli(&["order"]),
        );
        lock(&other.at("db/file"))
    });
    let file = fs::File::open(voter.at("db/file")).expect("reads go on");
    assert_eq!(try_lock(&file), Err(Errno::NOLCK));
    assert!(
        voter
            .cli(&["order", "--json"])
            .contains("restored or moved")
    );
    drop(file);
    assert!(refusal(&voter, &["order", "--recover"]).contains("has /db/file open"));
    drop(held);
    voter.cli(&["order", "--recover"]);
    let _held = lock(&voter.at("db/file"));
    assert_eq!(voter.read("db/file"), "late");
}

#[needs::fuse]
#[test]
fn only_the_nodes_of_a_restricted_volume_vote() {
    let lab = TestCluster::new();
    let nodes = lab.cell(3);
    wait_connected(&nodes);
    nodes[1].cli(&["volume", "create", "private", "--nodes", "n2,n3"]);
    nodes[1].cli(&["order", "--volume", "private", "db"]);
    assert_eq!(voters(&nodes[1]), ["n2"]);
    assert!(
        refusal(&nodes[1], &["order", "--voters", "n1,n2,n3"])
            .contains("does not store volume private")
    );
    let create = |node| {
        let words = ["-X", "PUT", "-H", "If-None-Match: *", "-d", "text"];
        super::behaviour::send(node, "/v1/files/private/db/file", &words).0
    };
    assert_eq!(Vec::from_iter(nodes.iter().map(create)), [201, 412, 412]);

    nodes[1].cli(&["volume", "remove", "private", "--yes"]);
    assert_eq!(voters(&nodes[1]), [""; 0]);
}
