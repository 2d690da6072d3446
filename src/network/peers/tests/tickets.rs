//! Tickets that are redeemed while their issuer is down.

use super::admission::refusal;
use super::*;

/// The text of a ticket that leads to `member` only.
fn through(ticket: &InviteTicket, member: &PeerTestNode) -> String {
    let nodes = vec![NodeAddr {
        node: member.id(),
        addrs: vec![member.peers.local_addr()],
    }];
    InviteTicket {
        nodes,
        ..ticket.clone()
    }
    .to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_member_enforces_the_terms_of_a_ticket_while_the_issuer_is_down() {
    let issuer = PeerTestNode::found("issuer").await;
    let once = issuer.ticket(1).await;
    let revoked = issuer.ticket(1).await;
    let expired = issuer.peers.invite(1, Duration::ZERO).await.unwrap();
    let member = PeerTestNode::join("member", &issuer.ticket(1).await).await;
    until("verifiers stored", || {
        member.dir.path().join("cell/verifiers").exists()
    })
    .await;
    issuer.peers.shutdown().await;
    let member = member.restart().await;
    let join =
        async |ticket: &InviteTicket| PeerTestNode::try_join(&through(ticket, &member)).await;

    let guessed = InviteTicket {
        token: InviteToken::generate(issuer.id(), MemberRole::Admin).unwrap(),
        ..once.clone()
    };
    assert_eq!(
        refusal(join(&guessed).await),
        PeerRefusal::IssuerUnreachable
    );
    assert_eq!(refusal(join(&expired).await), PeerRefusal::TicketExpired);
    let joined = join(&once).await.unwrap().me;
    assert_eq!(refusal(join(&once).await), PeerRefusal::TicketUsedUp);

    // The issuer learns of the use when it returns.
    let issuer = issuer.restart().await;
    member
        .peers
        .core
        .record_addrs(issuer.id(), Some(issuer.peers.local_addr()), &[]);
    until("log replicated", || issuer.peers.is_member(joined)).await;
    assert_eq!(
        refusal(PeerTestNode::try_join(&through(&once, &issuer)).await),
        PeerRefusal::TicketUsedUp
    );
    assert!(issuer.peers.members().iter().all(|m| !m.surplus));

    member.peers.forget(issuer.id(), Vec::new()).await.unwrap();
    assert_eq!(
        refusal(join(&revoked).await),
        PeerRefusal::IssuerUnreachable
    );
}
