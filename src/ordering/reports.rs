//! What `cellfs order`, `cellfs status` and the web page say about ordered directories.

use cellfs_base::path::VolumePath;
use cellfs_volume::Volume;
use cellfs_volume::committing::databases;
use cellfs_volume::ordered::set_aside;
use serde::{Deserialize, Serialize};

use super::OrderingService;
use super::config::OrderingConfig;
use super::setup::RECOVER_HINT;

/// The ordered directories of a cell, and their voters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderingStatus {
    /// The directories.
    pub directories: Vec<OrderedDirectoryStatus>,
    /// The voters.
    pub voters: Vec<VoterStatus>,
    /// Whether this node reaches a majority of the voters.
    pub has_majority: bool,
}

/// One ordered directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderedDirectoryStatus {
    /// The name of the volume.
    pub volume: String,
    /// The path in the volume. Empty if the whole volume is ordered.
    pub path: VolumePath,
    /// The name of the node that holds the lease, as far as this node knows.
    pub holder: Option<String>,
}

/// One voter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterStatus {
    /// The node's id.
    pub node: String,
    /// The node's name.
    pub name: String,
    /// Whether the voter is this node, or is connected to this node.
    pub connected: bool,
    /// Whether an unfinished change of the voters is to give the node a vote.
    pub joining: bool,
    /// Whether an unfinished change of the voters is to take the node's vote.
    pub leaving: bool,
}

impl OrderingStatus {
    /// Names the voters, and marks those that are disconnected, or that an unfinished change concerns.
    #[must_use]
    pub fn describe_voters(&self) -> String {
        let describe = |voter: &VoterStatus| {
            let mut remarks = Vec::new();
            remarks.extend(voter.joining.then_some("about to get its vote"));
            remarks.extend(voter.leaving.then_some("about to lose its vote"));
            remarks.extend((!voter.connected).then_some("not connected"));
            if remarks.is_empty() {
                voter.name.clone()
            } else {
                format!("{} ({})", voter.name, remarks.join("; "))
            }
        };
        Vec::from_iter(self.voters.iter().map(describe)).join(", ")
    }
}

impl OrderingService {
    /// Returns the status without asking other nodes, or `None` if no directory is ordered.
    pub fn status(&self) -> Option<OrderingStatus> {
        let config = self.config()?;
        let reachable = self.group.reachable();
        let voter = |node: cellfs_base::id::NodeId| VoterStatus {
            node: node.to_string(),
            name: self.members.name_of(node),
            connected: reachable.contains(&node),
            joining: config.is_joining(node),
            leaving: config.is_leaving(node),
        };
        // During a change, the log's last answer may be outdated at any moment.
        let nodes = if config.change.is_empty() {
            self.group.voters(&config).all()
        } else {
            config.change.all()
        };
        let mut voters = Vec::from_iter(nodes.into_iter().map(voter));
        voters.sort_by(|a, b| a.name.cmp(&b.name));
        let listed = config
            .directories
            .iter()
            .filter(|(volume, _)| !self.roles.is_removed(volume));
        let directories = listed.map(|(volume, directory)| OrderedDirectoryStatus {
            volume: self.volumes.name_of(volume).to_string(),
            path: directory.path.clone(),
            holder: self
                .keeper(directory.lease)
                .and_then(|keeper| keeper.known_holder())
                .map(|holder| self.members.name_of(holder)),
        });
        let has_majority = self.group.describe_absence(&config).is_none();
        Some(OrderingStatus {
            directories: directories.collect(),
            voters,
            has_majority,
        })
        .filter(|status| !status.directories.is_empty())
    }

    /// Lists the problems that keep locks and changes from working on this node. Blocking.
    pub fn list_troubles(&self) -> Vec<String> {
        let Some(config) = self.config() else {
            return Vec::new();
        };
        let absence = self.group.describe_absence(&config);
        let mut all = Vec::from_iter(absence.map(|why| {
            format!("ordered directories take no locks and changes: {why}. {RECOVER_HINT}")
        }));
        let failure = self.group.voter_failure(&config);
        all.extend(
            failure.map(|why| format!("this node cannot vote for the ordered directories: {why}")),
        );
        all.extend(self.list_lost_locks(&config));
        all
    }

    fn list_lost_locks(&self, config: &OrderingConfig) -> Vec<String> {
        let describe = |lease| {
            let keeper = self
                .keeper(lease)
                .filter(|keeper| keeper.inspect(|keeper, _| keeper.lost_locks > 0) == Some(true))?;
            let pids = Vec::from_iter(
                keeper
                    .volume
                    .ordered
                    .list_lost_lockers()
                    .iter()
                    .map(u32::to_string),
            );
            Some(format!(
                "another node took /{} while a program held a lock there, so changes fail until it lets go; end process {}",
                keeper.directory.path,
                pids.join(", ")
            ))
        };
        config.leases().into_iter().filter_map(describe).collect()
    }

    /// Lists the warnings about the databases and the changes of a volume. Blocking.
    pub fn list_warnings(&self, volume: &Volume) -> Vec<String> {
        let name = self.volumes.name_of(volume.name());
        let folder = self
            .folders
            .list()
            .into_iter()
            .find(|folder| folder.volume == volume.name().as_str());
        let contested = databases::list_contested(volume).into_iter().map(|path| {
            let dir = path.parent();
            let dir = match &folder {
                Some(folder) => cellfs_base::path::quote_for_shell(&folder.dir.join(dir.to_string())),
                None if dir.is_root() => format!("--volume {name} ."),
None => format!("--volume {name} {}", dir.for_shell()),
            };
            format!(
                "volume {name}: the database {path} has a conflict, because its locks hold on one node only; see: cellfs \
                 conflicts --volume {name}. To write it on several nodes at once, close it and run: cellfs order {dir}"
            )
        });
        let behind = databases::list_behind(volume).into_iter().map(|path| {
            format!(
                "volume {name}: the database {path} is behind, because a program keeps it in use while another node \
                 has changed it. To see the changes, close it in all programs and open it again"
            )
        });
        let changes = set_aside::list(volume.dir());
        let aside = changes.first().and_then(|first| first.parent()).map(|dir| {
            let dir = cellfs_base::path::quote_for_shell(dir);
            format!("volume {name}: unaccepted changes of an ordered directory were set aside; see: cellfs conflicts. Copy what you need, then run: cellfs space remove {dir}")
        });
        contested
            .chain(behind)
            .chain(aside)
            .chain(self.describe_local_paths(volume))
            .collect()
    }

    /// Warns of local paths in ordered directories. Blocking.
    pub(super) fn describe_local_paths(&self, volume: &Volume) -> Option<String> {
        let directories =
            Some(volume.ordered.directories()).filter(|directories| !directories.is_empty())?;
        let mut paths = volume.local_rules.paths().ok()?.into_iter();
        let path = paths.find(|path| {
            directories
                .iter()
                .any(|directory| path.starts_with(&directory.path))
        })?;
        Some(format!(
            "volume {0}: /{path} lies in an ordered directory but is local, so its name and locks hold on this node only; \
                 cellfs volume ignore --volume {0} lists all local paths",
            self.volumes.name_of(volume.name())
        ))
    }
}
