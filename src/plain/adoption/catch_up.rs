//! Brings the cell's files here before an adoption compares with them.
//!
//! Two files that meet only in a merge are ordered by their commits, so an old original would take the name.

use std::path::Path;
use std::time::Duration;

use cellfs_base::consistency::ConsistencyLevel;
use cellfs_base::path::VolumePath;
use cellfs_control::failure::{CommandError, CommandResult};
use tokio::time::{Instant, sleep};

use super::AdoptionService;

/// The time after which the members are asked again, because one may have gone.
const ROUND: Duration = Duration::from_secs(10);
/// How long a node that has the cell's files waits for a member, as after its start.
const MEMBER_PATIENCE: Duration = Duration::from_secs(5);
/// How long a node that lacks the cell's files waits for a member.
const FILES_PATIENCE: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl AdoptionService {
    /// Serves [`super::commands::CatchUpCommand`].
    pub(super) async fn catch_up(&self, folder: &Path) -> CommandResult<bool> {
        let volume = self.volume_of(folder)?;
        let name = volume.name();
        let mut last_progress = Instant::now();
        loop {
            let mut hosts = self.roles.hosts_of(name);
            hosts.retain(|host| host.node != self.members.id());
            if hosts.is_empty() {
                return Ok(true);
            }

            let connected = self.members.connected();
            hosts.retain(|host| connected.contains(&host.node));
            if !hosts.is_empty() {
                let count = u16::try_from(hosts.len() + 1).unwrap_or(u16::MAX);
                let level = ConsistencyLevel::Count(count);
                let deadline = Instant::now() + ROUND;
                let asked = self
                    .levels
                    .catch_up(name, VolumePath::ROOT, level, deadline);
                let report = asked.await?;
                // A member that does not answer must not hold up a node that has all it has heard of.
                let has_caught_up =
                    report.reached || report.durable > 1 && self.replication.behind(name) == 0;
                if has_caught_up && !self.volumes.is_awaited(name) {
                    return Ok(true);
                }
                if self.replication.fetches().contains_key(name) {
                    last_progress = Instant::now();
                    continue;
                }
            }

            let lacks_files = self.replication.behind(name) > 0 || self.volumes.is_awaited(name);
            let waited = last_progress.elapsed();
            if !lacks_files && waited > MEMBER_PATIENCE {
                return Ok(false);
            }
            if waited > FILES_PATIENCE {
                let what = "the cell's files have not all arrived, and no member sends them";
                return Err(CommandError::failed(what)
                    .hint("connect to a member, and repeat the command; see: cellfs status"));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
