//! Batches: one commit or nothing, and errors that name the failing change.

use serde_json::{Value, json};

use super::curl::{CurlClient, CurlReply};
use crate::harness::TestCluster;

fn send(client: &CurlClient, changes: &Value) -> CurlReply {
    let body = json!({ "changes": changes }).to_string();
    client.send("POST /v1/batch/cell", &[], Some(body.as_bytes()))
}

fn write(path: &str) -> Value {
    json!({ "op": "write", "path": path, "text": path })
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
