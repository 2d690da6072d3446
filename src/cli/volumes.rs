//! The commands `cellfs volume list` and `cellfs volume default`.

use clap::Subcommand;

use super::args::{Show, Volume};
use super::output::{Out, visible};
use crate::control::client::Client;
use crate::control::failure::Answer;
use crate::control::wire::{DefaultBranchRequest, Request, VolumeSummary};

#[derive(Debug, Subcommand)]
pub(super) enum VolumeCommand {
    /// List the volumes with their default branches
    List(Show),
    /// Print or change the branch that the folder shows on every node
    Default {
        /// The new default branch; the previous one stays as an ordinary branch
        branch: Option<String>,
        #[command(flatten)]
        volume: Volume,
        #[command(flatten)]
        show: Show,
    },
}

pub(super) fn run(command: VolumeCommand) -> Answer<()> {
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
            let summary = Client::connect(&show.state.dir())?.default_branch(request)?;
            if show.json {
                return Out::new().json(None, &summary);
            }
            Out::new().line(visible(&summary.default_branch.unwrap_or_default()))
        }
    }
}

fn list_volumes(show: &Show) -> Answer<()> {
    let volumes: Vec<VolumeSummary> = Client::connect(&show.state.dir())?.ask(Request::Volumes)?;
    if show.json {
        return Out::new().json(Some("volumes"), &volumes);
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
    Out::new().table(&["VOLUME", "DEFAULT BRANCH", "VIEW"], &rows)
}
