//! The setting that names the ordered directories and the voters.
//!
//! The whole setting is one value, so only one of two concurrent changes can reach every member. A command succeeds
//! only after every writing member has confirmed the command's result.

use cellfs_base::id::{LeaseId, NodeId, VolumeName};
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_model::lease::OrderedDirectory;
use serde::{Deserialize, Serialize};

pub(super) const KEY: &str = "ordering";
/// With long paths, the value of the setting is the tighter limit.
pub(super) const DIRECTORIES_MAX: usize = 200;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OrderingConfig {
    /// Tells the group from earlier groups. Messages of another group are refused.
    pub(super) group: u64,
    /// The first voters. Only a founder may start a log.
    pub(super) founders: Vec<NodeId>,
    /// The nodes to ask. The log decides which nodes vote, so during a change the list has the old and the new voters.
    pub(super) voters: Vec<NodeId>,
    pub(super) directories: Vec<(VolumeName, OrderedDirectory)>,
    /// The number of voters that was chosen. A stored setting may lack it.
    #[serde(default)]
    pub(super) seats: usize,
    /// During a change of the voters, the old sets and then the new one. Otherwise empty. A stored setting may lack it.
    #[serde(default, skip_serializing_if = "VoterSets::is_empty")]
    pub(super) change: VoterSets,
}

pub(super) fn random_number() -> CommandResult<u64> {
    getrandom::u64().map_err(CommandError::bug)
}

pub(super) fn new_lease() -> CommandResult<LeaseId> {
    Ok(LeaseId(std::num::NonZeroU64::MIN | random_number()?))
}

impl OrderingConfig {
    pub(super) fn new(voters: Vec<NodeId>) -> CommandResult<Self> {
        Ok(Self {
            group: random_number()?,
            founders: voters.clone(),
            seats: voters.len(),
            voters,
            directories: Vec::new(),
            change: VoterSets::default(),
        })
    }

    pub(super) fn decode(value: Option<&[u8]>) -> Option<Self> {
        serde_json::from_slice(value?).ok()
    }

    /// Returns the value of the setting. Without a directory there is no value, and so no group.
    pub(super) fn encode(&self) -> CommandResult<Option<Vec<u8>>> {
        let value = serde_json::to_vec(self).map_err(CommandError::bug)?;
        Ok((!self.directories.is_empty()).then_some(value))
    }

    /// Leaves out the directories of removed volumes. Returns `None` if no other is left, because the voters then have no work.
    pub(super) fn without_removed(
        mut self,
        is_removed: impl Fn(&VolumeName) -> bool,
    ) -> Option<Self> {
        self.directories.retain(|(volume, _)| !is_removed(volume));
        (!self.directories.is_empty()).then_some(self)
    }

    /// Lists the voters of `sets`, and notes a change if there are several sets.
    pub(super) fn list_voters(&mut self, mut sets: VoterSets) {
        self.voters = sets.all();
        sets.0.dedup();
        if sets.0.len() == 1 {
            sets.0.clear();
        }
        self.change = sets;
    }

    /// Returns whether an unfinished change is to give a node a vote.
    pub(super) fn is_joining(&self, node: NodeId) -> bool {
        self.change
            .0
            .first()
            .is_some_and(|old| !old.contains(&node))
    }

    /// Returns whether an unfinished change is to take a node's vote.
    pub(super) fn is_leaving(&self, node: NodeId) -> bool {
        self.change.0.last().is_some_and(|new| !new.contains(&node))
    }

    pub(super) fn directories_of(&self, volume: &VolumeName) -> Vec<OrderedDirectory> {
        let own = self.directories.iter().filter(|(name, _)| *name == *volume);
        own.map(|(_, directory)| directory.clone()).collect()
    }

    pub(super) fn leases(&self) -> Vec<LeaseId> {
        self.directories
            .iter()
            .map(|(_, directory)| directory.lease)
            .collect()
    }
}

/// The voters by the log: one set, or two during a change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct VoterSets(pub(super) Vec<Vec<NodeId>>);

impl VoterSets {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether `nodes` has more than half of each set.
    pub(super) fn is_majority(&self, nodes: &[NodeId]) -> bool {
        let has_majority = |set: &Vec<NodeId>| {
            2 * set.iter().filter(|voter| nodes.contains(voter)).count() > set.len()
        };
        !self.is_empty() && self.0.iter().all(has_majority)
    }

    pub(super) fn all(&self) -> Vec<NodeId> {
        Vec::from_iter(std::collections::BTreeSet::from_iter(
            self.0.iter().flatten().copied(),
        ))
    }
}
