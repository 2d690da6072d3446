//! The tree of announcements and partial digests, in a cell that counts as large from five members.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_large_cell_gossips_without_chitchat_and_announces_along_the_tree() {
    let start = async |name: &str, ticket: Option<&InviteTicket>| {
        let dir = TempDir::new().unwrap();
        let mut config = config(&dir, name);
        config.small_cell_members_max = 4;
        let cell = match ticket {
            Some(ticket) => CellMembership::join_with_ticket(&config, &ticket.to_string()).await,
            None => CellMembership::found(&config.key, dir.path(), name),
        };
        PeerTestNode::start(dir, config, cell.unwrap()).await
    };
    let mut nodes = vec![start("founder", None).await];
    let ticket = nodes[0].ticket(9).await;
    for number in 0..9 {
        nodes.push(start(&number.to_string(), Some(&ticket)).await);
    }
    until("a full mesh", || {
        nodes.iter().all(|n| n.peers.connected().len() == 9)
    })
    .await;
    // A node that restarts in a large cell has never heard of another node through chitchat.
    let restarted = nodes.remove(3).restart().await;
    until("the links are back", || {
        restarted.peers.connected().len() == 9
    })
    .await;
    nodes.push(restarted);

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
