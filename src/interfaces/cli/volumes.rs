//! The commands of `cellfs volume`.

use clap::Subcommand;

use super::args::{OutputArgs, VolumeArgs};
use super::output::{CommandOutput, sanitize};
use crate::base::id::VolumeName;
use crate::control::client::ControlClient;
use crate::control::failure::CommandResult;
use crate::control::wire::{
    ControlRequest, DefaultBranchRequest, PlacementRequest, VolumeHostsReport, VolumeSummary,
};

#[derive(Debug, Subcommand)]
pub(super) enum VolumeCommand {
    /// List the volumes with their default branches
    List(OutputArgs),
    /// Create a volume, or change which nodes store it
    Create {
        /// The volume's name
        name: VolumeName,
        /// The nodes that store the volume: names, ids and tag:TAG, or all [default: all]
        #[arg(long, value_name = "LIST", value_delimiter = ',')]
        nodes: Vec<String>,
        /// Do not let other nodes mount the volume
        #[arg(long, requires = "nodes")]
        private: bool,
        #[command(flatten)]
        show: OutputArgs,
    },
    /// Print or change the branch that the folder shows on every node
    Default {
        /// The new default branch; the previous one stays as an ordinary branch
        branch: Option<String>,
        #[command(flatten)]
        volume: VolumeArgs,
        #[command(flatten)]
        show: OutputArgs,
    },
}

pub(super) fn run(command: VolumeCommand) -> CommandResult<()> {
    match command {
        VolumeCommand::List(show) => list_volumes(&show),
        VolumeCommand::Create {
            name,
            nodes,
            private,
            show,
        } => {
            let request = PlacementRequest::CreateVolume {
                name,
                nodes,
                private,
            };
            let report: VolumeHostsReport =
                ControlClient::connect(&show.state.dir())?.placement(request)?;
            if show.json {
                return CommandOutput::new().json(None, &report);
            }
            let hosts = match report.nodes.is_empty() {
                true => "no node yet; give one the tag with: cellfs tags --set TAG".to_owned(),
                false => report.nodes.join(", "),
            };
            CommandOutput::new().line(sanitize(&format!(
                "volume {} is stored on {hosts}",
                report.name
            )))
        }
        VolumeCommand::Default {
            branch,
            volume,
            show,
        } => {
            let request = DefaultBranchRequest {
                volume: volume.name()?,
                branch,
            };
            let summary = ControlClient::connect(&show.state.dir())?.default_branch(request)?;
            if show.json {
                return CommandOutput::new().json(None, &summary);
            }
            CommandOutput::new().line(sanitize(&summary.default_branch.unwrap_or_default()))
        }
    }
}

fn list_volumes(show: &OutputArgs) -> CommandResult<()> {
    let volumes: Vec<VolumeSummary> =
        ControlClient::connect(&show.state.dir())?.call(ControlRequest::Volumes)?;
    if show.json {
        return CommandOutput::new().json(Some("volumes"), &volumes);
    }
    let row = |volume: VolumeSummary| {
        let missing = if volume.default_branch.is_some() {
            "empty"
        } else {
            "not here"
        };
        let commit = format!("{:.12}", volume.view.as_deref().unwrap_or(missing));
        vec![
            volume.name,
            volume.default_branch.unwrap_or_default(),
            volume.error.unwrap_or(commit),
            volume
                .nodes
                .map(|names| match names.is_empty() {
                    true => "stored on no node".to_owned(),
                    false => format!("stored on {}", names.join(", ")),
                })
                .unwrap_or_default(),
        ]
    };
    let rows: Vec<_> = volumes.into_iter().map(row).collect();
    CommandOutput::new().table(&["VOLUME", "DEFAULT BRANCH", "VIEW", ""], &rows)
}
