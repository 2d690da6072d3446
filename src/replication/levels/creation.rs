//! Serves `cellfs volume create`, and waits until the connected hosts have opened a new volume.
//!
//! A client can then use the volume through any of them at once. Threads: the runtime.

use std::sync::Arc;

use cellfs_base::fan_out::FanOut;
use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::timeouts;
use cellfs_cell::volumes::commands::CreateVolumeCommand;
use cellfs_cell::volumes::reports::VolumeHostsReport;
use cellfs_control::failure::CommandResult;
use tokio::time::timeout;

use super::LevelService;
use super::counting::ReplicaState;
use super::wire::{ReplicaClaim, ReplicaItem};

impl LevelService {
    pub(super) async fn create_volume(
        self: Arc<Self>,
        command: CreateVolumeCommand,
    ) -> CommandResult<VolumeHostsReport> {
        let name = command.name;
        let nodes = &command.nodes;
        let mut report = self
            .volumes
            .create_volume(name, nodes, command.private)
            .await?;
        self.await_hosts(&report.name).await;
        report.name = self.volumes.name_of(&report.name);
        Ok(report)
    }

    /// Waits briefly until the connected hosts have a volume. Slower hosts open the volume later.
    pub async fn await_hosts(&self, volume: &VolumeName) {
        let claim = &ReplicaClaim {
            volume: volume.clone(),
            heads: Vec::new(),
            items: vec![ReplicaItem::Commits],
        };
        let ask = |host: NodeId| async move {
            // The host delays this answer for a second.
            let is_pending = |states: Vec<ReplicaState>| states == [ReplicaState::Pending];
            while self.members.call(host, claim).await.is_ok_and(is_pending) {}
        };
        let mut hosts = self.members.connected();
        hosts.retain(|host| self.roles.hosts_volume(*host, volume));
        let asked = FanOut::new(hosts, ask).all();
        let _opened_later = timeout(timeouts::CONFIRMATION, asked).await;
    }
}
