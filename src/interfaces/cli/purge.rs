//! The command `cellfs purge`.

use std::io::{self, BufRead, Write};
use std::path::PathBuf;

use clap::Args as Group;

use super::args::{OutputArgs, VolumeArgs};
use super::history::resolve_target;
use super::output::{CommandOutput, sanitize, time};
use super::screen::size;
use super::show::short_id;
use crate::control::client::ControlClient;
use crate::control::failure::{CommandError, CommandResult};
use crate::control::wire::{ListedPurge, PurgeReport, PurgeRequest, PurgeVersionReport};

#[derive(Debug, Group)]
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
    /// Keep the versions and objects that hold the earlier purges of this path, so that those are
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
    let mut client = ControlClient::connect(&args.show.state.dir())?;
    super::clock_warning::warn_of_clocks(&mut client, args.before.iter().chain(&args.at))?;
    let mut request = PurgeRequest {
        volume: args.volume.name()?,
        before: args.before.clone(),
        at: args.at.clone(),
        // The list comes before the removal, also with `--yes`.
        dry_run: args.dry_run || removes && !args.show.json,
        accept: args.accept,
        ..PurgeRequest::default()
    };
    if let Some(path) = &args.path {
        let of = resolve_target(&mut client, path, &args.volume)?;
        (request.volume, request.path) = (of.volume, Some(of.path));
    }
    let (mut report, mut out) = (client.purge(request.clone())?, CommandOutput::new());
    if args.show.json {
        return out.json(None, &report);
    }
    if args.path.is_some() {
        print_selection(&mut out, &report)?;
    }
    if removes {
        if asks {
            confirm()?;
        }
        (request.dry_run, request.fingerprint) = (false, Some(report.fingerprint));
        report = ControlClient::connect(&args.show.state.dir())?.purge(request)?;
    }
    if args.path.is_none() && report.purges.is_empty() {
        return out.line(format_args!("volume {} has no purges", report.volume));
    }
    print_progress(&mut out, &report)
}

fn format_time(seconds: u64) -> String {
    time(i64::try_from(seconds).unwrap_or(i64::MAX))
}

fn print_selection(out: &mut CommandOutput, report: &PurgeReport) -> CommandResult<()> {
    let row = |it: &PurgeVersionReport| {
        let note = if it.current {
            "current: the file goes too"
        } else {
            ""
        };
        vec![
            it.path.to_string(),
            format_time(it.time),
            size(it.bytes),
            short_id(&it.blob),
            note.to_owned(),
        ]
    };
    let rows: Vec<_> = report.versions.iter().map(row).collect();
    out.table(&["PATH", "WRITTEN", "SIZE", "BLOB", ""], &rows)?;
    if report.total > rows.len() as u64 {
        out.line(format_args!(
            "and {} earlier versions",
            report.total - rows.len() as u64
        ))?;
    }
    for other in &report.other_paths {
        let mut place = match &other.ref_name {
            Some(name) => format!("in {name} and in the history"),
            None => "in the history".to_owned(),
        };
        if other.files > 1 {
            place = format!("{} files {place}", other.files);
        }
        let line = format!("loses this content too: {} ({place})", other.path);
        out.line(sanitize(&line))?;
    }
    for path in &report.kept_paths {
        out.line(format_args!(
            "stays, because it is current: {}",
            sanitize(&path.to_string())
        ))?;
    }
    if !report.rewritten_refs.is_empty() {
        let (count, refs) = (
            report.rewritten_commits,
            sanitize(&report.rewritten_refs.join(", ")),
        );
        out.line(format_args!(
            "commits that get new ids: {count}, in {refs}. Replace existing clones"
        ))?;
    }
    Ok(())
}

fn confirm() -> CommandResult<()> {
    let _ = write!(
        io::stderr(),
        "Remove this content from every node, for good? [y/N] "
    );
    let mut answer = String::new();
    let _ = io::stdin().lock().read_line(&mut answer);
    if matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes") {
        return Ok(());
    }
    if !answer.ends_with('\n') {
        let _ = writeln!(io::stderr());
    }
    Err(CommandError::failed("nothing was purged").hint("answer y, or add --yes"))
}

fn print_progress(out: &mut CommandOutput, report: &PurgeReport) -> CommandResult<()> {
    let mut rows = Vec::new();
    for (purge, node) in report
        .purges
        .iter()
        .flat_map(|it| it.nodes.iter().map(move |node| (it, node)))
    {
        let state = match node.state.as_str() {
            "away" => "away: does it when it returns, unless it has already",
            "in-use" => "waits until programs close the file",
            "held" => "held: content stays, see below",
            other => other,
        };
        rows.push(vec![
            purge.path.to_string(),
            format_time(purge.time),
            node.name.clone(),
            state.to_owned(),
        ]);
    }
    out.table(&["PURGED", "TIME", "NODE", "STATE"], &rows)?;
    let mut purges = report.purges.iter();
    purges.try_for_each(|purge| print_unlisted(out, &report.volume, purge))
}

/// Prints what a purge met without having listed it, and the commands that end a hold.
fn print_unlisted(out: &mut CommandOutput, volume: &str, purge: &ListedPurge) -> CommandResult<()> {
    if purge.unlisted.is_empty() {
        return Ok(());
    }
    let path = sanitize(&purge.path.for_shell());
    out.line(format_args!("\nThe purge of {path} did not list:"))?;
    let mut rows = Vec::new();
    for it in &purge.unlisted {
        let name = match (&it.path, &it.object) {
            (Some(path), _) => path.to_string(),
            (None, id) => format!("object {}", id.as_deref().unwrap_or_default()),
        };
        let state = match it.state.as_str() {
            "held" => "stays",
            "accepted" => "stays, accepted",
            other => other,
        };
        let node = it.node.clone().unwrap_or_default();
        rows.push(vec![
            name,
            size(it.bytes),
            short_id(&it.blob),
            node,
            state.to_owned(),
        ]);
    }
    out.table(&["PATH", "SIZE", "BLOB", "FOUND ON", ""], &rows)?;
    if purge.unlisted_total > rows.len() as u64 {
        out.line(format_args!(
            "and {} more",
            purge.unlisted_total - rows.len() as u64
        ))?;
    }
    let held = || purge.unlisted.iter().filter(|it| it.state == "held");
    if held().any(|it| it.path.is_some()) {
        out.line(format_args!(
            "To remove what stays, edit or delete those files and run: \
             cellfs purge {path} --before 0s --volume {volume}"
        ))?;
    }
    if held().any(|it| it.object.is_some()) {
        out.line(format_args!(
            "To remove an object: cellfs object rm ID --volume {volume}"
        ))?;
    }
    if held().next().is_some() {
        out.line(format_args!(
            "To keep what stays: cellfs purge {path} --accept --volume {volume}"
        ))?;
    }
    Ok(())
}
