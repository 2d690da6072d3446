//! Links of `cellfs share`, tokens that show only the present, and the node's own certificate.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use harness::net::TestNetwork;
use harness::{RunningNode, SOON, TestCluster, run, wait_until};
use serde_json::Value;
use testkit::fresh_noise;

use super::{assert_refused, clone_status, create_token, request};

pub(super) fn share(node: &RunningNode, path: &str, flags: &[&str]) -> String {
    node.cli(&[&["share", path, "--volume", "cell"], flags].concat())
}

pub(super) fn secret_of(link: &str) -> &str {
    link.split('/')
        .find(|part| part.starts_with("cellfs_"))
        .expect("a secret")
}

/// Returns the same link with the address of another node.
pub(super) fn through(node: &RunningNode, link: &str) -> String {
    let route = &link[link.find("/-/").expect("a route")..];
    format!("http://{}{route}", node.status().listen)
}

/// Returns the status and the body of a request without credentials.
pub(super) fn curl(url: &str, options: &[&str]) -> (u16, String) {
    let mut curl = Command::new("curl");
    curl.args([
        "-sSL",
        "--path-as-is",
        "--noproxy",
        "*",
        "-w",
        "%{http_code}",
    ]);
    let output = run(curl.args(options).arg(url));
    let (body, status) = output.split_at(output.len() - 3);
    (status.parse().expect("a status"), body.to_owned())
}

pub(super) fn text(path: &Path) -> &str {
    path.to_str().expect("a plain path")
}

#[needs::fuse]
#[test]
fn a_link_gives_the_present_file_on_every_node_and_nothing_else() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let a = &nodes[0];
    fs::create_dir(a.at("docs")).unwrap();
    a.write("docs/other.txt", "other");
    a.write("docs/an offer.txt", "draft");
    a.wait_committed();
    let log: Value = serde_json::from_str(&a.cli(&["log", "--json"])).unwrap();
    let draft = log["log"][0]["id"].as_str().unwrap();
    a.write("docs/an offer.txt", "final");

    let made = a.try_cli(&["share", text(&a.at("docs/an offer.txt")), "--name", "buyer"]);
    let link = String::from_utf8(made.stdout).unwrap().trim().to_owned();
    let advice = String::from_utf8_lossy(&made.stderr);
    assert!(
        link.ends_with("/an%20offer.txt") && advice.contains("tls-self-signed=true"),
        "{link} {advice}"
    );
    assert_eq!(curl(&link, &[]), (200, "final".to_owned()));
    assert_eq!(curl(&link, &["-r", "1-2"]), (206, "in".to_owned()));
    nodes[1].wait_for("docs/an offer.txt", "final");
    assert_eq!(
        curl(&through(&nodes[1], &link), &[]),
        (200, "final".to_owned())
    );

    let top = link.trim_end_matches("an%20offer.txt");
    for (rest, status) in [
        (format!("an%20offer.txt?at={draft}"), 403),
        ("other.txt".to_owned(), 404),
        ("../other.txt".to_owned(), 400),
        ("%2e%2e%2fother.txt".to_owned(), 400),
    ] {
        assert_eq!(curl(&format!("{top}{rest}"), &[]).0, status, "{rest}");
    }
    assert_eq!(curl(&link, &["-X", "PUT", "-d", "x"]).0, 403);
    let past = format!("/v1/files/cell/docs/an%20offer.txt?at={draft}");
    assert_eq!(request(a, secret_of(&link), &past, &[]).0, 403);

    // An ordinary token keeps its history, and is no link.
    let ordinary = create_token(a, "ordinary --path /docs --history");
    assert_eq!(request(a, &ordinary, &past, &[]), (200, "draft".to_owned()));
    assert_eq!(curl(&link.replace(secret_of(&link), &ordinary), &[]).0, 403);

    assert!(a.cli(&["token", "list"]).contains("buyer"));
    a.cli(&["token", "remove", "buyer"]);
    assert_eq!(
        [a, &nodes[1]].map(|node| curl(&through(node, &link), &[]).0),
        [403, 403]
    );
    assert!(!a.log().contains(secret_of(&link)));
}

#[needs::fuse]
#[test]
fn a_token_for_the_present_has_no_way_into_the_past() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    a.write("f", "1");
    a.write("g", "2");
    let id = a.cli(&["object", "add", text(&a.at("f"))]);
    let object = format!("/v1/objects/{}", id.split_whitespace().next().unwrap());
    let token = create_token(&a, "now --present-only --rights write --all-volumes");
    for target in [
        "/v1/files/cell/f?at=0s",
        "/v1/files/cell/f?at=0s&consistency=leader",
        "/v1/files/cell/?at=main",
        "/v1/locate/cell/f",
        "/v1/events",
        "/v1/objects",
        &object,
        "/v1/status",
        "/metrics",
    ] {
        assert_eq!(request(&a, &token, target, &[]).0, 403, "{target}");
    }
    assert_eq!(
        request(&a, &token, "/v1/objects", &["-X", "PUT", "-d", "x"]).0,
        403
    );
    assert_eq!(clone_status(&a, &token), 403);
    assert_eq!(request(&a, &token, "/v1/files/cell/.cellfs/", &[]).0, 404);

    // A repository and the trash hold the past too. They fill the first page of the listing.
    for dir in [".Trash-0", ".git"] {
        fs::create_dir(a.at(dir)).unwrap();
        a.write(&format!("{dir}/old"), "old");
        assert_eq!(
            request(&a, &token, &format!("/v1/files/cell/{dir}/old"), &[]).0,
            403
        );
    }
    let (status, all) = request(&a, &token, "/v1/files/cell/?recursive", &[]);
    assert!(status == 200 && !all.contains("/old"), "{all}");

    assert_eq!(
        request(&a, &token, "/v1/files/cell/h", &["-X", "PUT", "-d", "3"]).0,
        201
    );
    let page: Value =
        serde_json::from_str(&request(&a, &token, "/v1/files/cell/?limit=2", &[]).1).unwrap();
    let (status, rest) = request(&a, &token, page["next_url"].as_str().unwrap(), &[]);
    assert!(status == 200 && rest.contains(r#""h""#), "{rest}");
}

#[needs::fuse]
#[test]
fn no_repository_or_trash_is_part_of_the_present() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let hidden = [
        "d/.bare/objects/ab",
        "d/half-removed/objects/ab",
        "d/.local/share/Trash/files/letter",
        "d/bin/files/letter",
        "d/.hg/store",
    ];
    let markers = [
        "d/.bare/HEAD",
        "d/half-removed/refs/x",
        "d/bin/info/letter.trashinfo",
    ];
    let shown = ["d/art/objects/vase", "d/site/files/a", "d/site/info/b"];
    for path in [&hidden[..], &markers, &shown].concat() {
        let file = nodes[0].at(path);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, "text").unwrap();
    }
    nodes[0].cli(&["sync"]);
    let link = share(&nodes[0], "d", &["--upload", "1M"]);

    // One of the two nodes forwards each request for the leader.
    for node in &nodes {
        let get = |path: &str| {
            let target = format!("/v1/files/cell/{path}consistency=leader");
            request(node, secret_of(&link), &target, &[])
        };
        for path in hidden {
            assert!(matches!(get(&format!("{path}?")).0, 403 | 404), "{path}");
        }
        let listing: Value = serde_json::from_str(&get("d/?recursive=true&").1).unwrap();
        let entries = listing["entries"].as_array().unwrap().iter();
        let names =
            Vec::from_iter(entries.map(|entry| format!("d/{}", entry["name"].as_str().unwrap())));
        assert_eq!(names, shown);
    }
    let hook = format!("{link}half-removed/hooks/post-commit");
    assert_eq!(curl(&hook, &["-X", "PUT", "-d", "x"]).0, 403);
}

#[needs::fuse]
#[test]
fn a_guest_adds_no_file_that_changes_the_meaning_of_another() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    fs::create_dir(node.at("inbox")).unwrap();
    for name in ["notes.db", "History", "lost-wal"] {
        node.write(&format!("inbox/{name}"), "the owner's");
    }
    let link = share(&node, "inbox", &["--upload", "1M"]);
    let put = |name: &str| curl(&format!("{link}{name}"), &["-X", "PUT", "-d", "x"]).0;
    for name in [
        "notes.db-wal",
        "notes.db.wal",
        "later.db-journal",
        "History-journal",
        "History-shm/file",
        "lost",
        "HEAD",
    ] {
        assert_eq!(put(name), 403, "{name}");
    }
    for name in ["hers.db", "travel-journal", "project/Cargo.lock"] {
        assert_eq!(put(name), 201, "{name}");
    }
}

#[needs::fuse]
#[test]
fn share_says_why_a_link_would_not_work() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    a.write(".gitignore", "*.key\n");
    a.write(".cellfsignore", "scratch\n");
    a.wait_committed();
    for name in ["id.key", "scratch", "plain"] {
        a.write(name, "x");
    }
    symlink("plain", a.at("alias")).unwrap();
    for (words, cause) in [
        ("id.key", "ignored by `.gitignore`"),
        ("scratch", "is local"),
        ("missing", "there is no /missing"),
        ("alias", "symbolic link"),
        ("plain --upload 1M", "only a directory"),
        (". --upload 0", "--upload 0"),
        ("plain --expires soon", "--expires soon"),
    ] {
        let words = Vec::from_iter(
            ["share", "--volume", "cell"]
                .into_iter()
                .chain(words.split(' ')),
        );
        assert_refused(&a.try_cli(&words), cause);
    }
    assert!(!a.cli(&["token", "list"]).contains("link-"));

    let writer = lab
        .node("writer")
        .join(&a.cli(&["invite", "--role", "writer"]))
        .start();
    assert_refused(
        &writer.try_cli(&["share", "plain", "--volume", "cell"]),
        "may not create tokens",
    );
}

#[needs::fuse]
#[test]
fn a_guest_adds_new_files_up_to_one_size_for_all_nodes() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    fs::create_dir(a.at("inbox")).unwrap();
    a.write(".gitignore", "*.key\n");
    a.write("inbox/mine", "mine");
    a.write("inbox/hidden.key", "hidden");
    symlink("..", a.at("inbox/up")).unwrap();
    let b = lab
        .node("b")
        .join(&a.cli(&["invite", "--role", "writer"]))
        .start();
    let link = share(&a, "inbox", &["--upload", "6M", "--name", "ada"]);
    let put = |link: &str, name: &str, len: usize, flags: &[&str]| {
        let file = lab.path("upload");
        fs::write(&file, fresh_noise(len)).unwrap();
        curl(
            &format!("{link}{name}"),
            &[&["-T", text(&file)], flags].concat(),
        )
    };

    assert_eq!(put(&link, "new/large", 5 << 20, &[]).0, 201);
    assert!(fs::read(a.at("inbox/new/large")).unwrap() == fs::read(lab.path("upload")).unwrap());
    assert_eq!(curl(&format!("{link}empty/"), &["-X", "PUT"]).0, 201);
    assert!(a.at("inbox/empty").is_dir());
    for (name, status) in [
        ("mine", 409),
        ("new", 409),
        (".bashrc", 403),
        ("new/.git/config", 403),
        ("../out", 400),
        ("up/out", 409),
    ] {
        assert_eq!(put(&link, name, 1, &[]).0, status, "{name}");
    }
    assert_eq!(
        put(&link, "hidden.key", 1, &[]),
        put(&link, "absent.key", 1, &[])
    );
    assert_eq!(curl(&format!("{link}hidden.key"), &[]).0, 404);
    for method in ["PUT", "DELETE"] {
        let refused = request(
            &a,
            secret_of(&link),
            "/v1/files/cell/inbox/mine",
            &["-X", method],
        );
        assert_eq!(refused.0, 403);
    }
    assert_eq!(a.read("inbox/mine"), "mine");

    // The count outlasts a crash and the deletion of the file, and holds on the other node.
    fs::remove_file(a.at("inbox/new/large")).unwrap();
    let a = a.kill().start();
    let used = |node: &RunningNode| {
        let list: Value = serde_json::from_str(&node.cli(&["token", "list", "--json"])).unwrap();
        list["tokens"][0]["uploaded_bytes"].as_u64().unwrap()
    };
    let first = (5 << 20) + 2048;
    wait_until(SOON, || used(&b) == first, || used(&b).to_string());
    b.wait_for("inbox/mine", "mine");
    let room = (1 << 20) - 2048;
    for node in [&a, &b] {
        for flags in [&[][..], &["-H", "Transfer-Encoding: chunked"]] {
            assert_eq!(put(&through(node, &link), "more", room + 1, flags).0, 413);
        }
    }
    assert_eq!(put(&through(&b, &link), "more", room, &[]).0, 201);
    wait_until(SOON, || used(&a) == 6 << 20, || used(&a).to_string());
    assert_eq!(put(&through(&a, &link), "nothing", 0, &[]).0, 413);
}

#[needs::fuse]
#[needs::programs("unzip")]
#[test]
fn a_directory_arrives_as_an_archive_with_content_from_other_nodes() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    fs::create_dir_all(a.at("trip/Köln/empty")).unwrap();
    a.write("trip/film", fresh_noise(9 << 20));
    a.write("trip/Köln/notes.txt", "cathedral");
    symlink("Köln/notes.txt", a.at("trip/latest")).unwrap();
    a.write("trip/z", "");
    let b = lab
        .node("b")
        .join(&a.invite(1))
        .args(["--keep", "none"])
        .start();
    b.wait_for("trip/z", "");
    let link = share(&b, "trip", &[]);

    let archive = lab.path("trip.zip");
    assert_eq!(curl(&link, &["-o", text(&archive)]).0, 200);
    run(Command::new("unzip")
        .env("LC_ALL", "C.UTF-8")
        .arg(&archive)
        .arg("-d")
        .arg(lab.path("out")));
    run(Command::new("diff")
        .args(["-r", "--no-dereference"])
        .arg(a.at("trip"))
        .arg(lab.path("out/trip")));
}

#[needs::fuse]
#[test]
fn a_node_without_the_volume_does_not_call_the_shared_file_deleted() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    nodes[0].cli(&["volume", "create", "media", "--nodes", "n1"]);
    let link = nodes[0].cli(&["share", ".", "--volume", "media"]);
    for flags in [&[][..], &["-H", "Accept: text/html"]] {
        let answer = || curl(&through(&nodes[1], &link), flags).1;
        wait_until(
            SOON,
            || answer().contains("does not store the shared files"),
            answer,
        );
    }
}

#[needs::namespaces]
#[needs::linux(6, 9)]
#[test]
fn one_setting_lets_another_machine_open_a_link() {
    let net = TestNetwork::bridge(2);
    let lab = TestCluster::new();
    let a = net.node(&lab, 1).start();
    a.write("f", "content");
    let from_other_machine = |url: &str, options: &[&str]| {
        let [nsenter, namespace] = net.nsenter_prefix(2);
        let mut curl = Command::new(nsenter);
        curl.arg(namespace).args(["curl", "-sSL", "--noproxy", "*"]);
        run(curl.args(options).arg(url))
    };
    let host = net.ip(1);
    for words in [
        &["web"][..],
        &["volume", "url"],
        &["share", "f", "--volume", "cell"],
    ] {
        let printed = a.try_cli(&[words, &["--host", &host]].concat());
        let warning = String::from_utf8_lossy(&printed.stderr);
        assert!(
            printed.status.success() && warning.contains("refuses this link"),
            "{printed:?}"
        );
    }
    let refused = from_other_machine(&share(&a, "f", &["--host", &host]), &[]);
    assert!(refused.contains("tls-self-signed=true"), "{refused}");

    a.cli(&["config", "set", "tls-self-signed=true"]);
    a.cli(&["node", "restart"]);
    let made = a.try_cli(&["share", "f", "--volume", "cell"]);
    assert!(made.stderr.is_empty(), "{made:?}");
    let link = String::from_utf8(made.stdout).unwrap();
    assert!(link.starts_with(&format!("https://{host}:")), "{link}");
    let certificate = a.state().join("tls-cert.pem");
    assert_eq!(
        from_other_machine(link.trim(), &["--cacert", text(&certificate)]),
        "content"
    );
}

#[needs::fuse]
#[test]
fn the_path_of_a_token_may_lie_in_a_mounted_folder() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    fs::create_dir(a.at("docs")).unwrap();
    for (given, meant) in [
        (text(&a.at("docs")), "docs"),
        ("/docs", "docs"),
        ("/later", "later"),
    ] {
        let made = a.cli(&["token", "create", "t", "--path", given, "--json"]);
        assert_eq!(serde_json::from_str::<Value>(&made).unwrap()["path"], meant);
        a.cli(&["token", "remove", "t"]);
    }
}

#[needs::fuse]
#[test]
fn no_gateway_makes_a_path_that_linux_cannot_name() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    fs::create_dir(node.at("in")).expect("made");
    node.wait_committed();
    let link = share(&node, "in", &["--upload", "1M"]);
    let directories = format!("{}/", "d".repeat(254)).repeat(16);
    let upload = |name: &str| {
        let url = format!("{}{directories}{name}", link.trim());
        curl(&url, &["-X", "PUT", "-d", "text"])
    };
    // With `in/`, a name of 12 bytes fills the 4,095 bytes.
    let (status, answer) = upload("thirteen-long");
    assert_eq!(status, 414, "{answer}");
    assert_eq!(fs::read_dir(node.at("in")).expect("listed").count(), 0);
    let (status, answer) = upload("twelve-bytes");
    assert!(status < 300, "{status}: {answer}");

    let token = create_token(&node, "writer --rights write");
    let header = format!("Authorization: Bearer {token}");
    let files = format!("http://{}/v1/files/cell", node.status().listen);
    let post = |rest: &str| curl(&format!("{files}/{rest}"), &["-X", "POST", "-H", &header]);
    for longer in ["in?rename-to=out", "in?copy-to=out"] {
        let (status, answer) = post(longer);
        assert_eq!(status, 400, "{answer}");
        assert!(answer.contains("4095 bytes"), "{answer}");
    }
    for fitting in ["in?rename-to=i", "i?rename-to=on"] {
        let (status, answer) = post(fitting);
        assert!(status < 300, "{status}: {answer}");
    }
}
