//! The features that ask every member, in a cell too large for a link to each.

use std::fs;
use std::time::Duration;

use cellfs_retention::reports::{PurgeReport, PurgeState};
use harness::copies::{copy_on_node, wait_for_same, where_file};
use harness::observers::{fetch_route, url_token_header};
use harness::{RunningNode, SOON, TestCluster, wait_until};
use testkit::fresh_noise;

const MEMBERS: usize = 34;

fn wait_for_peers(node: &RunningNode, connected: usize, on_demand_min: usize) {
    let is_so = || {
        let paths = node.status().peers.into_iter().filter_map(|peer| peer.path);
        let paths: Vec<_> = paths.collect();
        let on_demand = paths.iter().filter(|path| *path == "on-demand").count();
        paths.len() == connected && on_demand >= on_demand_min
    };
    wait_until(2 * SOON, is_so, || format!("{:#?}", node.status().peers));
}

/// Waits until `count` of the nodes keep a file, and returns their indexes.
fn wait_for_keepers(nodes: &[RunningNode], path: &str, count: usize) -> Vec<usize> {
    let mut keepers = Vec::new();
    let has_count = || {
        let file = where_file(&nodes[0], path);
        keepers = (0..nodes.len())
            .filter(|index| copy_on_node(&file, &nodes[*index]).0)
            .collect();
        keepers.len() == count
    };
    wait_until(2 * SOON, has_count, || nodes[0].cli(&["copies", "layout"]));
    keepers
}

#[slow]
#[needs::fuse]
#[test]
fn levels_copies_drains_and_purges_reach_members_without_a_link() {
    let lab = TestCluster::with_timeout(Duration::from_secs(1100));
    let mut nodes = lab.cell(MEMBERS);
    wait_for_peers(&nodes[20], MEMBERS - 1, MEMBERS / 2);

    nodes[20].write("secret", "a password");
    nodes[20].cli(&["sync", "--level", "all", "--timeout", "90s"]);
    assert!(nodes.iter().all(|node| node.has("secret", "a password")));
    let header = url_token_header(&nodes[7], &[]);
    let route = "/v1/files/cell/secret?consistency=leader";
    let answer = fetch_route(&nodes[7], route, &["-H", &header]);
    assert_eq!(answer, (200, "a password".to_owned()));

    // These commits are too large to travel with their announcements.
    let medium = fresh_noise(200 << 10);
    nodes[20].write("medium", &medium);
    wait_for_same(&nodes, "medium", &medium);
    nodes[1].cli(&["volume", "create", "few", "--nodes", "n2,n12,n22,n32"]);
    let header = url_token_header(&nodes[1], &["--write", "--volume", "few"]);
    let body = lab.path("body");
    fs::write(&body, &medium).expect("written");
    let upload = ["-H", &header, "-T", body.to_str().expect("UTF-8")];
    assert_eq!(
        fetch_route(&nodes[1], "/v1/files/few/medium", &upload).0,
        201
    );
    let view_of = |index: usize| nodes[index].volume("few").view;
    let have_it = || {
        [11, 21, 31]
            .iter()
            .all(|index| view_of(*index) == view_of(1))
    };
    wait_until(SOON, have_it, || nodes[11].log());

    nodes[0].cli(&["copies", "2"]);
    let large = fresh_noise(5 << 20);
    nodes[0].write("large", &large);
    nodes[0].cli(&["sync", "--level", "2", "--timeout", "90s"]);
    let keeper = wait_for_keepers(&nodes, "large", 2)[1];
    nodes[0].cli(&["node", "drain", nodes[keeper].name()]);
    drop(nodes.remove(keeper).kill());
    let keeper = wait_for_keepers(&nodes, "large", 2)[1];
    nodes[0].cli(&["node", "forget", nodes[keeper].name(), "--yes"]);
    let forgotten = nodes.remove(keeper);
    wait_for_peers(&forgotten, 0, 0);
    wait_for_keepers(&nodes, "large", 2);
    wait_for_same(&nodes[10..13], "large", &large);

    fs::remove_file(nodes[3].at("secret")).expect("removed");
    nodes[3].wait_committed();
    nodes[3].cli(&["volume", "purge", "--volume", "cell", "secret", "--yes"]);
    let list = || nodes[9].cli(&["volume", "purge", "--json"]);
    let is_done = || {
        let report: PurgeReport = serde_json::from_str(&list()).expect("JSON");
        let states = report.purges.iter().flat_map(|purge| &purge.nodes);
        states.filter(|node| node.state == PurgeState::Done).count() == nodes.len()
    };
    wait_until(2 * SOON, is_done, list);
}
