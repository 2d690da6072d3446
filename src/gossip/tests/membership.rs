//! Joining, state, failures and departures.

use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use tokio::time::Instant;

use super::*;
use crate::protocol::{GossipProtocol, MemberIdentity, ProtocolSetup};

#[tokio::test(start_paused = true)]
async fn a_member_is_reported_from_its_first_state_to_its_departure() {
    let network = network(1);
    let nodes = group(&network, 2, Config::lan()).await;
    let new = builder(&network, "new").state("region", "eu");
    let new = new.seeds([nodes[0].addr()]).start().await.unwrap();
    assert_eq!(alive(&new), 3);
    new.state().set("load", "0.4").await.unwrap();
    sleep(SECOND).await;
    assert_eq!(nodes[1].lookup("new", "load").as_deref(), Some("0.4"));
    assert_eq!(nodes[1].lookup("nobody", "load"), None);
    new.state().delete("load").await.unwrap();
    new.leave("upgrade").await.unwrap();
    assert!(matches!(
        new.state().set("a", "b").await,
        Err(Error::Stopped)
    ));
    sleep(SECOND).await;
    for node in &nodes {
        let expected = [
            r#"new joined {"region": "eu"}"#,
            r#"new load=Some("0.4")"#,
            "new load=None",
            "new left: upgrade",
        ];
        assert_eq!(story(node), expected);
    }
    sleep(60 * SECOND).await;
    assert_eq!(story(&nodes[0]), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn the_same_value_again_sends_nothing() {
    let nodes = group(&network(2), 2, Config::lan()).await;
    let before = nodes[1].metrics().first_payloads;
    for _ in 0..100 {
        nodes[0].state().set("key", "value").await.unwrap();
        nodes[0].state().delete("absent").await.unwrap();
    }
    sleep(SECOND).await;
    assert_eq!(nodes[1].metrics().first_payloads, before + 1);
}

#[tokio::test(start_paused = true)]
async fn input_is_taken_up_to_its_limit_and_refused_beyond() {
    let network = network(3);
    let text = |bytes| "x".repeat(bytes);
    let node = builder(&network, &text(256)).start().await.unwrap();
    let too_large = |result| matches!(result, Err(Error::TooLarge { .. }));
    assert!(too_large(
        builder(&network, &text(257)).start().await.map(drop)
    ));
    node.state().set(&text(256), &text(4096)).await.unwrap();
    assert!(too_large(node.state().set(&text(257), "").await));
    assert!(too_large(node.state().set("key", &text(4097)).await));
    assert!(matches!(
        node.state().set("", "").await,
        Err(Error::Empty { .. })
    ));
    for number in 1..limits::KEYS_MAX {
        node.state()
            .set(&format!("{number:055}"), "")
            .await
            .unwrap();
    }
    assert!(matches!(
        node.state().set("one more", "").await,
        Err(Error::TooManyKeys)
    ));
    assert!(too_large(
        node.state().set(&format!("{:055}", 1), &text(4096)).await
    ));
    // The largest state still arrives in one piece.
    let peer = builder(&network, "peer").seeds([node.addr()]);
    let events = drain(&peer.start().await.unwrap());
    assert!(matches!(&events[..], [Event::Joined(m)] if m.state.len() == limits::KEYS_MAX));
}

#[tokio::test(start_paused = true)]
async fn each_preset_reports_a_dead_member_in_its_documented_time() {
    for (config, seconds) in [
        (Config::local(), 1..3),
        (Config::lan(), 5..8),
        (Config::wan(), 17..23),
    ] {
        let mut nodes = group(&network(4), 8, config).await;
        nodes.pop();
        let killed = Instant::now();
        until("all notice", || nodes.iter().all(|n| alive(n) == 7)).await;
        let elapsed = killed.elapsed();
        assert!(seconds.contains(&elapsed.as_secs()), "{elapsed:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn neighbours_on_the_ring_that_die_together_are_reported_as_fast_as_one() {
    let mut nodes = group(&network(11), 40, Config::lan()).await;
    sleep(20 * SECOND).await;
    nodes.sort_by_key(|node| hash::hash_bytes(node.name().as_bytes()));
    nodes.truncate(28);
    sleep(7 * SECOND + SECOND / 2).await;
    for node in &nodes {
        assert_eq!((alive(node), story(node).len()), (28, 12));
    }
}

#[tokio::test(start_paused = true)]
async fn a_dead_member_is_removed_and_no_later_node_brings_it_back() {
    let network = network(5);
    let mut config = Config::lan();
    config.remove_after = 20 * SECOND;
    let mut nodes = group(&network, 5, config).await;
    nodes.pop();
    sleep(15 * SECOND).await;
    let late = builder(&network, "late")
        .config(config)
        .seeds(addrs(&nodes));
    nodes.push(late.start().await.unwrap());
    assert_eq!(
        nodes[0].member("n4").unwrap().liveness,
        MemberLiveness::Lost
    );
    sleep(100 * SECOND).await;
    assert!(nodes.iter().all(|node| node.member("n4").is_none()));
    assert_eq!(story(&nodes[0]), ["n4 lost", "late joined {}"]);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_cut_off_comes_back_with_its_changes() {
    let network = network(6);
    let nodes = group(&network, 12, Config::lan()).await;
    network.partition([nodes[3].addr()]);
    sleep(30 * SECOND).await;
    nodes[3].state().set("offline", "yes").await.unwrap();
    network.heal();
    sleep(30 * SECOND).await;
    assert_eq!(alive(&nodes[3]), 12);
    // The returning node doubts everyone, which must not make anyone else look lost.
    for node in nodes.iter().filter(|node| node.name() != "n3") {
        assert_eq!(story(node), ["n3 lost", r#"n3 joined {"offline": "yes"}"#]);
    }
}

#[test]
fn a_node_that_was_paused_doubts_no_one() {
    let start = |name: &str, port| {
        GossipProtocol::new(ProtocolSetup {
            identity: MemberIdentity {
                name: name.into(),
                addr: ([10, 0, 0, 1], port).into(),
            },
            group: String::new(),
            generation: 1,
            config: Config::lan(),
            state: [].into(),
            random_seed: port.into(),
            frame_bytes_max: transport::FRAME_BYTES_MAX,
        })
    };
    let mut nodes = [start("steady", 0), start("paused", 1)];
    nodes[1].join(([10, 0, 0, 1], 0).into());
    for tenths in 0..600 {
        let now = SECOND * tenths / 10;
        let running = if (100..400).contains(&tenths) { 1 } else { 2 };
        for from in 0..running {
            nodes[usize::from(from)].tick(now);
            for (to, frame) in nodes[usize::from(from)].take_frames(now) {
                if to.port() < running {
                    nodes[usize::from(to.port())].receive(
                        ([10, 0, 0, 1], from).into(),
                        &frame,
                        now,
                    );
                }
            }
        }
    }

    let [steady, paused] =
        nodes.map(|mut n| Vec::from_iter(std::iter::from_fn(|| n.events.pop(None))));
    assert!(
        matches!(
            steady[..],
            [Event::Joined(_), Event::Lost { .. }, Event::Joined(_)]
        ),
        "{steady:?}"
    );
    assert!(matches!(paused[..], [Event::Joined(_)]), "{paused:?}");
}

#[tokio::test(start_paused = true)]
async fn a_restart_at_the_same_address_replaces_the_state_even_if_the_clock_went_back() {
    for generation in [2, 1, 0] {
        let network = network(7);
        let mut nodes = group(&network, 4, Config::lan()).await;
        let old = nodes.pop().unwrap();
        old.state().set("old", "1").await.unwrap();
        old.state().set("old", "2").await.unwrap();
        sleep(SECOND).await;
        old.shutdown().await;
        let new = Node::builder().name("n3").reproducible(99, generation);
        let new = new.transport(network.transport_at(old.addr()).unwrap());
        let new = new
            .state("new", "1")
            .seeds([nodes[0].addr()])
            .start()
            .await
            .unwrap();
        sleep(SECOND / 4).await;
        for node in &nodes {
            assert_eq!(
                node.member("n3"),
                new.member("n3"),
                "generation {generation}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_later_of_two_nodes_with_one_name_stays() {
    let network = network(8);
    let nodes = group(&network, 4, Config::lan()).await;
    let twin = builder(&network, "n3").reproducible(99, 2);
    let twin = twin.seeds([nodes[0].addr()]).start().await.unwrap();
    sleep(30 * SECOND).await;
    let refused = nodes[3].state().set("a", "b").await;
    assert!(matches!(refused, Err(Error::NameTaken(addr)) if addr == twin.addr()));
    assert_eq!(nodes[1].member("n3"), twin.member("n3"));
}

#[tokio::test(start_paused = true)]
async fn a_node_without_peers_asks_for_its_seeds_again() {
    let network = network(9);
    let seeds: Arc<Mutex<Vec<SocketAddr>>> = Arc::default();
    let current = seeds.clone();
    let node = builder(&network, "node").seeds(move || current.lock().unwrap().clone());
    let node = node.start().await.unwrap();
    for name in ["first", "second"] {
        let seed = builder(&network, name).start().await.unwrap();
        *seeds.lock().unwrap() = vec![seed.addr()];
        until("the node joins", || {
            alive(&seed) == 2 && node.member(name).is_some()
        })
        .await;
    }
}

/// Measures how long updates take, when each node offers `load` times its share of the budget.
async fn overload(budget: u64, load: u32) -> (Duration, Vec<u32>) {
    const NODES: u32 = 12;
    let network = network(10);
    let mut config = Config::lan();
    config.update_bytes_per_second = budget;
    // A flood sends each update about five times, so the links carry 8 KiB of updates a second.
    network.set_conditions(LinkConditions {
        bytes_per_second: Some(64 << 10),
        ..LinkConditions::default()
    });
    let mut nodes = group(&network, NODES as usize + 1, config).await;
    let observer = nodes.pop().unwrap();
    let started = Instant::now();
    let written: Arc<Mutex<Vec<Instant>>> = Arc::default();
    let write = |node: Node| {
        let written = written.clone();
        tokio::spawn(async move {
            let mut count = 0;
            while started.elapsed() < 30 * SECOND {
                // The slot is filled once the update is accepted.
                let slot = {
                    let mut written = written.lock().unwrap();
                    written.push(started);
                    written.len() - 1
                };
                node.state()
                    .set("slot", &format!("{slot:0900}"))
                    .await
                    .unwrap();
                written.lock().unwrap()[slot] = Instant::now();
                count += 1;
                sleep(SECOND * NODES / 8 / load).await;
            }
            (count, node)
        })
    };
    let writers: Vec<_> = nodes.into_iter().map(write).collect();
    let events = observer.events();
    let mut staleness = None;
    while let Ok(Some(event)) = timeout(5 * SECOND, events.next()).await {
        if let Event::State {
            value: Some(slot), ..
        } = event
            && started.elapsed() > 10 * SECOND
        {
            staleness = staleness.max(Some(
                written.lock().unwrap()[slot.parse::<usize>().unwrap()].elapsed(),
            ));
        }
    }
    let counts = futures::future::join_all(writers).await.into_iter();
    // A collapsed network delivers nothing.
    let staleness = staleness.unwrap_or(Duration::MAX);
    (staleness, counts.map(|result| result.unwrap().0).collect())
}

#[tokio::test(start_paused = true)]
async fn at_ten_times_the_load_updates_stay_fresh_and_writers_get_equal_shares() {
    let (staleness, counts) = overload(8 << 10, 10).await;
    assert!(staleness < SECOND, "{staleness:?}");
    let mean = counts.iter().sum::<u32>() / 12;
    assert!(mean >= 14, "the budget is left unused: {counts:?}");
    assert!(
        counts.iter().all(|count| count.abs_diff(mean) <= mean / 5),
        "{counts:?}"
    );
    let (uncontrolled, _) = overload(1 << 40, 10).await;
    assert!(uncontrolled > 3 * SECOND, "{uncontrolled:?}");
}

#[tokio::test(start_paused = true)]
async fn a_transport_that_panics_stops_its_node_without_a_hang() {
    struct BrokenTransport;
    impl GossipTransport for BrokenTransport {
        fn local_addr(&self) -> SocketAddr {
            ([10, 0, 0, 1], 1).into()
        }
        fn send(&mut self, _: SocketAddr, _: bytes::Bytes) {}
        fn poll_recv(&mut self, _: &mut Context<'_>) -> Poll<Option<(SocketAddr, bytes::Bytes)>> {
            panic!("expected by the test")
        }
    }
    let started = Node::builder().transport(BrokenTransport).start().await;
    assert!(matches!(started, Err(Error::Stopped)));
}
