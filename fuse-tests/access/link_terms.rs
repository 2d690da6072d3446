//! Links that show nothing, and links with a password.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::process::{Command, Output, Stdio};

use harness::{RunningNode, TestCluster};

use super::links::{curl, secret_of, share, text, through};
use super::{assert_refused, request};
use crate::conflicts::names;

pub(super) fn share_with_password(node: &RunningNode, flags: &[&str], input: &str) -> Output {
    let mut child = Command::new(harness::program())
        .args(["share", "--password", "--volume", "cell", "--state"])
        .arg(node.state())
        .args(flags)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("it starts");
    let mut keyboard = child.stdin.take().expect("piped");
    keyboard.write_all(input.as_bytes()).expect("typed");
    drop(keyboard);
    child.wait_with_output().expect("a child")
}

#[needs::fuse]
#[test]
fn a_link_for_uploads_only_shows_nothing_and_finds_free_names() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    fs::create_dir_all(node.at("inbox/photos")).expect("created");
    node.write("inbox/cv.pdf", "private");
    node.write("inbox/notes", "private");
    let link = share(&node, "inbox", &["--upload", "1M", "--upload-only"]);
    let secret = secret_of(&link);
    let pages = link.replace("/-/link/", "/-/");

    for below in ["", "cv.pdf", "missing", "photos/"] {
        assert_eq!(curl(&format!("{link}{below}"), &[]).0, 403, "{below}");
        let target = format!("/v1/files/cell/inbox/{below}");
        assert_eq!(request(&node, secret, &target, &[]).0, 403, "{below}");
    }
    for page in [
        "files",
        "files?q=cv",
        "content?",
        "archive?",
        "thumbnail?",
        "markdown?",
        "tag?",
        "rename?",
    ] {
        let [taken, free] = ["cv.pdf", "no.pdf"].map(|name| {
            let separator = if page.contains('?') { '&' } else { '?' };
            let (status, body) = curl(
                &format!("{pages}{page}{separator}path={name}&name={name}"),
                &[],
            );
            (status, body.replace(name, "NAME"))
        });
        assert_eq!(taken, free, "{page}");
        assert!(!taken.1.contains("private"), "{page}");
    }
    assert!(
        curl(&link, &["-H", "Accept: text/html"])
            .1
            .contains("Send files")
    );

    let put = |name: &str, content: &str| {
        let answer = curl(
            &format!("{link}{name}"),
            &["-X", "PUT", "--data-binary", content],
        );
        assert_eq!(answer, (201, "stored\n".into()), "{name}");
    };
    std::thread::scope(|scope| {
        for number in 0..8 {
            scope.spawn(move || put("cv.pdf", &number.to_string()));
        }
    });
    let sent = (2..10).map(|number| node.read(&format!("inbox/cv ({number}).pdf")));
    assert_eq!(BTreeSet::from_iter(sent).len(), 8);
    assert_eq!(node.read("inbox/cv.pdf"), "private");
    for name in [
        "photos/a",
        "notes/a",
        "notes/b",
        "notes-wal",
        "photos",
        "inbox",
    ] {
        put(name, "sent");
    }
    put("photos/", "");
    for name in [
        "photos/a",
        "notes (2)/a",
        "notes (2)/b",
        "notes-wal (2)",
        "photos (2)",
        "inbox",
    ] {
        assert_eq!(node.read(&format!("inbox/{name}")), "sent");
    }
    assert_eq!(names(&node.at("inbox")).len(), 15);
    assert_refused(
        &node.try_cli(&["share", "inbox", "--volume", "cell", "--upload-only"]),
        "--upload",
    );
}

#[needs::fuse]
#[test]
fn a_link_with_a_password_opens_no_way_without_it_and_limits_guesses() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let node = &nodes[0];
    fs::create_dir(node.at("out")).expect("created");
    node.write("out/offer", "100");
    for unusable in ["", "\n", "a\tb\n", &"x".repeat(257)] {
        assert_eq!(
            share_with_password(node, &["out"], unusable).status.code(),
            Some(2)
        );
    }
    let output = share_with_password(node, &["out", "--upload", "1M"], "grün: 1\r\n");
    let link = String::from_utf8(output.stdout)
        .expect("text")
        .trim()
        .to_owned();
    let secret = secret_of(&link);
    let right = ["-u", "guest:grün: 1"];
    let file = format!("{link}offer");
    let page = link.replace("/-/link/", "/-/") + "content?path=offer";
    let upload = lab.path("answer");
    fs::write(&upload, "90").expect("written");

    for url in [&file, &page] {
        assert_eq!(curl(url, &[]).0, 401);
        assert_eq!(curl(url, &right), (200, "100".into()));
    }
    assert_eq!(
        request(node, secret, "/v1/files/cell/out/offer", &[]).0,
        401
    );
    assert_eq!(curl(&link, &["-T", text(&upload)]).0, 401);
    assert_eq!(
        curl(&link, &["-T", text(&upload), right[0], right[1]]).0,
        201
    );
    assert_eq!(node.read("out/answer"), "90");
    assert!(
        node.cli(&["token", "list"])
            .contains("1.0 KiB of 1.0 MiB uploaded, password")
    );

    // The test may be slow enough to earn further guesses.
    let is_limited = |guess: &usize| curl(&page, &["-u", &format!("guest:{guess}")]).0 == 429;
    assert!((0..20).find(is_limited).is_some_and(|count| count >= 10));
    nodes[1].wait_for("out/offer", "100");
    assert_eq!(
        curl(&through(&nodes[1], &file), &right),
        (200, "100".into())
    );
}

#[needs::fuse]
#[test]
fn a_password_that_is_hard_to_type_gets_a_warning() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    fs::create_dir(node.at("out")).expect("made");
    for (password, is_warned) in [
        ("blue lake\n", false),
        ("blue\u{a0}lake\n", true),
        ("blue lake \n", true),
    ] {
        let output = share_with_password(&node, &["out"], password);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{said}");
        assert_eq!(said.contains("may be refused"), is_warned, "{said}");
    }
}
