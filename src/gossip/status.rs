//! Two summaries of a node: where the node is in its life, and how much of the group it reaches.

/// Where a node is in its life.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum GossipStatus {
    /// The node has seeds, and has not met another member yet.
    Joining,
    /// The node has met another member, or has no seeds and so starts a group.
    Running,
    /// The node passes its last broadcasts on, and closes its transport.
    Stopping,
    /// The node has left the group, for this reason.
    Left(String),
    /// The node has stopped without leaving.
    Stopped,
}

/// How much of the group a node reaches. Members that have left do not count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum GossipHealth {
    /// The node is running, and no member is lost.
    Green,
    /// Some members are lost, but more than half of the members are alive.
    Yellow,
    /// At least half of the members are lost, or the node is not running.
    Red,
}

impl GossipHealth {
    /// Judges a running node. `alive` includes the node itself.
    pub(crate) fn of_members(alive: usize, lost: usize) -> Self {
        match lost {
            0 => Self::Green,
            _ if alive > lost => Self::Yellow,
            _ => Self::Red,
        }
    }
}
