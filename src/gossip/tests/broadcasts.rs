//! Delivery and acknowledgement of broadcasts.

use proptest::prelude::*;

use super::*;

fn tags(node: &Node) -> Vec<String> {
    let tag = |event| match event {
        Event::Message(message) => Some(message.tag),
        _ => None,
    };
    let mut tags: Vec<_> = drain(node).into_iter().filter_map(tag).collect();
    tags.sort();
    tags
}

/// Every node sends broadcasts and updates on a bad network. Each must arrive once at all others.
async fn exchange_on(seed: u64, conditions: LinkConditions, is_tree: bool) {
    let network = network(seed);
    let mut config = Config::lan();
    config.flood_members_max = if is_tree { 0 } else { 200 };
    let nodes = group(&network, 12, config).await;
    network.set_conditions(conditions);
    let tags_of = |node: &Node| Vec::from_iter((0..4).map(|n| format!("{}/{n}", node.name())));
    for round in 0..4 {
        for node in &nodes {
            node.broadcast_raw(&tags_of(node)[round], "").await.unwrap();
            node.state().set(&round.to_string(), "set").await.unwrap();
            node.state().delete(&(round / 3).to_string()).await.unwrap();
            sleep(SECOND / 50).await;
        }
    }
    sleep(25 * SECOND).await;
    for node in &nodes {
        let others = nodes.iter().filter(|other| other.name() != node.name());
        let mut expected: Vec<_> = others.flat_map(tags_of).collect();
        expected.sort();
        assert_eq!(tags(node), expected, "at {}", node.name());
        for other in &nodes {
            let state = node.member(other.name()).unwrap().state;
            assert_eq!(Vec::from_iter(state.keys()), ["2", "3"]);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn dropped_repeated_and_reordered_frames_deliver_each_message_once(
        seed: u64,
        is_tree: bool,
        loss in 0.0..0.3,
        duplication in 0.0..0.5,
        delay_ms in 1..200_u64,
    ) {
        let delay = Duration::from_millis(delay_ms);
        let conditions = LinkConditions { delay, jitter: delay, loss, duplication, bytes_per_second: None };
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        runtime.block_on(exchange_on(seed, conditions, is_tree));
    }
}

#[tokio::test(start_paused = true)]
async fn both_sides_of_a_partition_get_all_messages_after_it_heals() {
    for seconds in [1, 30] {
        let network = network(1);
        let nodes = group(&network, 10, Config::lan()).await;
        network.partition(addrs(&nodes[..5]));
        for number in 0..100 {
            for node in [&nodes[0], &nodes[9]] {
                node.broadcast_raw(&format!("{} {number}", node.name()), "")
                    .await
                    .unwrap();
            }
            sleep(SECOND * seconds / 100).await;
        }
        network.heal();
        sleep(15 * SECOND).await;
        let counts: Vec<_> = nodes.iter().map(|node| tags(node).len()).collect();
        assert_eq!(counts, [100, 200, 200, 200, 200, 200, 200, 200, 200, 100]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_neighbours_all_die_gets_a_broadcast_within_two_seconds() {
    let network = network(6);
    let mut nodes = group(&network, 40, Config::lan()).await;
    let lonely = builder(&network, "lonely").seeds([nodes[0].addr()]);
    let lonely = lonely.start().await.unwrap();
    sleep(20 * SECOND).await;
    lonely.broadcast_raw("who is near", "").await.unwrap();
    sleep(SECOND).await;
    let is_near = |event: &Event| matches!(event, Event::Message(message) if message.hops == 1);
    nodes.retain(|node| !drain(node).iter().any(is_near));
    assert_eq!(nodes.len(), 40 - lonely.metrics().neighbors);
    nodes[0].broadcast_raw("to it", "").await.unwrap();
    lonely.broadcast_raw("from it", "").await.unwrap();
    sleep(2 * SECOND).await;
    assert_eq!(tags(&lonely), ["to it"]);
    assert_eq!(tags(&nodes[0]), ["from it"]);
}

#[tokio::test(start_paused = true)]
async fn a_new_member_gets_no_message_from_before_its_start() {
    let network = network(2);
    let nodes = group(&network, 3, Config::lan()).await;
    nodes[0].broadcast_raw("before", "").await.unwrap();
    sleep(SECOND).await;
    let new = builder(&network, "new")
        .seeds([nodes[1].addr()])
        .start()
        .await
        .unwrap();
    nodes[0].broadcast_raw("after", "").await.unwrap();
    sleep(10 * SECOND).await;
    assert_eq!(tags(&new), ["after"]);
}

#[tokio::test(start_paused = true)]
async fn acknowledgements_name_the_members_that_did_and_did_not_confirm() {
    let network = network(3);
    let mut nodes = group(&network, 4, Config::lan()).await;
    network.set_conditions(LinkConditions {
        loss: 0.4,
        ..LinkConditions::default()
    });
    for _ in 0..10 {
        let receipt = nodes[0].broadcast_raw("all", "").acks(3).await.unwrap();
        assert_eq!(receipt.confirmed, ["n1", "n2", "n3"]);
    }
    assert_eq!(tags(&nodes[1]).len(), 10);
    network.set_conditions(LinkConditions::default());
    nodes.pop();
    let late = nodes[0]
        .broadcast_raw("some", "")
        .acks(3)
        .timeout(SECOND)
        .await;
    let Err(Error::Unconfirmed { wanted: 3, receipt }) = late else {
        panic!("{late:?}");
    };
    assert_eq!(receipt.confirmed, ["n1", "n2"]);
    assert_eq!(receipt.unconfirmed, ["n3"]);
}

#[tokio::test(start_paused = true)]
async fn the_sender_refuses_a_large_body_and_a_broadcast_to_no_one() {
    let mut nodes = group(&network(4), 2, Config::lan()).await;
    let body = |extra| vec![7; limits::BODY_BYTES_MAX + extra];
    let tag = "t".repeat(limits::KEY_BYTES_MAX);
    nodes[0].broadcast_raw(&tag, body(0)).acks(1).await.unwrap();
    let large = nodes[0].broadcast_raw(&tag, body(1)).await;
    assert!(matches!(large, Err(Error::TooLarge { .. })));
    nodes.pop().unwrap().leave("").await.unwrap();
    let alone = nodes[0].broadcast_raw("tag", "").await;
    assert!(matches!(alone, Err(Error::NoPeers)));
}

#[tokio::test(start_paused = true)]
async fn a_fast_sender_waits_for_a_slow_link_instead_of_losing_messages() {
    let network = network(5);
    let nodes = group(&network, 2, Config::lan()).await;
    network.set_conditions(LinkConditions {
        bytes_per_second: Some(2 << 20),
        ..LinkConditions::default()
    });
    // More than the log keeps, and more than the link queues.
    let body = bytes::Bytes::from(vec![0; 60_000]);
    let mut received = 0;
    for _ in 0..1500 {
        nodes[0].broadcast_raw("bulk", body.clone()).await.unwrap();
        received += tags(&nodes[1]).len();
    }
    sleep(5 * SECOND).await;
    assert_eq!(received + tags(&nodes[1]).len(), 1500);
}
