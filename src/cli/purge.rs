//! The command `cellfs volume purge`.

use std::collections::BTreeSet;
use std::path::PathBuf;

use cellfs_base::path::VolumePath;
use cellfs_base::readable::{format_bytes, format_names};
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_retention::commands::PurgeCommand;
use cellfs_retention::reports::{ListedPurge, PurgeReport, PurgeState, UnlistedVersionState};
use clap::Args;

use super::args::{OutputArgs, VolumeArgs};
use super::output::{
    TextTable, confirm, format_time, print_advice, print_json, print_line, print_note,
    print_omitted, sanitize, short_id,
};
use super::times::{complete_start, complete_state, require_zone, warn_of_clocks};
use super::volume_paths::{resolve_target, select_volume};

/// The most files for which a hold prints a command of their own.
const COMMANDS_MAX: usize = 10;

#[derive(Debug, Args)]
pub(super) struct PurgeArgs {
    /// File or directory: a path in a mounted folder, or relative to the root of --volume. Without
    /// it, lists the earlier purges and the nodes that have done them
    path: Option<PathBuf>,
    /// Only versions that were written before this time and are no longer current
    #[arg(long, value_name = "TIME", requires = "path")]
    before: Option<String>,
    /// Only the version that the file had at this commit or time
    #[arg(
        long,
        value_name = "TIME|COMMIT",
        requires = "path",
        conflicts_with = "before"
    )]
    at: Option<String>,
    /// Do not ask
    #[arg(short, long, requires = "path")]
    yes: bool,
    /// List what would be removed, and remove nothing
    #[arg(long, requires = "path", conflicts_with = "yes")]
    dry_run: bool,
    /// Keep the versions and objects that block the earlier purges of this path, so that those are
    /// done. Removes nothing
    #[arg(long, requires = "path", conflicts_with_all = ["before", "at", "dry_run"])]
    accept: bool,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

pub(super) fn run(args: &PurgeArgs) -> CommandResult<()> {
    let removes = args.path.is_some() && !args.dry_run && !args.accept;
    let asks = removes && !args.yes;
    if asks && args.show.json {
        return Err(CommandError::usage("--json cannot ask for a confirmation")
            .hint("add --dry-run or --yes"));
    }

    let mut client = args.show.connect()?;
    warn_of_clocks(&mut client, args.before.iter().chain(&args.at))?;
    let mut request = PurgeCommand {
        before: args.before.clone(),
        at: args.at.clone(),
        // The list comes before the removal, also with `--yes`.
        dry_run: args.dry_run || removes && !args.show.json,
        accept: args.accept,
        ..PurgeCommand::default()
    };
    if let Some(path) = &args.path {
        let of = resolve_target(&mut client, path, &args.volume, &args.show.state)?;
        request.volume = of.volume;
        request.path = Some(of.path);
    } else {
        request.volume = select_volume(&mut client, &args.volume)?;
    }

    if let Some(before) = &args.before {
        require_zone(before, &complete_start(before)?)?;
    }
    if let Some(at) = &args.at {
        require_zone(
            at,
            &complete_state(&mut client, request.volume.as_ref(), at)?,
        )?;
    }

    let mut report = client.call(&request)?;
    if args.show.json {
        return print_json(&report);
    }
    if args.path.is_some() {
        print_selection(&report)?;
    }
    if removes {
        if asks && !confirm("Permanently remove this content from every node?") {
            return Err(CommandError::failed("nothing was purged").hint("answer y, or add --yes"));
        }
        request.dry_run = false;
        request.fingerprint = Some(report.fingerprint);
        report = args.show.call(&request)?;
    }
    if args.path.is_none() && report.purges.is_empty() {
        return print_line(format!("volume {} has no purges", report.volume));
    }
    print_progress(&report)?;
    if removes && args.before.is_none() && args.at.is_none() {
        warn_of_replacements(&report, request.path.as_ref());
    }
    Ok(())
}

/// Warns that the purge of a whole path also takes the changes that a node makes to the listed files before it hears.
fn warn_of_replacements(report: &PurgeReport, path: Option<&VolumePath>) {
    let purges = report
        .purges
        .iter()
        .filter(|purge| Some(&purge.path) == path);
    let Some(purge) = purges.max_by_key(|purge| purge.time) else {
        return;
    };
    let away = Vec::from_iter(
        purge
            .nodes
            .iter()
            .filter(|node| node.state == PurgeState::Away),
    );
    if !away.is_empty() {
        print_note(format!(
            "Warning: the purge also removes what is written into the listed files on {} before the purge arrives there.",
            format_names(away.iter().map(|node| &node.name))
        ));
    }
}

fn print_selection(report: &PurgeReport) -> CommandResult<()> {
    TextTable::new(&report.versions)
        .column("PATH", |row| &row.path)
        .column("WRITTEN", |row| format_time(row.time))
        .column("SIZE", |row| format_bytes(row.bytes))
        .column("BLOB", |row| short_id(&row.blob))
        .optional("", |row| {
            row.current.then_some("current: the file goes too")
        })
        .print()?;
    let omitted = report.total.saturating_sub(report.versions.len() as u64);
    print_omitted(
        omitted,
        if omitted == 1 {
            "earlier version"
        } else {
            "earlier versions"
        },
    )?;
    for other in &report.other_paths {
        let mut place = match &other.ref_name {
            Some(name) => format!("in {name} and in the history"),
            None => "in the history".to_owned(),
        };
        if other.files > 1 {
            place = format!("{} files {place}", other.files);
        }
        print_line(format!("loses this content too: {} ({place})", other.path))?;
    }
    for path in &report.kept_paths {
        print_line(format!("stays, because it is current: {path}"))?;
    }
    if !report.rewritten_refs.is_empty() {
        let count = report.rewritten_commits;
        let refs = report.rewritten_refs.join(", ");
        print_line(format!(
            "commits that get new ids: {count}, in {refs}. Replace existing clones"
        ))?;
    }
    Ok(())
}

fn print_progress(report: &PurgeReport) -> CommandResult<()> {
    let mut rows = Vec::new();
    for purge in &report.purges {
        rows.extend(purge.nodes.iter().map(|node| (purge, node)));
    }
    TextTable::new(&rows)
        .column("PURGED", |(purge, _)| &purge.path)
        .column("TIME", |(purge, _)| format_time(purge.time))
        .column("NODE", |(_, node)| &node.name)
        .column("STATE", |(_, node)| match &node.state {
            PurgeState::Away => "away: does it when it returns, unless it has already",
            PurgeState::InUse => {
                "waits until programs close the file, and copies that were set aside are removed"
            }
            PurgeState::Held if node.in_backups_until.is_some() => {
                "held: backups have the content, see below"
            }
            PurgeState::Held => "held: content stays, see below",
            PurgeState::Void => {
                "void: a forgotten node made the purge, so this node deletes nothing for it"
            }
            other => other.as_str(),
        })
        .print()?;
    for (purge, node) in rows {
        if let Some(until) = node.in_backups_until {
            let end = if until > purge.time {
                format!("until about {}", format_time(until))
            } else {
                "for good".to_owned()
            };
            print_line(format!(
                "Backups on {} keep the content of {} {end}. To remove them sooner, run there: cellfs node backups --remove BACKUP",
                node.name, purge.path
            ))?;
        }
    }
    report
        .purges
        .iter()
        .try_for_each(|purge| print_unlisted(&report.volume, purge))
}

/// Prints what a purge met without having listed it, and the commands that end a hold.
fn print_unlisted(volume: &str, purge: &ListedPurge) -> CommandResult<()> {
    if purge.unlisted.is_empty() {
        return Ok(());
    }
    let path = sanitize(&purge.path.for_shell());
    print_line("")?;
    print_line(format!("The purge of {path} did not list:"))?;
    TextTable::new(&purge.unlisted)
        .column("PATH", |row| match &row.path {
            Some(path) => path.to_string(),
            None => format!("object {}", row.object.as_deref().unwrap_or_default()),
        })
        .column("SIZE", |row| format_bytes(row.bytes))
        .column("BLOB", |row| short_id(&row.blob))
        .optional("FOUND ON", |row| row.node.as_ref())
        .column("", |row| match &row.state {
            UnlistedVersionState::Held => "stays",
            UnlistedVersionState::Accepted => "stays, accepted",
            other => other.as_str(),
        })
        .print()?;
    let listed = purge.unlisted.len() as u64;
    print_omitted(purge.unlisted_total.saturating_sub(listed), "more")?;
    let held = || {
        purge
            .unlisted
            .iter()
            .filter(|version| version.state == UnlistedVersionState::Held)
    };
    let files = BTreeSet::from_iter(held().filter_map(|version| version.path.as_ref()));
    for file in files.iter().take(COMMANDS_MAX) {
        let file = sanitize(&file.for_shell());
        print_advice(&format!(
            "To remove {file} with all its versions: cellfs volume purge {file} --volume {volume}"
        ))?;
    }
    if !files.is_empty() {
        print_advice(&format!(
            "To remove only the versions that stay, edit or delete those files and run: \
             cellfs volume purge {path} --before 0s --volume {volume}"
        ))?;
    }
    if held().any(|version| version.object.is_some()) {
        print_advice(&format!(
            "To remove an object: cellfs object remove ID --volume {volume}"
        ))?;
    }
    if held().next().is_some() {
        print_advice(&format!(
            "To keep what stays: cellfs volume purge {path} --accept --volume {volume}"
        ))?;
    }
    Ok(())
}
