//! Tokens across a cell: rights in git and git-lfs, expiry, and revocation.

use harness::TestCluster;
use harness::git::{commit_all, git};
use serde_json::Value;

use super::{
    assert_git_refused, assert_refused, clone_status, create_token, git_url, request,
    wait_for_clone_status,
};

#[needs::programs("curl")]
#[test]
fn a_revocation_reaches_every_node_and_is_final() {
    let cluster = TestCluster::new();
    let a = cluster.node("a").serve().start();
    let ticket = a.invite(2);
    let [b, c] = ["b", "c"].map(|name| cluster.node(name).serve().join(&ticket).start());
    let old = create_token(&a, "ci");
    let brief = create_token(&a, "brief --expires 1s");
    let of_a = create_token(&a, "of-a");
    assert!(!old.contains(char::is_whitespace), "{old}");
    assert_refused(
        &a.try_cli(&["token", "create", "ci"]),
        "cellfs token remove ci",
    );
    for wrong in [
        &["a b"][..],
        &["x", "--path", "../x"],
        &["x", "--path", ""],
        &["x", "--expires", "3"],
    ] {
        let output = a.try_cli(&[&["token", "create"], wrong].concat());
        assert_eq!(output.status.code(), Some(2), "{output:?}");
    }
    wait_for_clone_status(&b, &of_a, 200);
    wait_for_clone_status(&c, &of_a, 200);
    let stored = std::fs::read(c.state().join("cell/settings")).unwrap();
    assert!(!String::from_utf8_lossy(&stored).contains(&old[7..]));

    // c misses the revocation, and later meets only b, which has restarted since.
    let c = c.kill();
    let revoked = a.try_cli(&["token", "remove", "ci", "--json"]);
    let report: Value = serde_json::from_slice(&revoked.stdout).unwrap();
    assert_eq!(report["unreached"], serde_json::json!(["c"]), "{revoked:?}");
    assert_eq!([&a, &b].map(|node| clone_status(node, &old)), [401, 401]);
    let a = a.stop();
    let b = b.kill();
    let c = c.start();
    assert_eq!(clone_status(&c, &old), 200);
    let of_c = create_token(&c, "of-c");
    let b = b.start();
    wait_for_clone_status(&c, &old, 401);
    wait_for_clone_status(&b, &of_c, 200);
    let new = create_token(&b, "ci");
    assert_eq!(
        [&old, &new].map(|token| clone_status(&b, token)),
        [401, 200]
    );
    wait_for_clone_status(&b, &brief, 401);

    // Tokens survive their creator's departure, also on nodes that did not know them, but not its
    // removal.
    c.cli(&["node", "leave"]);
    let a = a.start();
    wait_for_clone_status(&a, &of_c, 200);
    a.cli(&["node", "forget", "c"]);
    assert_eq!(clone_status(&a, &of_c), 401);
    let listed: Value = serde_json::from_str(&a.cli(&["token", "list", "--json"])).unwrap();
    let state = |token: &Value| format!("{} {}", token["name"], token["state"]).replace('"', "");
    let states: Vec<_> = listed["tokens"]
        .as_array()
        .unwrap()
        .iter()
        .map(state)
        .collect();
    assert_eq!(
        states,
        ["brief expired", "ci valid", "of-a valid", "of-c void"]
    );
}

#[needs::fuse]
#[test]
fn git_and_git_lfs_follow_the_rights() {
    let cluster = TestCluster::new();
    let node = cluster.first("a");
    node.write("file", "one\n");
    node.wait_committed();
    let [read, write, admin] =
        ["read", "write", "admin"].map(|r| create_token(&node, &format!("may-{r} --rights {r}")));
    let home = cluster.dir("home");
    let clone = cluster.path("home/cell");
    let bearer = format!("http.extraHeader=Authorization: Bearer {read}");
    let bare_url = format!("http://{}/cell.git", node.status().listen);
    git(&home, &["-c", &bearer, "clone", "-q", &bare_url]);

    std::fs::write(clone.join("file"), "two\n").unwrap();
    commit_all(&clone, "two");
    let [read_url, write_url, admin_url] = [&read, &write, &admin].map(|t| git_url(&node, t));
    assert_git_refused(&clone, &["push", &read_url, "main"], "--rights write");
    git(&clone, &["push", "-q", &write_url, "main", "main:topic"]);
    std::fs::write(clone.join("file"), "three\n").unwrap();
    git(&clone, &["commit", "-q", "-a", "--amend", "-m", "three"]);
    assert_git_refused(
        &clone,
        &["push", "-f", &write_url, "main"],
        "--rights admin",
    );
    git(&clone, &["push", "-q", "-f", &write_url, "main:topic"]);
    assert_eq!(node.read("file"), "two\n");
    git(&clone, &["push", "-q", "-f", &admin_url, "main"]);
    assert_eq!(node.read("file"), "three\n");

    let other = create_token(&node, "other --rights write");
    let lfs = |token: &str, words: &[&str], refusal: Option<&str>| {
        git(
            &clone,
            &["remote", "set-url", "origin", &git_url(&node, token)],
        );
        let words = [&["lfs"], words].concat();
        match refusal {
            Some(cause) => assert_git_refused(&clone, &words, cause),
            None => drop(git(&clone, &words)),
        }
    };
    lfs(&read, &["lock", "file"], Some("--rights write"));
    lfs(&write, &["lock", "file"], None);
    assert!(
        request(&node, &read, "/cell.git/info/lfs/locks", &[])
            .1
            .contains("may-write")
    );
    lfs(
        &other,
        &["unlock", "--force", "file"],
        Some("--rights admin"),
    );
    lfs(&admin, &["unlock", "--force", "file"], None);

    // A token for one volume can neither create another volume nor read the node's status.
    let elsewhere = admin_url.replace("cell.git", "new.git");
    assert_git_refused(&clone, &["push", &elsewhere, "main"], "another volume");
    let everywhere = create_token(&node, "monitor --all-volumes");
    assert_eq!(
        [&admin, &everywhere].map(|t| request(&node, t, "/v1/status", &[]).0),
        [403, 200]
    );
}

#[needs::programs("curl")]
#[test]
fn the_tokens_of_the_url_are_listed_and_replaced() {
    let cluster = TestCluster::new();
    let node = cluster.node("a").serve().start();
    let read_tokens = |node: &harness::RunningNode| {
        [&["volume", "url"][..], &["volume", "url", "--write"]].map(|words| {
            let url = node.cli(words);
            url.split([':', '@']).nth(2).expect("a token").to_owned()
        })
    };
    let [read, write] = read_tokens(&node);
    let list = node.cli(&["token", "list"]);
    assert!(
        list.contains("url:read") && list.contains("url:write"),
        "{list}"
    );
    assert!(!list.contains(&read) && !list.contains(&write), "{list}");

    node.cli(&["token", "remove", "url:write"]);
    let [same, new] = read_tokens(&node);
    assert_eq!(same, read);
    let statuses = |node| [&read, &write, &new].map(|token| clone_status(node, token));
    assert_eq!(statuses(&node), [200, 401, 200]);
    node.cli(&["token", "remove", "url:read"]);
    assert_eq!(statuses(&node), [401, 401, 200]);
    let node = node.kill().start();
    let statuses = [&read, &write, &new].map(|token| clone_status(&node, token));
    assert_eq!(statuses, [401, 401, 200]);
}

#[needs::programs("curl")]
#[test]
fn an_address_creates_and_opens_only_its_volume_under_any_name() {
    let cluster = TestCluster::new();
    let node = cluster.node("a").serve().start();
    let url = node.url("site");
    let token = url.split([':', '@']).nth(2).expect("a token");
    let clone = harness::git::init(cluster.path("clone"));
    git(&clone, &["commit", "-q", "--allow-empty", "-m", "first"]);
    git(&clone, &["push", "-q", &url, "HEAD:refs/heads/main"]);
    for other in ["cell.git", "new.git"] {
        let url = url.replace("site.git", other);
        assert_git_refused(
            &clone,
            &["push", &url, "HEAD:refs/heads/x"],
            "another volume",
        );
    }
    for route in [
        "/v1/files/cell/",
        "/v1/locate/cell/",
        "/v1/objects?volume=cell",
        "/v1/events?volume=cell",
        "/cell.git/info/lfs/locks",
        "/v1/status",
        "/v1/health",
        "/metrics",
    ] {
        assert_eq!(request(&node, token, route, &[]).0, 403, "{route}");
    }
    assert_eq!(clone_status(&node, &token.replace("-site", "-cell")), 401);

    node.cli(&["volume", "rename", "site", "blog"]);
    for route in [
        "/v1/files/site/",
        "/v1/files/blog/",
        "/v1/events?volume=blog",
    ] {
        assert_eq!(request(&node, token, route, &["--head"]).0, 200, "{route}");
    }
    assert_eq!(node.url("blog"), url.replace("site.git", "blog.git"));
}

#[needs::programs("curl")]
#[test]
fn without_a_token_the_status_and_the_health_have_only_the_color() {
    let cluster = TestCluster::new();
    let node = cluster.node("a").serve().start();
    let monitor = create_token(&node, "monitor --all-volumes");
    for (route, field) in [("/v1/status", "state"), ("/v1/health", "reasons")] {
        let fields = |(status, body): (u16, String)| {
            assert_eq!(status, 200, "{body}");
            let answer: Value = serde_json::from_str(&body).expect("JSON");
            Vec::from_iter(answer.as_object().expect("an object").keys().cloned())
        };
        assert_eq!(
            fields(harness::observers::fetch_route(&node, route, &[])),
            ["status"]
        );
        assert_eq!(fields(request(&node, "unknown", route, &[])), ["status"]);
        assert!(fields(request(&node, &monitor, route, &[])).contains(&field.to_owned()));
    }
    let (status, metrics) = harness::observers::fetch_route(&node, "/metrics", &[]);
    let state = node.state().to_str().expect("text");
    assert!(status == 200 && !metrics.contains(state), "{metrics}");
}
