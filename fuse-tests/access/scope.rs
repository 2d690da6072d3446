//! Tries a token for `/docs` on every interface. Every name and content outside that directory
//! contains the word in [`SECRET`], which no response may show.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};

use harness::git::{commit_all, git};
use harness::{RunningNode, SOON, TestCluster, wait_converged};
use serde_json::Value;

use super::{assert_git_refused, create_token, git_url, request};

const SECRET: &str = "hush";

/// A client that checks every response, including the headers.
struct ScopedClient<'a> {
    node: &'a RunningNode,
    token: &'a str,
}

impl ScopedClient<'_> {
    /// Sends a request such as `GET /v1/status`, and returns the status and the body.
    fn send(&self, line: &str) -> (u16, String) {
        let (method, target) = line.split_once(' ').expect("a method");
        let mut options = vec!["-i", "-X", method];
        if method == "PUT" {
            options.extend(["-d", "written"]);
        }
        let (status, response) = request(self.node, self.token, target, &options);
        assert!(!response.contains(SECRET), "{line}:\n{response}");
        let (_, body) = response.split_once("\r\n\r\n").expect("a body");
        (status, body.to_owned())
    }

    fn expect(&self, status: u16, lines: &[&str]) {
        for line in lines {
            let (actual, body) = self.send(line);
            assert_eq!(actual, status, "{line}: {body}");
        }
    }

    fn list(&self, query: &str) -> Vec<String> {
        let (_, body) = self.send(&format!("GET /v1/files/cell/docs/?recursive&{query}"));
        let page: Value = serde_json::from_str(&body).expect("JSON");
        let entries = page["entries"].as_array().expect(&body).iter();
        entries
            .map(|entry| entry["name"].as_str().expect("a name").to_owned())
            .collect()
    }

    /// Starts curl on a response that streams.
    fn stream(&self, target: &str) -> Child {
        Command::new("curl")
            .args(["-sN", "--noproxy", "*", "--max-time", "200"])
            .args(["--oauth2-bearer", self.token])
            .arg(format!("http://{}{target}", self.node.status().listen))
            .stdout(Stdio::piped())
            .spawn()
            .expect("curl starts")
    }
}

/// Fills the folder, and returns a version at which `docs/moved` was still outside.
fn populate(cluster: &TestCluster, node: &RunningNode) -> String {
    for dir in ["docs", "docs-hush", "hush"] {
        fs::create_dir(node.at(dir)).expect("made");
    }
    for path in ["hush.txt", "docs-hush/a", "hush/a"] {
        node.write(path, SECRET);
    }
    node.write("hush/moved", "public now");
    node.write("hush/linked", "shared");
    node.write(".gitignore", "*.env\n# hush\n");
    node.write("docs/index", "public");
    node.write("docs/local.env", "ignored");
    node.wait_committed();
    let before = node.cell().view.expect("a version");
    fs::rename(node.at("hush/moved"), node.at("docs/moved")).expect("renamed");
    fs::hard_link(node.at("hush/linked"), node.at("docs/linked")).expect("linked");
    std::os::unix::fs::symlink("..", node.at("docs/up")).expect("linked");
    node.wait_committed();
    // One push changes both sides, and adds a tag and a volume.
    let clone = cluster.dir("clone");
    git(&clone, &["clone", "-q", &node.url("cell"), "."]);
    fs::write(clone.join("docs/pushed"), "public").expect("written");
    fs::write(clone.join("hush/pushed"), SECRET).expect("written");
    commit_all(&clone, SECRET);
    git(
        &clone,
        &["push", "-q", "origin", "main", "main:refs/tags/hush"],
    );
    git(&clone, &["push", "-q", &node.url("hush"), "main"]);
    before
}

/// Checks that everything outside is refused, with the same answer whether or not it exists.
fn assert_outside_is_closed(client: &ScopedClient<'_>, object: &str) {
    for pattern in [
        "GET /v1/files/cell/NAME.txt",
        "GET /v1/files/cell/docs-NAME/a",
        "GET /v1/files/cell/NAME/?recursive",
        "GET /v1/files/cell?prefix=NAME",
        "GET /v1/files/cell?subpath=NAME.txt",
        "GET /v1/files/cell/NAME/a?at=main&consistency=leader",
        "GET /v1/files/NAME/docs/index",
        "GET /v1/locate/cell/NAME.txt",
        "GET /v1/objects?volume=NAME",
        "GET /v1/events?path=NAME",
        "GET /v1/events?volume=NAME",
        "PUT /v1/files/cell/NAME.txt",
        "DELETE /v1/files/cell/NAME?recursive",
        "POST /v1/files/NAME?mkdir",
        "POST /v1/files/cell/NAME.txt?copy-to=/docs/copy",
        "POST /v1/files/cell/NAME.txt?rename-to=/docs/copy",
        "POST /v1/files/cell/docs/index?copy-to=/NAME.txt",
        "POST /v1/files/cell/docs?rename-to=/NAME/docs",
        "POST /v1/hooks/NAME",
        "GET /NAME.git/info/refs?service=git-upload-pack",
        "GET /NAME.git/info/lfs/locks",
    ] {
        let [present, absent] = [SECRET, "none"].map(|n| client.send(&pattern.replace("NAME", n)));
        assert_eq!((present.0, &present), (403, &absent), "{pattern}");
    }
    let lfs_object = format!("GET /cell.git/info/lfs/objects/{}", "0".repeat(64));
    client.expect(
        403,
        &[
            "GET /v1/objects",
            "PUT /v1/objects",
            &format!("GET /v1/objects/{object}"),
            "GET /v1/files/cell/.cellfs/at/main/docs/index",
            "GET /v1/events?members",
            "GET /v1/status",
            "GET /v1/health",
            "GET /metrics",
            "GET /cell.git/info/refs?service=git-receive-pack",
            "POST /cell.git/git-upload-pack",
            "POST /cell.git/git-upload-archive",
            "POST /cell.git/info/lfs/objects/batch",
            "GET /cell.git/info/lfs/locks",
            &lfs_object,
        ],
    );
    client.expect(
        400,
        &[
            "GET /v1/files/cell/docs/../.gitignore",
            "GET /v1/files/cell/docs/%2e%2e/.gitignore",
            "GET /v1/files/cell/docs/..%2F.gitignore",
            "GET /v1/files/cell/docs?subpath=../.gitignore",
            "GET /v1/events?path=docs/..",
        ],
    );
}

/// Reads the event stream from its start, then checks that a revocation ends the stream.
fn assert_events_stay_inside(client: &ScopedClient<'_>, name: &str) -> String {
    let mut curl = client.stream("/v1/events?since=start");
    let mut events = BufReader::new(curl.stdout.take().expect("piped"));
    let mut text = String::new();
    client.node.write(&format!("docs/last-of-{name}"), "");
    while !text.contains(&format!("last-of-{name}")) {
        assert_ne!(events.read_line(&mut text).expect("read"), 0, "{text}");
    }
    client.node.cli(&["token", "remove", name]);
    client.node.write("docs/after-hush", "");
    events.read_to_string(&mut text).expect("read");
    assert_ne!(
        curl.wait().expect("curl ends").code(),
        Some(28),
        "the stream stays open"
    );
    assert!(
        text.contains("docs/moved") && text.contains("docs/pushed"),
        "{text}"
    );
    assert!(
        !text.contains(SECRET) && !text.contains("member-"),
        "{text}"
    );
    text
}

#[needs::fuse]
#[test]
fn a_token_for_a_directory_sees_nothing_else() {
    let cluster = TestCluster::new();
    let nodes = cluster.cell(2);
    let [a, b] = [&nodes[0], &nodes[1]];
    let before = populate(&cluster, a);
    let object = a.cli(&["object", "add", a.at("hush.txt").to_str().unwrap()]);
    let [read, write] = ["read", "admin"]
        .map(|r| create_token(a, &format!("{r} --rights {r} --path /docs --history")));
    wait_converged(&[a, b], "cell", SOON);
    let [reader, writer] = [&read, &write].map(|token| ScopedClient { node: b, token });

    for client in [&reader, &writer] {
        assert_outside_is_closed(client, &object);
        let url = git_url(b, client.token);
        assert_git_refused(&cluster.path("clone"), &["ls-remote", &url], "/v1/files");
        // Links are not followed, and the past of a file does not include its earlier place.
        assert_eq!(
            client.send("GET /v1/files/cell/docs/up"),
            (200, "..".to_owned())
        );
        client.expect(
            404,
            &[
                "GET /v1/files/cell/docs/up/.gitignore",
                "GET /v1/files/cell/docs/up/.gitignore?at=main",
                &format!("GET /v1/files/cell/docs/moved?at={before}"),
            ],
        );
        client.expect(
            200,
            &[
                "GET /v1/files/cell/docs/linked?consistency=leader",
                "GET /v1/files/cell/docs/?prefix=../",
                "GET /v1/files/cell/docs/?prefix=up/&recursive",
                "GET /v1/locate/cell/docs/linked",
            ],
        );
    }
    assert_eq!(
        reader.list(""),
        ["index", "linked", "moved", "pushed", "up"]
    );
    assert_eq!(reader.list(&format!("at={before}")), ["index"]);
    assert_eq!(writer.list(&format!("at={before}")), ["index", "local.env"]);
    reader.expect(
        404,
        &["GET /v1/files/cell/docs/local.env?consistency=leader"],
    );
    reader.expect(403, &["PUT /v1/files/cell/docs/index?consistency=leader"]);

    // No write reaches the outside through a link.
    writer.expect(
        400,
        &["POST /v1/files/cell/docs/index?copy-to=/docs/../.gitignore"],
    );
    writer.expect(
        404,
        &["POST /v1/files/cell/docs/up/.gitignore?copy-to=/docs/copy"],
    );
    writer.expect(
        409,
        &[
            "PUT /v1/files/cell/docs/up/.gitignore",
            "POST /v1/files/cell/docs/index?rename-to=/docs/up/.gitignore",
        ],
    );
    for line in [
        "PUT /v1/files/cell/docs/linked",
        "DELETE /v1/files/cell/docs/up?recursive",
    ] {
        assert_eq!(writer.send(line).0 / 100, 2, "{line}");
    }
    b.wait_for("docs/linked", "written");
    assert_eq!(
        [b.read("hush/linked"), b.read("hush/a")],
        ["shared", SECRET]
    );

    let events = assert_events_stay_inside(&reader, "read");
    assert!(!events.contains("local.env"), "{events}");

    // A revocation also ends a download, here one that waits for its client.
    const LENGTH: usize = 48 << 20;
    b.write("docs/large", vec![b'x'; LENGTH]);
    let mut curl = writer.stream("/v1/files/cell/docs/large");
    let mut body = curl.stdout.take().expect("piped");
    body.read_exact(&mut [0]).unwrap();
    a.cli(&["token", "remove", "admin"]);
    let received = body.read_to_end(&mut Vec::new()).unwrap();
    assert!(!curl.wait().unwrap().success() && received < LENGTH - 1);
}
