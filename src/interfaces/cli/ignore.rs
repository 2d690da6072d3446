//! The command `cellfs ignore`.

use clap::Args as Group;

use super::args::{OutputArgs, VolumeArgs};
use super::output::{CommandOutput, sanitize};
use super::screen::size;
use crate::control::client::ControlClient;
use crate::control::failure::CommandResult;
use crate::control::wire::{IgnoreRequest, IgnoreSuggestion};

#[derive(Debug, Group)]
pub(super) struct IgnoreArgs {
    /// List replicated directories that are large and look generated
    #[arg(long)]
    suggest: bool,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

pub(super) fn run(args: &IgnoreArgs) -> CommandResult<()> {
    let request = IgnoreRequest {
        volume: args.volume.name()?,
        suggest: args.suggest,
    };
    let report = ControlClient::connect(&args.show.state.dir())?.ignored(request)?;
    let mut out = CommandOutput::new();
    if args.show.json {
        return out.json(None, &report);
    }
    for path in &report.local {
        out.line(sanitize(&path.to_string()))?;
    }
    let row =
        |it: &IgnoreSuggestion| vec![it.path.to_string(), it.files.to_string(), size(it.bytes)];
    let rows: Vec<_> = report.suggestions.iter().map(row).collect();
    out.table(&["DIRECTORY", "FILES", "SIZE"], &rows)?;
    if report.more > 0 {
        out.line(format_args!("and {} more", report.more))?;
    }
    match (args.suggest, rows.is_empty()) {
        (false, _) => Ok(()),
        (true, true) => out.line("no replicated directory is large and looks generated"),
        (true, false) => out.line(
            "To keep one on each machine: add its name to .cellfsignore, remove it, and generate it again.",
        ),
    }
}
