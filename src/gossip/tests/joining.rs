//! Waiting for the joining, and its errors.

use tokio::time::Instant;

use super::*;

#[tokio::test(start_paused = true)]
async fn joined_waits_for_a_seed_that_starts_late() {
    let network = network(1);
    let addr = SocketAddr::from(([10, 9, 9, 9], 1));
    let node = builder(&network, "node").seeds([addr]);
    let node = node.start().await.unwrap();
    assert_eq!(
        (node.status(), node.health()),
        (Status::Joining, Health::Red)
    );
    let begun = Instant::now();
    assert!(matches!(node.joined().await, Err(Error::NoAnswer(addrs)) if addrs == [addr]));
    assert_eq!(begun.elapsed(), Config::lan().join_timeout);

    let start_seed = async {
        sleep(2 * SECOND).await;
        let seed = Node::builder().transport(network.transport_at(addr).unwrap());
        seed.reproducible(1, 1).start().await.unwrap()
    };
    let send = async {
        node.joined().await?;
        node.broadcast_raw("first", "").acks(1).await
    };
    let (_seed, sent) = tokio::join!(start_seed, send);
    sent.unwrap();
    assert_eq!(
        (node.status(), node.health()),
        (Status::Running, Health::Green)
    );
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_only_seed_is_itself_starts_a_group() {
    let transport = network(2).transport();
    let seeds = [transport.local_addr()];
    let node = Node::builder().transport(transport).seeds(seeds);
    let node = node.start().await.unwrap();
    let begun = Instant::now();
    node.joined().await.unwrap();
    assert_eq!(begun.elapsed(), Duration::ZERO);
    assert_eq!(
        (node.status(), node.health()),
        (Status::Running, Health::Green)
    );
    node.shutdown().await;
    assert!(matches!(node.joined().await, Err(Error::Stopped)));
}

#[tokio::test(start_paused = true)]
async fn joined_names_an_unusable_seed_unless_another_seed_works() {
    let network = network(3);
    for (seeds, expected) in [
        (
            ["10.0.0.1"].into(),
            r#"the seed "10.0.0.1" is not of the form host:port"#,
        ),
        (
            ["a:70000"].into(),
            r#"the seed "a:70000" is not of the form host:port"#,
        ),
        (
            SeedSource::file("/absent/seeds"),
            "cannot read the seeds: /absent/seeds: ",
        ),
    ] {
        let node = builder(&network, "node")
            .seeds(seeds)
            .start()
            .await
            .unwrap();
        let result = node.joined().await;
        assert!(
            matches!(&result, Err(Error::BadSeed(problem)) if problem.starts_with(expected)),
            "{result:?}"
        );
    }

    let seed = builder(&network, "seed").start().await.unwrap();
    let node = builder(&network, "node").seeds(["10.0.0.1".to_owned(), seed.addr().to_string()]);
    let node = node.start().await.unwrap();
    let joined = tokio::spawn(async move { node.joined().await });
    joined.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn joined_waits_beyond_its_timeout_while_members_arrive() {
    let network = network(5);
    let mut nodes = vec![builder(&network, "seed").start().await.unwrap()];
    // The table takes one round trip for each member.
    for number in 0..8 {
        let add = |node: NodeBuilder, key: u8| node.state(key.to_string(), "x".repeat(4000));
        let node = (0..8).fold(builder(&network, &number.to_string()), add);
        nodes.push(node.seeds([nodes[0].addr()]).start().await.unwrap());
    }

    let mut config = Config::lan();
    config.join_timeout = SECOND;
    let node = builder(&network, "node").config(config);
    let node = node.start().await.unwrap();
    let begun = Instant::now();
    network.set_conditions(LinkConditions {
        delay: SECOND * 2 / 5,
        ..LinkConditions::default()
    });
    node.join(nodes[0].addr());
    node.joined().await.unwrap();
    assert!(begun.elapsed() > SECOND);
    assert_eq!(alive(&node), 10);
}

#[tokio::test(start_paused = true)]
async fn joined_reports_on_the_latest_call_of_join() {
    let network = network(4);
    let nodes = group(&network, 3, Config::lan()).await;
    let other = builder(&network, "other").start().await.unwrap();
    let absent = SocketAddr::from(([10, 9, 9, 9], 1));
    nodes[0].join(absent);
    assert!(matches!(nodes[0].joined().await, Err(Error::NoAnswer(addrs)) if addrs == [absent]));
    nodes[0].joined().await.unwrap();

    // The first request is lost.
    network.partition([other.addr()]);
    other.join(nodes[0].addr());
    sleep(SECOND).await;
    network.heal();
    other.joined().await.unwrap();
    assert_eq!(alive(&other), 4);
}
