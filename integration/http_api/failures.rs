//! Broken uploads, full disks, failing syncs, and the memory of large transfers.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use harness::shell::shell_command;
use harness::{RunningNode, SOON, TestCluster, run, wait_until};
use rustix::mount::{MountFlags, mount};
use testkit::fresh_noise;

use harness::curl::CurlClient;

fn wait_for_uploads(node: &RunningNode, count: usize) {
    let dir = node.state().join("volumes/cell/adding");
    let files = || std::fs::read_dir(&dir).map_or(0, Iterator::count);
    wait_until(SOON, || files() == count, || format!("{} uploads", files()));
}

/// Sends the first 200 kB of an upload of 1 MB.
fn start_upload(client: &CurlClient, name: &str) -> TcpStream {
    let mut stream = TcpStream::connect(&client.address).expect("connected");
    let head = format!(
        "PUT /v1/files/cell/{name} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {}\r\n\
         Content-Length: 1000000\r\n\r\n",
        client.token
    );
    stream
        .write_all(&[head.as_bytes(), &[7; 200_000]].concat())
        .expect("sent");
    stream
}

#[needs::fuse]
#[test]
fn unfinished_uploads_are_limited_and_leave_nothing() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    let client = CurlClient::writer(&a);
    client.put("kept", "old").expect(201);
    let uploads: Vec<_> = (0..64).map(|_| start_upload(&client, "kept")).collect();
    wait_for_uploads(&a, 64);
    assert!(
        client
            .put("more", fresh_noise(200_000))
            .expect(429)
            .text()
            .contains("64")
    );
    drop(uploads);
    wait_for_uploads(&a, 0);
    let _interrupted = start_upload(&client, "dir/new");
    wait_for_uploads(&a, 1);
    let a = a.kill().start();
    client.put("after", fresh_noise(200_000)).expect(201);
    wait_for_uploads(&a, 0);
    assert!(a.has("kept", "old") && !a.at("dir").exists());
}

#[needs::fuse]
#[test]
fn a_full_disk_refuses_writes_and_serves_reads() {
    let lab = TestCluster::new();
    let disk = lab.mount_point("a.state");
    mount("none", &disk, "tmpfs", MountFlags::empty(), c"size=16m").expect("a small disk");
    let a = lab.first("a");
    let client = CurlClient::writer(&a);
    client.put("kept", "old").expect(201);
    client.put("kept", fresh_noise(20 << 20)).expect(507);
    assert!(std::fs::write(disk.join("filler"), fresh_noise(20 << 20)).is_err());
    // A smaller write would fit the space that the journal has reserved.
    client.put("kept", fresh_noise(100_000)).expect(507);
    client.put("/v1/objects", fresh_noise(20_000)).expect(507);
    assert_eq!(client.get("kept").expect(200).text(), "old");
    std::fs::remove_file(disk.join("filler")).expect("removed");
    client.put("kept", "new").expect(200);
    assert!(a.kill().start().has("kept", "new"));
}

#[needs::fuse]
#[test]
fn a_member_whose_disk_cannot_sync_confirms_nothing() {
    let lab = TestCluster::new();
    let [a, b]: [_; 2] = lab.cell(2).try_into().expect("two");
    let client = CurlClient::writer(&a);
    client
        .put("key?consistency=all&timeout=60s", "1")
        .expect(201);
    let mut strace = Command::new("strace")
        .args([
            "-fqq",
            "-e",
            "trace=fsync,fdatasync",
            "-e",
            "inject=fsync,fdatasync:error=EIO",
        ])
        .args(["-p", &b.pid().to_string()])
        .stderr(Stdio::null())
        .spawn()
        .expect("strace starts");
    let is_traced = |task: std::io::Result<std::fs::DirEntry>| {
        let status = std::fs::read_to_string(task.expect("a task").path().join("status"));
        !status.unwrap_or_default().contains("TracerPid:\t0\n")
    };
    let tasks = || std::fs::read_dir(format!("/proc/{}/task", b.pid())).expect("a process");
    wait_until(
        SOON,
        || tasks().all(is_traced),
        || "strace is not attached".to_owned(),
    );
    let reply = client.put("key?consistency=all&timeout=3s", "2");
    strace
        .kill()
        .and_then(|()| strace.wait())
        .expect("strace ends");
    assert_eq!(reply.expect(504).header("cellfs-replicas"), "1/2");
}

#[slow]
#[needs::fuse]
#[test]
fn memory_does_not_grow_with_the_body() {
    let lab = TestCluster::new();
    let a = lab.node("a").serve().start();
    let client = CurlClient::writer(&a);
    let transfer = |mib: usize| {
        let script = format!(
            "curl() {{ command curl -qfsS --noproxy '*' -u \":$TOKEN\" \"$@\" \"$URL\"; }}
             head -c {mib}M /dev/urandom | tee sent | curl -T -; curl | cmp - sent"
        );
        let url = format!("http://{}/v1/files/cell/big", client.address);
        let mut shell = shell_command(&script);
        shell.current_dir(lab.dir("work"));
        run(shell.env("TOKEN", &client.token).env("URL", url));
        a.memory_mib().1
    };
    let small = transfer(16);
    let large = transfer(160);
    assert!(large < small + 48, "{small} MiB, then {large} MiB");
}

#[needs::fuse]
#[test]
fn a_refusal_reaches_a_client_that_sends_its_whole_body_first() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    let client = CurlClient::writer(&a);
    // More than the socket buffers hold.
    let body = vec![7; 16 << 20];
    for (request, status) in [
        ("PUT /v1/files/cell/f?unknown=1", "400"),
        ("PUT /v1/unknown", "404"),
        ("PATCH /v1/files/cell/f", "405"),
    ] {
        let mut stream = TcpStream::connect(&client.address).expect("connected");
        let head = format!(
            "{request} HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all(head.as_bytes()).expect("sent");
        stream.write_all(&body).expect(request);
        let mut start = [0; 12];
        stream.read_exact(&mut start).expect(request);
        assert_eq!(start, format!("HTTP/1.1 {status}").as_bytes());
    }
}
