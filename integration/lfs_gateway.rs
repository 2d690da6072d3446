//! The git-lfs gateway, tested with the standard client and with invalid requests.

mod api;
pub(crate) mod client;
mod host;
mod pointers;

use std::path::Path;
use std::sync::atomic::Ordering;

use cellfs_interfaces::http::load_tls;
use testkit::fresh_noise;

use crate::git_gateway::combined_output;
use crate::git_gateway::host::{READ, TestServer, WRITE};
use crate::http_gateway::certificate;
use client::{LfsClient, sha256};

/// Starts a gateway and pushes a repository with the given git-lfs files.
fn start_with_files(files: &[(&str, &[u8])]) -> (TestServer, LfsClient) {
    let server = TestServer::start();
    let client = LfsClient::new();
    let first = client.repo("first");
    for (name, bytes) in files {
        std::fs::write(first.join(name), bytes).expect("written");
    }
    client.commit(&first, "large files");
    let url = server.url(WRITE, "cell");
    client.ok(&first, &["remote", "add", "origin", &url]);
    client.ok(&first, &["push", "-q", "origin", "main"]);
    (server, client)
}

fn assert_content(path: &Path, bytes: &[u8]) {
    let is = std::fs::read(path).expect("there");
    assert!(is == bytes, "{}: {} bytes", path.display(), is.len());
}

#[needs::programs("git-lfs")]
#[test]
fn pushed_files_can_be_cloned() {
    let large = fresh_noise(3 << 20);
    let files: [(&str, &[u8]); 4] = [
        ("a.bin", b"a"),
        ("b.bin", &large[..65_536]),
        ("c.bin", &large),
        ("empty.bin", b""),
    ];
    let (server, client) = start_with_files(&files);
    let mut ids: Vec<String> = files[..3].iter().map(|(_, b)| sha256(b)).collect();
    ids.sort();
    assert_eq!(server.objects("cell"), (ids, 0));
    let text = client.ok(&client.path("first"), &["show", "HEAD:c.bin"]);
    assert!(text.starts_with("version https://git-lfs"), "{text}");
    client.ok(
        &client.home(),
        &["clone", "-q", &server.url(READ, "cell"), "clone"],
    );
    let clone = client.path("clone");
    for (name, bytes) in files {
        assert_content(&clone.join(name), bytes);
    }
    client.ok(&clone, &["lfs", "fsck"]);
    // A second push uploads only the new file.
    let first = client.path("first");
    std::fs::write(first.join("d.bin"), b"another").expect("written");
    client.commit(&first, "another");
    let said = client.traced(&first, &["push", "origin", "main"]);
    let sent = said.matches("HTTP: PUT").count();
    assert_eq!(sent, 1, "{said}");
    client.ok(&clone, &["pull", "-q"]);
    assert_content(&clone.join("d.bin"), b"another");
    client.ok(&clone, &["lfs", "fetch", "--all"]);
    client.ok(&clone, &["lfs", "prune", "--verify-remote"]);
}

#[needs::programs("git-lfs", "openssl")]
#[test]
fn push_and_clone_work_over_tls() {
    let client = LfsClient::new();
    let (cert, key) = certificate(&client.home());
    let tls = load_tls(&cert, &key).expect("good");
    let server = TestServer::start_with("127.0.0.1:0", |site| site.tls = Some(tls));
    let url = server.url(WRITE, "cell").replace("http:", "https:");
    let first = client.repo("first");
    let bytes = fresh_noise(1 << 20);
    std::fs::write(first.join("a.bin"), &bytes).expect("written");
    client.commit(&first, "a");
    let said = client.traced(&first, &["push", &url, "main"]);
    assert!(said.contains("PUT https://"), "{said}");
    assert!(!said.contains("PUT http://"), "{said}");
    client.ok(&client.home(), &["clone", "-q", &url, "clone"]);
    assert_content(&client.path("clone/a.bin"), &bytes);
}

#[needs::programs("git-lfs")]
#[test]
fn read_token_can_download_but_not_upload() {
    let (server, client) = start_with_files(&[("a.bin", b"one")]);
    let first = client.path("first");
    std::fs::write(first.join("b.bin"), b"two").expect("written");
    client.commit(&first, "two");
    let before = server.objects("cell");
    let said = client.fails(&first, &["lfs", "push", &server.url(READ, "cell"), "main"]);
    assert!(said.contains("may read but not upload"), "{said}");
    client.fails(
        &first,
        &["lfs", "push", &server.url("wrong", "cell"), "main"],
    );
    client.fails(
        &first,
        &[
            "lfs",
            "lock",
            "a.bin",
            "--remote",
            &server.url(READ, "cell"),
        ],
    );
    assert_eq!(server.objects("cell"), before);
    let said = client.fails(
        &client.home(),
        &["clone", &server.url("wrong", "cell"), "never"],
    );
    assert!(said.contains("Authentication failed"), "{said}");
    client.ok(
        &client.home(),
        &["clone", "-q", &server.url(READ, "cell"), "clone"],
    );
    assert_content(&client.path("clone/a.bin"), b"one");
}

#[needs::programs("git-lfs")]
#[test]
fn interrupted_download_resumes() {
    let bytes = fresh_noise(2 << 20);
    let (server, client) = start_with_files(&[("a.bin", &bytes)]);
    let url = server.url(READ, "cell");
    let skip = "filter.lfs.smudge=git-lfs smudge --skip -- %f";
    let process = "filter.lfs.process=git-lfs filter-process --skip";
    let args = ["-c", skip, "-c", process, "clone", "-q", &url, "clone"];
    client.ok(&client.home(), &args);
    let clone = client.path("clone");
    let part = clone.join(format!(".git/lfs/incomplete/{}.part", sha256(&bytes)));
    std::fs::create_dir_all(part.parent().expect("a folder")).expect("made");
    std::fs::write(&part, &bytes[..1_500_000]).expect("written");
    let said = client.traced(&clone, &["lfs", "pull"]);
    assert!(said.contains("server accepted resume"), "{said}");
    assert!(said.contains("Range: bytes=1500000-2097151"), "{said}");
    assert_content(&clone.join("a.bin"), &bytes);
    client.ok(&clone, &["lfs", "fsck"]);
}

#[needs::programs("git-lfs")]
#[test]
fn missing_object_is_reported_and_others_download() {
    let (server, client) = start_with_files(&[("a.bin", b"one"), ("b.bin", b"two")]);
    let gone = server.lfs("cell").join("objects").join(sha256(b"two"));
    std::fs::remove_file(gone).expect("removed");
    let url = server.url(READ, "cell");
    let skip = "filter.lfs.smudge=git-lfs smudge --skip -- %f";
    let process = "filter.lfs.process=git-lfs filter-process --skip";
    let args = ["-c", skip, "-c", process, "clone", "-q", &url, "clone"];
    client.ok(&client.home(), &args);
    let clone = client.path("clone");
    let said = client.fails(&clone, &["lfs", "pull"]);
    assert!(said.contains("is not on this node"), "{said}");
    assert!(said.contains(&sha256(b"two")), "{said}");
    client.ok(&clone, &["lfs", "pull", "--include", "a.bin"]);
    assert_content(&clone.join("a.bin"), b"one");
}

#[needs::programs("git-lfs")]
#[test]
fn full_disk_rejects_the_upload() {
    let (server, client) = start_with_files(&[("a.bin", b"one")]);
    let before = server.objects("cell");
    server.host.is_full.store(true, Ordering::SeqCst);
    let first = client.path("first");
    std::fs::write(first.join("b.bin"), fresh_noise(1 << 20)).expect("written");
    client.commit(&first, "two");
    let said = client.fails(&first, &["push", "origin", "main"]);
    assert!(said.contains("the disk of this node is full"), "{said}");
    assert_eq!(server.objects("cell"), before);
    server.host.is_full.store(false, Ordering::SeqCst);
    client.ok(&first, &["push", "-q", "origin", "main"]);
    assert_eq!(server.objects("cell").0.len(), 2);
}

#[slow]
#[needs::programs("git-lfs")]
#[test]
fn locks_are_created_listed_enforced_and_released() {
    let (server, client) = start_with_files(&[("a.bin", b"one"), ("b.bin", b"two")]);
    let as_who = |who: &str| {
        server
            .url(WRITE, "cell")
            .replace("cell:", &format!("cell+{who}:"))
    };
    let clones = ["anna", "ben"].map(|who| {
        client.ok(&client.home(), &["clone", "-q", &as_who(who), who]);
        client.path(who)
    });
    let [anna, ben] = &clones;
    let said = client.ok(anna, &["lfs", "lock", "a.bin"]);
    assert!(said.contains("Locked a.bin"), "{said}");
    let said = client.fails(ben, &["lfs", "lock", "a.bin"]);
    assert!(said.contains("a.bin is locked already"), "{said}");
    let said = client.ok(ben, &["lfs", "locks"]);
    assert!(said.contains("a.bin") && said.contains("anna"), "{said}");
    let said = client.ok(ben, &["lfs", "locks", "--verify"]);
    assert!(said.starts_with("  a.bin"), "{said}");
    let said = client.ok(anna, &["lfs", "locks", "--verify"]);
    assert!(said.starts_with("O a.bin"), "{said}");
    client.ok(ben, &["lfs", "lock", "b.bin"]);
    let said = client.ok(anna, &["lfs", "locks", "--path", "b.bin"]);
    assert!(said.contains("b.bin") && !said.contains("a.bin"), "{said}");
    // A file locked by a different user cannot be pushed.
    std::fs::write(ben.join("b.bin"), b"mine").expect("written");
    client.commit(ben, "mine");
    client.ok(ben, &["push", "-q", "origin", "main"]);
    std::fs::write(ben.join("a.bin"), b"not mine").expect("written");
    client.commit(ben, "not mine");
    let said = client.fails(
        ben,
        &["-c", "lfs.locksverify=true", "push", "origin", "main"],
    );
    assert!(said.contains("a.bin") && said.contains("anna"), "{said}");
    let said = client.fails(ben, &["lfs", "unlock", "a.bin"]);
    assert!(said.contains("the lock is held by anna"), "{said}");
    client.ok(ben, &["lfs", "unlock", "--force", "a.bin"]);
    client.ok(ben, &["lfs", "unlock", "b.bin"]);
    assert_eq!(client.ok(anna, &["lfs", "locks"]), "");
    client.ok(ben, &["push", "-q", "origin", "main"]);
}

#[slow]
#[needs::programs("git-lfs")]
#[test]
fn many_files_and_locks_are_paginated() {
    let server = TestServer::start();
    let client = LfsClient::new();
    let first = client.repo("first");
    for n in 0..250 {
        std::fs::write(first.join(format!("{n}.bin")), format!("file {n}")).expect("written");
    }
    client.commit(&first, "many");
    client.ok(
        &first,
        &["remote", "add", "origin", &server.url(WRITE, "cell")],
    );
    client.ok(&first, &["push", "-q", "origin", "main"]);
    assert_eq!(server.objects("cell").0.len(), 250);
    for n in 0..205 {
        let body = format!(r#"{{"path":"{n}.bin"}}"#);
        let r = api::json(&server, "POST", "cell", "locks", WRITE, &body);
        assert_eq!(r.status, 201, "{}", r.text());
    }
    let all = client.ok(&first, &["lfs", "locks"]);
    assert_eq!(all.lines().count(), 205);
    let few = client.ok(&first, &["lfs", "locks", "--limit", "7"]);
    assert_eq!(few.lines().count(), 7);
    let said = client.ok_with_stderr(&first, &["lfs", "locks", "--verify"]);
    assert_eq!(
        said.lines().filter(|l| l.starts_with("O ")).count(),
        205,
        "{said}"
    );
    client.ok(
        &client.home(),
        &["clone", "-q", &server.url(READ, "cell"), "clone"],
    );
    assert_content(&client.path("clone/249.bin"), b"file 249");
}

#[needs::programs("git-lfs")]
#[test]
fn only_a_push_creates_a_volume() {
    let server = TestServer::start();
    let client = LfsClient::new();
    let first = client.repo("first");
    std::fs::write(first.join("a.bin"), b"one").expect("written");
    client.commit(&first, "one");
    let url = server.url(WRITE, "new");
    client.ok(&first, &["remote", "add", "origin", &url]);
    client.fails(
        &first,
        &["lfs", "fetch", "origin", "main", "--all", "--refetch"],
    );
    let out = client.run(&first, &["lfs", "locks", "--verify"]);
    assert!(out.status.success(), "{}", combined_output(&out));
    assert!(!server.repo("new").exists());
    client.ok(&first, &["push", "-q", "origin", "main"]);
    client.ok(&client.home(), &["clone", "-q", &url, "clone"]);
    assert_content(&client.path("clone/a.bin"), b"one");
}
