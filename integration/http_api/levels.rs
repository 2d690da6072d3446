//! The leader of a path, large files, and levels for writes in a folder.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::process::{Command, Stdio};

use harness::copies::where_file;
use harness::{RunningNode, TestCluster};
use serde_json::Value;
use testkit::fresh_noise;

use harness::curl::CurlClient;

#[needs::fuse]
#[test]
fn conditional_writes_through_all_nodes_meet_at_the_leader() {
    let lab = TestCluster::new();
    let mut nodes = lab.cell(3);
    let clients: Vec<_> = nodes.iter().map(CurlClient::writer).collect();
    clients[0]
        .put("counter?consistency=all&timeout=60s", "0")
        .expect(201);
    // A read from all members waits until they are connected.
    for client in &clients {
        client
            .get("counter?consistency=all&timeout=60s")
            .expect(200);
    }
    const TARGET: &str = "counter?consistency=leader&timeout=60s";
    let increment = |client: &CurlClient| loop {
        let seen = client.get(TARGET).expect(200);
        let next = (seen.text().parse::<u32>().expect("a number") + 1).to_string();
        let condition = format!("If-Match: {}", seen.header("etag"));
        let reply = client.send(
            &format!("PUT {TARGET}"),
            &[&condition],
            Some(next.as_bytes()),
        );
        if reply.status != 412 {
            return reply.expect(200).header("cellfs-node").to_owned();
        }
    };
    let judges: BTreeSet<String> = std::thread::scope(|scope| {
        let run = |client| scope.spawn(move || [(); 5].map(|()| increment(client)));
        let threads: Vec<_> = clients.iter().map(run).collect();
        threads
            .into_iter()
            .flat_map(|thread| thread.join().expect("no panic"))
            .collect()
    });
    assert_eq!(
        clients[1].get("counter?consistency=all&timeout=60s").text(),
        "15"
    );
    let info: Value =
        serde_json::from_str(&nodes[2].cli(&["info", "--json", "counter"])).expect("JSON");
    let located = &info["locate"];
    assert_eq!(Vec::from_iter(&judges), [&located["owner"]]);
    assert_eq!(
        clients[0].get("/v1/locate/cell/counter").json()["owner"],
        located["owner"]
    );

    let owner = nodes
        .iter()
        .position(|node| judges.contains(&node.id))
        .expect("a member");
    let other = &clients[(owner + 1) % 3];
    let big = fresh_noise(5 << 20);
    other.put(TARGET, &big).expect(200);
    assert!(other.get(TARGET).expect(200).body == big);
    assert_eq!(
        other
            .call(&format!("HEAD {TARGET}"))
            .header("content-length"),
        "5242880"
    );
    drop(nodes.remove(owner).kill());
    let successor = other.put(TARGET, "16").expect(200);
    assert_eq!(successor.header("cellfs-node"), located["nodes"][1]["node"]);
}

#[slow]
#[needs::fuse]
#[test]
fn a_large_file_counts_only_on_the_nodes_that_keep_it() {
    let lab = TestCluster::new();
    let [a, b]: [_; 2] = lab.cell(2).try_into().expect("two");
    let thin = lab
        .node("thin")
        .join(&a.invite(1))
        .args(["--keep", "pinned"])
        .start();
    let client = CurlClient::writer(&a);
    let replicas = |name: &str, len| {
        let reply = client.put(
            &format!("{name}?consistency=all&timeout=60s"),
            fresh_noise(len),
        );
        reply.expect(201).header("cellfs-replicas").to_owned()
    };
    assert_eq!(
        [replicas("small", 9), replicas("large", 9 << 20)],
        ["3/3", "2/2"]
    );
    let copies_of = |name: &str| {
        let reply = client.get(&format!("{name}?consistency=all&timeout=60s"));
        reply.expect(200).header("cellfs-replicas").to_owned()
    };
    assert_eq!([copies_of("small"), copies_of("large")], ["3/3", "2/3"]);
    thin.cli(&["copies", "pin", "pinned"]);
    assert_eq!(replicas("pinned", 6 << 20), "3/3");
    a.write("by-folder", fresh_noise(7 << 20));
    assert_eq!(
        a.cli(&["sync", "--timeout", "60s"]),
        "durable on 2 of 2 nodes"
    );
    drop(a.kill());
    for (node, name) in [(&b, "large"), (&b, "by-folder"), (&thin, "pinned")] {
        let file = where_file(node, name);
        assert!(file.coming.is_none() && file.nodes[0].keeps, "{file:?}");
    }
    assert_eq!(
        CurlClient::reader(&thin)
            .get("large")
            .expect(200)
            .body
            .len(),
        9 << 20
    );
}

fn write_and_sync(node: &RunningNode, name: &str) -> Result<(), Option<i32>> {
    let mut file = File::create(node.at(name)).expect("created");
    file.write_all(name.as_bytes()).expect("written");
    file.sync_all().map_err(|error| error.raw_os_error())
}

#[slow]
#[needs::fuse]
#[needs::linux(6, 9)]
#[test]
fn sync_and_fsync_wait_for_their_level_and_lose_nothing() {
    let lab = TestCluster::new();
    let a = lab.node("a").args(["-o", "level=all"]).start();
    let b = lab.node("b").join(&a.invite(1)).start();
    let on_b = CurlClient::reader(&b);
    a.write(".gitattributes", "scratch* level=lazy\n");
    assert_eq!(write_and_sync(&a, "first"), Ok(()));
    assert_eq!(on_b.get("first").text(), "first");
    let mut options = File::options();
    options
        .write(true)
        .create_new(true)
        .custom_flags(libc::O_SYNC);
    let mut synchronous = options.open(a.at("synchronous")).expect("created");
    synchronous.write_all(b"at once").expect("written");
    assert_eq!(on_b.get("synchronous").text(), "at once");
    drop(synchronous);
    a.cli(&["node", "restart"]);

    let b = b.stop();
    assert_eq!(write_and_sync(&a, "scratch"), Ok(()));
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| write_and_sync(&a, "second"));
        let failed = a.try_cli(&["sync", "--level", "quorum", "--timeout", "2500ms", "--json"]);
        let report: Value = serde_json::from_slice(&failed.stdout).expect("JSON");
        assert_eq!(failed.status.code(), Some(1));
        assert_eq!(report["lacking"][0]["name"], "b");
        let messages = String::from_utf8_lossy(&failed.stderr);
        assert!(
            messages.contains("waiting for 2")
                && messages.contains("durable on 1 of 2 nodes; the change stays"),
            "{messages}"
        );
        assert_eq!(a.try_cli(&["sync", "--level", "3"]).status.code(), Some(2));
        assert_eq!(
            a.cli(&["sync", "--level", "1"]),
            "durable on 1 of 2 nodes: only a single replica so far"
        );
        assert_eq!(waiting.join().expect("no panic"), Err(Some(libc::EIO)));
    });
    let b = b.start();
    b.write(".gitattributes", "* level=2\n");
    assert_eq!(write_and_sync(&b, "third"), Ok(()));
    assert_eq!(CurlClient::reader(&a).get("third").text(), "third");
    b.wait_for("second", "second");
}

/// Syncs a change in two ways that the open does not announce. After each, it prints the new start of the file and waits.
const UNANNOUNCED_SYNCS: &str = "
import mmap, os, sys
file = os.open(sys.argv[1], os.O_RDWR)
os.pwritev(file, [b'write'], 0, os.RWF_DSYNC)
print('write', flush=True)
sys.stdin.readline()
pages = mmap.mmap(file, 0)
pages[:5] = b'store'
pages.flush()
print('store', flush=True)
sys.stdin.readline()
";

#[slow]
#[needs::fuse]
#[test]
fn msync_and_a_single_synchronous_write_wait_for_their_level() {
    let lab = TestCluster::new();
    let a = lab.node("a").args(["-o", "level=all"]).start();
    let b = lab.node("b").join(&a.invite(1)).start();
    let on_b = CurlClient::reader(&b);
    // Without a level, a file of this size would be passed through.
    a.write("table", vec![b'.'; 1 << 20]);
    a.cli(&["sync"]);

    let mut program = Command::new("python3")
        .args(["-c", UNANNOUNCED_SYNCS])
        .arg(a.at("table"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("started");
    let mut input = program.stdin.take().expect("piped");
    for line in BufReader::new(program.stdout.take().expect("piped")).lines() {
        assert_eq!(on_b.get("table").text()[..5], line.expect("read"));
        writeln!(input).expect("written");
    }
    assert!(program.wait().expect("ended").success());
}
