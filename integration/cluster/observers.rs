//! Events, health, metrics and mirrors on three nodes, of which one is cut off in the middle.

use std::collections::BTreeSet;
use std::process::Command;

use harness::git::{commit_all, git, rev};
use harness::mirrors::{add_mirror, send_webhook, serve_git, server_repository, wait_for_mirror};
use harness::net::{TestNetwork, cell_with};
use harness::observers::{
    BackgroundProcess, curl_route, fetch_route, own_token_header, summary, wait_for_health,
};
use harness::{SOON, TestCluster, wait_converged, wait_until};
use serde_json::Value;

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[test]
fn a_partition_shows_in_events_health_and_metrics() {
    let net = TestNetwork::bridge(3);
    let lab = TestCluster::new();
    let nodes = cell_with(&net, &lab, &["--plain-http"]);
    let [n1, n2, n3] = &nodes[..] else { panic!() };
    let token = own_token_header(n1);
    let mut curl = curl_route(n1, "/v1/events?since=start");
    let near = BackgroundProcess::spawn(curl.args(["-H", &token]), lab.path("near"));
    let far = BackgroundProcess::watch(n3.state(), &["--since", "start"], lab.path("far"));
    let members = BackgroundProcess::watch(
        n1.state(),
        &["--members", "--since", "start"],
        lab.path("members"),
    );
    n2.write("plan", "base\n");
    n3.wait_for("plan", "base\n");
    wait_converged(&[n1, n2, n3], "cell", SOON);
    wait_for_health(n1, "green", &[]);
    assert_eq!(fetch_route(n1, "/v1/health", &[]).0, 401);

    net.allow_only(|me, other| me != 3 && other != 3);
    for (node, text) in [(n2, "near\n"), (n3, "far\n")] {
        node.write("plan", text);
        node.wait_committed();
        node.write(text.trim(), text);
    }
    near.wait_for_event("member-lost n3");
    far.wait_for_event("member-lost n1");
    wait_for_health(n1, "yellow", &["member-unreachable"]);
    let (status, health) = fetch_route(n1, "/v1/health", &["-H", &token]);
    assert!(
        status == 200 && health.contains("member n3 is unreachable"),
        "{health}"
    );
    let metrics = fetch_route(n1, "/metrics", &["-H", &token]).1;
    let of_n3 = |name| format!("cellfs_member_{name}{{node=\"{}\",name=\"n3\"}} ", n3.id);
    assert!(metrics.contains(&(of_n3("up") + "0")), "{metrics}");
    let lag = of_n3("lag_commits");
    assert!(
        metrics.contains(&lag) && !metrics.contains(&(lag + "0")),
        "{metrics}"
    );

    net.heal();
    wait_converged(&[n1, n2, n3], "cell", SOON);
    wait_for_health(n1, "green", &[]);
    let versions = |client: &BackgroundProcess| -> Vec<String> {
        let events = client.events().into_iter();
        let versions = events.filter(|event| event["type"] == "version");
        let mut all: Vec<_> = versions
            .map(|version| format!("{} {}", version["new"], summary(&version)))
            .collect();
        all.sort();
        all
    };
    for client in [&near, &far] {
        let conflict = client.wait_for_event("conflict plan");
        assert!(
            n1.at(conflict["conflicts"][0]["copy"].as_str().expect("a path"))
                .exists()
        );
        client.wait_for_output(r#""path":"near""#);
        client.wait_for_output(r#""path":"far""#);
    }
    // The sides saw the versions in different orders, but each version once, with the same paths.
    wait_until(
        SOON,
        || versions(&near) == versions(&far),
        || near.output() + &far.output(),
    );
    let all = versions(&near);
    assert_eq!(BTreeSet::from_iter(&all).len(), all.len());
    assert!(
        all.iter()
            .any(|line| line.contains("version n3") && line.contains("created:far"))
    );
    assert_eq!(near.output().matches(r#""type":"conflict""#).count(), 1);

    n3.cli(&["node", "tags", "--set", "attic"]);
    members.wait_for_output(r#""tags":"attic""#);
    n2.cli(&["node", "leave"]);
    n1.cli(&["node", "forget", "n3"]);
    let reason = |name| members.wait_for_event(name)["reason"].to_string();
    assert!(reason("member-left n2").contains("cellfs node leave"));
    assert!(reason("member-left n3").contains("cellfs node forget"));
    let is_of_n3 = |event: &Value| event["name"] == "n3" && !summary(event).starts_with("disk");
    let story = members.events().into_iter().filter(is_of_n3);
    let story: Vec<_> = story
        .map(|event| summary(&event).replace("member-", ""))
        .collect();
    assert_eq!(
        story,
        [
            "joined n3",
            "state n3",
            "lost n3",
            "back n3",
            "state n3",
            "left n3"
        ]
    );
    assert!(versions(&members).is_empty());
}

#[slow]
#[needs::fuse]
#[needs::namespaces]
#[test]
fn another_node_takes_over_a_mirror_when_its_worker_is_cut_off() {
    // The fourth namespace has the server.
    let net = TestNetwork::bridge(4);
    let lab = TestCluster::new();
    let server = server_repository(&lab, "main");
    let [nsenter, namespace] = net.nsenter_prefix(4);
    let _daemon = serve_git(&lab, Command::new(nsenter).arg(namespace), &net.ip(4), 9418);
    let builder = |i| net.node(&lab, i).args(["--plain-http"]);
    let mut nodes = vec![builder(1).start()];
    let ticket = nodes[0].invite(2);
    nodes.extend([2, 3].map(|i| builder(i).join(&ticket).start()));
    let all: Vec<_> = nodes.iter().collect();
    let server_has = |path: &str| {
        let is_there = || rev(&server, &format!("main:{path}")).is_some();
        wait_until(SOON, is_there, || nodes[0].cli(&["status"]));
    };
    nodes[0].write("before", "1");
    wait_converged(&all, "cell", SOON);
    let url = format!("git://{}/a.git", net.ip(4));
    let secret = add_mirror(&nodes[0], &[&url, "--pull", "--push"]);
    server_has("before");
    let worker = wait_for_mirror(&nodes[1], "ok", "").node;
    let cut = nodes
        .iter()
        .position(|node| Some(node.name()) == worker.as_deref());
    let cut = cut.expect("a member");
    let isolated = &nodes[cut];
    let other = &nodes[(cut + 1) % 3];

    // A node that is not the worker receives the webhook.
    git(&lab.path(""), &["clone", "-q", "server/a.git", "clone"]);
    std::fs::write(lab.path("clone/upstream"), "1").expect("written");
    commit_all(&lab.path("clone"), "upstream");
    git(&lab.path("clone"), &["push", "-q"]);
    assert_eq!(send_webhook(other, &secret, "GitHub", "push"), 202);
    all.iter().for_each(|node| node.wait_for("upstream", "1"));
    let log = std::fs::read_to_string(lab.path("server.log")).expect("a log");
    let mut clients = log.lines().filter(|line| line.contains("Connection from"));
    assert!(
        clients.all(|line| line.contains(&format!(" {}:", net.ip(cut + 1)))),
        "{log}"
    );

    net.allow_only(|me, other| me != cut + 1 && other != cut + 1);
    isolated.write("far", "1");
    other.write("near", "1");
    server_has("near");
    assert_ne!(wait_for_mirror(other, "ok", "").node, worker);
    net.heal();
    server_has("far");
    wait_converged(&all, "cell", SOON);
    all.iter()
        .for_each(|node| wait_for_health(node, "green", &[]));
    assert_eq!(
        git(&server, &["ls-tree", "--name-only", "main"]),
        "before\nfar\nnear\nupstream"
    );
}
