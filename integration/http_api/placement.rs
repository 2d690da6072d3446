//! The counts of sharded keys and objects, created volumes, and nodes that lack a volume.

use harness::{RunningNode, SOON, TestCluster, wait_until};
use serde_json::Value;
use testkit::fresh_noise;

use harness::curl::CurlClient;

/// Returns how many of the owners of a path have its content.
fn count_owners_with_content(node: &RunningNode, path: &str) -> usize {
    let info: Value = serde_json::from_str(&node.cli(&["info", "--json", path])).expect("JSON");
    let located = &info["locate"];
    let holders = located["holders"].as_array().expect("a list");
    let owners = located["placement"]["owners"].as_array().expect("a list");
    let has_content = |owner: &&Value| holders.contains(&owner["node"]);
    owners.iter().filter(has_content).count()
}

#[slow]
#[needs::fuse]
#[test]
fn sharded_keys_and_objects_count_their_owners_at_every_level() {
    let lab = TestCluster::new();
    let nodes = lab.cell(3);
    let client = CurlClient::writer(&nodes[0]);
    nodes[0].cli(&["copies", "2"]);
    let rules = "one* large=0 copies=1\ntwo* large=0\n";
    client
        .put(".gitattributes?consistency=all&timeout=60s", rules)
        .expect(201);
    for level in ["all", "quorum", "1", "leader", "lazy"] {
        // The owners depend on the key, so a few keys cover writers that own and that do not.
        for n in 0..4 {
            let one = format!("one-{level}-{n}");
            let two = format!("two-{level}-{n}");
            for (key, copies) in [(one.as_str(), 1), (two.as_str(), 2), ("/v1/objects", 2)] {
                let target = format!("{key}?consistency={level}&timeout=60s");
                let reply = client.put(&target, fresh_noise(99)).expect(201);
                let report = &reply.json()["replicas"];
                let count = |field: &str| report[field].as_u64().expect("a number");
                let required = match level {
                    "all" | "quorum" => copies,
                    _ => 1,
                };
                let context = format!("{target}: {report}");
                assert_eq!(
                    (count("required"), count("nodes")),
                    (required, copies),
                    "{context}"
                );
                assert!((required..=copies).contains(&count("durable")), "{context}");
                let header = format!("{}/{copies}", count("durable"));
                assert_eq!(reply.header("cellfs-replicas"), header);
                if key != "/v1/objects" {
                    let owners = count_owners_with_content(&nodes[0], key) as u64;
                    assert!(level == "lazy" || owners >= count("durable"), "{context}");
                }
            }
        }
    }
}

#[slow]
#[needs::fuse]
#[test]
fn a_key_that_many_clients_replace_keeps_its_one_owner() {
    let lab = TestCluster::new();
    let nodes = lab.cell(3);
    let client = &CurlClient::writer(&nodes[0]);
    let rules = "hot* large=0 copies=1\n";
    client
        .put(".gitattributes?consistency=all&timeout=60s", rules)
        .expect(201);
    for key in ["hot-a", "hot-b", "hot-c"] {
        let target = &format!("{key}?consistency=leader&timeout=60s");
        client.put(target, key).expect(201);
        let replace = || {
            for _ in 0..4 {
                let reply = client.put(target, fresh_noise(99)).expect(200);
                assert_eq!(reply.header("cellfs-replicas"), "1/1");
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(replace);
            }
        });
    }
}

#[slow]
#[needs::fuse]
#[test]
fn all_waits_for_the_node_that_stands_in_for_an_owner_that_declines() {
    let lab = TestCluster::new();
    let nodes = lab.cell(3);
    let client = CurlClient::writer(&nodes[0]);
    let put = |path: &str, content: &[u8]| {
        let reply = client.put(&format!("{path}?consistency=all&timeout=60s"), content);
        reply.expect(201).header("cellfs-replicas").to_owned()
    };
    put(".gitattributes", b"keys/* large=0 copies=2\n");
    put("keys/first", b"first");
    // The rule applies to later files even if the present one cannot go yet.
    let _perhaps_deferred = nodes[2].try_cli(&[
        "copies",
        "drop",
        nodes[2].at("keys").to_str().expect("UTF-8"),
    ]);
    for n in 0..5 {
        assert_eq!(put(&format!("keys/{n}"), &fresh_noise(99)), "2/2");
    }
}

#[slow]
#[needs::fuse]
#[test]
fn a_created_volume_appears_on_its_hosts_and_nowhere_else() {
    let lab = TestCluster::new();
    let [a, b, away]: [_; 3] = lab.cell(3).try_into().expect("three");
    let away = away.stop();
    let on_a = CurlClient::writer(&a);
    let on_b = CurlClient::writer(&b);
    a.cli(&["volume", "create", "plain"]);
    on_b.get("/v1/files/plain/").expect(200);
    on_a.call("POST /v1/files/posted?mkdir").expect(201);
    on_b.get("/v1/files/posted/").expect(200);
    let hosts = format!("{},tag:ssd", b.id);
    a.cli(&["volume", "create", "media", "--nodes", &hosts]);
    on_b.get("/v1/files/media/").expect(200);
    on_a.call("POST /v1/files/media?mkdir").expect(404);

    let back = away.start();
    let late = lab.node("late").join(&a.invite(1)).start();
    let await_volume = |node: &RunningNode, volume: &str| {
        let client = CurlClient::writer(node);
        let root = format!("/v1/files/{volume}/");
        wait_until(SOON, || client.get(&root).status == 200, || node.log());
    };
    for node in [&back, &late] {
        await_volume(node, "plain");
        await_volume(node, "posted");
    }
    late.cli(&["node", "tags", "--set", "ssd"]);
    await_volume(&late, "media");
    for node in [&a, &back] {
        assert!(!node.state().join("volumes/media").exists());
    }
}

#[slow]
#[needs::fuse]
#[test]
fn a_node_without_the_volume_passes_on_any_size_or_names_the_hosts() {
    let lab = TestCluster::new();
    let host = lab.node("host").start();
    let check = ["--before-accept", "true"];
    let other = lab.node("other").join(&host.invite(1)).args(check).start();
    host.cli(&["volume", "create", "media", "--nodes", "host"]);
    let client = CurlClient::writer(&other);
    const LEADER: &str = "consistency=leader&timeout=60s";
    for len in [9, 200_000, 5 << 20] {
        let file = format!("/v1/files/media/{len}?{LEADER}");
        let content = fresh_noise(len);
        client.put(&file, &content).expect(201);
        assert!(client.get(&file).expect(200).body == content);
        let stored = client.put(&format!("/v1/objects?volume=media&{LEADER}"), &content);
        let stored = stored.expect(201).json();
        let id = stored["id"].as_str().expect("an id");
        let object = client.get(&format!("/v1/objects/{id}?volume=media&{LEADER}"));
        assert!(object.expect(200).body == content);
    }
    for level in ["lazy", "quorum"] {
        let file = format!("/v1/files/media/9?consistency={level}");
        for reply in [client.get(&file), client.put(&file, "x")] {
            let said = reply.expect(404).text();
            assert!(said.contains("on host") && said.contains("consistency=leader"));
        }
    }
    assert!(!other.state().join("volumes/media").exists());
    let uploads = std::fs::read_dir(other.state().join("volumes/.uploads"));
    assert_eq!(uploads.expect("listed").count(), 0);
    let _host = host.stop();
    let get = || client.get(&format!("/v1/files/media/9?{LEADER}"));
    wait_until(SOON, || get().status == 503, || get().text());
}

#[needs::fuse]
#[test]
fn git_learns_the_hosts_from_a_node_without_the_volume() {
    let lab = TestCluster::new();
    let host = lab.node("host").start();
    let other = lab.node("other").join(&host.invite(1)).start();
    let client = CurlClient::writer(&other);
    for (flags, push_status) in [(&["open"][..], 200), (&["closed", "--private"], 404)] {
        host.cli(&[&["volume", "create", "--nodes", "host"], flags].concat());
        let refs = format!("/{}.git/info/refs?service=git-", flags[0]);
        let fetch = client.get(&format!("{refs}upload-pack"));
        assert_eq!(fetch.status, 404);
        assert!(fetch.text().contains("not on this node, but on host"));
        let push = client.get(&format!("{refs}receive-pack"));
        assert_eq!(push.status, push_status);
    }
}

#[needs::fuse]
#[test]
fn the_leader_sees_what_was_closed_on_a_node_that_only_mounts_the_volume() {
    let lab = TestCluster::new();
    let host = lab.node("host").start();
    let guest = lab.node("guest").join(&host.invite(1)).start();
    host.cli(&["volume", "create", "media", "--nodes", "host"]);
    let dir = lab.dir("media");
    guest.cli(&["mount", dir.to_str().expect("UTF-8"), "--volume", "media"]);
    std::fs::write(dir.join("first"), "1").expect("written");
    let get = |node: &RunningNode, name: &str| {
        let target = format!("/v1/files/media/{name}?consistency=leader&timeout=60s");
        CurlClient::writer(node).get(&target)
    };
    let has_arrived = || get(&host, "first").status == 200;
    wait_until(SOON, has_arrived, || "the host lacks the file".to_owned());
    for name in ["a", "b", "c"] {
        let content = fresh_noise(5 << 20);
        std::fs::write(dir.join(name), &content).expect("written");
        assert!(get(&guest, name).expect(200).body == content);
    }
    guest.cli(&["umount", dir.to_str().expect("UTF-8")]);
}
