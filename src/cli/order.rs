//! The command `order`.

use std::path::PathBuf;

use cellfs_control::failure::CommandResult;
use cellfs_ordering::commands::{OrderChange, OrderCommand, OrderReport};
use cellfs_ordering::reports::OrderingStatus;
use clap::Args;

use super::args::{OutputArgs, VolumeArgs};
use super::output::{TextTable, or_text, print_line, print_note};
use super::volume_paths::resolve_target;

#[derive(Debug, Args)]
pub(super) struct OrderArgs {
    /// The directory: a path in a mounted folder, or relative to the root of --volume [default: list the
    /// ordered directories]
    dir: Option<PathBuf>,
    /// Make the directory always writable again
    #[arg(long, requires = "dir", conflicts_with = "voters")]
    off: bool,
    /// The nodes whose majority decides, by name or id [default: three, or one in a smaller cell]
    #[arg(long, value_name = "NODE,...", value_delimiter = ',')]
    voters: Vec<String>,
    /// Continue with new voters after a majority of the old ones was removed by `cellfs node forget`
    #[arg(long, conflicts_with = "dir")]
    recover: bool,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

pub(super) fn run(args: OrderArgs) -> CommandResult<()> {
    let mut client = args.show.connect()?;
    let change = match &args.dir {
        Some(dir) if args.off => OrderChange::Off(resolve_target(
            &mut client,
            dir,
            &args.volume,
            &args.show.state,
        )?),
        Some(dir) => OrderChange::On(resolve_target(
            &mut client,
            dir,
            &args.volume,
            &args.show.state,
        )?),
        None if args.recover => OrderChange::Recover,
        None => OrderChange::None,
    };
    let report = client.call(&OrderCommand {
        change,
        voters: args.voters,
    })?;
    args.show.print(&report, |report: &OrderReport| {
        for warning in &report.warnings {
            print_note(format!("warning: {warning}"));
        }
        print_ordering(&report.status)
    })
}

/// Prints the ordered directories and the voters.
pub(super) fn print_ordering(status: &OrderingStatus) -> CommandResult<()> {
    TextTable::new(&status.directories)
        .column("ORDERED", |row| format!("/{}", row.path))
        .column("VOLUME", |row| &row.volume)
        .column("HOLDER", |row| or_text(row.holder.as_ref(), "-"))
        .print_or("No directory is ordered.")?;
    if status.voters.is_empty() {
        Ok(())
    } else {
        print_line(format!("Voters: {}", status.describe_voters()))
    }
}
