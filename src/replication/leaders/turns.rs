//! Decides whose turn it is to judge a path. Pure.
//!
//! A node opens a turn, and judges once every reachable host has granted the turn. A host refuses while it judges an
//! overlapping path itself, or has an older turn for an overlapping path. Tickets come from a logical clock, so the
//! oldest turn always proceeds. The algorithm is the mutual exclusion of Ricart and Agrawala, with repeated questions
//! in place of deferred answers.

use std::collections::BTreeMap;

use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::path::VolumePath;

#[cfg(test)]
mod tests;

/// A member's ticket cannot push the clock beyond this value, so the clock never overflows.
const TICKET_MAX: u64 = u64::MAX / 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TurnPhase {
    Asking,
    /// An older turn was granted here since the hosts were asked, so the hosts' answers are outdated.
    Overtaken,
    Judging,
}

#[derive(Debug)]
struct OpenTurn {
    volume: VolumeName,
    path: VolumePath,
    phase: TurnPhase,
}

/// The open turns of one node, by ticket. The turns of one node do not exclude each other, because the volume's worker
/// judges one write at a time.
#[derive(Debug, Default)]
pub(super) struct TurnTable {
    clock: u64,
    open: BTreeMap<u64, OpenTurn>,
}

impl TurnTable {
    /// Opens a turn for a path and everything below the path. Returns the ticket.
    pub(super) fn open(&mut self, volume: VolumeName, path: VolumePath) -> u64 {
        let phase = TurnPhase::Asking;
        self.clock += 1;
        self.open.insert(
            self.clock,
            OpenTurn {
                volume,
                path,
                phase,
            },
        );
        self.clock
    }

    /// Must precede each round of questions.
    pub(super) fn begin_asking(&mut self, ticket: u64) {
        self.open
            .entry(ticket)
            .and_modify(|turn| turn.phase = TurnPhase::Asking);
    }

    /// Returns whether the grants of the last round still hold. If so, the grants hold until the turn closes.
    pub(super) fn begin_judging(&mut self, ticket: u64) -> bool {
        let turn = self.open.get_mut(&ticket);
        let turn = turn.filter(|turn| turn.phase == TurnPhase::Asking);
        turn.map(|turn| turn.phase = TurnPhase::Judging).is_some()
    }

    pub(super) fn close(&mut self, ticket: u64) {
        self.open.remove(&ticket);
    }

    pub(super) fn is_judging(&self) -> bool {
        self.open
            .values()
            .any(|turn| turn.phase == TurnPhase::Judging)
    }

    /// Returns whether this node, `own`, grants the turn that another node has with a ticket.
    pub(super) fn grant(
        &mut self,
        own: NodeId,
        their_ticket: u64,
        peer: NodeId,
        volume: &VolumeName,
        path: &VolumePath,
    ) -> bool {
        self.clock = self.clock.max(their_ticket.min(TICKET_MAX));
        let overlaps = |turn: &OpenTurn| {
            turn.volume == *volume && (turn.path.starts_with(path) || path.starts_with(&turn.path))
        };
        let rivals: Vec<_> = self
            .open
            .iter_mut()
            .filter(|(_, turn)| overlaps(turn))
            .collect();
        let is_granted = rivals.iter().all(|(ticket, turn)| {
            turn.phase != TurnPhase::Judging && (their_ticket, peer) < (**ticket, own)
        });
        for (_, turn) in rivals.into_iter().filter(|_| is_granted) {
            turn.phase = TurnPhase::Overtaken;
        }
        is_granted
    }
}

/// Returns the deepest path at or above all `paths`.
pub(super) fn common_ancestor<'a>(paths: impl IntoIterator<Item = &'a VolumePath>) -> VolumePath {
    let shared = paths
        .into_iter()
        .map(VolumePath::names)
        .reduce(|mut shared, names| {
            shared.truncate(
                shared
                    .iter()
                    .zip(&names)
                    .take_while(|(a, b)| a == b)
                    .count(),
            );
            shared
        });
    VolumePath::from_names(&shared.unwrap_or_default())
}
