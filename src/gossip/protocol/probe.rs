//! Pings the members behind a silent ring neighbour.
//!
//! Only a member's two ring neighbours watch the member closely. If several adjacent members die at once, the inner
//! members have no live watcher, and would be found one by one. The probe finds the inner members together with the
//! outer member.
//!
//! Invariant: a probe doubts members only after the silent ring neighbour has lost its place in the ring, normally
//! through a doubt. Pure logic.

use std::net::SocketAddr;

use super::overlay::{OverlayVerdicts, PINGS_MIN};

/// The members that a probe covers after each unanswered ping of the ring neighbour. One lost
/// heartbeat starts no probe, because each probed member can cost a handshake.
const WIDTHS: [usize; 5] = [0, 0, 2, 6, 14];

#[derive(Debug)]
struct ProbedMember {
    key: u64,
    addr: SocketAddr,
    /// The unanswered pings, or `None` after an answer.
    pings: Option<u8>,
}

/// The probe in one direction of the ring.
#[derive(Debug, Default)]
pub(super) struct RingProbe {
    neighbor: Option<u64>,
    members: Vec<ProbedMember>,
    /// Members behind an earlier neighbour. A member stays listed until it answers or is doubted.
    suspects: Vec<ProbedMember>,
}

impl RingProbe {
    /// Runs one tick. `ring` lists the undoubted other members, beginning with the ring neighbour.
    /// `unanswered` returns the unanswered pings of a neighbour.
    pub(super) fn check(
        &mut self,
        mut ring: impl Iterator<Item = (u64, SocketAddr)>,
        unanswered: impl Fn(u64) -> u8,
        verdicts: &mut OverlayVerdicts,
    ) {
        let neighbor = ring.next().map(|(key, _)| key);
        // Another node can be the first to doubt the neighbour.
        let is_replaced = std::mem::replace(&mut self.neighbor, neighbor) != neighbor;
        if is_replaced || neighbor.is_some_and(|key| verdicts.doubt.contains(&key)) {
            let silent = self.members.drain(..).filter(|m| m.pings.is_some());
            self.suspects.extend(silent);
        }

        let doubted = self.suspects.extract_if(.., |m| m.pings >= Some(PINGS_MIN));
        verdicts.doubt.extend(doubted.map(|member| member.key));
        let pings = usize::from(neighbor.map_or(0, unanswered));
        let width = WIDTHS[pings.min(WIDTHS.len() - 1)];
        self.members.truncate(width);
        // A member that answers watches the next members of the ring, so the probe need not grow.
        if self.members.iter().all(|member| member.pings.is_some()) {
            let further = ring.take(width).skip(self.members.len());
            let pings = Some(0);
            self.members
                .extend(further.map(|(key, addr)| ProbedMember { key, addr, pings }));
        }
        for member in self.members.iter_mut().chain(&mut self.suspects) {
            if let Some(pings) = &mut member.pings {
                *pings = pings.saturating_add(1);
                verdicts.ping.push(member.addr);
            }
        }
    }

    pub(super) fn hear_pong(&mut self, key: u64) {
        self.suspects.retain(|member| member.key != key);
        for member in self.members.iter_mut().filter(|member| member.key == key) {
            member.pings = None;
        }
    }
}
