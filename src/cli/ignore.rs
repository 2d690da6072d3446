//! The command `cellfs volume ignore`.

use cellfs_base::readable::format_bytes;
use cellfs_cell::volumes::commands::IgnoreCommand;
use cellfs_control::failure::CommandResult;
use clap::Args;

use super::args::{OutputArgs, VolumeArgs};
use super::output::{TextTable, print_json, print_line, print_note, print_omitted};
use super::volume_paths::select_volume;

#[derive(Debug, Args)]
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
    let volume = select_volume(&mut args.show.connect()?, &args.volume)?;
    let suggest = args.suggest;
    let report = args.show.call(&IgnoreCommand { volume, suggest })?;
    if args.show.json {
        return print_json(&report);
    }
    report.local.iter().try_for_each(print_line)?;
    TextTable::new(&report.suggestions)
        .column("DIRECTORY", |row| &row.path)
        .column("FILES", |row| row.files)
        .column("SIZE", |row| format_bytes(row.bytes))
        .print()?;
    print_omitted(report.more, "more")?;
    match (suggest, report.suggestions.is_empty()) {
        (false, _) => {
            if report.local.is_empty() {
                print_note("No path is local: a .cellfsignore has kept nothing on this node.");
            }
            Ok(())
        }
        (true, true) => print_line("no replicated directory is large and looks generated"),
        (true, false) => print_line(
            "To keep one on each machine: add its name to .cellfsignore, remove it, and generate it again.",
        ),
    }
}
