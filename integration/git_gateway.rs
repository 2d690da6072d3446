//! A standard git client against the git gateway over HTTP, backed by a plain bare repository.

pub(crate) mod host;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use cellfs_interfaces::git::CHILDREN_MAX;

use host::{READ, TestServer, WRITE};

/// Returns a git command with no user configuration, a fixed author and no password prompts.
pub(crate) fn git(dir: &Path, args: &[&str]) -> Command {
    let mut c = Command::new("git");
    c.args(["-c", "init.defaultBranch=main", "-c", "gc.auto=0"])
        .args(args)
        .current_dir(dir)
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap_or_default())
        .env("HOME", dir)
        .env("GIT_CONFIG_NOSYSTEM", "1")
        .env("GIT_TERMINAL_PROMPT", "0")
        .env("LC_ALL", "C");
    for who in ["AUTHOR", "COMMITTER"] {
        c.env(format!("GIT_{who}_NAME"), "A U Thor")
            .env(format!("GIT_{who}_EMAIL"), "author@example.com");
    }
    c
}

pub(crate) fn combined_output(out: &Output) -> String {
    String::from_utf8_lossy(&[&out.stdout[..], &out.stderr[..]].concat()).into_owned()
}

fn ok(dir: &Path, words: &[&str]) -> String {
    let out = git(dir, words).output().expect("git runs");
    assert!(
        out.status.success(),
        "git {words:?}: {}",
        combined_output(&out)
    );
    String::from_utf8_lossy(&out.stdout).trim().to_owned()
}

fn fails(dir: &Path, words: &[&str]) -> String {
    let out = git(dir, words).output().expect("git runs");
    assert!(
        !out.status.success(),
        "git {words:?} succeeded: {}",
        combined_output(&out)
    );
    combined_output(&out)
}

fn commit(repo: &Path, file: &str, text: &str) -> String {
    std::fs::write(repo.join(file), text).expect("written");
    ok(repo, &["add", "-A"]);
    ok(repo, &["commit", "-q", "-m", &format!("write {file}")]);
    ok(repo, &["rev-parse", "HEAD"])
}

/// Starts a gateway, pushes a commit and creates a clone.
fn start_with_clone() -> (TestServer, tempfile::TempDir) {
    let server = TestServer::start();
    let home = tempfile::tempdir().expect("tempdir");
    let first = home.path().join("first");
    std::fs::create_dir(&first).expect("made");
    ok(&first, &["init", "-q"]);
    commit(&first, "a", "1\n");
    ok(&first, &["push", "-q", &server.url(WRITE, "cell"), "main"]);
    ok(
        home.path(),
        &["clone", "-q", &server.url(WRITE, "cell"), "clone"],
    );
    (server, home)
}

#[test]
fn clone_fetch_pull_push_round_trip() {
    let (server, home) = start_with_clone();
    let first = home.path().join("first");
    let clone = home.path().join("clone");
    ok(
        &first,
        &["remote", "add", "origin", &server.url(READ, "cell")],
    );
    for round in 0..5 {
        let id = commit(&clone, "b", &format!("{round}\n"));
        ok(&clone, &["push", "-q"]);
        assert_eq!(server.repo_ref("cell", "refs/heads/main"), Some(id.clone()));
        ok(&first, &["pull", "-q", "--ff-only", "origin", "main"]);
        assert_eq!(ok(&first, &["rev-parse", "HEAD"]), id);
    }
    let fsck = git(&server.repo("cell"), &["fsck", "--strict"]).output();
    assert!(fsck.expect("git runs").status.success());
    assert!(server.host.publish_count() > 0);
}

#[test]
fn branches_tags_and_deletions_reach_the_host() {
    let (server, home) = start_with_clone();
    let clone = home.path().join("clone");
    ok(&clone, &["checkout", "-q", "-b", "topic"]);
    let id = commit(&clone, "t", "t\n");
    ok(&clone, &["tag", "-a", "v1", "-m", "one"]);
    ok(&clone, &["push", "-q", "origin", "topic", "v1"]);
    assert_eq!(server.repo_ref("cell", "refs/heads/topic"), Some(id));
    assert!(server.repo_ref("cell", "refs/tags/v1").is_some());
    ok(&clone, &["push", "-q", "origin", ":topic"]);
    assert_eq!(server.repo_ref("cell", "refs/heads/topic"), None);
    let last = server.host.pushes().pop().expect("pushed");
    assert!(
        last.updates
            .iter()
            .all(|u| u.new.is_none() && u.old.is_some())
    );
}

#[test]
fn diverged_push_reaches_the_host_only_when_forced() {
    let (server, home) = start_with_clone();
    let first = home.path().join("first");
    let clone = home.path().join("clone");
    let theirs = commit(&clone, "c", "theirs\n");
    ok(&clone, &["push", "-q"]);
    let ours = commit(&first, "c", "ours\n");
    let url = server.url(WRITE, "cell");
    let before = server.host.pushes().len();
    let why = fails(&first, &["push", &url, "main"]);
    assert!(why.contains("fetch first"), "{why}");
    assert_eq!(server.host.pushes().len(), before);
    ok(&first, &["push", "-q", &url, "+main"]);
    let last = server.host.pushes().pop().expect("pushed");
    let update = last.updates.first().expect("one ref");
    assert_eq!(update.old.map(|o| o.to_string()), Some(theirs));
    assert_eq!(update.new.map(|o| o.to_string()), Some(ours));
}

#[test]
fn tokens_control_read_and_write_access() {
    let (server, home) = start_with_clone();
    let clone = home.path().join("clone");
    commit(&clone, "d", "d\n");
    let before = server.host.pushes().len();
    for (token, why) in [
        (READ, "may read but not push"),
        ("wrong", "Authentication failed"),
    ] {
        let said = fails(&clone, &["push", &server.url(token, "cell"), "main"]);
        let status = said.contains("403") || said.contains(why);
        assert!(status, "{token}: {said}");
    }
    fails(home.path(), &["clone", &server.url("wrong", "cell"), "x"]);
    let open = format!("http://{}/cell.git", server.addr);
    let said = fails(home.path(), &["ls-remote", &open]);
    assert!(said.contains("could not read Username"), "{said}");
    assert_eq!(server.host.pushes().len(), before);
    ok(
        home.path(),
        &["clone", "-q", &server.url(READ, "cell"), "y"],
    );
}

#[test]
fn only_a_push_creates_a_volume() {
    let (server, home) = start_with_clone();
    let clone = home.path().join("clone");
    let url = server.url(WRITE, "new");
    let said = fails(&clone, &["fetch", &url]);
    assert!(said.contains("not found"), "{said}");
    ok(&clone, &["push", "-q", "--dry-run", &url, "main"]);
    assert!(!server.repo("new").exists());
    ok(&clone, &["push", "-q", &url, "main"]);
    let id = ok(&clone, &["rev-parse", "HEAD"]);
    assert_eq!(server.repo_ref("new", "refs/heads/main"), Some(id));
    assert!(fails(&clone, &["push", &server.url(WRITE, "..x"), "main"]).contains("not found"));
}

#[slow]
#[test]
fn large_push_and_fetch_are_streamed() {
    let (server, home) = start_with_clone();
    let clone = home.path().join("clone");
    let mut bytes = vec![0; 6 << 20];
    getrandom::fill(&mut bytes).expect("chance");
    std::fs::write(clone.join("big"), &bytes).expect("written");
    ok(&clone, &["add", "-A"]);
    ok(&clone, &["commit", "-q", "-m", "big"]);
    ok(&clone, &["push", "-q"]);
    ok(
        home.path(),
        &["clone", "-q", &server.url(READ, "cell"), "again"],
    );
    let again = std::fs::read(home.path().join("again/big")).expect("there");
    assert!(again == bytes);
    // Every push creates a single pack and no loose objects, so there are few files to sync.
    let count = ok(&server.repo("cell"), &["count-objects", "-v"]);
    assert!(
        count.contains("count: 0\n") && count.contains("packs: 2"),
        "{count}"
    );
}

#[slow]
#[test]
fn many_refs_are_listed_and_negotiated_with_gzip() {
    let (server, home) = start_with_clone();
    let clone = home.path().join("clone");
    let head = ok(&clone, &["rev-parse", "HEAD"]);
    // Write packed refs directly, because loose refs are slow on some disks.
    let refs: String = (0..1_500)
        .map(|n| format!("{head} refs/tags/t{n:04}\n"))
        .collect();
    std::fs::write(clone.join(".git/packed-refs"), refs).expect("written");
    ok(&clone, &["push", "-q", "--tags"]);
    assert_eq!(
        server.host.pushes().pop().expect("pushed").updates.len(),
        1_500
    );
    let listed = ok(home.path(), &["ls-remote", &server.url(READ, "cell")]);
    assert_eq!(listed.lines().count(), 1_502);
    // Diverged histories make the client send hundreds of haves, gzipped.
    let commits: String = (1..=300)
        .map(|n| {
            let from = if n == 1 {
                format!("from {head}\n")
            } else {
                String::new()
            };
            format!(
                "commit refs/heads/main\ncommitter A <a@b> {} +0000\ndata 0\n{from}\n",
                2_000_000_000 + n
            )
        })
        .collect();
    feed(
        &mut git(&clone, &["fast-import", "--quiet", "--force"]),
        &commits,
    );
    let other = home.path().join("first");
    commit(&other, "z", "z\n");
    ok(
        &other,
        &["push", "-q", &server.url(WRITE, "cell"), "main:other"],
    );
    let trace = git(&clone, &["fetch", "-q", "origin", "other"])
        .env("GIT_TRACE_CURL", "1")
        .output()
        .expect("git runs");
    let trace = combined_output(&trace);
    assert!(
        trace.to_lowercase().contains("content-encoding: gzip"),
        "{trace}"
    );
    ok(&clone, &["cat-file", "-e", "FETCH_HEAD"]);
}

fn feed(command: &mut Command, text: &str) {
    let mut child = command
        .stdin(std::process::Stdio::piped())
        .spawn()
        .expect("git runs");
    let mut stdin = child.stdin.take().expect("piped");
    stdin.write_all(text.as_bytes()).expect("fed");
    drop(stdin);
    assert!(child.wait().expect("waited").success());
}

#[test]
fn all_protocol_versions_work() {
    let (server, home) = start_with_clone();
    for (version, publishes) in [(0, 1), (1, 1), (2, 1)] {
        let before = server.host.publish_count();
        let name = format!("v{version}");
        let url = server.url(READ, "cell");
        let protocol = format!("protocol.version={version}");
        let out = git(home.path(), &["-c", &protocol, "clone", &url, &name])
            .env("GIT_TRACE_PACKET", "1")
            .output()
            .expect("git runs");
        let said = combined_output(&out);
        assert!(out.status.success(), "{said}");
        assert_eq!(said.contains("< version 2"), version == 2, "{said}");
        assert_eq!(
            server.host.publish_count() - before,
            publishes,
            "version {version}"
        );
    }
}

#[test]
fn atomic_push_is_all_or_nothing() {
    let (server, home) = start_with_clone();
    let clone = home.path().join("clone");
    commit(&clone, "e", "e\n");
    server.host.refuse("refs/heads/bad");
    let url = server.url(WRITE, "cell");
    let args = ["push", "--atomic", &url, "main:good", "main:bad"];
    let said = fails(&clone, &args);
    assert!(said.contains("not this one"), "{said}");
    assert_eq!(server.repo_ref("cell", "refs/heads/good"), None);
    assert!(server.host.pushes().last().is_some_and(|p| p.atomic));
    // git itself refuses hidden refs; the rest of an atomic push must not pass.
    let args = ["push", "--atomic", &url, "main:good", "main:refs/cellfs/x"];
    let before = server.host.pushes().len();
    fails(&clone, &args);
    assert_eq!(server.repo_ref("cell", "refs/heads/good"), None);
    assert_eq!(server.host.pushes().len(), before);
    fails(&clone, &["push", &url, "main:good", "main:bad"]);
    assert!(server.repo_ref("cell", "refs/heads/good").is_some());
}

#[test]
fn a_vetoed_push_leaves_no_object() {
    let (server, home) = start_with_clone();
    let clone = home.path().join("clone");
    let id = commit(&clone, "f", "f\n");
    server.host.veto("the disk is full");
    let said = fails(&clone, &["push", "origin", "main"]);
    assert!(said.contains("the disk is full"), "{said}");
    fails(&server.repo("cell"), &["cat-file", "-e", &id]);
    assert_eq!(server.host.pushes().len(), 1);
}

#[test]
fn legacy_objects_are_accepted_and_unsafe_objects_rejected() {
    let (server, home) = start_with_clone();
    let clone = home.path().join("clone");
    let blob = ok(&clone, &["rev-parse", "HEAD:a"]);
    let write = |kind: &str, bytes: &[u8]| {
        let args = ["hash-object", "-t", kind, "-w", "--stdin", "--literally"];
        let mut c = git(&clone, &args);
        c.stdin(std::process::Stdio::piped())
            .stdout(std::process::Stdio::piped());
        let mut child = c.spawn().expect("git runs");
        child
            .stdin
            .take()
            .expect("piped")
            .write_all(bytes)
            .expect("fed");
        let out = child.wait_with_output().expect("waited");
        String::from_utf8(out.stdout)
            .expect("hex")
            .trim()
            .to_owned()
    };
    let raw = |id: &str| data_encoding::HEXLOWER.decode(id.as_bytes()).expect("hex");
    let entry = |mode: &str, name: &str, id: &str| {
        [format!("{mode} {name}\0").as_bytes(), &raw(id)].concat()
    };
    let inner = write("tree", &entry("100644", "x", &blob));
    let old = write("tree", &entry("040000", "dir", &inner));
    let commit_of = |tree: &str| {
        let text = format!("tree {tree}\nauthor <a@b> 1 +051800\ncommitter A <a> 1 +0000\n\nold\n");
        write("commit", text.as_bytes())
    };
    let url = server.url(WRITE, "old");
    ok(
        &clone,
        &[
            "push",
            "-q",
            &url,
            &format!("{}:refs/heads/main", commit_of(&old)),
        ],
    );
    let fsck = git(&server.repo("old"), &["fsck", "--strict"]).output();
    assert!(fsck.expect("git runs").status.success());
    let evil = write("tree", &entry("100644", ".git", &blob));
    let said = fails(
        &clone,
        &[
            "push",
            &url,
            &format!("{}:refs/heads/evil", commit_of(&evil)),
        ],
    );
    assert!(said.contains("hasDotgit"), "{said}");
    assert_eq!(server.repo_ref("old", "refs/heads/evil"), None);
}

#[test]
fn interrupted_push_moves_no_ref_and_leaves_no_quarantine() {
    let (server, _home) = start_with_clone();
    let before = server.host.pushes().len();
    let body = format!(
        "POST /cell.git/git-receive-pack HTTP/1.1\r\nHost: x\r\nAuthorization: Basic {}\r\n\
         Content-Type: application/x-git-receive-pack-request\r\nContent-Length: 1000000\r\n\r\n",
        data_encoding::BASE64.encode(format!("cell:{WRITE}").as_bytes())
    );
    let line = format!(
        "{} {} refs/heads/x\0report-status",
        "0".repeat(40),
        "1".repeat(40)
    );
    let mut stream = TcpStream::connect(server.addr).expect("connected");
    stream.write_all(body.as_bytes()).expect("sent");
    write!(
        stream,
        "{:04x}{line}0000PACK\0\0\0\x02\0\0\0\x09",
        line.len() + 4
    )
    .expect("sent");
    let objects = server.repo("cell").join("objects");
    let quarantined = || {
        std::fs::read_dir(&objects).is_ok_and(|entries| {
            entries
                .flatten()
                .any(|e| e.file_name().to_string_lossy().starts_with("tmp_objdir"))
        })
    };
    host::eventually("the quarantine is there", quarantined);
    drop(stream);
    host::eventually("the quarantine has gone", || !quarantined());
    assert_eq!(server.host.pushes().len(), before);
}

#[test]
fn internal_refs_are_hidden_and_published_commits_stay_fetchable() {
    let (server, home) = start_with_clone();
    let clone = home.path().join("clone");
    let old = ok(&clone, &["rev-parse", "HEAD"]);
    let repo = server.repo("cell");
    ok(&repo, &["update-ref", "refs/cellfs/heads/n1", &old]);
    let url = server.url(READ, "cell");
    assert!(!ok(home.path(), &["ls-remote", &url]).contains("refs/cellfs"));
    ok(&clone, &["commit", "-q", "--amend", "-m", "another"]);
    ok(&clone, &["push", "-q", "-f"]);
    let empty = home.path().join("empty");
    std::fs::create_dir(&empty).expect("made");
    ok(&empty, &["init", "-q"]);
    ok(&empty, &["fetch", "-q", &url, &old]);
    ok(
        &empty,
        &[
            "clone",
            "-q",
            "--filter=blob:none",
            "--bare",
            &url,
            "../partial",
        ],
    );
}

/// Returns the number of processes working on `repo`.
fn git_process_count(repo: &Path) -> usize {
    let repo = repo.display().to_string();
    let all = std::fs::read_dir("/proc").expect("proc");
    all.flatten()
        .filter_map(|p| std::fs::read(p.path().join("cmdline")).ok())
        .filter(|c| String::from_utf8_lossy(c).contains(&repo))
        .count()
}

#[slow]
#[test]
fn client_disconnect_stops_the_git_process() {
    let (server, home) = start_with_clone();
    let clone = home.path().join("clone");
    let mut bytes = vec![0; 24 << 20];
    getrandom::fill(&mut bytes).expect("chance");
    std::fs::write(clone.join("big"), &bytes).expect("written");
    ok(&clone, &["add", "-A"]);
    ok(&clone, &["commit", "-q", "-m", "big"]);
    ok(&clone, &["push", "-q"]);
    let id = ok(&clone, &["rev-parse", "HEAD"]);
    let body = format!("0011command=fetch00010032want {id}\n0009done\n0000");
    let head = format!(
        "POST /cell.git/git-upload-pack HTTP/1.1\r\nHost: x\r\nAuthorization: Basic {}\r\n\
         Content-Type: application/x-git-upload-pack-request\r\nGit-Protocol: version=2\r\n\
         Content-Length: {}\r\n\r\n",
        data_encoding::BASE64.encode(format!("cell:{READ}").as_bytes()),
        body.len()
    );
    let mut stream = TcpStream::connect(server.addr).expect("connected");
    stream.write_all(head.as_bytes()).expect("sent");
    stream.write_all(body.as_bytes()).expect("sent");
    let repo = server.repo("cell");
    host::eventually("git is at work", || git_process_count(&repo) > 0);
    // git blocks while the client does not read.
    std::thread::sleep(Duration::from_millis(300));
    assert!(git_process_count(&repo) > 0);
    drop(stream);
    host::eventually("git has gone", || git_process_count(&repo) == 0);
}

/// Sends `body` as the start of a push request of `length` bytes.
fn send_push(server: &TestServer, body: &str, length: usize) -> TcpStream {
    let request = format!(
        "POST /cell.git/git-receive-pack HTTP/1.1\r\nHost: x\r\nAuthorization: Basic {}\r\n\
         Content-Type: application/x-git-receive-pack-request\r\n\
         Content-Length: {length}\r\n\r\n{body}",
        data_encoding::BASE64.encode(format!("cell:{WRITE}").as_bytes()),
    );
    let mut stream = TcpStream::connect(server.addr).expect("connected");
    stream.write_all(request.as_bytes()).expect("sent");
    stream
}

#[test]
fn clients_beyond_the_process_limit_are_queued() {
    let (server, _home) = start_with_clone();
    let repo = server.repo("cell");
    // git waits for the rest of this packet, and keeps its slot meanwhile.
    let unfinished = format!("0100{}", "0".repeat(100));
    let stall = |_| send_push(&server, &unfinished, 1000);
    let mut stalled: Vec<_> = (0..CHILDREN_MAX).map(stall).collect();
    host::eventually("every slot is taken", || {
        git_process_count(&repo) == CHILDREN_MAX
    });
    // An empty push is answered as soon as it has a slot.
    let mut queued = send_push(&server, "0000", 4);
    let mut status_within = |timeout| {
        let mut status = [0; 12];
        queued.set_read_timeout(Some(timeout)).expect("set");
        let read = queued.read_exact(&mut status);
        read.map(|()| status).map_err(|error| error.kind())
    };
    let early = status_within(Duration::from_millis(500));
    assert_eq!(early, Err(std::io::ErrorKind::WouldBlock));
    stalled.pop();
    assert_eq!(status_within(Duration::from_secs(60)), Ok(*b"HTTP/1.1 200"));
}
