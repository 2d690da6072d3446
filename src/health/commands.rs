//! Declares and serves `cellfs status`, `pause`, `resume` and `rate`.

use std::collections::BTreeMap;
use std::sync::Arc;

use cellfs_base::config::start_only;
use cellfs_base::rate_limits::RateLimits;
use cellfs_control::command;
use cellfs_control::table::CommandTable;
use serde::{Deserialize, Serialize};

use super::HealthService;
use super::reports::{HealthReport, NodeOverview, NodeStatus, TrafficReport};

/// A request about the traffic with other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TrafficCommand {
    /// Asks only for the pause and the limits.
    Settings,
    /// Also asks this node and its connected members what they lack.
    Progress,
    /// Begins or ends a pause.
    Pause(bool),
    /// Sets the limits until the node stops.
    Limit(RateLimits),
}
command!(TrafficCommand, "traffic" => TrafficReport);

/// Returns the node's status without waiting for running work.
#[derive(Debug, Serialize, Deserialize)]
pub struct StatusCommand;
command!(StatusCommand, "status" => NodeStatus);

/// How old the result of a check may be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum VerdictAge {
    /// A few seconds, if no commit and no connection has changed since.
    #[default]
    Recent,
    /// The check must begin after the command.
    Fresh,
}

/// Asks the connected members what they lack, and sums up the state of the cell.
#[derive(Debug, Serialize, Deserialize)]
pub struct OverviewCommand {
    /// Whether the summary is to count the conflicts.
    pub counts_conflicts: bool,
    /// How old the list of what only this node has may be.
    pub age: VerdictAge,
}
command!(OverviewCommand, "overview" => NodeOverview);

/// Returns the settings that the node has read at its start, by flag.
#[derive(Debug, Serialize, Deserialize)]
pub struct StartSettingsCommand;
command!(StartSettingsCommand, "start-settings" => BTreeMap<String, String>);

/// Judges the node's health.
#[derive(Debug, Serialize, Deserialize)]
pub struct HealthCommand;
command!(HealthCommand, "health" => HealthReport);

impl HealthService {
    /// Adds the handlers of the commands.
    pub fn serve_commands(self: &Arc<Self>, table: &mut CommandTable) {
        table.add_blocking(self, |this, StatusCommand| Ok(this.current_status()));
        table.add(
            self,
            |this, HealthCommand| async move { this.health().await },
        );
        table.add(
            self,
            |this, command| async move { this.overview(command).await },
        );
        table.add_blocking(self, |this, StartSettingsCommand| {
            Ok(start_only::describe_all(&this.options))
        });
        table.add(self, |this, command| async move {
            this.control_traffic(command).await
        });
    }
}
