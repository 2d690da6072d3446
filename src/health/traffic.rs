//! Serves `cellfs node pause`, `resume` and `limit`, and asks the members what they have yet to receive.
//!
//! Members are asked on demand, so an idle cell sends nothing. Threads: the runtime.

use std::sync::Arc;

use cellfs_base::fan_out::FanOut;
use cellfs_cell::blocking::Blocking;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_network::request::RequestError;
use cellfs_replication::reports::{Backlog, PeerStatus};
use cellfs_replication::traffic::{full_backlog, store_pause};
use cellfs_replication::wire::BacklogRequest;

use super::HealthService;
use super::commands::TrafficCommand;
use super::reports::{MemberBacklog, TrafficReport};

/// Asks the connected members for which `is_asked` holds. Lists those that lack something or are silent.
pub(crate) async fn member_backlogs(
    service: &Arc<HealthService>,
    is_asked: impl Fn(&PeerStatus) -> bool,
) -> CommandResult<Vec<MemberBacklog>> {
    let status = service
        .blocking(|service| Ok(service.current_status()))
        .await?;
    let connected = &service.members.connected();
    let ask = |peer: PeerStatus| async move {
        let id = peer
            .node
            .parse()
            .ok()
            .filter(|node| connected.contains(node))?;
        let answer = service.members.call(id, &BacklogRequest).await;
        let silent = matches!(answer, Err(RequestError::Silent));
        // The member may not know of the latest commit yet.
        let backlog = answer
            .ok()
            .and_then(|answer| answer.0)
            .or_else(|| (silent || peer.lag > Some(0)).then(Backlog::default))?;
        Some(MemberBacklog {
            name: peer.name,
            silent,
            backlog,
        })
    };
    let asked = FanOut::new(status.peers.into_iter().filter(is_asked), ask);
    let answers = asked.all().await.into_iter();
    Ok(answers.filter_map(|(_, backlog)| backlog).collect())
}

impl HealthService {
    /// Pauses, limits or describes the traffic with other nodes.
    pub(super) async fn control_traffic(
        self: &Arc<Self>,
        request: TrafficCommand,
    ) -> CommandResult<TrafficReport> {
        let peers = self.members.require_peers()?;
        let mut report = TrafficReport::default();
        match request {
            TrafficCommand::Settings => {}
            TrafficCommand::Progress => {
                report.sending = member_backlogs(self, |_| true).await?;
                report.receiving = full_backlog(&self.replication).await;
            }
            TrafficCommand::Pause(is_paused) => {
                let store = move |this: &Arc<Self>| {
                    store_pause(this.options.state.as_path(), is_paused)
                        .map_err(CommandError::failed)
                };
                self.blocking(store).await?;
                peers.set_paused(is_paused);
            }
            TrafficCommand::Limit(limits) => peers.set_rate_limits(limits),
        }
        report.paused = peers.is_paused();
        report.limits = peers.rate_limits();
        Ok(report)
    }
}
