//! Batches: one commit or nothing, and errors that name the failing change. Writes that share a commit.

use std::sync::atomic::{AtomicUsize, Ordering};

use harness::copies::LONG;
use harness::{TestCluster, wait_until};
use serde_json::{Value, json};

use harness::curl::{CurlClient, CurlReply};

fn send(client: &CurlClient, changes: &Value) -> CurlReply {
    let body = json!({ "changes": changes }).to_string();
    client.send("POST /v1/batch/cell", &[], Some(body.as_bytes()))
}

fn write(path: &str) -> Value {
    json!({ "op": "write", "path": path, "text": path })
}

#[needs::fuse]
#[test]
fn deep_paths_take_memory_by_their_length() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    let client = CurlClient::writer(&a);
    let delete = |n| json!({ "op": "delete", "path": format!("{n}/{}b", "a/".repeat(1500)) });
    let (_, peak_before) = a.memory_mib();
    // The batch has under 1 MB, and all starts of its paths together have 675 MB.
    send(&client, &(0..300).map(delete).collect()).expect(404);
    let (_, peak) = a.memory_mib();
    assert!(peak < peak_before + 150, "{peak_before} MiB, then {peak}");
}

#[needs::fuse]
#[test]
fn batch_is_one_commit_or_nothing() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    let client = CurlClient::writer(&a);
    let first = send(&client, &json!([write("a"), write("b"), write("d/c")]));
    let first = first.expect(200).json();
    let etag = &first["changes"][0]["etag"];
    for (change, status) in [
        (json!({"op": "delete", "path": "a", "if_match": "x"}), 412),
        (json!({"op": "delete", "path": "a", "if_match": null}), 400),
        (json!({"op": "delete", "path": "a", "ifmatch": "x"}), 400),
        (json!({"op": "delete", "path": "missing"}), 404),
        (json!({"op": "delete", "path": "d"}), 409),
        (json!({"op": "write", "path": "a"}), 400),
        (json!({"op": "write", "path": "a", "base64": "!"}), 400),
        (
            json!({"op": "copy", "path": "a", "to": "b", "overwrite": false}),
            409,
        ),
        (write("a/b"), 409),
        (write("../a"), 400),
        (write("new"), 400),
    ] {
        let refusal = send(&client, &json!([write("new"), change, write("z")]));
        assert_eq!(refusal.expect(status).json()["change"], 1, "{change}");
    }
    send(&client, &json!([])).expect(400);
    send(&client, &json!(vec![write("a"); 10_001])).expect(413);
    send(&CurlClient::reader(&a), &json!([write("a")])).expect(403);
    assert_eq!(client.get("").json()["version"], first["version"]);

    let changes = json!([
        {"op": "write", "path": "a", "base64": "aG\nk=", "if_match": etag},
        {"op": "write", "path": "empty", "text": "", "if_none_match": "*"},
        {"op": "rename", "path": "b", "to": "e/b"},
        {"op": "delete", "path": "d", "recursive": true},
        write("last"),
    ]);
    let second = send(&client, &changes).expect(200).json();
    let contents = ["a", "empty", "e/b", "last"].map(|path| a.read(path));
    assert_eq!(contents, ["hi", "", "b", "last"]);
    assert!(!a.at("d").exists());
    // A tag starts with the commit that wrote the file.
    let commit = |index: usize| second["changes"][index]["etag"].as_str()?.split('_').next();
    assert!(commit(1).is_some() && commit(1) == commit(4));
}

#[needs::fuse]
#[test]
fn batch_stays_within_the_path_of_its_token() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    let mut client = CurlClient::writer(&a);
    client.token = a.cli(&["token", "create", "t", "--rights", "write", "--path", "in"]);
    let escape = json!({"op": "rename", "path": "in/b", "to": "out"});
    let refusal = send(&client, &json!([write("in/a"), escape])).expect(403);
    assert_eq!(refusal.json()["change"], 1);
    send(&client, &json!([write("in/a"), write("in/b")])).expect(200);
}

#[slow]
#[needs::fuse]
#[test]
fn parallel_writes_keep_their_authors_and_survive_a_kill() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    let clients = ["even", "odd"].map(|name| {
        let mut client = CurlClient::writer(&node);
        client.token = node.cli(&["token", "create", name, "--rights", "write"]);
        client
    });
    let answered = AtomicUsize::new(0);
    let write_until_killed = |writer: usize| {
        let put = |n| {
            let path = format!("d/{writer}-{n}");
            let reply =
                clients[writer % 2].try_send(&format!("PUT {path}"), &[], Some(path.as_bytes()))?;
            reply.expect(201);
            answered.fetch_add(1, Ordering::SeqCst);
            Some((path, ["even", "odd"][writer % 2]))
        };
        Vec::from_iter((0..).map_while(put))
    };
    let (setup, written) = std::thread::scope(|scope| {
        let writers = Vec::from_iter((0..12).map(|n| scope.spawn(move || write_until_killed(n))));
        let has_many = || answered.load(Ordering::SeqCst) >= 150;
        wait_until(LONG, has_many, || "150 answers".to_owned());
        let setup = node.kill();
        let written = writers
            .into_iter()
            .flat_map(|writer| writer.join().expect("no panic"));
        (setup, Vec::from_iter(written))
    });
    let node = setup.start();
    for (index, (path, author)) in written.iter().enumerate() {
        assert_eq!(&node.read(path), path);
        if index % 10 == 0 {
            let log = node.cli(&["log", "--json", "--volume", "cell", path]);
            let log: Value = serde_json::from_str(&log).expect("JSON");
            assert_eq!(log["log"][0]["author"], *author, "{log}");
        }
    }
}
