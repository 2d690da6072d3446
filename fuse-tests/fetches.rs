//! Stalled fetches and fetch progress.

use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::encoding::encode_after;
use cellfs_base::id::{BranchId, NodeId, Oid};
use cellfs_control::readiness::{StartupEvent, StartupWatcher};
use cellfs_network::peers::{
    CellMembership, NodeKey, PeerConfig, PeerNetwork, PeerRequestHandler, RecvStream, SendStream,
};
use cellfs_network::replicator::HeadAnnouncement;
use cellfs_replication::reports::PeerState;
use futures::future::BoxFuture;
use harness::{SOON, TestCluster, wait_converged, wait_until};
use tokio::io::AsyncReadExt;

/// A member that accepts requests and never responds.
struct SilentPeer;

impl PeerRequestHandler for SilentPeer {
    fn serve(&self, _: NodeId, mut request: RecvStream, reply: SendStream) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut bytes = Vec::new();
            let _ = request.read_to_end(&mut bytes).await;
            tokio::time::sleep(Duration::from_secs(3600)).await;
            drop(reply);
        })
    }
}

/// Encodes a signed announcement of a head that no other node can serve.
fn fake_announcement(key: &NodeKey, cell: NodeId) -> Vec<u8> {
    let mut head = HeadAnnouncement {
        volume: "cell".parse().expect("a name"),
        node: key.node(),
        branch: BranchId(7),
        seq: 1,
        id: Oid::from([7; 20]),
        signature: Vec::new(),
    };
    head.signature = key.sign(&head.signed_bytes(&cell)).to_vec();
    // The announcement has no inline pack.
    encode_after(vec![1], &(head, None::<Vec<u8>>)).expect("encoded")
}

#[slow]
#[needs::fuse]
#[test]
fn silent_member_delays_replication_only_briefly() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    let [a, b] = &nodes[..] else { panic!("two") };
    a.write("f", "1");
    b.wait_for("f", "1");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let ticket = a.invite(1);
    let dir = lab.dir("silent");
    let (key, peers) = runtime.block_on(async {
        let key = NodeKey::load_or_create(&dir.join("node.key")).expect("a key");
        let listen = "127.0.0.1:0".parse().expect("an address");
        let config = PeerConfig::new(key.clone(), dir.clone(), listen, "silent");
        let cell = CellMembership::join_with_ticket(&config, &ticket).await;
        let cell = cell.expect("joined");
        let (peers, mut events) = PeerNetwork::start(config, cell, Arc::new(SilentPeer))
            .await
            .expect("started");
        tokio::spawn(async move { while events.recv().await.is_some() {} });
        (key, peers)
    });
    let id = key.node().to_string();
    let both = || nodes.iter().all(|n| connected(n, &id));
    wait_until(SOON, both, || format!("{:?}", a.status().peers));
    let asked = || nodes.iter().all(|n| fetches_from(n, &id));
    let announce = || {
        let _entered = runtime.enter();
        peers
            .announce(fake_announcement(&key, peers.cell()))
            .expect("small");
        asked()
    };
    wait_until(SOON, announce, || format!("{:?}", b.cell()));
    // The stalled fetch blocks the volume's other fetches until the timeout.
    a.write("g", "2");
    let begin = Instant::now();
    b.wait_for("g", "2");
    eprintln!("behind a silent member: {:.1?}", begin.elapsed());
    // The node backs off from the silent member, so later fetches are not delayed.
    for i in 0..10 {
        a.write("f", format!("more {i}"));
        b.wait_for("f", &format!("more {i}"));
    }
    let abandoned = b.log().matches("given up").count();
    assert!((1..=2).contains(&abandoned), "{}", b.log());
    // Nodes stop waiting for the head of a removed member.
    a.cli(&["node", "forget", &id, "--yes"]);
    wait_converged(&[a, b], "cell", SOON);
    runtime.block_on(peers.shutdown());
}

#[needs::fuse]
#[test]
fn join_reports_initial_sync_progress() {
    let lab = TestCluster::new();
    let a = lab.first("n1");
    // Write enough incompressible data to span several progress reports.
    let files = 400;
    let mut noise = vec![0; 100 << 10];
    for i in 0..files {
        getrandom::fill(&mut noise).expect("randomness");
        a.write(&format!("f{i}"), &noise);
    }
    a.wait_committed();
    // Start the node in the background, as `cellfs mount` does.
    let (mut line, stdin) = StartupWatcher::pair().expect("a line");
    let state = lab.path("late.state");
    let log = std::fs::File::create(lab.path("late.log")).expect("a log");
    let mut child = Command::new(harness::program())
        .args(["serve", "--detached", "--name", "late", "--state"])
        .arg(&state)
        .args(["--listen", "127.0.0.1:0", "--join", &a.invite(1)])
        .stdin(Stdio::from(stdin))
        .stdout(Stdio::null())
        .stderr(log)
        .spawn()
        .expect("it starts");
    let mut reports = Vec::new();
    while let Some(event) = line.next_event().expect("a line") {
        match event {
            StartupEvent::Sync(p) if p.objects_total > 0 => reports.push(p),
            StartupEvent::Ready(_) => break,
            StartupEvent::Failed(f) => panic!("{f:?}"),
            _ => {}
        }
    }
    let ended = harness::cellfs(&state, &["umount", "--all"]).status;
    child.wait().expect("a child");
    assert!(ended.success());
    let last = reports.last().expect("no word about the sync");
    eprintln!("{} lines, the last: {last:?}", reports.len());
    assert!(
        reports
            .iter()
            .all(|p| p.objects_done <= p.objects_total && p.from == a.id)
    );
    assert!(reports.iter().any(|p| p.objects_done < p.objects_total));
    assert!(reports.iter().any(|p| p.objects_total > files));
}

fn connected(n: &harness::RunningNode, id: &str) -> bool {
    let peers = n.status().peers;
    peers
        .iter()
        .any(|p| p.node == id && p.state == PeerState::Connected)
}

fn fetches_from(n: &harness::RunningNode, id: &str) -> bool {
    n.cell().sync.is_some_and(|s| s.from == id)
}
