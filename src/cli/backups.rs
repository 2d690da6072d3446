//! The command `cellfs node backups`.

use cellfs_backups::commands::{BackupEntry, BackupReport, BackupsCommand};
use cellfs_control::failure::{CommandError, CommandResult};
use clap::Args;

use super::args::OutputArgs;
use super::output::{TextTable, format_time, print_note};

#[derive(Debug, Args)]
pub(super) struct BackupsArgs {
    /// Make a backup first
    #[arg(long)]
    now: bool,
    /// Remove this backup permanently
    #[arg(long, value_name = "BACKUP")]
    remove: Vec<String>,
    #[command(flatten)]
    show: OutputArgs,
}

pub(super) fn run(args: BackupsArgs) -> CommandResult<()> {
    let command = BackupsCommand {
        now: args.now,
        remove: args.remove,
        verify: false,
    };
    let report = args.show.call(&command)?;
    args.show.print(&report, print_report)
}

fn describe_volumes(backup: &BackupEntry) -> String {
    let names = backup.volumes.iter().map(|volume| {
        if volume.name == volume.id {
            volume.id.to_string()
        } else {
            format!("{} (called {})", volume.id, volume.name)
        }
    });
    Vec::from_iter(names).join(", ")
}

fn describe_flaw(backup: &BackupEntry) -> Option<&'static str> {
    if backup.damaged {
        Some("damaged")
    } else {
        (!backup.complete).then_some("made while changes were arriving")
    }
}

/// Has the node read all its backups, and fails if one is damaged.
pub(super) fn verify(args: &OutputArgs) -> CommandResult<()> {
    let command = BackupsCommand {
        verify: true,
        ..BackupsCommand::default()
    };
    let mut backups = args.call(&command)?.backups;
    backups.retain(|backup| backup.damaged);
    if backups.is_empty() {
        return Ok(());
    }
    let names = Vec::from_iter(backups.into_iter().map(|backup| backup.name)).join(", ");
    let hint = "they still give back their intact files. To remove one: cellfs node backups --remove BACKUP";
    Err(CommandError::failed(format!("these backups are damaged on the disk: {names}")).hint(hint))
}

fn print_report(report: &BackupReport) -> CommandResult<()> {
    let when_empty = match report.period {
        Some(_) => "no backup yet; the first follows when the volumes have arrived",
        None => {
            "this node keeps no backups; to keep them, start it with: cellfs serve --backups 30d"
        }
    };
    TextTable::new(&report.backups)
        .column("BACKUP", |row| &row.name)
        .column("MADE", |row| format_time(row.time))
        .column("KEPT UNTIL", |row| {
            row.expires.map_or_else(|| "-".to_owned(), format_time)
        })
        .column("VOLUMES", describe_volumes)
        .optional("", describe_flaw)
        .print_or(when_empty)?;

    for warning in &report.warnings {
        print_note(format!("Warning: {warning}"));
    }
    if let Some(latest) = report.backups.last() {
        print_note(format!(
            "To read one: cellfs volume export DIR --state {}",
            latest.path.display()
        ));
    }
    Ok(())
}
