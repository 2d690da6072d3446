//! Sums up where content is and where it has to go, in memory that does not grow with the content.

use super::claims::CopyClaim;
use super::{NodeCondition, PlacedContent};
use crate::reports::FileTotal;

impl FileTotal {
    fn add_file(&mut self, len: u64) {
        self.files += 1;
        self.bytes = self.bytes.saturating_add(len);
    }

    fn add_if(&mut self, condition: bool, len: u64) {
        if condition {
            self.add_file(len);
        }
    }
}

/// The content of one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeLoad {
    /// What the node holds.
    pub held: FileTotal,
    /// What the node is to keep.
    pub owned: FileTotal,
    /// What the node is to keep and does not hold.
    pub incoming: FileTotal,
    /// What the node holds and is not to keep, while it is connected.
    pub surplus: FileTotal,
}

/// How well some content is copied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ContentHealth {
    /// All content with a number of copies.
    pub all: FileTotal,
    /// Content with fewer copies on connected nodes than its number.
    pub under: FileTotal,
    /// Content without a copy on a connected node.
    pub unavailable: FileTotal,
    /// Content with fewer owners than its number.
    pub unplaceable: FileTotal,
}

/// The content of a cell.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacementTally {
    /// The files of the views, and the objects.
    pub current: ContentHealth,
    /// The old versions.
    pub old: ContentHealth,
    /// One entry for each node of the layout.
    pub nodes: Vec<NodeLoad>,
}

impl PlacementTally {
    /// Creates an empty tally for a layout of `nodes` nodes.
    #[must_use]
    pub fn new(nodes: usize) -> Self {
        Self {
            nodes: vec![NodeLoad::default(); nodes],
            ..Self::default()
        }
    }

    /// Returns whether nothing was counted.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.current.all.files + self.old.all.files == 0
    }

    /// Counts one piece of content. Returns its copies on connected nodes.
    pub fn add(
        &mut self,
        content: &PlacedContent<'_>,
        is_old: bool,
        owners: &[usize],
        conditions: &[NodeCondition],
        claims: &[CopyClaim],
    ) -> usize {
        let len = content.len;
        let copies = usize::from(content.copies);
        let mut reachable = 0;
        for (at, load) in self.nodes.iter_mut().enumerate() {
            let is_held = claims[at].is_held;
            let is_owner = owners.contains(&at);
            reachable += usize::from(is_held && conditions[at].is_connected);
            load.held.add_if(is_held, len);
            load.owned.add_if(is_owner, len);
            load.incoming.add_if(is_owner && !is_held, len);
            load.surplus
                .add_if(is_held && !is_owner && conditions[at].is_connected, len);
        }

        let health = if is_old {
            &mut self.old
        } else {
            &mut self.current
        };
        health.all.add_file(len);
        health.under.add_if(reachable < copies, len);
        health.unavailable.add_if(reachable == 0, len);
        health.unplaceable.add_if(owners.len() < copies, len);
        reachable
    }
}
