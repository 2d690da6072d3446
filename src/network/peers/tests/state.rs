//! Tests for gossiped state: limits, gossip restarts and liveness.

use cellfs_gossip::table::{MemberDelta, RecordIdentity};

use super::*;
use crate::peers::spreading::gossip::TableMember;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_is_bounded_with_a_typed_error() {
    let a = PeerTestNode::found("a").await;
    let b = PeerTestNode::join("b", &a.ticket(1).await).await;
    let big = "x".repeat(STATE_VALUE_BYTES_MAX + 1);
    let too_large = |r: Result<(), PeersError>| matches!(r, Err(PeersError::TooLarge { .. }));
    assert!(too_large(a.peers.set_state("k", &big)));
    assert!(too_large(a.peers.set_state(&big, "v")));
    assert!(too_large(a.peers.set_state("", "v")));
    assert!(too_large(a.peers.set_state("peers/addr", "v")));
    // A state near the limits is replicated completely.
    for n in 0..STATE_KEYS_MAX - 10 {
        a.peers.set_state(&format!("k{n}"), &big[..40]).unwrap();
    }
    a.peers.set_state("big", &big[1..]).unwrap();
    until("all of it", || {
        let states = b.peers.states();
        states
            .get(&a.id())
            .is_some_and(|s| s.len() == STATE_KEYS_MAX - 9)
    })
    .await;
    assert_eq!(
        a.value(&a, "big").map(|v| v.len()),
        Some(STATE_VALUE_BYTES_MAX)
    );
    let mut refused = 0;
    for n in 0..20 {
        refused += usize::from(too_large(a.peers.set_state(&format!("more{n}"), "v")));
    }
    assert!(refused >= 10, "{refused}");
    // Reserved keys are hidden.
    assert!(
        b.peers
            .states()
            .values()
            .flatten()
            .all(|(k, _)| !k.starts_with("peers/"))
    );
}

/// Returns the live keys that `holder` knows of `owner`, with their versions.
fn list_versions(holder: &PeerTestNode, owner: &PeerTestNode) -> Vec<(String, u64)> {
    let table = lock(&holder.peers.core.gossip.table);
    let record = table.get(TableMember { node: owner.id() }.key());
    let writes = record.into_iter().flat_map(|record| record.state.writes());
    writes
        .filter(|(_, value, _)| value.is_some())
        .map(|(key, _, version)| (key.to_owned(), version))
        .collect()
}

/// A cell that becomes large passes states on by their versions. One thread lets chitchat see only the last write.
#[tokio::test]
async fn chitchat_carries_the_versions_of_the_table_and_forgotten_deletions() {
    let a = PeerTestNode::found("a").await;
    let b = PeerTestNode::join("b", &a.ticket(1).await).await;
    let is_equal = || list_versions(&b, &a) == list_versions(&a, &a);
    for n in 0..100 {
        a.peers.set_state(&format!("k{n}"), "first").unwrap();
    }
    until("all keys", is_equal).await;

    a.peers.set_state("k0", "second").unwrap();
    a.peers.set_state("k0", "first").unwrap();
    until("the version of a value that has come back", is_equal).await;

    // The table remembers only 32 deletions.
    for n in 1..100 {
        a.peers.delete_state(&format!("k{n}")).unwrap();
    }
    let is_deletion = |event: &PeerEvent| matches!(event, PeerEvent::State { value: None, .. });
    until("all deletions", || is_equal() && b.saw(is_deletion) == 99).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_replaces_the_state_of_a_run_that_a_backup_has_undone() {
    let a = PeerTestNode::found("a").await;
    let b = PeerTestNode::join("b", &a.ticket(1).await).await;
    b.peers.set_state("k", "restored").unwrap();
    let has_restored_value = || a.value(&b, "k").as_deref() == Some("restored");
    until("state", || a.has_link(&b) && has_restored_value()).await;

    let member = TableMember { node: b.id() };
    let generation = b.peers.core.generation + 1000;
    let undone = MemberDelta::whole(member, generation, 1, [("k", "undone", 1)].into_iter());
    assert!(a.peers.core.gossip.apply(b.id(), &undone));
    a.peers.core.gossip.wake.notify_one();
    until("the current state", has_restored_value).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gossip_restarts_after_a_crash() {
    let a = PeerTestNode::found("a").await;
    let b = PeerTestNode::join("b", &a.ticket(1).await).await;
    a.peers.set_state("k", "1").unwrap();
    until("state", || b.value(&a, "k").as_deref() == Some("1")).await;
    for n in 2..4 {
        a.peers.kill_gossip();
        a.peers.set_state("k", &n.to_string()).unwrap();
        until("state", || b.value(&a, "k") == Some(n.to_string())).await;
        b.peers.set_state("k", &n.to_string()).unwrap();
        until("state", || a.value(&b, "k") == Some(n.to_string())).await;
    }
    let mut jobs = a.config.jobs.reports();
    jobs.retain(|job| job.panics > 0);
    assert!(matches!(&jobs[..], [job] if job.name == "gossip" && job.panics == 2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_stops_is_lost_and_comes_back() {
    let a = PeerTestNode::found("a").await;
    let b = PeerTestNode::join("b", &a.ticket(1).await).await;
    let id = b.id();
    until("alive", || {
        a.saw(|e| matches!(e, PeerEvent::Alive { node } if *node == id)) == 1
    })
    .await;
    b.peers.shutdown().await;
    until("down", || {
        a.saw(|e| matches!(e, PeerEvent::Down { node } if *node == id)) == 1
    })
    .await;
    until("lost", || {
        a.saw(|e| matches!(e, PeerEvent::Lost { node } if *node == id)) == 1
    })
    .await;
    assert_eq!(a.state_of(id), Some(MemberState::Unreachable));
    assert!(
        a.saw(|e| matches!(e, PeerEvent::Left { .. })) == 0,
        "it stays a member"
    );
    let b = b.restart().await;
    until("alive again", || a.state_of(id) == Some(MemberState::Alive)).await;
    drop(b);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wildcard_listener_advertises_concrete_addresses() {
    let dir = TempDir::new().unwrap();
    let mut all = config(&dir, "all");
    all.listen = "0.0.0.0:0".parse().unwrap();
    let cell = CellMembership::found(&all.key, dir.path(), "all").unwrap();
    let a = PeerTestNode::start(dir, all, cell).await;
    let addrs = a.peers.node_info().addresses;
    assert!(
        !addrs.is_empty()
            && addrs
                .iter()
                .all(|a| !a.ip().is_unspecified() && a.port() != 0)
    );
    let b = PeerTestNode::join("b", &a.ticket(1).await).await;
    until("link", || a.has_link(&b)).await;
    println!("{addrs:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_statement_that_cannot_be_stored_has_no_effect() {
    let a = PeerTestNode::found("a").await;
    let b = PeerTestNode::join("b", &a.ticket(1).await).await;
    // No file can take the place of a directory.
    let log = a.dir.path().join("cell/log");
    while std::fs::create_dir(&log).is_err() {
        std::fs::remove_file(&log).unwrap();
    }

    assert!(a.peers.forget(b.id(), Vec::new()).await.is_err());
    assert!(a.peers.leave().await.is_err());
    assert!(a.peers.is_member(a.id()) && a.peers.is_member(b.id()));

    std::fs::remove_dir(&log).unwrap();
    a.peers.forget(b.id(), Vec::new()).await.unwrap();
    assert!(!a.peers.is_member(b.id()));
}
