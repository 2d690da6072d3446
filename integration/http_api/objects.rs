//! Content by id: shared with the commands, replicated, and deleted for good.

use harness::{SOON, TestCluster, wait_until};
use serde_json::json;
use testkit::fresh_noise;

use harness::curl::CurlClient;

const HELLO: &str = "bafkreifjjcie6lypi6ny7amxnfftagclbuxndqonfipmb64f2km2devei4";

#[needs::fuse]
#[test]
fn objects_spread_at_their_level_and_stay_deleted() {
    let lab = TestCluster::new();
    let [a, b, c]: [_; 3] = lab.cell(3).try_into().expect("three");
    let on_a = CurlClient::writer(&a);
    let on_b = CurlClient::writer(&b);
    let hello = &format!("/v1/objects/{HELLO}");
    on_a.put(hello, "other content").expect(422);
    on_a.get(hello).expect(404);
    on_a.get("/v1/objects/nonsense").expect(400);
    std::fs::write(lab.path("hello"), "hello world\n").expect("written");
    assert_eq!(
        a.cli(&["object", "add", lab.path("hello").to_str().expect("UTF-8")]),
        HELLO
    );
    let listed = on_b.get("/v1/objects?consistency=all").json();
    assert_eq!(
        [&listed["entries"][0]["name"], &listed["entries"][0]["size"]],
        [&json!(HELLO), &json!(12)]
    );
    let stored = on_b
        .put(
            &format!("{hello}?consistency=all&timeout=60s"),
            "hello world\n",
        )
        .expect(200);
    assert_eq!(stored.header("cellfs-replicas"), "3/3");

    let c = c.kill();
    let big = fresh_noise(5 << 20);
    on_a.put("/v1/objects?consistency=all&timeout=200ms", &big)
        .expect(504);
    let stored = on_a
        .put("/v1/objects?consistency=quorum&timeout=60s", &big)
        .expect(200)
        .json();
    let id = stored["id"].as_str().expect("an id");
    let delete = format!("DELETE {hello}?consistency=quorum&timeout=60s");
    on_a.call(&delete).expect(200);
    on_a.call(&delete).expect(404);
    assert!(!b.try_cli(&["object", "get", HELLO, "-"]).status.success());

    // The confirmation of b was true, and the absent node learns everything from b.
    drop(a.kill());
    let c = c.start();
    let on_c = CurlClient::writer(&c);
    let keys = || on_c.get("/v1/objects?keys-only").json()["keys"].clone();
    wait_until(SOON, || keys() == json!([id]), || keys().to_string());
    on_c.get(hello).expect(404);
    let stat = || c.cli(&["object", "stat", "--json", id]);
    wait_until(SOON, || stat().contains("\"length_here\": 5242880"), stat);
    drop(b.kill());
    let part = on_c.send(
        &format!("GET /v1/objects/{id}"),
        &["Range: bytes=4000000-"],
        None,
    );
    assert!(part.expect(206).body == big[4_000_000..]);
    on_c.put("/v1/objects", "hello world\n").expect(201);
    assert_eq!(c.cli(&["object", "get", HELLO, "-"]), "hello world");
}
