//! Subscriptions, status, health and timed departures.

use futures::StreamExt;
use tokio::time::Instant;

use super::*;

#[tokio::test(start_paused = true)]
async fn each_subscription_gets_every_event() {
    let nodes = group(&network(1), 3, Config::lan()).await;
    nodes[1].state().set("before", "1").await.unwrap();
    sleep(SECOND).await;
    let first = nodes[0].subscribe();
    let second = nodes[0].subscribe();
    let waiting = tokio::spawn(second.into_stream().collect::<Vec<_>>());
    // The queue outlives the original reader.
    let clone = first.clone();
    drop(first);
    nodes[2].broadcast_raw("hello", "").acks(2).await.unwrap();
    nodes[2].leave("done").await.unwrap();
    let own = [r#"n1 before=Some("1")"#, "n2 sent hello", "n2 left: done"];
    assert_eq!(story(&nodes[0]), own);
    nodes[0].shutdown().await;

    let joined = [r#"n1 joined {"before": "1"}"#, "n2 joined {}"];
    for events in [clone.into_stream().collect().await, waiting.await.unwrap()] {
        let story = Vec::from_iter(events.into_iter().map(describe));
        assert_eq!(story, [&joined, &own[1..]].concat());
    }
}

#[tokio::test(start_paused = true)]
async fn health_follows_the_share_of_lost_members() {
    let network = network(2);
    let mut nodes = group(&network, 5, Config::lan()).await;
    let healths = |nodes: &[Node]| Vec::from_iter(nodes.iter().map(Node::health));
    let green = Health::Green;
    let yellow = Health::Yellow;
    let red = Health::Red;
    assert_eq!(healths(&nodes), [green; 5]);
    network.partition(addrs(&nodes[..2]));
    sleep(15 * SECOND).await;
    assert_eq!(healths(&nodes), [red, red, yellow, yellow, yellow]);
    network.heal();
    sleep(15 * SECOND).await;
    nodes[4].leave("done").await.unwrap();
    assert_eq!(healths(&nodes), [green, green, green, green, red]);
    // Exactly half is no majority.
    nodes.truncate(2);
    sleep(15 * SECOND).await;
    assert_eq!(healths(&nodes), [red; 2]);
}

#[tokio::test(start_paused = true)]
async fn a_timed_departure_happens_on_time_and_tells_its_reason() {
    let nodes = group(&network(3), 3, Config::lan()).await;
    let node = &nodes[0];
    let begun = Instant::now();
    let refused = node.leave_in(SECOND, &"x".repeat(limits::VALUE_BYTES_MAX + 1));
    assert!(matches!(refused, Err(Error::TooLarge { .. })));
    node.leave_in(Duration::MAX, "never").unwrap();
    node.leave_in(2 * SECOND, "upgrade").unwrap();
    sleep(2 * SECOND - SECOND / 100).await;
    assert_eq!(node.status(), Status::Running);
    let event = nodes[1].events().next().await.unwrap();
    assert_eq!(describe(event), "n0 left: upgrade");
    assert!((2000..2020).contains(&begun.elapsed().as_millis()));
    assert_eq!(node.status(), Status::Stopping);
    node.stopped().await;
    assert_eq!(node.status(), Status::Left("upgrade".to_owned()));
    assert!(matches!(node.leave_in(SECOND, ""), Err(Error::Stopped)));
    nodes[1].shutdown().await;
    assert_eq!(nodes[1].status(), Status::Stopped);
}
