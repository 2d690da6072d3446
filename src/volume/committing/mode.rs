//! How a client's commit relates to ordered directories. Plain data.

use std::collections::BTreeSet;

use cellfs_base::id::LeaseId;

/// On which branch a client's commit goes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub enum CommitMode {
    /// The node's own housekeeping. No lease holds the commit up.
    #[default]
    Unchecked,
    /// The commit fails if it changes an ordered directory.
    Ordinary,
    /// The commit changes one ordered directory and nothing else. Further commits can build on the commit.
    Within(LeaseId),
    /// The commit may change these directories and other paths, so nothing may build on the commit before the voters
    /// accept.
    Across(BTreeSet<LeaseId>),
}

impl CommitMode {
    /// Returns the leases that a commit in this mode needs.
    #[must_use]
    pub fn leases(&self) -> BTreeSet<LeaseId> {
        match self {
            Self::Unchecked | Self::Ordinary => BTreeSet::new(),
            Self::Within(lease) => BTreeSet::from([*lease]),
            Self::Across(leases) => leases.clone(),
        }
    }
}
