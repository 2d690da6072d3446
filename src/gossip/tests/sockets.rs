//! The shared transport suite, and what only real sockets can show. Uses loopback and real time.

use tokio::io::AsyncWriteExt;
use tokio::net::{TcpStream, UdpSocket};

use super::*;
use crate::transport::{SocketProtocols, SocketTransport, conformance};

#[tokio::test(start_paused = true)]
async fn the_memory_transport_passes_the_shared_suite() {
    let network = network(1);
    conformance::check(async |addr| match addr {
        Some(addr) => network.transport_at(addr).unwrap(),
        None => network.transport(),
    })
    .await;
}

async fn check_sockets(protocols: SocketProtocols) {
    conformance::check(async |addr: Option<SocketAddr>| {
        let addr = addr.map_or_else(|| "127.0.0.1:0".to_owned(), |addr| addr.to_string());
        SocketTransport::bind(&addr, protocols, b"secret")
            .await
            .unwrap()
    })
    .await;
}

#[tokio::test]
async fn quic_passes_the_shared_suite() {
    check_sockets(SocketProtocols::Quic).await;
}

#[tokio::test]
async fn tcp_passes_the_shared_suite() {
    check_sockets(SocketProtocols::Tcp).await;
}

#[tokio::test]
async fn a_node_falls_back_to_tcp_where_udp_gets_no_answer() {
    let tcp_only = Node::builder()
        .protocols(SocketProtocols::Tcp)
        .start()
        .await
        .unwrap();
    let seed = SeedSource::dns(format!("localhost:{}", tcp_only.addr().port()));
    let node = Node::builder().seeds(seed).start().await.unwrap();
    until("they meet", || alive(&node) == 2 && alive(&tcp_only) == 2).await;
}

#[tokio::test]
async fn a_node_that_sends_and_leaves_right_after_its_start_is_heard() {
    let seed = Node::builder().start().await.unwrap();
    let brief = Node::builder()
        .name("brief")
        .seeds([seed.addr()])
        .start()
        .await
        .unwrap();
    until("it has joined", || alive(&brief) == 2).await;
    brief.broadcast_raw("hello", "").await.unwrap();
    brief.leave("done").await.unwrap();
    until("it has left", || alive(&seed) == 1).await;
    let mut story = story(&seed);
    story.sort();
    assert_eq!(
        story,
        ["brief joined {}", "brief left: done", "brief sent hello"]
    );
}

#[tokio::test]
async fn a_wrong_secret_keeps_a_node_out() {
    let mut config = Config::local();
    config.join_timeout = 2 * SECOND;
    let start = |secret: &str, seeds| {
        Node::builder()
            .config(config)
            .secret(secret)
            .seeds(seeds)
            .start()
    };
    let first = start("right", vec![]).await.unwrap();
    let wrong = start("wrong", vec![first.addr()]).await.unwrap();
    let right = start("right", vec![first.addr()]).await.unwrap();
    until("the right secret joins", || alive(&right) == 2).await;
    assert_eq!(
        (wrong.members().len(), wrong.metrics().received_bytes),
        (1, 0)
    );
    assert_eq!(first.member(wrong.name()), None);
}

#[tokio::test]
async fn a_seed_that_was_dropped_restarts_on_its_port_and_is_found() {
    for protocols in [SocketProtocols::Quic, SocketProtocols::Tcp] {
        let builder = || Node::builder().protocols(protocols);
        let seed = builder().state("run", "1").start().await.unwrap();
        let addr = seed.addr();
        let name = seed.name().to_owned();
        let peer = builder().seeds([addr]).start().await.unwrap();
        drop(seed);
        let _seed = builder()
            .listen(addr)
            .state("run", "2")
            .start()
            .await
            .unwrap();
        until("the new state", || {
            peer.lookup(&name, "run").as_deref() == Some("2")
        })
        .await;
    }
}

#[tokio::test]
async fn random_bytes_on_the_port_reach_nothing() {
    let count = std::env::var("CELLFS_TEST_GARBAGE").map_or(30_000, |n| n.parse().unwrap());
    let node = Node::builder().start().await.unwrap();
    let mut rng = fastrand::Rng::with_seed(1);
    let mut noise = vec![0; 1 << 20];
    rng.fill(&mut noise);
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    for number in 0..count {
        let bytes = &noise[rng.usize(..1 << 19)..][..rng.usize(..1400)];
        socket.send_to(bytes, node.addr()).await.unwrap();
        if number % 100 == 0 {
            let mut stream = TcpStream::connect(node.addr()).await.unwrap();
            let _ = stream.write_all(bytes).await;
        }
        tokio::task::yield_now().await;
    }
    assert_eq!(
        (node.metrics(), node.members().len()),
        (GossipMetrics::default(), 1)
    );
    let peer = Node::builder().seeds([node.addr()]).start().await.unwrap();
    until("the node still works", || alive(&peer) == 2).await;
}

#[tokio::test]
async fn joined_reports_a_wrong_secret_over_each_protocol() {
    use SocketProtocols::{Both, Quic, Tcp};
    let mut config = Config::lan();
    config.join_timeout = 120 * SECOND;
    for (theirs, ours) in [(Quic, Both), (Tcp, Both), (Both, Quic), (Both, Tcp)] {
        let seed = Node::builder().protocols(theirs).secret("right");
        let seed = seed.start().await.unwrap();
        let wrong = || {
            Node::builder()
                .config(config)
                .protocols(ours)
                .secret("wrong")
        };
        let seeded = wrong().seeds([seed.addr()]).start().await.unwrap();
        let unseeded = wrong().start().await.unwrap();
        unseeded.join(seed.addr());
        for node in [seeded, unseeded] {
            let result = node.joined().await;
            let is_named = matches!(result, Err(Error::WrongSecret(addr)) if addr == seed.addr());
            assert!(is_named, "{theirs:?}, {ours:?}: {result:?}");
        }
    }
}

#[tokio::test]
async fn a_node_on_all_interfaces_finds_an_address_at_which_it_is_reached() {
    let mut config = Config::lan();
    config.join_timeout = 120 * SECOND;
    let secret = fastrand::Rng::with_seed(std::process::id().into())
        .u128(..)
        .to_le_bytes();
    let builder = || Node::builder().config(config).secret(secret);
    let seed = builder().start().await.unwrap();
    let node = builder().listen("0.0.0.0:0").seeds([seed.addr()]);
    let node = node.start().await.unwrap();
    assert!(!node.addr().ip().is_unspecified());
    let last = builder().seeds([node.addr()]).start().await.unwrap();
    last.joined().await.unwrap();
    assert_eq!(last.member(node.name()).unwrap().addr, node.addr());
}

#[tokio::test]
async fn an_advertised_address_is_used_unless_it_is_a_wildcard() {
    let network = network(2);
    let builder = || Node::builder().transport(network.transport_at(([0; 4], 7).into()).unwrap());
    let wildcard = builder().advertise(([0; 4], 7).into()).start().await;
    assert!(matches!(wildcard, Err(Error::Settings(_))));
    let node = builder().advertise(([10, 1, 1, 1], 0).into()).start().await;
    assert_eq!(node.unwrap().name(), "10.1.1.1:7");
}
