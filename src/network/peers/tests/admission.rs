//! Tests for admission and for the reasons of refusals.

use super::*;
use crate::peers::error::PeerRefusal;
use crate::peers::links::hello::PROTOCOL_VERSION;

pub(super) fn refusal(result: Result<CellMembership, PeersError>) -> PeerRefusal {
    match result {
        Err(PeersError::Refused(why)) => why,
        other => panic!("expected a refusal, got {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_tickets_are_refused_with_the_reason() {
    let a = PeerTestNode::found("a").await;
    let good = a.ticket(1).await;
    let mut wrong = good.clone();
    wrong.token = InviteToken::generate(a.id(), MemberRole::Admin).unwrap();
    assert_eq!(
        refusal(PeerTestNode::try_join(&wrong.to_string()).await),
        PeerRefusal::TokenWrong
    );
    let mut other_cell = good.clone();
    other_cell.cell = NodeId([9; 32]);
    assert_eq!(
        refusal(PeerTestNode::try_join(&other_cell.to_string()).await),
        PeerRefusal::OtherCell
    );
    let old = a.peers.invite(5, Duration::ZERO).await.unwrap();
    let why = refusal(PeerTestNode::try_join(&old.to_string()).await);
    assert_eq!(why, PeerRefusal::TicketExpired);
    assert!(why.to_string().contains("`cellfs invite`"), "{why}");
    let b = PeerTestNode::join("b", &good).await;
    assert_eq!(
        refusal(PeerTestNode::try_join(&good.to_string()).await),
        PeerRefusal::TicketUsedUp
    );
    // The same node may redeem again, as after a crash before storing the membership.
    b.peers.shutdown().await;
    std::fs::remove_dir_all(b.dir.path().join("cell")).unwrap();
    let line = good.to_string();
    assert!(
        CellMembership::join_with_ticket(&b.config, &line)
            .await
            .is_ok()
    );
    // The ticket stays used after the issuer restarts on a new address.
    let token = good.token.to_string();
    let a = a.restart().await;
    let host = a.info_server().await.to_string();
    let c = TempDir::new().unwrap();
    let c = config(&c, "c");
    assert_eq!(
        refusal(CellMembership::join_with_token(&c, &host, &token).await),
        PeerRefusal::TicketUsedUp
    );
    let error = PeerTestNode::try_join(&line[..60]).await.unwrap_err();
    assert!(error.to_string().contains("copy the whole line"), "{error}");
    let again = CellMembership::join_with_ticket(&a.config, &line).await;
    assert!(matches!(again, Err(PeersError::AlreadyMember(_))));
    assert_eq!(
        a.saw(|e| matches!(e, PeerEvent::Joined { .. })),
        0,
        "nobody else came in"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ticket_is_redeemed_by_its_issuer_while_the_issuer_is_reachable() {
    let a = PeerTestNode::found("a").await;
    let b = PeerTestNode::join("b", &a.ticket(1).await).await;
    until("link", || a.has_link(&b) && b.has_link(&a)).await;
    let ticket = a.ticket(1).await;
    assert_eq!(ticket.nodes.len(), 2, "it names b too");
    // b forwards the request to a.
    let host = b.info_server().await.to_string();
    let token = ticket.token.to_string();
    let dir = TempDir::new().unwrap();
    let c = config(&dir, "c");
    let cell = CellMembership::join_with_token(&c, &host, &token)
        .await
        .unwrap();
    let c = PeerTestNode::start(dir, c, cell).await;
    until("c is everybody's peer", || a.has_link(&c) && b.has_link(&c)).await;
    // The other side of a cut: b cannot reach a and does not know this ticket.
    c.peers.shutdown().await;
    a.peers.set_blocked(b.id(), true);
    b.peers.set_blocked(a.id(), true);
    until("cut", || !a.has_link(&b) && !b.has_link(&a)).await;
    let cut = a.ticket(1).await;
    let dir = TempDir::new().unwrap();
    let d = config(&dir, "d");
    let at_b = CellMembership::join_with_token(&d, &host, &cut.token.to_string()).await;
    assert_eq!(refusal(at_b), PeerRefusal::IssuerUnreachable);
    assert!(PeerTestNode::try_join(&cut.to_string()).await.is_ok());
    let mut by_b = cut.clone();
    by_b.nodes.retain(|n| n.node == b.id());
    a.peers.set_blocked(b.id(), false);
    b.peers.set_blocked(a.id(), false);
    until("mended", || a.has_link(&b) && b.has_link(&a)).await;
    assert_eq!(
        refusal(PeerTestNode::try_join(&by_b.to_string()).await),
        PeerRefusal::TicketUsedUp
    );
    // Two nodes race for a single use.
    let one = a.ticket(1).await.to_string();
    let (x, y) = tokio::join!(PeerTestNode::try_join(&one), PeerTestNode::try_join(&one));
    assert!(x.is_ok() != y.is_ok(), "{x:?} {y:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_node_learns_nothing_from_a_ticket() {
    // A node of a different cell cannot prove the token.
    let a = PeerTestNode::found("a").await;
    let x = PeerTestNode::found("x").await;
    let mut ticket = a.ticket(1).await;
    ticket.nodes = vec![NodeAddr {
        node: x.id(),
        addrs: vec![x.peers.local_addr()],
    }];
    assert_eq!(
        refusal(PeerTestNode::try_join(&ticket.to_string()).await),
        PeerRefusal::IssuerUnreachable
    );
    // TLS fails if a different node has the issuer's address.
    ticket.nodes = vec![NodeAddr {
        node: a.id(),
        addrs: vec![x.peers.local_addr()],
    }];
    let error = PeerTestNode::try_join(&ticket.to_string())
        .await
        .unwrap_err();
    assert!(matches!(error, PeersError::Unreachable { .. }), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_of_another_cell_is_refused() {
    let a = PeerTestNode::found("a").await;
    let x = PeerTestNode::found("x").await;
    // x believes that a is a member of its cell.
    let cert = membership::cell::certificate(&x.config.key, x.peers.cell(), a.id(), "a").unwrap();
    x.peers.core.add_statements(vec![cert], None);
    x.peers
        .core
        .record_addrs(a.id(), Some(a.peers.local_addr()), &[]);
    until("refused", || {
        x.saw(|e| {
            matches!(
                e,
                PeerEvent::Refused {
                    reason: PeerRefusal::OtherCell,
                    ..
                }
            )
        }) > 0
    })
    .await;
    assert!(!x.has_link(&a) && !a.has_link(&x));
    assert_eq!(a.peers.members().len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn version_mismatch_names_both_versions() {
    let a = PeerTestNode::found("a").await;
    let dir = TempDir::new().unwrap();
    let mut b = config(&dir, "b");
    b.protocol = 7;
    let why = refusal(CellMembership::join_with_ticket(&b, &a.ticket(1).await.to_string()).await);
    assert_eq!(
        why,
        PeerRefusal::Version {
            theirs: PROTOCOL_VERSION,
            ours: 7
        }
    );
    let text = why.to_string();
    assert!(
        text.contains(&format!("protocol {PROTOCOL_VERSION}"))
            && text.contains("speaks 7; upgrade cellfs there"),
        "{text}"
    );
    let host = a.info_server().await.to_string();
    let token = a.ticket(1).await.token.to_string();
    let why = refusal(CellMembership::join_with_token(&b, &host, &token).await);
    assert_eq!(
        why,
        PeerRefusal::Version {
            theirs: PROTOCOL_VERSION,
            ours: 7
        }
    );
    // Upgrade a single member.
    let mut c = PeerTestNode::join("c", &a.ticket(1).await).await;
    c.config.protocol = PROTOCOL_VERSION + 1;
    let c = c.restart().await;
    let versions = |e: &PeerEvent| {
        matches!(
            e,
            PeerEvent::Refused {
                reason: PeerRefusal::Version { theirs: PROTOCOL_VERSION, ours },
                ..
            } if *ours == PROTOCOL_VERSION + 1
        )
    };
    until("refused", || c.saw(versions) > 0).await;
    let mirrored = PeerRefusal::Version {
        theirs: PROTOCOL_VERSION + 1,
        ours: PROTOCOL_VERSION,
    };
    until("named", || {
        a.peers.refusals().get(&c.id()) == Some(&mirrored)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forgotten_node_and_its_later_invitees_are_refused() {
    let a = PeerTestNode::found("a").await;
    let b = PeerTestNode::join("b", &a.ticket(1).await).await;
    let c = PeerTestNode::join("c", &b.ticket(1).await).await;
    until("mesh", || {
        a.has_link(&b) && b.has_link(&c) && a.has_link(&c)
    })
    .await;
    // b is forgotten during a partition and keeps admitting nodes.
    for n in [&a, &c] {
        n.peers.set_blocked(b.id(), true);
        b.peers.set_blocked(n.id(), true);
    }
    a.peers.forget(b.id(), b"heads".to_vec()).await.unwrap();
    let forgotten = |n: &PeerTestNode| n.state_of(b.id()) == Some(MemberState::Forgotten);
    until("forgotten", || forgotten(&a) && forgotten(&c)).await;
    assert_eq!(
        c.peers.core.with_log(|log| log.forgotten_heads(b.id())),
        vec![b"heads".to_vec()]
    );
    let late = PeerTestNode::join("late", &b.ticket(1).await).await;
    until("late is b's peer", || b.has_link(&late)).await;
    for n in [&a, &c] {
        n.peers.set_blocked(b.id(), false);
        b.peers.set_blocked(n.id(), false);
    }

    let told = |n: &PeerTestNode, why: PeerRefusal| {
        n.saw(move |e| matches!(e, PeerEvent::Refused { reason, .. } if *reason == why)) > 0
    };
    until("b is told", || told(&b, PeerRefusal::Forgotten)).await;
    until("late is told", || told(&late, PeerRefusal::VoidCertificate)).await;
    for n in [&a, &c] {
        assert!(!n.has_link(&b) && !n.has_link(&late));
        assert_eq!(n.state_of(late.id()), None);
        assert!(n.state_of(c.id()).is_some());
    }
    assert!(a.has_link(&c), "whom b let in before stays");
    // The revoked key is refused even with a valid ticket.
    let line = a.ticket(1).await.to_string();
    b.peers.shutdown().await;
    std::fs::remove_dir_all(b.dir.path().join("cell")).unwrap();
    let why = refusal(CellMembership::join_with_ticket(&b.config, &line).await);
    assert_eq!(why, PeerRefusal::Forgotten);
    assert!(why.to_string().contains("--new-identity"), "{why}");
    assert!(matches!(
        a.peers.forget(a.id(), vec![]).await,
        Err(PeersError::ForgetSelf)
    ));
    let nobody = a.peers.forget(NodeId([3; 32]), vec![]).await;
    assert!(matches!(nobody, Err(PeersError::NoSuchMember(_))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forgotten_node_is_disconnected_immediately() {
    let a = PeerTestNode::found("a").await;
    let b = PeerTestNode::join("b", &a.ticket(1).await).await;
    let c = PeerTestNode::join("c", &a.ticket(1).await).await;
    until("mesh", || {
        a.has_link(&b) && b.has_link(&c) && a.has_link(&c)
    })
    .await;
    a.peers.forget(b.id(), Vec::new()).await.unwrap();
    until("out", || {
        !a.has_link(&b) && !c.has_link(&b) && b.peers.connected().is_empty()
    })
    .await;
    let left = |e: &PeerEvent| matches!(e, PeerEvent::Left { node, graceful: false, .. } if *node == b.id());
    until("told", || a.saw(left) == 1 && c.saw(left) == 1).await;
    assert!(b.peers.open_stream(a.id()).await.is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_joins_by_pairing_code() {
    let a = PeerTestNode::found("a").await;
    let b = PeerTestNode::join("b", &a.ticket(1).await).await;
    until("link", || a.has_link(&b) && b.has_link(&a)).await;
    let host = a.info_server().await.to_string();
    let dir = TempDir::new().unwrap();
    let c = config(&dir, "newcomer");
    let (shown, show) = tokio::sync::oneshot::channel();
    let confirm: ConfirmPairing =
        Box::new(move |code| Box::pin(async move { shown.send(code).is_ok() }));
    let joining = tokio::spawn({
        let c = c.clone();
        let host = host.clone();
        async move { CellMembership::join_with_code(&c, &host, confirm).await }
    });
    let code = show.await.unwrap();
    assert!(code.len() == 29, "25 letters of 5 bits: {code}");
    // Every member lists the same code and may admit the joiner.
    let listed = |n: &PeerTestNode| {
        let state = MemberState::Pending {
            code: code.clone(),
            at: a.id(),
        };
        n.peers
            .members()
            .iter()
            .any(|m| m.state == state && m.name == "newcomer")
    };
    until("listed", || listed(&a) && listed(&b)).await;
    assert!(matches!(
        b.peers.admit("aaaaa-aaaaa-aaaaa-aaaaa-aaaaa").await,
        Err(PeersError::NoSuchCode(_))
    ));
    assert!(!joining.is_finished());
    assert_eq!(
        b.peers.admit(&code.to_uppercase()).await.unwrap(),
        c.key.node()
    );
    let cell = within(joining).await.unwrap().unwrap().unwrap();
    let c = PeerTestNode::start(dir, c, cell).await;
    until("in", || a.has_link(&c) && b.has_link(&c)).await;
    until("no longer listed", || !listed(&a) && !listed(&b)).await;
    assert_eq!(a.state_of(c.id()), Some(MemberState::Alive));
    // Joining fails without confirmation.
    let dir = TempDir::new().unwrap();
    let d = config(&dir, "d");
    let no: ConfirmPairing = Box::new(|_| Box::pin(async { false }));
    let result = CellMembership::join_with_code(&d, &host, no).await;
    assert!(
        matches!(result, Err(PeersError::NotConfirmed)),
        "{result:?}"
    );
    assert!(matches!(
        CellMembership::load(&d.key, dir.path()),
        Err(PeersError::NoCell)
    ));
}
