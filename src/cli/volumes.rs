//! The commands `cellfs volume list` and `cellfs volume default`.

use clap::Subcommand;

use super::args::{OutputArgs, VolumeArgs};
use super::output::{CommandOutput, sanitize};
use crate::control::client::ControlClient;
use crate::control::failure::CommandResult;
use crate::control::wire::{ControlRequest, DefaultBranchRequest, VolumeSummary};

#[derive(Debug, Subcommand)]
pub(super) enum VolumeCommand {
    /// List the volumes with their default branches
    List(OutputArgs),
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
        let commit = format!("{:.12}", volume.view.as_deref().unwrap_or("empty"));
        vec![
            volume.name,
            volume.default_branch.unwrap_or_default(),
            volume.error.unwrap_or(commit),
        ]
    };
    let rows: Vec<_> = volumes.into_iter().map(row).collect();
    CommandOutput::new().table(&["VOLUME", "DEFAULT BRANCH", "VIEW"], &rows)
}
