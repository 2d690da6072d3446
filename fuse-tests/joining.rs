//! Nodes with a shared secret, which cannot know at their start whether the cell is new.

use std::process::Command;

use harness::{RunningNode, SOON, TestCluster, free_port, run, wait_until};
use testkit::noise;

/// Returns the body of the answer to a listing of the volume, followed by the status.
fn list_by_http(node: &RunningNode) -> String {
    let url = node.url("cell");
    let (server, _) = url.rsplit_once('/').expect("a URL");
    run(Command::new("curl")
        .args(["-s", "--noproxy", "*", "-w", "%{http_code}"])
        .arg(format!("{server}/v1/files/cell/?keys-only")))
}

#[slow]
#[needs::fuse]
#[test]
fn a_lone_node_with_a_secret_serves_until_it_meets_an_older_cell() {
    let lab = TestCluster::new();
    let secret = ["--secret", "a secret that is long enough for a cell"];
    let host = format!("127.0.0.1:{}", free_port());
    let older = lab.node("n1").listen(&host).args(secret).start();
    for number in 0..8 {
        older.write(&format!("file{number}"), noise(number, 500_000));
    }
    older.wait_committed();
    let older = older.stop();

    let slow = ["--download-rate", "10K", "--limit-local"];
    let setup = lab.node("n2").args(secret).args(["--join", &host]);
    let newer = setup.args(slow).start();
    newer.write("own", "text");
    newer.wait_committed();
    assert!(list_by_http(&newer).contains("own"));

    let _older = older.start();
    wait_until(SOON, || newer.cell().behind > 0, || newer.log());
    let refusal = list_by_http(&newer);
    assert!(refusal.ends_with("503"), "{refusal}");

    newer.cli(&["rate", "--download", "none"]);
    wait_until(SOON, || !newer.cell().incomplete, || newer.log());
    assert!(list_by_http(&newer).contains("file7"));
}

#[needs::fuse]
#[test]
fn new_nodes_with_a_secret_serve_although_a_host_never_comes() {
    let lab = TestCluster::new();
    let hosts = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
    let start = |number: usize| {
        let setup = lab.node(&format!("n{number}")).listen(&hosts[number]);
        let secret = ["--secret", "a secret that is long enough for a cell"];
        setup
            .args(secret)
            .args(["--join", &hosts.join(",")])
            .start()
    };
    let [first, second] = [start(0), start(1)];
    assert!(list_by_http(&first).ends_with("200"));
    first.write("file", "text");
    second.wait_for("file", "text");
    assert!(list_by_http(&second).contains("file"));

    // Once the two have written, neither depends on the other.
    let is_received = || !first.state().join("awaited/cell").exists();
    wait_until(SOON, is_received, || first.log());
    second.stop();
    let first = first.kill().start();
    assert!(list_by_http(&first).contains("file"));
}
