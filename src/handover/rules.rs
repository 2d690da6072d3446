//! Decides who takes the content of a node that drains or leaves, and when a command stops waiting.
//!
//! Invariant: a member that is going itself is never relied on, and a wait succeeds only by a pass
//! that began after the wait did.

use cellfs_base::id::NodeId;
use cellfs_cell::inventory::kinds::CopyHolding;

/// How long a wait bears an obstacle that only a person can remove, and one that may pass.
const PATIENCE_MS: [u64; 2] = [3_000, 15_000];
/// The patience with a cause that may pass, after a link has broken during the wait.
const OUTAGE_PATIENCE_MS: u64 = 30_000;

/// Another member, as it concerns one piece of content.
#[derive(Clone, Copy, Debug)]
pub struct HandoverCandidate {
    /// The member.
    pub node: NodeId,
    /// `None` if the member cannot be asked.
    pub holding: Option<CopyHolding>,
    /// Whether the member drains or leaves.
    pub is_going: bool,
    /// Whether the member's own rules, or the layout, let it keep the content.
    pub may_take: bool,
    /// Whether the member keeps the next newer version of the file.
    pub has_base: bool,
}

/// Why content cannot be handed over now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandoverObstacle {
    /// Too few members that stay may keep the content.
    NoTaker,
    /// This member could keep the content, and cannot be asked.
    TakerAway(NodeId),
}

/// The next step for one piece of content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HandoverStep {
    /// Enough members have a copy. Ask them to verify it and to promise to keep it.
    Promise(Vec<NodeId>),
    /// Ask these members to fetch the content.
    Offer(Vec<NodeId>),
    /// Nothing helps now.
    Blocked(HandoverObstacle),
}

/// Returns the step towards `needed` copies on members that stay. Earlier candidates are preferred.
#[must_use]
pub fn next_step(candidates: &[HandoverCandidate], needed: usize) -> HandoverStep {
    let staying = candidates.iter().filter(|candidate| !candidate.is_going);
    let (holders, mut takers): (Vec<&HandoverCandidate>, Vec<_>) =
        staying.partition(|member| member.holding == Some(CopyHolding::Retained));
    let Some(lacking @ 1..) = needed.checked_sub(holders.len()) else {
        return HandoverStep::Promise(holders.iter().map(|holder| holder.node).collect());
    };
    takers.retain(|taker| taker.may_take);
    // A cached copy needs no transfer, and a member that cannot be asked comes last. Without
    // the base, a member would fetch and store the whole version instead of the difference.
    takers.sort_by_key(|taker| std::cmp::Reverse((taker.holding, taker.has_base)));
    let Some(chosen) = takers.get(..lacking) else {
        // A member that is away may have a copy, whatever its rules say.
        let away = candidates
            .iter()
            .find(|candidate| candidate.holding.is_none() && !candidate.is_going);
        return HandoverStep::Blocked(away.map_or(HandoverObstacle::NoTaker, |taker| {
            HandoverObstacle::TakerAway(taker.node)
        }));
    };
    match chosen.iter().find(|taker| taker.holding.is_none()) {
        Some(away) => HandoverStep::Blocked(HandoverObstacle::TakerAway(away.node)),
        None => HandoverStep::Offer(chosen.iter().map(|taker| taker.node).collect()),
    }
}

/// How the latest finished pass of a handover ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PassEnd {
    /// The pass found nothing to do.
    Complete,
    /// Other members have all that the pass found.
    Cleared,
    /// Content has moved, so the next pass may get further.
    Advanced,
    /// Nothing moved, for a reason that may pass.
    Delayed,
    /// Nothing moved, and nothing will until somebody changes the cell.
    Refused,
}

impl PassEnd {
    /// Judges a pass that began with `found` copies. `obstacles` says for each one whether it may pass.
    pub(super) fn judge(
        found: u64,
        has_moved: bool,
        obstacles: impl IntoIterator<Item = bool>,
    ) -> Self {
        match obstacles.into_iter().min() {
            None if found == 0 => Self::Complete,
            None => Self::Cleared,
            Some(_) if has_moved => Self::Advanced,
            Some(true) => Self::Delayed,
            Some(false) => Self::Refused,
        }
    }
}

/// What a command is to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitVerdict {
    /// The node may go.
    Done,
    /// Ask again.
    Wait,
    /// Give up.
    Stuck,
}

/// What a command waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandoverGoal {
    /// Other members have what the node held when the wait began. Programs may go on writing.
    ContentSoFar,
    /// Other members have everything. This needs a node that takes no writes.
    NothingLeft,
}

/// A command's wait for a handover. Only a lack of progress ends the wait, never its length.
#[derive(Debug)]
pub struct HandoverWait {
    goal: HandoverGoal,
    /// The passes that had begun at the first report.
    earlier_passes: Option<u64>,
    blocked_since_ms: Option<u64>,
    has_lost_link: bool,
}

impl HandoverWait {
    /// Begins a wait.
    #[must_use]
    pub fn new(goal: HandoverGoal) -> Self {
        Self {
            goal,
            earlier_passes: None,
            blocked_since_ms: None,
            has_lost_link: false,
        }
    }

    /// Records that a link has broken during the wait. Such a link is likely to return.
    pub fn note_lost_link(&mut self) {
        self.has_lost_link = true;
    }

    /// Takes a report with the number of passes that have begun, and the number and the end of the
    /// latest one that has finished. `None` stands for a node that does not answer.
    pub fn observe(
        &mut self,
        report: Option<(u64, Option<(u64, PassEnd)>)>,
        now_ms: u64,
    ) -> WaitVerdict {
        let end = match report {
            None => Some(PassEnd::Delayed),
            Some((begun, finished)) => {
                // After a restart, the node counts from the beginning.
                let earlier = self
                    .earlier_passes
                    .map_or(begun, |earlier| earlier.min(begun));
                self.earlier_passes = Some(earlier);
                finished
                    .filter(|(number, _)| *number > earlier)
                    .map(|(_, end)| end)
            }
        };
        let patience_ms = match end {
            Some(PassEnd::Complete) => return WaitVerdict::Done,
            Some(PassEnd::Cleared) if self.goal == HandoverGoal::ContentSoFar => {
                return WaitVerdict::Done;
            }
            None | Some(PassEnd::Advanced | PassEnd::Cleared) => {
                self.blocked_since_ms = None;
                return WaitVerdict::Wait;
            }
            Some(PassEnd::Refused) => PATIENCE_MS[0],
            Some(PassEnd::Delayed) if self.has_lost_link => OUTAGE_PATIENCE_MS,
            Some(PassEnd::Delayed) => PATIENCE_MS[1],
        };
        let since_ms = *self.blocked_since_ms.get_or_insert(now_ms);
        if now_ms.saturating_sub(since_ms) >= patience_ms {
            WaitVerdict::Stuck
        } else {
            WaitVerdict::Wait
        }
    }
}
