//! System call ordering: data is durable before a node announces a head or acknowledges a push.
//!
//! The node runs under `strace`, which delays every fsync. A premature announcement would reach the
//! peer or git client during the delay.

use std::ffi::OsString;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use harness::trace::{self, SyscallTrace, TracedCall};
use harness::{TestCluster, git};
use sha2::Digest;

/// The delay added to every fsync.
const FSYNC_DELAY: Duration = Duration::from_millis(150);

fn strace(to: &Path) -> Vec<OsString> {
    let mut line: Vec<OsString> = vec!["strace".into(), "-f".into(), "-y".into(), "-xx".into()];
    line.extend(["-ttt", "-T", "-s", "16777216", "-e"].map(Into::into));
    line.push(format!("trace={},sendto,sendmsg", trace::CALLS).into());
    line.push("-e".into());
    let us = FSYNC_DELAY.as_micros();
    line.push(format!("inject=fsync,fdatasync:delay_enter={us}").into());
    line.extend(["-o".into(), to.into()]);
    line
}

fn now() -> f64 {
    let t = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    t.expect("after 1970").as_secs_f64()
}

fn path(c: &TracedCall) -> PathBuf {
    let a = c.args.first();
    a.and_then(|a| a.path.clone()).unwrap_or_default()
}

fn is_sync(c: &TracedCall) -> bool {
    matches!(c.name.as_str(), "fsync" | "fdatasync") && c.ret == 0
}

/// Returns the index of the first matching call at or after `from`. Calls are in completion order.
fn find(t: &SyscallTrace, from: usize, what: &str, is: impl Fn(&TracedCall) -> bool) -> usize {
    let found = t.calls.iter().skip(from).position(is);
    from + found.unwrap_or_else(|| panic!("no {what} after call {from} of {}", t.calls.len()))
}

/// Finds the sequence of calls that makes a large commit durable. Returns the last call's index.
fn large_commit(t: &SyscallTrace, from: usize) -> usize {
    let ends = |c: &TracedCall, e: &str| path(c).to_string_lossy().ends_with(e);
    let within = |c: &TracedCall, d: &str| path(c).to_string_lossy().contains(d);
    let synced = |ext: &str| {
        find(t, from, ext, |c| {
            is_sync(c) && within(c, "/git/incoming/") && ends(c, ext)
        })
    };
    let both = synced(".pack").max(synced(".idx"));
    let named = find(t, both, "rename of an index", |c| {
        let to = c.args.last().map(|a| a.bytes.clone()).unwrap_or_default();
        c.name.starts_with("rename") && String::from_utf8_lossy(&to).ends_with(".idx")
    });
    let dir = find(t, named, "fsync of the packs' directory", |c| {
        is_sync(c) && ends(c, "/git/objects/pack")
    });
    let record = find(t, dir, "head record", |c| {
        c.name == "write" && within(c, "/journal/")
    });
    find(t, record, "fsync of the journal", |c| {
        is_sync(c) && within(c, "/journal/")
    })
}

/// Like `large_commit`, for a small commit whose objects go to the journal.
fn small_commit(t: &SyscallTrace, from: usize) -> usize {
    let journal = |c: &TracedCall| path(c).to_string_lossy().contains("/journal/");
    let objects = find(t, from, "entry with objects", |c| {
        let holds = |b: &[u8]| b.windows(8).any(|w| w == b"PACK\0\0\0\x02");
        c.name == "write" && journal(c) && c.args.iter().any(|a| holds(&a.bytes))
    });
    let record = find(t, objects + 1, "head record", |c| {
        c.name == "write" && journal(c)
    });
    find(t, record, "fsync of the journal", |c| {
        is_sync(c) && journal(c)
    })
}

/// Writes `edit` on a traced node and asserts that the peer sees the edit only after the call found
/// by `durable`. `fsyncs` is the expected number of sequential fsyncs.
fn assert_durable_before_visible(
    edit: &str,
    fsyncs: f64,
    durable: fn(&SyscallTrace, usize) -> usize,
) {
    let lab = TestCluster::new();
    let log = lab.path("trace");
    let a = lab.node("a").under(strace(&log)).start();
    let b = lab.node("b").join(&a.invite(1)).start();
    a.write("first", "first");
    b.wait_for("first", "first");
    let began = now();
    a.write("edit", edit);
    b.wait_for("edit", edit);
    let seen = now();
    assert!(a.terminate(), "it ended in order");
    drop(b);
    let t = trace::read(&log);
    let from = find(&t, 0, "call after the edit", |c| c.time >= began);
    let durable = t.calls[durable(&t, from)].time;
    assert!(
        durable <= seen,
        "the other node showed it {} s before it was durable",
        durable - seen
    );
    assert!(
        durable - began > FSYNC_DELAY.as_secs_f64() * fsyncs,
        "fsyncs were not slowed"
    );
}

#[needs::fuse]
#[test]
fn no_announcement_before_a_small_commit_is_durable() {
    assert_durable_before_visible("the edit that is looked for", 1.0, small_commit);
}

#[needs::fuse]
#[test]
fn no_announcement_before_a_large_commit_is_durable() {
    let line = "an edit that is too large for the journal\n";
    assert_durable_before_visible(&line.repeat((70 << 10) / line.len() + 1), 3.0, large_commit);
}

#[needs::fuse]
#[test]
fn no_ok_to_a_push_before_its_objects_are_durable() {
    let lab = TestCluster::new();
    let log = lab.path("trace");
    let a = lab.node("a").under(strace(&log)).start();
    let client = git::init(lab.path("client"));
    std::fs::write(client.join("pushed"), "pushed\n").expect("written");
    // The commit creates three objects: blob, tree and commit.
    git::commit_all(&client, "three objects");
    let began = now();
    git::git(&client, &["push", "-q", &a.url("cell"), "main"]);
    let answered = now();
    assert_eq!(a.read("pushed"), "pushed\n");
    assert!(a.terminate(), "it ended in order");
    let t = trace::read(&log);
    let from = find(&t, 0, "call after the push", |c| c.time >= began);
    let ok = find(&t, from, "ok", |c| {
        let says = |b: &[u8]| b.windows(10).any(|w| w == b"ok refs/he");
        matches!(c.name.as_str(), "write" | "writev" | "sendto" | "sendmsg")
            && c.args.iter().any(|a| says(&a.bytes))
    });
    // Find the pushed pack by git's last step: moving the index into the pack directory.
    let is_pack = |c: &TracedCall| {
        let to = |a: &trace::SyscallArg| {
            let to = String::from_utf8_lossy(&a.bytes).into_owned();
            to.contains("objects/pack/pack-") && to.ends_with(".idx")
        };
        let made = c.name.starts_with("link") || c.name.starts_with("rename");
        made && c.ret == 0 && c.args.iter().any(to)
    };
    let named = find(&t, from, "pack of the push", is_pack);
    let dir = find(&t, named, "fsync of the packs' directory", |c| {
        is_sync(c) && path(c).ends_with("git/objects/pack")
    });
    let durable = small_commit(&t, dir);
    assert!(durable < ok, "ok was said in call {ok}, before {durable}");
    assert!(t.calls[durable].time <= answered);
}

#[needs::programs("strace")]
#[test]
fn lfs_upload_is_durable_before_the_response() {
    let lab = TestCluster::new();
    let log = lab.path("trace");
    let a = lab.node("a").serve().under(strace(&log)).start();
    let url = a.url("cell");
    let rest = url.strip_prefix("http://").expect("plain");
    let (user, rest) = rest.split_once('@').expect("with a token");
    let (addr, _) = rest.split_once('/').expect("a path");
    let bytes = b"large".repeat(50_000);
    let id = data_encoding::HEXLOWER.encode(&sha2::Sha256::digest(&bytes));
    let head = format!(
        "PUT /cell.git/info/lfs/objects/{id} HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\
         Authorization: Basic {}\r\nConnection: close\r\n\r\n",
        bytes.len(),
        data_encoding::BASE64.encode(user.as_bytes())
    );
    let began = now();
    let mut stream = std::net::TcpStream::connect(addr).expect("connected");
    stream.write_all(head.as_bytes()).expect("sent");
    stream.write_all(&bytes).expect("sent");
    let mut said = String::new();
    stream.read_to_string(&mut said).expect("an answer");
    assert!(said.starts_with("HTTP/1.1 200"), "{said}");
    assert!(a.terminate(), "it ended in order");
    let t = trace::read(&log);
    let from = find(&t, 0, "call after the upload", |c| c.time >= began);
    let ok = find(&t, from, "ok", |c| {
        let says = |b: &[u8]| b.starts_with(b"HTTP/1.1 200");
        matches!(c.name.as_str(), "write" | "writev" | "sendto" | "sendmsg")
            && c.args.iter().any(|a| says(&a.bytes))
    });
    let synced = |from: usize, what: &str| {
        find(&t, from, what, |c| {
            is_sync(c) && path(c).to_string_lossy().contains(what)
        })
    };
    let manifest = synced(from, "/journal/");
    let noted = synced(manifest, "/lfs/heads");
    let whole = synced(noted, "/lfs/incoming/");
    let named = find(&t, whole, "rename of the file", |c| {
        let to = c.args.last().map(|a| a.bytes.clone()).unwrap_or_default();
        c.name.starts_with("rename") && String::from_utf8_lossy(&to).ends_with(".data")
    });
    let durable = synced(named, "/chunks/containers");
    assert!(durable < ok, "ok was said in call {ok}, before {durable}");
}

#[slow]
#[needs::programs("strace")]
#[test]
fn added_file_is_durable_before_its_id_is_returned() {
    let lab = TestCluster::new();
    let log = lab.path("trace");
    let a = lab.node("a").serve().under(strace(&log)).start();
    let small = lab.path("small");
    let large = lab.path("large");
    std::fs::write(&small, b"small".repeat(50_000)).expect("written");
    std::fs::write(&large, b"large".repeat(1_000_000)).expect("written");
    let add = |path: &Path| {
        let began = now();
        (
            began,
            a.cli(&["object", "add", path.to_str().expect("UTF-8")]),
        )
    };
    let (began, small) = add(&small);
    let (then, large) = add(&large);
    assert!(a.terminate(), "it ended in order");
    let t = trace::read(&log);
    let after = |time: f64| find(&t, 0, "call after it", |c| c.time >= time);
    let find_response = |from: usize, id: &str| {
        find(&t, from, "answer", |c| {
            let says = |b: &[u8]| String::from_utf8_lossy(b).contains(id);
            matches!(c.name.as_str(), "write" | "writev" | "sendto" | "sendmsg")
                && c.args.iter().any(|a| says(&a.bytes))
        })
    };
    let synced = |from: usize, what: &str, end: &str| {
        find(&t, from, what, |c| {
            let path = path(c).to_string_lossy().into_owned();
            is_sync(c) && path.contains(what) && path.ends_with(end)
        })
    };
    let known = |from: usize| synced(synced(from, "/journal/", ""), "/lfs/heads", "");
    let packed = synced(known(after(began)), "/chunks/packs/", ".pack");
    let listed = synced(packed, "/chunks/packs/", ".index");
    let ok = find_response(after(began), &small);
    assert!(listed < ok, "its id was told in call {ok}, before {listed}");
    let whole = synced(known(after(then)), "/adding/", "");
    let durable = synced(whole, "/chunks/containers", "");
    let ok = find_response(after(then), &large);
    assert!(
        durable < ok,
        "its id was told in call {ok}, before {durable}"
    );
}
