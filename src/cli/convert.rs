//! The command `cellfs volume convert`, and the flag `--media` of `cellfs volume create`.

use std::path::PathBuf;

use cellfs_base::id::VolumeName;
use cellfs_base::path::VolumePath;
use cellfs_base::readable::{format_bytes, format_count};
use cellfs_cell::volumes::commands::PathRequest;
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_files::conversion::{
    ConversionExtent, ConversionReport, ConvertCommand, MEDIA_THRESHOLD_BYTES,
};
use clap::Args;

use super::args::{OutputArgs, VolumeArgs};
use super::output::{print_advice, print_line, print_note};
use super::volume_choice::VolumeFallback;
use super::volume_paths::{resolve_target, select_volume_or};

const CONSEQUENCES: [&str; 3] = [
    "  A deleted or replaced one expires; see `cellfs volume retention`.",
    "  A node with --keep pinned, or in a cell with a replication factor, may lack one while it is offline.",
    "  A clone needs git-lfs for it.",
];
const OLD_COPIES: [&str; 2] = [
    "The earlier copies stay in the history of every node until `cellfs volume retention --history` prunes them.",
    "To free that room at once, copy the files into a new volume instead.",
];

#[derive(Debug, Args)]
pub(super) struct ConvertArgs {
    /// A file or directory [default: the whole volume]
    path: Option<PathBuf>,
    /// First make photos, sound and video large files in the whole volume, by a rule in .gitattributes
    #[arg(long)]
    media: bool,
    /// Show what would change, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Convert although a member that may write is offline
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

fn describe_rule(volume: &str) -> Vec<String> {
    let threshold = format_bytes(MEDIA_THRESHOLD_BYTES);
    let rule = format!(
        "With the rule in .gitattributes, photos, sound and video above {threshold} are large files in volume {volume}:"
    );
    let mut lines = vec![rule];
    lines.extend(CONSEQUENCES.map(str::to_owned));
    lines
}

fn describe_files(report: &ConversionReport) -> String {
    let files = format_count(report.files, "file", "files");
    format!("{files} with {}", format_bytes(report.bytes))
}

fn print_plan(plan: &ConversionReport) -> CommandResult<()> {
    if plan.adds_rule {
        describe_rule(&plan.volume)
            .iter()
            .try_for_each(|line| print_advice(line))?;
    }
    if plan.files == 0 {
        return print_line("No file needs converting.");
    }
    print_line(format!(
        "To convert: {}. Every node that keeps them needs that much more room, and the other nodes download it.",
        describe_files(plan)
    ))?;
    OLD_COPIES.into_iter().try_for_each(print_advice)
}

fn send(client: &mut ControlClient, command: &ConvertCommand) -> CommandResult<ConversionReport> {
    client.call_with_progress(command, |progress| {
        if let Some(report) = progress {
            print_note(format!(
                "converted {} of {} files",
                report.converted, report.files
            ));
        }
    })
}

pub(super) fn run(args: &ConvertArgs) -> CommandResult<()> {
    let mut client = args.show.connect()?;
    let of = match &args.path {
        Some(path) => resolve_target(&mut client, path, &args.volume, &args.show.state)?,
        None => PathRequest {
            volume: select_volume_or(
                &mut client,
                &args.volume,
                VolumeFallback::for_change(!args.dry_run),
            )?,
            path: VolumePath::default(),
        },
    };
    let mut command = ConvertCommand {
        of,
        media: args.media,
        force: args.force,
        extent: ConversionExtent::DryRun,
    };
    let plan = send(&mut client, &command)?;
    if args.dry_run || !args.show.json {
        args.show.print(&plan, print_plan)?;
    }
    if args.dry_run {
        return Ok(());
    }

    command.extent = ConversionExtent::Files;
    let report = send(&mut client, &command)?;
    args.show.print(&report, |report| {
        if report.adds_rule {
            print_line("Added the rule to .gitattributes.")?;
        }
        if report.converted > 0 {
            print_line(format!(
                "Converted {}.",
                format_count(report.converted, "file", "files")
            ))?;
        }
        Ok(())
    })?;
    let left = report.files - report.converted;
    if left == 0 {
        return Ok(());
    }
    let files = format_count(left, "file is", "files are");
    let what =
        format!("{files} open for writing, in a conflict or just changed, and not converted");
    Err(CommandError::failed(what)
        .hint("close them, see `cellfs conflicts`, and repeat the command"))
}

/// Writes the rule for media into a volume that exists, and says what follows from it.
pub(super) fn add_media_rule(show: &OutputArgs, volume: &VolumeName) -> CommandResult<()> {
    let command = ConvertCommand {
        of: PathRequest {
            volume: Some(volume.clone()),
            path: VolumePath::default(),
        },
        media: true,
        force: false,
        extent: ConversionExtent::RuleOnly,
    };
    let remedy = format!("cellfs volume convert --media --volume {volume}");
    let report = send(&mut show.connect()?, &command).map_err(|error| {
        CommandError::failed(format!(
            "volume {volume} exists, but has no rule for media: {}",
            error.what
        ))
        .hint(format!("on a node that stores the volume: {remedy}"))
    })?;
    describe_rule(&report.volume).iter().for_each(print_note);
    if report.files > 0 {
        print_note(format!(
            "The volume already has {} to convert: {remedy}",
            describe_files(&report)
        ));
    }
    Ok(())
}
