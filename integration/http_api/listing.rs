//! Listings: order, paging, conflict copies, and what a read token may see.

use std::fs;

use harness::{TestCluster, wait_converged};
use testkit::fresh_noise;

use harness::curl::CurlClient;

/// Follows `next_url`, and calls `between` after each page.
fn all_keys(client: &CurlClient, first: &str, between: impl Fn()) -> Vec<String> {
    let mut keys = Vec::new();
    let mut next = Some(first.to_owned());
    while let Some(target) = next {
        let page = client.get(&target).expect(200).json();
        keys.extend(serde_json::from_value::<Vec<String>>(page["keys"].clone()).expect("keys"));
        next = page["next_url"].as_str().map(str::to_owned);
        between();
    }
    keys
}

#[slow]
#[needs::fuse]
#[test]
fn pages_are_sorted_complete_and_stable_under_writes() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    let client = CurlClient::writer(&a);
    // `.` sorts before `/`, and `0` after it. The wide directory needs two scans.
    let nested = ["a/x", "a/y/z", "a.txt", "a.d/x", "a0", "a-/x", "ab/x", "b"].map(String::from);
    let mut files: Vec<String> = (0..1100)
        .map(|n| format!("wide/{n}"))
        .chain(nested)
        .collect();
    for file in &files {
        fs::create_dir_all(a.at(file).parent().expect("a parent")).expect("made");
        a.write(file, "");
    }
    files.sort();
    let select = |test: &dyn Fn(&str) -> bool| -> Vec<String> {
        files.iter().filter(|file| test(file)).cloned().collect()
    };
    let list = |query: &str| all_keys(&client, &format!("?keys-only&{query}"), || {});
    assert_eq!(list("recursive&limit=10000"), files);
    assert_eq!(
        list("recursive&limit=1&prefix=a"),
        select(&|name| name.starts_with('a'))
    );
    for bound in ["a", "a.", "a/", "a/y", "a/y/z", "wide/10", "zz"] {
        assert_eq!(
            list(&format!("recursive&prefix={bound}")),
            select(&|name| name.starts_with(bound))
        );
        assert_eq!(
            list(&format!("recursive&after={bound}")),
            select(&|name| name > bound)
        );
    }
    assert_eq!(
        list("limit=2"),
        ["a", "a-", "a.d", "a.txt", "a0", "ab", "b", "wide"]
    );
    assert_eq!(list("prefix=a/"), ["a/x", "a/y"]);
    let entries = client.get("a").json()["entries"].clone();
    assert_eq!(
        [&entries[0]["type"], &entries[1]["type"]],
        ["file", "directory"]
    );
    client.get("?limit=10001").expect(413);
    client.get("?limit=0").expect(400);
    let disturb = || drop(client.call("POST wide?rename-to=a/moved"));
    assert_eq!(
        all_keys(&client, "?keys-only&recursive&limit=400", disturb),
        files
    );
}

#[slow]
#[needs::fuse]
#[test]
fn a_merged_view_lists_its_conflict_copies_and_keeps_its_version() {
    let lab = TestCluster::new();
    let [a, b]: [_; 2] = lab.cell(2).try_into().expect("two");
    let b = b.stop();
    CurlClient::writer(&a).put("d/key", "from a").expect(201);
    let a = a.stop();
    let b = b.start();
    CurlClient::writer(&b).put("d/key", "from b").expect(201);
    let a = a.start();
    wait_converged(&[&a, &b], "cell", harness::SOON);
    let client = CurlClient::writer(&a);
    let page = client.get("d?keys-only").expect(200);
    let keys = all_keys(&client, "d?keys-only&limit=1", || {});
    assert!(
        keys.len() == 2 && keys[1].starts_with("key.conflict-"),
        "{keys:?}"
    );
    assert_eq!(client.get(&format!("d/{}", keys[1])).text(), "from a");
    client.call("DELETE d/key").expect(200);
    assert_eq!(all_keys(&client, "d?keys-only", || {}), keys[1..]);
    client.call("DELETE d?recursive").expect(200);
    assert!(!a.at("d").exists());
    let then = format!("d?keys-only&at={}", page.header("cellfs-version"));
    assert_eq!(all_keys(&client, &then, || {}), keys);
}

#[needs::fuse]
#[test]
fn a_read_token_gets_nothing_that_clones_leave_out() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    let writer = CurlClient::writer(&a);
    let reader = CurlClient::reader(&a);
    let early = writer.put("p/.env", "early").expect(201);
    writer.put("p/.gitignore", ".env\nbuild/\n").expect(201);
    writer.put("p/.env", "secret").expect(200);
    writer.put("p/build/big", fresh_noise(5 << 20)).expect(201);
    writer.put("p/public", "public").expect(201);
    let place: serde_json::Value =
        serde_json::from_str(&a.cli(&["info", "--json", "p/build/big"])).expect("JSON");
    let by_id = format!(
        "/v1/objects/{}",
        place["large"]["files"][0]["id"].as_str().expect("an id")
    );
    let past = format!("p/.env?at={}", early.header("cellfs-version"));
    let blob = "/v1/objects/536aca34dbae6b2b8af26bebdcba83543c9546f0";
    for target in ["p/.env", "p/build", "p/build/big", &past, &by_id, blob] {
        writer.get(target).expect(200);
        reader.get(target).expect(404);
    }
    assert_eq!(
        reader.get("/v1/locate/cell/p/.env").json()["holders"],
        serde_json::json!([])
    );
    assert_eq!(
        reader.get("/v1/locate/cell/p/public").json()["holders"][0],
        a.id
    );
    let visible = || all_keys(&reader, "?keys-only&recursive", || {});
    assert_eq!(visible(), ["p/.gitignore", "p/public"]);
    // `rm -r` can remove the rules before the files that they name.
    let ruleless = writer.call("DELETE p/.gitignore").expect(200);
    writer.call("DELETE p?recursive").expect(200);
    reader
        .get(&format!("p/.env?at={}", ruleless.header("cellfs-version")))
        .expect(404);
    writer.put(".gitignore", "late").expect(201);
    writer.put("late", "").expect(201);
    assert_eq!(visible(), [".gitignore"]);
    writer.put(".gitignore", "other").expect(200);
    assert_eq!(visible(), [".gitignore", "late"]);
}
