//! Serves the commands that concern the whole process, and the HTTP status pages.

use std::path::PathBuf;
use std::sync::Arc;

use cellfs_base::access::AccessGrant;
use cellfs_base::id::VolumeName;
use cellfs_base::sync::lock;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::lifecycle::{
    AttachCommand, DetachCommand, DetachStoppedCommand, FinishWritesCommand, RestartCommand,
    ShutdownCommand,
};
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::readiness::ReadyInfo;
use cellfs_control::table::CommandTable;
use cellfs_handover::reports::HealthColor;
use cellfs_interfaces::http::{BulkConnectionHandler, NodeEndpoints};
use cellfs_network::peers::PeerNetwork;
use cellfs_ordering::IdleLeases;
use cellfs_plain::adoption::commands::{CoveredCommand, CoveredReport};
use futures::future::BoxFuture;
use tokio::net::TcpStream;
use tokio_rustls::server::StartHandshake;

use super::NodeInner;
use super::lone_join::change_cell;
use super::restart::ending_error;

/// Serves HTTP pages and incoming bulk connections for the node.
#[derive(Debug, Clone)]
pub(super) struct NodeHandlers(pub(super) Arc<NodeInner>);

impl NodeInner {
    /// Collects the details printed when a folder is mounted.
    pub(super) fn ready_info(&self, dir: Option<PathBuf>, volume: &VolumeName) -> ReadyInfo {
        ReadyInfo {
            node: self.cell.members.id().to_string(),
            url: self.cell.tokens.read_url(volume, None).ok(),
            dir,
        }
    }

    /// Waits for the end of the start. Returns false if the node shuts down instead.
    async fn wait_for_start(&self) -> bool {
        let started = self.cell.stop.run_until_cancelled(self.startup.cancelled());
        started.await.is_some()
    }

    async fn restart(self: Arc<Self>, command: RestartCommand) -> CommandResult<()> {
        // The start cannot mount its folder on a frozen volume.
        if !self.wait_for_start().await {
            return Err(ending_error());
        }
        self.replicas.leaders.step_down().await;
        self.ordering.step_down_or_warn(IdleLeases::Keep).await;
        let prepared = self.blocking(move |n| n.prepare_restart(command.program));
        let prepared = prepared.await;
        if !self.cell.stop.is_cancelled() {
            self.replicas.leaders.resume();
        }
        prepared
    }

    async fn shut_down(self: Arc<Self>, _: ShutdownCommand) -> CommandResult<()> {
        self.replicas.leaders.step_down().await;
        self.ordering.step_down_or_warn(IdleLeases::Release).await;
        let pending = lock(&self.pending_restart);
        self.cell.stop.cancel();
        pending.is_none().then_some(()).ok_or_else(ending_error)
    }

    async fn report_covered(
        self: Arc<Self>,
        command: CoveredCommand,
    ) -> CommandResult<Option<CoveredReport>> {
        if !self.wait_for_start().await {
            return Err(ending_error());
        }
        self.blocking(move |n| n.folders.report_covered(&command.folder))
            .await
    }

    async fn attach(self: Arc<Self>, command: AttachCommand) -> CommandResult<ReadyInfo> {
        // The start would fail, and end the node, if this command took its folder first.
        if !self.wait_for_start().await {
            let failure = CommandError::failed("the node is shutting down");
            return Err(failure.hint("run the command again; it then starts a new node"));
        }
        let volume = command
            .volume
            .unwrap_or_else(|| self.cell.volumes.default_id());
        let dir = command.dir.clone();
        let name = volume.clone();
        let options = command.options;
        if self.cell.options.backups.is_some() && !options.read_only {
            return Err(
                CommandError::refused("a node that keeps backups has no writable folder")
                    .hint("add --read-only"),
            );
        }
        self.blocking(move |n| n.mount(&dir, &name, options))
            .await?;
        if self.cell.members.has_connected_peers() {
            let _the_command_warns = self.cell.volumes.await_receipt(&volume).await;
        }
        Ok(self.ready_info(Some(command.dir), &volume))
    }
}

/// Returns the handlers of all commands: those of the services, and the node's own.
pub(super) fn command_table(node: &Arc<NodeInner>) -> CommandTable {
    let mut table = node.services.command_table();
    table.add(node, NodeInner::attach);
    table.add_blocking(node, |node, DetachCommand { dir }| {
        node.folders.unmount(&dir)
    });
    table.add_blocking(node, |node, command: FinishWritesCommand| {
        let volume = node.cell.volumes.require(Some(command.volume))?;
        let folder = command.stopped_folder.as_deref();
        node.folders.finish_writes(&volume, folder)
    });
    table.add_blocking(node, |node, DetachStoppedCommand { dir }| {
        node.folders.unmount_stopped(&dir)
    });
    table.add(node, NodeInner::report_covered);
    table.add_with_progress(node, change_cell);
    table.add(node, NodeInner::restart);
    table.add(node, NodeInner::shut_down);
    table.track_final_answers(node.final_answers.clone());
    table
}

impl NodeEndpoints for NodeHandlers {
    fn node(&self) -> serde_json::Value {
        self.0
            .cell
            .members
            .peers()
            .and_then(|p| serde_json::to_value(p.node_info()).ok())
            .unwrap_or_default()
    }

    fn status(&self) -> BoxFuture<'_, serde_json::Value> {
        Box::pin(async move {
            let s = self.0.blocking(|n| Ok(n.health.current_status())).await;
            s.ok()
                .and_then(|s| serde_json::to_value(s).ok())
                .unwrap_or_default()
        })
    }

    fn brief_status(&self) -> BoxFuture<'_, serde_json::Value> {
        Box::pin(async move {
            let report = self.0.health.health().await;
            let color = report.map_or(HealthColor::Red, |report| report.status);
            serde_json::json!({ "status": color })
        })
    }

    fn access(&self, token: &str) -> Option<AccessGrant> {
        self.0.cell.tokens.authorize(token)
    }
}

impl BulkConnectionHandler for NodeHandlers {
    fn alpn(&self) -> &[u8] {
        PeerNetwork::BULK_ALPN
    }

    fn accept_bulk(&self, begun: StartHandshake<TcpStream>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(peers) = self.0.cell.members.peers() {
                peers.accept_bulk(begun).await;
            }
        })
    }
}
