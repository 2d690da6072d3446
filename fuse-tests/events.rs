//! `cellfs volume watch` and `GET /v1/events` on one node. `integration/cluster/observers.rs` has a cell.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use harness::git::{commit_all, git};
use harness::observers::{
    BackgroundProcess, curl_route, fetch_route, own_token_header, parse_events, summary,
};
use harness::{RunningNode, SOON, TestCluster, wait_until};
use serde_json::Value;

fn stream(node: &RunningNode, query: &str, headers: &[&str], output: &Path) -> BackgroundProcess {
    let mut curl = curl_route(node, &format!("/v1/events{query}"));
    curl.args(headers.iter().flat_map(|header| ["-H", header]));
    let client = BackgroundProcess::spawn(&mut curl, output.to_owned());
    client.wait_for_output("id: ");
    client
}

/// Changes the mode, which is exactly one version. Creating a file can take two.
fn chmod(node: &RunningNode, path: &str, mode: u32) {
    let before = node.cell().heads;
    fs::set_permissions(node.at(path), fs::Permissions::from_mode(mode)).expect("changed");
    wait_until(SOON, || node.cell().heads != before, String::new);
}

fn versions(node: &RunningNode, args: &[&str]) -> Vec<Value> {
    let once = ["volume", "watch", "--json", "--once", "--volume", "cell"];
    parse_events(&node.cli(&[&once, args].concat()))
}

#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn every_version_arrives_once_across_a_kill_and_a_restart() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    let token = own_token_header(&node);
    let watch = BackgroundProcess::watch(node.state(), &["--volume", "cell"], lab.path("watch"));
    watch.wait_for_output("watching from cursor");
    let mut first = stream(&node, "?volume=cell", &[&token], &lab.path("first"));

    git(&lab.path(""), &["clone", "-q", &node.url("cell"), "clone"]);
    let clone = lab.path("clone");
    fs::create_dir(clone.join("a")).expect("made");
    fs::write(clone.join("a/f"), "1").expect("written");
    fs::write(clone.join(OsStr::from_bytes(b"\xff")), "").expect("written");
    fs::write(clone.join("x\ndata: y"), "").expect("written");
    let pushed = commit_all(&clone, "first");
    git(
        &clone,
        &["push", "-q", "origin", "HEAD:main", "HEAD:refs/tags/v1"],
    );
    let created = "created:a created:a/f created:x\ndata: y created:[255] refs/tags/v1";
    let event = first.wait_for_event(&format!("version n1 {created}"));
    assert_eq!(
        (&event["old"], &event["new"]),
        (&Value::Null, &pushed.as_str().into())
    );
    assert_eq!(
        (&event["author"], &event["node"]),
        (&"A U Thor".into(), &node.id.as_str().into())
    );
    fs::rename(node.at("a"), node.at("b")).expect("moved");
    let moved = first.wait_for_event("version n1 deleted:a deleted:a/f created:b created:b/f");
    assert_eq!(moved["old"], event["new"]);
    assert!(
        node.cli(&["log", "--json"])
            .contains(moved["new"].as_str().expect("an id"))
    );

    // Without a reader, the node dies before it has logged these versions.
    let resume = format!(
        "Last-Event-ID: {}",
        moved["cursor"].as_str().expect("a cursor")
    );
    let pause = |signal| {
        rustix::process::kill_process(rustix::process::Pid::from_child(&watch.child), signal)
    };
    pause(rustix::process::Signal::STOP).expect("it runs");
    first.child.kill().expect("it runs");
    for mode in [0o600, 0o640, 0o644] {
        chmod(&node, "b/f", mode);
    }
    let node = node.kill().start();
    pause(rustix::process::Signal::CONT).expect("it runs");
    let mut second = stream(
        &node,
        "?volume=cell&since=start",
        &[&token, &resume],
        &lab.path("second"),
    );
    fs::remove_file(node.at("b/f")).expect("removed");
    second.wait_for_event("version n1 deleted:b/f");
    node.cli(&["node", "restart"]);
    second.wait_for_exit();
    fs::remove_dir(node.at("b")).expect("removed");
    watch.wait_for_event("version n1 deleted:b");

    let all = versions(&node, &["--since", "start"]);
    assert_eq!(all.len(), 7, "{all:#?}");
    assert_eq!(watch.events(), all);
    assert_eq!([first.events(), second.events()].concat(), all[..6]);
    assert!(
        all.windows(2).all(|pair| pair[0]["new"] == pair[1]["old"]),
        "{all:#?}"
    );
    let of_file: Vec<_> = versions(&node, &["--since", "start", "a/f"])
        .iter()
        .map(summary)
        .collect();
    assert_eq!(
        of_file,
        ["version n1 created:a/f", "version n1 deleted:a/f"]
    );
    let text = node.cli(&["volume", "watch", "--once", "--since", "start"]);
    assert!(
        text.contains("\n  created    x?data: y\n") && text.contains("member-joined  n1"),
        "{text}"
    );

    for (query, status) in [
        ("since=1", 400),
        ("since=00000000-1", 410),
        ("volume=no", 404),
        ("path=..", 400),
    ] {
        let (actual, body) = fetch_route(&node, &format!("/v1/events?{query}"), &["-H", &token]);
        assert!(
            actual == status && body.contains("\"hint\""),
            "{query}: {actual} {body}"
        );
    }
    assert_eq!(fetch_route(&node, "/v1/events", &[]).0, 401);
    let inside = node.at("cursor");
    for (args, code) in [
        (["--since", "1"], 2),
        (["--since", "00000000-1"], 1),
        (["--cursor-file", inside.to_str().expect("UTF-8")], 2),
    ] {
        let output = node.try_cli(&[&["volume", "watch"], &args[..]].concat());
        assert_eq!(output.status.code(), Some(code), "{output:?}");
    }
}

#[slow]
#[needs::fuse]
#[test]
fn a_command_that_fails_hangs_or_is_killed_holds_nobody_up_and_loses_no_event() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    node.write("f", "1");
    node.wait_committed();
    let dir = lab.dir("hook");
    let cursor = lab.path("hook/cursor");
    let read = |name: &str| fs::read_to_string(dir.join(name)).unwrap_or_default();
    let script = format!(
        "cd '{}'; echo >> attempts
         case $(wc -l < attempts) in
             1) exit 3 ;;
             3) kill -9 $$ ;;
             5|7) sleep 1000 & echo $! >> sleepers; wait ;;
         esac
         echo $CELLFS_EVENT_NEW >> ids; cat >> handled",
        dir.display()
    );
    let start = |timeout, name| {
        let cursor = cursor.to_str().expect("UTF-8");
        let args = [
            "f",
            "--exec",
            &script,
            "--timeout",
            timeout,
            "--cursor-file",
            cursor,
        ];
        BackgroundProcess::watch(node.state(), &args, lab.path(name))
    };
    let wait_for_lines = |name, count| {
        wait_until(SOON, || read(name).lines().count() == count, || read(name));
    };
    let first = start("3s", "first");
    wait_for_lines("cursor", 1);
    let since = read("cursor");
    for mode in [0o600, 0o640, 0o644] {
        chmod(&node, "f", mode);
    }
    wait_until(SOON, || first.events().len() == 3, || first.output());
    for cause in ["exit status: 3", "SIGKILL", "killed after 3 s"] {
        first.wait_for_output(cause);
    }
    let last = first.events()[2]["cursor"]
        .as_str()
        .expect("a cursor")
        .to_owned();
    let position = |cursor: &str| cursor.trim().split('-').nth(1)?.parse::<u64>().ok();
    wait_until(
        SOON,
        || position(&read("cursor")) >= position(&last),
        String::new,
    );
    drop(first);

    // While the command hangs, writers and other readers go on. Then the watcher itself is killed.
    let second = start("1h", "second");
    chmod(&node, "f", 0o600);
    wait_for_lines("sleepers", 2);
    chmod(&node, "f", 0o640);
    let all = versions(&node, &["--since", since.trim()]);
    assert_eq!(all.len(), 5);
    drop(second);
    let _third = start("1h", "third");
    wait_for_lines("handled", 5);
    assert_eq!(parse_events(&read("handled")), all);
    assert!(
        read("ids")
            .lines()
            .eq(all.iter().filter_map(|event| event["new"].as_str()))
    );
    for pid in read("sleepers").lines() {
        let is_gone = || {
            fs::read(format!("/proc/{pid}/cmdline"))
                .unwrap_or_default()
                .is_empty()
        };
        wait_until(SOON, is_gone, || format!("{pid} outlives its command"));
    }
}

#[needs::fuse]
#[test]
fn a_stream_has_only_what_its_token_covers() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    let create = |args: &[&str]| {
        let token = node.cli(&[&["token", "create"], args].concat());
        format!("Authorization: Bearer {token}")
    };
    let docs = create(&["docs", "--path", "/docs", "--rights", "read", "--history"]);
    let writer = create(&["writer", "--rights", "write"]);
    let other = create(&["other", "--volume", "other"]);
    let mut narrow = stream(&node, "?since=start", &[&docs], &lab.path("narrow"));
    let wide = stream(&node, "?since=start", &[&writer], &lab.path("wide"));
    let foreign = stream(&node, "?since=start", &[&other], &lab.path("foreign"));
    node.write(".gitignore", "*.key\n");
    node.wait_committed();
    for dir in ["docs", "docs-outside", "outside"] {
        fs::create_dir(node.at(dir)).expect("made");
        node.write(&format!("{dir}/a.key"), "1");
        node.write(&format!("{dir}/a.txt"), "1");
    }
    node.wait_committed();
    fs::rename(node.at("outside"), node.at("docs/moved")).expect("moved");
    narrow.wait_for_event("version n1 created:docs/moved created:docs/moved/a.txt");
    fs::remove_file(node.at("docs/a.key")).expect("removed");
    wide.wait_for_output(r#""path":"docs/a.key","change":"deleted""#);
    node.cli(&["node", "tags", "--set", "last"]);
    let put = ["-H", &writer, "-X", "PUT", "-d", "1"];
    let receipt = fetch_route(&node, "/v1/files/cell/docs/last", &put).1;
    let event = narrow.wait_for_event("version n1 created:docs/last");
    assert_eq!(event["author"], "writer");
    assert!(receipt.contains(&event["new"].to_string()), "{receipt}");
    foreign.wait_for_output(r#""tags":"last""#);
    assert!(!foreign.output().contains("paths"), "{}", foreign.output());
    for query in [
        "path=outside",
        "path=docs-outside",
        "members",
        "volume=other",
    ] {
        let route = format!("/v1/events?{query}");
        assert_eq!(fetch_route(&node, &route, &["-H", &docs]).0, 403, "{query}");
    }
    let as_remote = ["-H", &docs, "-H", "Host: node.example"];
    assert_eq!(fetch_route(&node, "/metrics", &as_remote).0, 403);

    node.cli(&["token", "remove", "docs"]);
    node.write("docs/revoked", "1");
    narrow.wait_for_exit();
    for secret in [".key", "outside", "member", "gitignore", "revoked"] {
        assert!(!narrow.output().contains(secret), "{}", narrow.output());
    }
}
