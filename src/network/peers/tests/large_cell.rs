//! Partial digests and links on demand, in a cell that counts as large from five members.

use super::*;

/// Starts a cell whose nodes give up a link after 200 ms without use.
async fn start_cell(count: u32) -> Vec<PeerTestNode> {
    let start = async |name: &str, ticket: Option<&InviteTicket>| {
        let dir = TempDir::new().unwrap();
        let mut config = config(&dir, name);
        config.small_cell_members_max = 4;
        config.link_idle_max = Duration::from_millis(200);
        let cell = match ticket {
            Some(ticket) => CellMembership::join_with_ticket(&config, &ticket.to_string()).await,
            None => CellMembership::found(&config.key, dir.path(), name),
        };
        PeerTestNode::start(dir, config, cell.unwrap()).await
    };
    let mut nodes = vec![start("founder", None).await];
    let ticket = nodes[0].ticket(count).await;
    for number in 1..count {
        nodes.push(start(&number.to_string(), Some(&ticket)).await);
    }
    nodes
}

async fn wait_for_rings(nodes: &[PeerTestNode]) {
    let is_settled = |node: &PeerTestNode| {
        let others: Vec<_> = nodes
            .iter()
            .map(PeerTestNode::id)
            .filter(|other| *other != node.id())
            .collect();
        let linked: BTreeSet<_> = node
            .peers
            .core
            .links()
            .iter()
            .map(|link| link.node)
            .collect();
        node.peers.connected().len() == others.len()
            && linked == routing::mesh::choose_neighbours(node.id(), &others)
    };
    until("all are connected, and linked only on the rings", || {
        nodes.iter().all(is_settled)
    })
    .await;
}

async fn finish_request(mut send: SendStream, mut recv: RecvStream) {
    send.write_all(b"abc").await.unwrap();
    send.finish();
    let mut answer = Vec::new();
    recv.read_to_end(&mut answer).await.unwrap();
    assert_eq!(answer, b"cba");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_makes_a_link_that_ends_unnoticed_and_the_dead_are_noticed() {
    let mut nodes = start_cell(16).await;
    wait_for_rings(&nodes).await;
    let asker = &nodes[5];
    let far = nodes[5].peers.list_on_demand();
    let far: Vec<_> = nodes
        .iter()
        .filter(|node| far.contains(&node.id()))
        .collect();
    assert!(far.len() >= 7);
    let members = asker.peers.members();
    assert_eq!(
        members
            .iter()
            .filter(|member| member.connected && member.state == MemberState::Alive)
            .count(),
        15
    );
    lock(&asker.events).clear();

    // The pauses make requests of both sides meet the end of the link.
    let silent = asker.peers.open_stream(far[0].id()).await.unwrap();
    let exchanges = far[1..].iter().zip(0..).map(async |(other, number)| {
        for round in 0..8 {
            let ask = async |from: &PeerTestNode, to: &PeerTestNode| {
                let (send, recv) = from.peers.open_stream(to.id()).await.unwrap();
                finish_request(send, recv).await;
            };
            match round % 3 {
                0 => _ = tokio::join!(ask(asker, other), ask(other, asker)),
                1 => ask(asker, other).await,
                _ => ask(other, asker).await,
            }
            tokio::time::sleep(Duration::from_millis(200 + 50 * round + 17 * number)).await;
        }
    });
    futures::future::join_all(exchanges).await;
    let (send, recv) = silent;
    finish_request(send, recv).await;
    wait_for_rings(&nodes).await;
    assert!(
        !lock(&asker.events)
            .iter()
            .any(|event| matches!(event, PeerEvent::Down { .. } | PeerEvent::Lost { .. }))
    );

    for node in nodes.split_off(12) {
        node.peers.shutdown().await;
    }
    wait_for_rings(&nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_cell_gossips_without_chitchat_and_announces_once() {
    let mut nodes = start_cell(10).await;
    wait_for_rings(&nodes).await;
    // A node that restarts in a large cell has never heard of another node through chitchat.
    let restarted = nodes.remove(3).restart().await;
    nodes.push(restarted);
    wait_for_rings(&nodes).await;

    for round in 0..3_u8 {
        for node in &nodes {
            node.peers.set_state("round", &round.to_string()).unwrap();
            node.peers
                .set_state(&format!("key {round}"), "set")
                .unwrap();
            node.peers.delete_state("key 0").unwrap();
            node.peers.announce(vec![round]).unwrap();
        }
        let pairs = || nodes.iter().flat_map(|a| nodes.iter().map(move |b| (a, b)));
        let has_all = |(a, b): (&PeerTestNode, &PeerTestNode)| {
            a.peers.state_of(b.id()) == b.peers.state_of(b.id())
                && a.heard(b, &[round]) == usize::from(a.id() != b.id())
        };
        until("all have the state and the announcement", || {
            pairs().all(has_all)
        })
        .await;
    }
    let handle = lock(&nodes[9].peers.core.gossip.handle).clone().unwrap();
    assert_eq!(handle.chitchat().lock().await.node_states().len(), 1);
}
