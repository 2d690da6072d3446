//! Declares and serves `cellfs volume watch`.

use std::sync::Arc;

use cellfs_base::id::VolumeName;
use cellfs_base::path::VolumePath;
use cellfs_control::command;
use cellfs_control::table::CommandTable;
use serde::{Deserialize, Serialize};

use super::EventService;
use super::reports::EventPage;

/// The cursor that stands before the oldest retained event.
pub const START_CURSOR: &str = "start";

/// Selects events.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventQuery {
    /// Selects the events of one volume, and no events about members.
    pub volume: Option<VolumeName>,
    /// Selects the changes at or below a path. Any path but the root excludes members.
    pub path: VolumePath,
    /// Selects only the events about members and their disks.
    pub members: bool,
    /// The cursor after which to read. Without a cursor, the answer is the latest cursor.
    pub since: Option<String>,
    /// Seconds to wait if there is no event yet.
    pub wait_s: u64,
}
command!(EventQuery, "events" => EventPage, ENDS_WITH_CLIENT);

/// Asks what entries of `cellfs log` have changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescribeCommitsCommand {
    /// The volume. Defaults to the node's volume.
    pub volume: Option<VolumeName>,
    /// Only changes at or below this path count.
    pub below: VolumePath,
    /// The ids of the entries.
    pub ids: Vec<String>,
}
command!(DescribeCommitsCommand, "describe-commits" => Vec<Option<String>>, NO_TIMEOUT);

impl EventService {
    pub(crate) fn serve_commands(self: &Arc<Self>, table: &mut CommandTable) {
        table.add_blocking(self, |this, command: DescribeCommitsCommand| {
            let volume = this.volumes.require(command.volume)?;
            let describe = |id: &String| this.summarize_version(&volume, id, &command.below);
            Ok(command.ids.iter().map(describe).collect())
        });
        table.add(
            self,
            |this, query| async move { this.watch_events(query).await },
        );
    }
}
