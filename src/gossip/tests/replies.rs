//! Replies of applications, and the receipts that collect them.

use serde::{Deserialize, Serialize};

use super::*;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct NamedAnswer(String);

impl Broadcast for NamedAnswer {
    const TAG: &'static str = "answer";
}

async fn next_message(node: &Node) -> ReceivedMessage {
    loop {
        if let Event::Message(message) = node.events().next().await.unwrap() {
            return message;
        }
    }
}

/// Replies to the next message with the node's name, and then with something else.
async fn answer(node: &Node) {
    let message = next_message(node).await;
    assert!(message.wants_reply());
    node.reply(&message, &NamedAnswer(node.name().to_owned()))
        .unwrap();
    sleep(SECOND).await;
    node.reply_raw(&message, "second", "").unwrap();
}

fn answers(receipt: &BroadcastReceipt) -> Vec<String> {
    let decode = |reply: &ReceivedMessage| {
        assert_eq!(
            reply.decode().unwrap(),
            Some(NamedAnswer(reply.from.clone()))
        );
        reply.from.clone()
    };
    receipt.replies.iter().map(decode).collect()
}

#[tokio::test(start_paused = true)]
async fn a_receipt_has_the_first_reply_of_each_member_on_a_bad_network() {
    let network = network(1);
    let nodes = group(&network, 6, Config::lan()).await;
    network.set_conditions(LinkConditions {
        loss: 0.3,
        duplication: 0.3,
        ..LinkConditions::default()
    });
    for _ in 0..10 {
        let asked = nodes[0].broadcast_raw("who", "").replies(5);
        let answered = futures::future::join_all(nodes[1..].iter().map(answer));
        let (receipt, _) = tokio::join!(asked.timeout(20 * SECOND).into_future(), answered);
        assert_eq!(answers(&receipt.unwrap()), ["n1", "n2", "n3", "n4", "n5"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_receipt_tells_a_lost_member_from_a_member_that_did_not_reply() {
    let mut nodes = group(&network(2), 5, Config::lan()).await;
    nodes.pop().unwrap().leave("before").await.unwrap();
    sleep(SECOND).await;
    nodes.pop();
    let asked = nodes[0].broadcast_raw("who", "").replies(3);
    let (result, ()) = tokio::join!(asked.timeout(10 * SECOND).into_future(), answer(&nodes[1]));
    let Err(Error::TooFewReplies { wanted: 3, receipt }) = result else {
        panic!("{result:?}");
    };
    assert_eq!(answers(&receipt), ["n1"]);
    assert_eq!(receipt.confirmed, ["n1", "n2"]);
    assert_eq!(receipt.unconfirmed, [""; 0]);
    assert_eq!(receipt.lost, ["n3"]);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_leaves_delivers_its_reply_first() {
    let network = network(3);
    let nodes = group(&network, 2, Config::lan()).await;
    let reply_and_leave = async {
        let message = next_message(&nodes[1]).await;
        network.partition([nodes[1].addr()]);
        nodes[1]
            .reply(&message, &NamedAnswer("n1".to_owned()))
            .unwrap();
        sleep(SECOND / 100).await;
        network.heal();
        nodes[1].leave("done").await.unwrap();
    };
    let asked = nodes[0].broadcast_raw("who", "").replies(1);
    let (receipt, ()) = tokio::join!(asked.into_future(), reply_and_leave);
    assert_eq!(answers(&receipt.unwrap()), ["n1"]);
}

#[tokio::test(start_paused = true)]
async fn a_reply_is_refused_if_unwanted_too_large_or_one_too_many() {
    let network = network(4);
    let nodes = group(&network, 2, Config::lan()).await;
    nodes[0].broadcast_raw("news", "").acks(1).await.unwrap();
    let unwanted = nodes[1].reply_raw(&next_message(&nodes[1]).await, "tag", "");
    assert!(matches!(unwanted, Err(Error::ReplyNotWanted)));

    let mut messages = Vec::new();
    for _ in 0..300 {
        let asked = nodes[0].broadcast_raw("who", "").replies(1);
        assert!(timeout(SECOND / 1000, asked).await.is_err());
        messages.push(next_message(&nodes[1]).await);
    }
    let body = bytes::Bytes::from(vec![0; limits::BODY_BYTES_MAX + 1]);
    let large = nodes[1].reply_raw(&messages[0], "tag", body.clone());
    assert!(matches!(large, Err(Error::TooLarge { .. })));
    network.partition([nodes[0].addr()]);
    let reply = |message| nodes[1].reply_raw(message, "tag", body.slice(1..));
    assert!(matches!(
        messages.iter().try_for_each(reply),
        Err(Error::TooManyReplies)
    ));
    // The author waits for 5 s at most.
    sleep(6 * SECOND).await;
    reply(&messages[299]).unwrap();
}
