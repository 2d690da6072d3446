//! Every writing route of HTTP waits for the level that `.gitattributes` gives its paths.

use std::fs;

use harness::curl::CurlClient;
use harness::{RunningNode, TestCluster};

use super::links::{curl, share};
use super::matrix::sign_in_as_owner;

/// A request of the API, its body, and whether it touches a path with a level. The order matters.
const API_WRITES: [(&str, &str, bool); 15] = [
    ("PUT free/new?", "text", false),
    ("POST free/new?rename-to=free/renamed&", "", false),
    ("PUT ledger/new?", "text", true),
    ("PUT ledger/new?", "text", true),
    ("PUT ledger/lazy?consistency=lazy&", "text", true),
    ("PUT ledger/led?consistency=leader&", "text", true),
    ("PUT free/hard-link?", "other text", true),
    ("POST ledger/dir?mkdir&", "", true),
    ("POST free/renamed?copy-to=ledger/copy&", "", true),
    ("POST ledger/copy?copy-to=free/copy&", "", false),
    ("POST ledger/copy?rename-to=free/moved&", "", true),
    ("POST books?rename-to=archive&", "", true),
    ("DELETE archive?recursive&", "", true),
    ("DELETE ledger/new?", "", true),
    (
        "POST /v1/batch/cell?",
        r#"{"changes": [{"op": "delete", "path": "free/copy"}, {"op": "delete", "path": "ledger/lazy"}]}"#,
        true,
    ),
];

fn populate(node: &RunningNode) {
    for dir in ["ledger", "free", "books/2027"] {
        fs::create_dir_all(node.at(dir)).expect("created");
    }
    node.write(".gitattributes", "ledger/** level=all\n*.book level=2\n");
    for file in [
        "ledger/linked",
        "ledger/old",
        "ledger/picked",
        "ledger/past",
        "books/2027/a.book",
    ] {
        node.write(file, "text");
    }
    fs::hard_link(node.at("ledger/linked"), node.at("free/hard-link")).expect("linked");
    node.cli(&["sync", "--volume", "cell"]);
}

fn check_api(node: &RunningNode, timeout: &str, is_reachable: bool) {
    let client = CurlClient::writer(node);
    for (request, body, has_level) in API_WRITES {
        let request = format!("{request}timeout={timeout}");
        let body = Some(body.as_bytes()).filter(|body| !body.is_empty());
        let reply = client.send(&request, &["Content-Type: application/json"], body);
        let is_missed = has_level && !is_reachable;
        let expected: &[u16] = if is_missed { &[504] } else { &[200, 201] };
        assert!(
            expected.contains(&reply.status),
            "{request}: {}",
            reply.text()
        );
        let durable = if has_level && is_reachable {
            "2/2"
        } else {
            "1/2"
        };
        assert_eq!(reply.header("cellfs-replicas"), durable, "{request}");
    }
}

/// Writes through the page and through links. The requests run side by side, because each may wait for 30 s.
fn check_page_and_links(node: &RunningNode, is_reachable: bool) {
    let client = CurlClient::writer(node);
    let past = client
        .get("ledger/past")
        .header("cellfs-version")
        .to_owned();
    client.put("ledger/past?timeout=100ms", "later text");
    let seen = |path| client.get(path).header("etag").trim_matches('"').to_owned();
    let (pages, cookie) = sign_in_as_owner(node);
    let link = share(node, "ledger", &["--upload", "1M"]);
    let guest_pages = link.replace("/link/", "/");
    let form = ["-F", "file=text;filename=ignored"];
    let post = ["-d", ""];
    let writes = [
        (format!("{pages}upload?path=ledger&name=uploaded"), form),
        (format!("{pages}new-folder?path=ledger&name=folder"), post),
        (
            format!("{pages}delete?path=ledger/old&seen={}", seen("ledger/old")),
            post,
        ),
        (
            format!(
                "{pages}delete-selected?path=ledger&pick=picked&seen={}",
                seen("ledger/picked")
            ),
            post,
        ),
        (
            format!(
                "{pages}restore?path=ledger/past&at={past}&seen={}",
                seen("ledger/past")
            ),
            post,
        ),
        (format!("{guest_pages}upload?name=by-form"), form),
        (format!("{link}by-put"), ["-T", "/dev/null"]),
    ];
    let session = ["-H", "Sec-Fetch-Site: same-origin", "--cookie", &cookie];
    std::thread::scope(|scope| {
        for (url, options) in &writes {
            scope.spawn(move || {
                let (status, body) = curl(url, &[&session[..], options].concat());
                if is_reachable {
                    assert!(status < 300, "{url}: {status} {body}");
                } else {
                    assert!(
                        status == 504 && body.contains("=all is not reached"),
                        "{url}: {status} {body}"
                    );
                }
            });
        }
    });
    assert_eq!(client.get("ledger/by-form").text(), "text");
}

#[needs::fuse]
#[test]
fn writes_succeed_once_their_paths_have_reached_their_levels() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    populate(&nodes[0]);
    check_api(&nodes[0], "60s", true);
    check_page_and_links(&nodes[0], true);
}

#[needs::fuse]
#[test]
fn a_write_that_misses_the_level_of_its_path_stays_and_is_no_success() {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(2);
    populate(&nodes[0]);
    nodes.pop().expect("two nodes").stop();
    check_api(&nodes[0], "300ms", false);
    check_page_and_links(&nodes[0], false);
}
