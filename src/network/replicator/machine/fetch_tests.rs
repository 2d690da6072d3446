//! Tests of the choice of heads and peers for fetches.

use super::*;
use crate::replicator::volume_heads::{SILENT_MS_MAX, WANTED_OF_BRANCH_MAX};

/// A cell whose members are the nodes up to a number.
struct MembersUpTo(u8);

impl MembershipOracle for MembersUpTo {
    fn me(&self) -> NodeId {
        node(1)
    }

    fn is_member(&self, node: NodeId) -> bool {
        node.0[0] <= self.0
    }

    fn is_signed(&self, _: &HeadAnnouncement) -> bool {
        true
    }
}

fn node(n: u8) -> NodeId {
    NodeId([n; 32])
}

fn head(author: u8, branch: u64, seq: u64) -> HeadAnnouncement {
    let mut id = [author; 20];
    id[0] = u8::try_from(seq).unwrap();
    HeadAnnouncement {
        volume: "cell".parse().unwrap(),
        node: node(author),
        branch: BranchId(branch),
        seq,
        id: Oid::from(id),
        signature: Vec::new(),
    }
}

fn volume() -> VolumeName {
    "cell".parse().unwrap()
}

fn step(m: &mut ReplicationMachine, event: ReplicationEvent, now: u64) -> Vec<ReplicationEffect> {
    m.handle(event, &MembersUpTo(9), now)
}

fn connected_to(peers: &[u8]) -> ReplicationMachine {
    let mut m = ReplicationMachine::new(1);
    for peer in peers {
        step(&mut m, ReplicationEvent::Up(node(*peer)), 0);
    }
    m
}

/// Lets a peer announce a commit of node 2.
fn announce(m: &mut ReplicationMachine, peer: u8, seq: u64, now: u64) -> Vec<ReplicationEffect> {
    let from = node(peer);
    let head = head(2, 7, seq);
    let pack = None;
    step(m, ReplicationEvent::Announced { from, head, pack }, now)
}

fn frontier(seq: u64) -> VolumeFrontier {
    VolumeFrontier {
        volume: volume(),
        seen: vec![(BranchId(7), seq)],
        heads: vec![(node(2), head(2, 7, seq).id)],
    }
}

/// Ends the latest fetch. Without a new frontier, the fetch failed.
fn finish(
    m: &mut ReplicationMachine,
    view: Option<VolumeFrontier>,
    now: u64,
) -> Vec<ReplicationEffect> {
    let event = ReplicationEvent::Fetched {
        fetch: m.last_fetch,
        ok: view.is_some(),
        shown: view,
        refuted: Vec::new(),
    };
    step(m, event, now)
}

/// Returns the peer and the sequence numbers of the fetch among the effects.
fn fetch(effects: &[ReplicationEffect]) -> Option<(u8, Vec<u64>)> {
    effects.iter().find_map(|effect| match effect {
        ReplicationEffect::Fetch { from, want, .. } => {
            Some((from.0[0], want.iter().map(|w| w.head.seq).collect()))
        }
        _ => None,
    })
}

#[test]
fn a_local_commit_is_announced_and_gossiped() {
    let out = step(
        &mut connected_to(&[]),
        ReplicationEvent::Committed(head(1, 7, 1), None),
        0,
    );
    assert!(matches!(
        out[..],
        [
            ReplicationEffect::Announce { .. },
            ReplicationEffect::Gossip { .. }
        ]
    ));
}

#[test]
fn heads_announced_during_a_fetch_are_batched() {
    let m = &mut connected_to(&[2]);
    assert_eq!(fetch(&announce(m, 2, 1, 0)), Some((2, vec![1])));
    assert_eq!(fetch(&announce(m, 2, 2, 0)), None);
    assert_eq!(fetch(&announce(m, 2, 3, 0)), None);
    assert_eq!(
        fetch(&finish(m, Some(frontier(1)), 1)),
        Some((2, vec![2, 3]))
    );
}

#[test]
fn nonexistent_heads_do_not_hide_real_heads() {
    let m = &mut connected_to(&[3]);
    let mut now = 0;
    for nonexistent in 9..=14 {
        announce(m, 3, nonexistent, now);
        finish(m, None, now);
        now += 10_000;
        step(m, ReplicationEvent::Tick, now);
        finish(m, None, now);
    }
    for seq in [2, 14, 15] {
        announce(m, 3, seq, now);
    }
    let (_, wanted) = fetch(&step(m, ReplicationEvent::Tick, now + 10_000)).unwrap();
    assert!(wanted.contains(&2), "{wanted:?}");
    assert!(wanted.len() <= WANTED_OF_BRANCH_MAX, "{wanted:?}");
}

#[test]
fn failed_fetch_switches_peer_and_retries_later() {
    let m = &mut connected_to(&[2, 3]);
    assert_eq!(fetch(&announce(m, 2, 1, 0)), Some((2, vec![1])));
    assert_eq!(fetch(&finish(m, None, 1)), Some((3, vec![1])));
    assert_eq!(fetch(&finish(m, None, 2)), None);
    assert!(fetch(&step(m, ReplicationEvent::Tick, 60)).is_some());
}

#[test]
fn silent_fetch_is_cancelled_but_slow_fetch_continues() {
    let m = &mut connected_to(&[2, 3]);
    announce(m, 2, 1, 0);
    let hour = 3_600_000;
    for now in (10_000..=hour).step_by(10_000) {
        step(m, ReplicationEvent::Alive(volume()), now);
        assert_eq!(step(m, ReplicationEvent::Tick, now + 9_000), vec![]);
    }
    assert_eq!(
        step(m, ReplicationEvent::Tick, hour + SILENT_MS_MAX),
        vec![]
    );
    let now = hour + SILENT_MS_MAX + 1;
    let out = step(m, ReplicationEvent::Tick, now);
    assert_eq!(out.first(), Some(&ReplicationEffect::CancelFetch(volume())));
    assert_eq!(fetch(&out), Some((3, vec![1])));
    // The second peer fails too, but the silent peer stays in backoff.
    assert_eq!(fetch(&finish(m, None, now)), None);
    assert_eq!(
        fetch(&step(m, ReplicationEvent::Tick, now + 60)),
        Some((3, vec![1]))
    );
    finish(m, None, now + 60);
    assert_eq!(fetch(&announce(m, 3, 2, now + 200)), Some((3, vec![1, 2])));
    // A disconnect cancels the fetch immediately.
    let out = step(m, ReplicationEvent::Down(node(3)), now + 300);
    assert_eq!(out, vec![ReplicationEffect::CancelFetch(volume())]);
}

#[test]
fn heads_of_former_members_are_not_wanted() {
    let m = &mut connected_to(&[]);
    let from = node(2);
    let heads = vec![head(2, 7, 1), head(3, 8, 5)];
    step(m, ReplicationEvent::Gossiped { from, heads }, 0);
    assert_eq!(m.behind(&volume()), 2);
    m.handle(
        ReplicationEvent::CheckHeads {
            shown: Vec::new(),
            rank: 0,
        },
        &MembersUpTo(2),
        0,
    );
    assert_eq!(
        fetch(&step(m, ReplicationEvent::Up(node(4)), 0)),
        Some((4, vec![1]))
    );
}

#[test]
fn a_head_in_the_history_is_not_wanted() {
    let m = &mut connected_to(&[2]);
    step(
        m,
        ReplicationEvent::Opened {
            shown: frontier(6),
            announcements: Vec::new(),
        },
        0,
    );
    assert_eq!(fetch(&announce(m, 2, 5, 0)), None);
    assert!(m.is_up_to_date());
}

#[test]
fn a_head_is_given_up_once_its_author_and_its_reporters_lack_it() {
    let m = &mut connected_to(&[2, 3]);
    let mut effects = announce(m, 3, 1, 0);
    let mut asked = BTreeSet::new();
    while let Some((peer, _)) = fetch(&effects) {
        assert!(asked.insert(peer) && m.behind(&volume()) == 1);
        step(m, ReplicationEvent::Denied(m.last_fetch), 0);
        effects = finish(m, None, 0);
    }
    assert_eq!((asked.len(), m.behind(&volume())), (2, 0));

    // An absent reporter may have the commit.
    assert!(fetch(&announce(m, 4, 1, 10_000)).is_some());
    for _ in asked {
        step(m, ReplicationEvent::Denied(m.last_fetch), 10_000);
        finish(m, None, 10_000);
    }
    assert_eq!(m.behind(&volume()), 1);
}
