//! Announcements, their repeats, and the choice of a peer in a large cell.

use super::*;

struct TwoMemberCell;

impl MembershipOracle for TwoMemberCell {
    fn me(&self) -> NodeId {
        NodeId([1; 32])
    }

    fn is_member(&self, node: NodeId) -> bool {
        node.0[0] <= 2
    }

    fn is_signed(&self, head: &HeadAnnouncement) -> bool {
        head.signature == head.node.0
    }
}

fn head(author: u8, seq: u64) -> HeadAnnouncement {
    HeadAnnouncement {
        volume: "cell".parse().unwrap(),
        node: NodeId([author; 32]),
        branch: BranchId(u64::from(author)),
        seq,
        id: Oid::from([author; 20]),
        signature: vec![author; 32],
    }
}

fn up(m: &mut ReplicationMachine, peers: &[u8]) {
    for p in peers {
        m.handle(ReplicationEvent::Up(NodeId([*p; 32])), &TwoMemberCell, 0);
    }
}

fn gossiped(m: &mut ReplicationMachine, from: u8, head: HeadAnnouncement) {
    let from = NodeId([from; 32]);
    let heads = vec![head];
    m.handle(
        ReplicationEvent::Gossiped { from, heads },
        &TwoMemberCell,
        0,
    );
}

fn check_heads(m: &mut ReplicationMachine, now: u64) -> Vec<ReplicationEffect> {
    let shown = vec![VolumeFrontier {
        volume: "cell".parse().unwrap(),
        seen: vec![(BranchId(1), 1)],
        heads: vec![(NodeId([1; 32]), head(1, 1).id)],
    }];
    let event = ReplicationEvent::CheckHeads { shown, rank: 0 };
    let mut effects = m.handle(event, &TwoMemberCell, now);
    // Any event also drives the fetches, which have tests of their own.
    effects.retain(|e| {
        !matches!(
            e,
            ReplicationEffect::Fetch { .. } | ReplicationEffect::CancelFetch(_)
        )
    });
    effects
}

#[test]
fn unconfirmed_head_is_reannounced() {
    let again = vec![ReplicationEffect::Announce {
        head: head(1, 1),
        pack: None,
    }];
    for peers in [&[2_u8][..], &[2, 3], &[2, 3, 4], &[2, 3, 4, 5, 6]] {
        let mut m = ReplicationMachine::new(1);
        up(&mut m, peers);
        m.handle(
            ReplicationEvent::Committed(head(1, 1), None),
            &TwoMemberCell,
            0,
        );
        assert_eq!(check_heads(&mut m, 0), vec![]);
        assert_eq!(check_heads(&mut m, REPEAT_MS - 1), vec![]);
        assert_eq!(check_heads(&mut m, REPEAT_MS), again);
        assert_eq!(check_heads(&mut m, 3 * REPEAT_MS - 1), vec![]);
        assert_eq!(check_heads(&mut m, 3 * REPEAT_MS), again);
        let mut other = head(2, 1);
        other.id = head(1, 1).id;
        let mut now = 10_000_000;
        for p in peers.iter().take(CONFIRMATIONS) {
            assert_eq!(check_heads(&mut m, now), again, "{p} of {peers:?}");
            now += REPEAT_MS_MAX;
            gossiped(&mut m, *p, head(1, 1));
            gossiped(&mut m, *p, head(1, 1));
            gossiped(&mut m, 7, other.clone());
        }
        assert_eq!(check_heads(&mut m, now), vec![], "{peers:?}");
    }
}

/// Has links only to the nodes 3 and 4. The field says whether its volumes are restricted.
struct LargeCell(bool);

impl MembershipOracle for LargeCell {
    fn me(&self) -> NodeId {
        TwoMemberCell.me()
    }

    fn is_member(&self, _: NodeId) -> bool {
        true
    }

    fn is_signed(&self, head: &HeadAnnouncement) -> bool {
        TwoMemberCell.is_signed(head)
    }

    fn list_unlinked(&self) -> BTreeSet<NodeId> {
        (5..99).chain([2]).map(|byte| NodeId([byte; 32])).collect()
    }

    fn is_restricted(&self, _: &VolumeName) -> bool {
        self.0
    }
}

#[test]
fn a_large_cell_dials_only_for_a_restricted_volume_and_never_blindly() {
    for (is_restricted, expected) in [(false, &[3, 4][..]), (true, &[2, 3, 4])] {
        let mut m = ReplicationMachine::new(1);
        let cell = LargeCell(is_restricted);
        up(&mut m, &Vec::from_iter(2..99));
        let from = NodeId([2; 32]);
        let head = head(2, 1);
        let pack = None;
        let mut next = Some(ReplicationEvent::Announced { from, head, pack });
        let mut asked = Vec::new();
        for now in (0..2000).step_by(10) {
            for effect in m.handle(next.take().unwrap_or(ReplicationEvent::Tick), &cell, now) {
                if let ReplicationEffect::Fetch { fetch, from, .. } = effect {
                    asked.push(from.0[0]);
                    let shown = None;
                    let ok = false;
                    let refuted = Vec::new();
                    next = Some(ReplicationEvent::Fetched {
                        fetch,
                        shown,
                        ok,
                        refuted,
                    });
                }
            }
        }
        assert!(
            asked.iter().filter(|byte| **byte != 2).count() <= 8,
            "{asked:?}"
        );
        assert_eq!(Vec::from_iter(BTreeSet::from_iter(asked)), expected);
    }
}

#[test]
fn isolated_node_does_not_reannounce() {
    let mut m = ReplicationMachine::new(1);
    m.handle(
        ReplicationEvent::Committed(head(1, 1), None),
        &TwoMemberCell,
        0,
    );
    assert_eq!(check_heads(&mut m, 0), vec![]);
    assert_eq!(check_heads(&mut m, 9 * REPEAT_MS), vec![]);
    up(&mut m, &[2]);
    assert_eq!(check_heads(&mut m, 10 * REPEAT_MS).len(), 1);
}

#[test]
fn announcement_without_a_member_signature_is_ignored() {
    let mut m = ReplicationMachine::new(1);
    let volume: VolumeName = "cell".parse().unwrap();
    let mut forged = head(2, 1);
    forged.signature = vec![1; 32];
    for head in [forged, head(3, 1)] {
        let from = NodeId([2; 32]);
        let pack = Some(vec![0; 9]);
        m.handle(
            ReplicationEvent::Announced {
                from,
                head: head.clone(),
                pack,
            },
            &TwoMemberCell,
            0,
        );
        m.handle(
            ReplicationEvent::Gossiped {
                from,
                heads: vec![head],
            },
            &TwoMemberCell,
            0,
        );
    }
    assert_eq!((m.behind(&volume), m.inline_packs.len()), (0, 0));
    let from = NodeId([2; 32]);
    let head = head(2, 1);
    m.handle(
        ReplicationEvent::Announced {
            from,
            head,
            pack: None,
        },
        &TwoMemberCell,
        0,
    );
    assert_eq!(m.behind(&volume), 1);
}
