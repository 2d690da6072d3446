//! Gives each item its verdict: fetch, keep, hand over or drop.
//!
//! The scan, the objects, the old versions, the passes, the eviction and the write levels all ask here, with or
//! without a number of copies. Invariant: an item that this node wants never gets a verdict that lets its copy go.

use cellfs_base::config::KeepPolicy;
use cellfs_base::copy_number::CopyNumber;

use super::claims::KeepStance;
use crate::promises::DropTerms;

/// What the verdicts in one volume depend on, beside the items.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeepBasis {
    /// The node's policy in this volume. A draining node has `KeepPolicy::None`.
    pub(crate) keep: KeepPolicy,
    /// The cell's number of copies.
    pub(crate) number: CopyNumber,
    pub(crate) is_draining: bool,
}

/// The nodes to which an item's number of copies gives the item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ItemAssignment {
    /// The number is "all": every node that takes a share.
    Everyone,
    /// The layout makes this node an owner.
    ThisNode,
    /// Other nodes. The terms of a drop are known once enough of them hold the item.
    Others(Option<DropTerms>),
}

/// The state of this node's own copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LocalCopy {
    /// The node has nothing, or only cached content.
    Absent,
    /// A download is running, for which room is set aside.
    Arriving,
    /// The copy was complete and has lost chunks.
    Damaged,
    Complete,
}

/// What this node is to do about an item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ContentVerdict {
    Fetch,
    Keep,
    /// The copy is surplus, and stays until other nodes have taken the content.
    HandOver,
    /// The copy is surplus, and goes if members promise to keep theirs. Without terms, all connected ones are asked.
    Drop(Option<DropTerms>),
    /// The node neither has a copy nor is to get one.
    Ignore,
}

impl KeepBasis {
    /// Returns the verdict on an item. `stance` is what this node's own rules say about the item.
    pub(crate) fn judge(
        self,
        stance: KeepStance,
        assignment: ItemAssignment,
        local: LocalCopy,
    ) -> ContentVerdict {
        match (self.wants(stance, &assignment), local) {
            (true, LocalCopy::Complete) => ContentVerdict::Keep,
            (true, _) => ContentVerdict::Fetch,
            (false, LocalCopy::Absent | LocalCopy::Arriving) => ContentVerdict::Ignore,
            // A damaged copy may have chunks that no other node has.
            (false, LocalCopy::Complete | LocalCopy::Damaged) => match assignment {
                ItemAssignment::Everyone if !self.is_draining => ContentVerdict::Drop(None),
                ItemAssignment::Others(terms @ Some(_)) => ContentVerdict::Drop(terms),
                _ => ContentVerdict::HandOver,
            },
        }
    }

    /// Returns whether the verdict is to fetch or to keep. That needs no look at the disk.
    pub(crate) fn wants(self, stance: KeepStance, assignment: &ItemAssignment) -> bool {
        match (stance, assignment) {
            (KeepStance::Keeps, _) | (KeepStance::Neutral, ItemAssignment::ThisNode) => true,
            (KeepStance::Neutral, ItemAssignment::Everyone) => self.keep == KeepPolicy::Share,
            (KeepStance::Declines, _) | (KeepStance::Neutral, ItemAssignment::Others(_)) => false,
        }
    }

    /// Returns whether the node wants the content without a number that no pin, drop or tag names.
    pub(crate) fn wants_by_default(self) -> bool {
        self.wants(self.stance_without_path(), &ItemAssignment::Everyone)
    }

    /// Returns what the node's own rules say about content that no pin or tag can name.
    pub(crate) fn stance_without_path(self) -> KeepStance {
        match self.keep {
            KeepPolicy::All => KeepStance::Keeps,
            _ => KeepStance::Neutral,
        }
    }

    /// Returns what the node's own rules say about an old version, given what they say about its file.
    pub(crate) fn stance_on_old_version(self, of_file: KeepStance) -> KeepStance {
        match self.keep {
            KeepPolicy::All | KeepPolicy::Share => of_file,
            // The layout would otherwise count on the node for all content with its tags.
            KeepPolicy::Tagged => KeepStance::Declines,
            KeepPolicy::Pinned | KeepPolicy::None => KeepStance::Neutral,
        }
    }
}
