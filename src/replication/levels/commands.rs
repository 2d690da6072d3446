//! Declares and serves `cellfs sync`, `info`, `object remove` and `object add --level`.

use std::sync::Arc;

use cellfs_base::consistency::ConsistencyDemand;
use cellfs_cell::objects::commands::ObjectQuery;
use cellfs_cell::volumes::commands::PathRequest;
use cellfs_control::table::CommandTable;
use cellfs_control::{Command, WithProgress, command};
use serde::{Deserialize, Serialize};

use super::LevelService;
use super::reports::{LocateReport, PathFacts, ReplicaReport};

/// A change of an object in the catalog.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ObjectChange {
    /// The nodes that keep objects are to fetch the object.
    Spread,
    /// The object is deleted.
    Delete,
    /// No change; waits for the latest one.
    Await,
}

/// Waits until the writes so far are on enough nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncCommand {
    /// The volume, and the path whose large files count.
    pub of: PathRequest,
    /// The level and the longest wait.
    pub demand: ConsistencyDemand,
    /// Another command asks, not the user, so the temporary files of saves go on waiting.
    pub spares_saves: bool,
}

impl Command for SyncCommand {
    const NAME: &'static str = "sync";
    type Answer = ReplicaReport;
    type Stream = WithProgress<ReplicaReport>;
}

/// Returns the number of nodes that store the volume of a path.
#[derive(Debug, Serialize, Deserialize)]
pub struct CountHostsCommand(pub PathRequest);
command!(CountHostsCommand, "count-hosts" => usize);

/// Spreads or deletes an object, and waits for other nodes.
#[derive(Debug, Serialize, Deserialize)]
pub struct ChangeObjectCommand {
    /// The object.
    pub object: ObjectQuery,
    /// The change.
    pub change: ObjectChange,
    /// The nodes to wait for.
    pub demand: ConsistencyDemand,
}
command!(ChangeObjectCommand, "placement change-object" => ReplicaReport, NO_TIMEOUT);

/// Returns the owner of a path, and the version on each member.
#[derive(Debug, Serialize, Deserialize)]
pub struct LocateCommand(pub PathRequest);
command!(LocateCommand, "locate" => LocateReport);

/// Returns the kind and the size of a path.
#[derive(Debug, Serialize, Deserialize)]
pub struct StatPathCommand(pub PathRequest);
command!(StatPathCommand, "stat-path" => PathFacts);

impl LevelService {
    /// Adds the handlers of the commands.
    pub fn serve_commands(self: &Arc<Self>, table: &mut CommandTable) {
        table.add_with_progress(self, |this, command: SyncCommand, progress| async move {
            this.sync_volume(command, &progress).await
        });
        table.add(self, |this, LocateCommand(of)| async move {
            let volume = this.volumes.require(of.volume)?;
            this.locate(volume.name(), &of.path).await
        });
        table.add(self, |this, CountHostsCommand(of)| async move {
            let volume = this.volumes.require(of.volume)?;
            Ok(this.roles.hosts_of(volume.name()).len())
        });
        table.add_blocking(self, |this, StatPathCommand(of)| this.stat_path(of));
        table.add(self, Self::change_object);
        table.add(self, Self::create_volume);
    }
}
