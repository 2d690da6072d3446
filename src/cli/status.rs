//! `cellfs status`, with its flags `--check`, `--follow` and `--jobs`.

mod follow;

use std::fmt::Display;
use std::path::PathBuf;

use cellfs_base::jobs::JobReport;
use cellfs_base::readable::{format_bytes, format_count, format_names};
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandExitCode, CommandResult};
use cellfs_handover::reports::HealthColor;
use cellfs_health::commands::{HealthCommand, OverviewCommand, StatusCommand, VerdictAge};
use cellfs_health::reports::{
    DepartureVerdict, HealthReport, NodeOverview, NodeStatus, TrafficReport, VolumeStatus,
};
use cellfs_history::commands::ConflictsCommand;
use cellfs_replication::reports::{PeerState, PeerStatus};
use clap::Args;
use serde_json::json;

use super::args::OutputArgs;
use super::cells::{hints, summary};
use super::mirrors::print_mirrors;
use super::order::print_ordering;
use super::output::{
    TextTable, Tone, format_time, or_text, print_json, print_json_list, print_line, short_id,
};
use super::paths::quoted;
use super::restart::describe_outdated_program;
use super::startup_screen::describe_fetch;
use super::traffic::{describe_backlogs, describe_limits};
use super::volumes::VolumeNames;

/// The most lines about content that only this node has.
const SOLE_COPIES_MAX: usize = 4;

#[derive(Debug, Args)]
pub(super) struct StatusArgs {
    /// Show the transfers in both directions until they are complete
    #[arg(short, long, conflicts_with = "json")]
    follow: bool,
    /// Print green, yellow or red with the reasons, and exit with 0, 6 or 7
    #[arg(long, conflicts_with = "follow")]
    check: bool,
    /// List the background jobs with their state, last run and last error
    #[arg(long, conflicts_with_all = ["follow", "check"])]
    jobs: bool,
    /// Also show ids, addresses and the state of each volume
    #[arg(short, long)]
    verbose: bool,
    /// Catches a guess
    #[arg(hide = true)]
    path: Option<PathBuf>,
    #[command(flatten)]
    show: OutputArgs,
}

pub(super) fn run(args: &StatusArgs) -> CommandResult<()> {
    if let Some(path) = &args.path {
        let hint = format!("for one file or directory: cellfs info {}", quoted(path));
        return Err(CommandError::usage("status describes the whole node").hint(hint));
    }
    let mut client = args.show.connect()?;
    if args.follow {
        return follow::follow(client);
    }
    if args.check {
        return print_health(&client.call(&HealthCommand)?, args.show.json);
    }

    if args.jobs {
        return print_jobs(&client.call(&StatusCommand)?.jobs, args.show.json);
    }
    let others = summary::list_others(&args.show.state.dir());
    if args.show.json {
        let mut status = client.call(&StatusCommand)?;
        status.warnings.extend(describe_outdated_program(&status));
        let mut value = json!(status);
        if !others.is_empty() {
            value["other_cells"] = json!(others);
        }
        return print_json(&value);
    }

    let overview = ask_for_overview(&mut client, VerdictAge::Recent)?;
    let NodeOverview {
        summary,
        status,
        traffic,
        ..
    } = &overview;
    let tone = if summary.is_settled {
        Tone::Good
    } else {
        Tone::Notice
    };
    tone.print(&format!("{}.", summary.sentence), "")?;
    print_conflicts(&mut client, status)?;
    print_problems(status)?;
    for line in describe_sole_copies(&overview) {
        print_fact("Only here", line)?;
    }
    print_transfers(status, traffic)?;
    if args.verbose {
        print_internals(status)?;
    }
    print_tables(status, &VolumeNames::ask(&mut client), args.verbose)?;
    summary::print_others(&others)
}

/// Returns the node's answer to whether all is up to date.
pub(super) fn ask_for_overview(
    client: &mut ControlClient,
    age: VerdictAge,
) -> CommandResult<NodeOverview> {
    let command = OverviewCommand {
        counts_conflicts: false,
        age,
    };
    let mut overview = client.call(&command)?;
    let outdated = describe_outdated_program(&overview.status);
    overview.status.warnings.extend(outdated);
    Ok(overview)
}

/// Names what the connected nodes lack and are not fetching.
pub(super) fn describe_sole_copies(overview: &NodeOverview) -> Vec<String> {
    let is_connected = overview.status.members().any(|peer| peer.path.is_some());
    let report = match &overview.departure {
        DepartureVerdict::OnlyHere(report)
            if is_connected && overview.traffic.sending.is_empty() =>
        {
            report
        }
        _ => return Vec::new(),
    };
    let mut lines = Vec::from_iter(report.lost.iter().take(SOLE_COPIES_MAX).cloned());
    if let more @ 1.. = (report.lost.len() - lines.len()) as u64 + report.more {
        lines.push(format!("{more} more"));
    }
    lines
}

fn print_fact(label: &str, text: impl Display) -> CommandResult<()> {
    print_line(hints::address(&format!("{label}: {text}")))
}

fn print_conflicts(client: &mut ControlClient, status: &NodeStatus) -> CommandResult<()> {
    for VolumeStatus { name, .. } in status.volumes.iter().filter(|volume| !volume.incomplete) {
        let count_only = ConflictsCommand {
            volume: name.parse().ok(),
            skip: u64::MAX,
            ..ConflictsCommand::default()
        };
        let flag = match status.volumes.len() {
            1 => String::new(),
            _ => format!(" --volume {name}"),
        };
        match client.call(&count_only).map(|page| page.total) {
            Ok(0) => {}
            Ok(total) => {
                let count = format_count(total, "conflict", "conflicts");
                let rest = format!(" to resolve; see: cellfs conflicts{flag}");
                Tone::Notice.print(&count, &hints::address(&rest))?;
            }
            Err(why) => warn(&format!("volume {name}: cannot count the conflicts: {why}"))?,
        }
    }
    Ok(())
}

fn warn(text: &str) -> CommandResult<()> {
    Tone::Notice.print("Warning: ", &hints::address(text))
}

fn print_problems(status: &NodeStatus) -> CommandResult<()> {
    for volume in status
        .volumes
        .iter()
        .filter(|volume| volume.journal != "ok")
    {
        warn(&format!(
            "volume {}: the journal is {}",
            volume.name, volume.journal
        ))?;
    }
    status
        .warnings
        .iter()
        .try_for_each(|warning| warn(warning))?;
    status
        .repairs
        .iter()
        .try_for_each(|repair| print_fact("Repair", repair))?;
    for hint in &status.hints {
        print_fact("Hint", hint)?;
    }
    for upload in &status.uploads {
        let state = if upload.open {
            "is being uploaded".to_owned()
        } else {
            format!(
                "is unfinished, and can resume until {}",
                format_time(upload.expires)
            )
        };
        let bytes = format_bytes(upload.bytes);
        let place = format!("{}/{}", upload.volume, upload.path);
        print_fact(
            "Upload",
            format!("{place} {state}: {bytes} from {}", upload.token),
        )?;
    }
    let mut notes = status.copies.iter().flat_map(|copy| &copy.notes);
    notes.try_for_each(|note| print_fact("Copies", note))?;
    for VolumeStatus { name, local, .. } in status.volumes.iter().filter(|volume| volume.local > 0)
    {
        let paths = format_count(*local, "path stays", "paths stay");
        print_fact(
            "Local",
            format!(
                "volume {name}: {paths} on this node; see: cellfs volume ignore --volume {name}"
            ),
        )?;
    }
    Ok(())
}

fn print_transfers(status: &NodeStatus, traffic: &TrafficReport) -> CommandResult<()> {
    if traffic.limits.upload.or(traffic.limits.download).is_some() {
        print_fact("Limits", describe_limits(traffic.limits))?;
    }
    describe_backlogs(traffic)
        .iter()
        .try_for_each(|backlog| print_fact("Transfer", backlog))?;
    for volume in &status.volumes {
        if let Some(fetch) = &volume.sync {
            let what = describe_fetch(fetch, None);
            let from = name_peer(&fetch.from, status);
            print_fact(
                "Transfer",
                format!("volume {} from {from}: {what}", volume.name),
            )?;
        }
    }
    let mut stuck = status.transfer.iter().flat_map(|transfer| &transfer.stuck);
    stuck.try_for_each(|why| warn(why))
}

fn name_peer(node: &str, status: &NodeStatus) -> String {
    let peer = status.peers.iter().find(|peer| peer.node == node);
    peer.map_or_else(|| short_id(node), |peer| peer.name.clone())
}

fn print_internals(status: &NodeStatus) -> CommandResult<()> {
    let facts = [
        ("node", format!("{} ({})", status.node, status.name)),
        ("cell", status.cell.clone()),
        ("listen", status.listen.clone()),
        (
            "process",
            format!("{}, cellfs {}", status.pid, status.version),
        ),
        ("state", status.state.display().to_string()),
        (
            "disk",
            or_text(status.free_bytes.map(format_bytes), "?") + " free",
        ),
    ];
    let table = TextTable::new(&facts).column("", |(label, _)| label);
    table.column("", |(_, text)| text).print_as_section()?;
    TextTable::new(&status.volumes)
        .column("VOLUME", |row| &row.name)
        .column("VIEW", |row| {
            or_text(row.view.as_deref().map(short_id), "-")
        })
        .column("HEADS", |row| row.heads.len())
        .column("DIRTY", |row| row.dirty)
        .column("TO FETCH", |row| row.behind)
        .column("JOURNAL", |row| &row.journal)
        .print_as_section()
}

/// Names the volumes that a machine with folders does not show, such as one that another machine has just made.
fn print_unmounted_volumes(status: &NodeStatus, names: &VolumeNames) -> CommandResult<()> {
    if status.mounts.is_empty() {
        return Ok(());
    }
    let is_mounted = |id: &String| status.mounts.iter().any(|mount| mount.volume == *id);
    let mut unmounted = Vec::from_iter(&status.volumes);
    unmounted.retain(|volume| !volume.heads.is_empty() && !is_mounted(&volume.name));
    let Some(first) = unmounted.first() else {
        return Ok(());
    };

    let listed = format_names(unmounted.iter().map(|volume| names.of(&volume.name)));
    let first = names.of(&first.name);
    print_line("")?;
    print_fact(
        "Not mounted here",
        format!("{listed}. To get a folder: cellfs mount DIR --volume {first}"),
    )
}

fn print_tables(status: &NodeStatus, names: &VolumeNames, is_verbose: bool) -> CommandResult<()> {
    let mut peers = status.peers.clone();
    peers.retain(|peer| is_verbose || !peer.state.has_departed());
    let mut table = TextTable::new(&peers)
        .column("NODE", |row| &row.name)
        .column("STATE", |row| match &row.state {
            // The node has not yet noticed that the peer is gone, or hears of it only through others.
            PeerState::Alive if row.path.is_none() => "not connected",
            PeerState::Alive => "reachable",
            other => other.as_str(),
        })
        .column("COMMITS", |row| match row.lag {
            None => "?".to_owned(),
            Some(0) => "has all".to_owned(),
            Some(lag) => format!("lacks {lag}"),
        })
        .optional("PATH", |row| describe_path(row, &status.peers))
        .optional("ROUND TRIP", |row| row.rtt_ms.map(|ms| format!("{ms} ms")));
    if is_verbose {
        table = table
            .column("ID", |row| short_id(&row.node))
            .optional("ADDRESS", |row| row.addr.as_ref())
            .column("FREE", |row| or_text(row.free_bytes.map(format_bytes), "?"))
            .column("VERSION", |row| or_text(row.version.as_ref(), "?"));
    }
    table.print_as_section()?;
    let describe_mode = |read_only| if read_only { "read-only" } else { "read-write" };
    TextTable::new(&status.mounts)
        .column("FOLDER", |row| row.dir.display())
        .column("VOLUME", |row| names.of(&row.volume))
        .column("", |row| describe_mode(row.read_only))
        .print_as_section()?;
    print_unmounted_volumes(status, names)?;
    let limited = Vec::from_iter(
        status
            .volumes
            .iter()
            .filter_map(|volume| Some((&volume.name, volume.limits.as_ref()?))),
    );
    TextTable::new(&limited)
        .column("VOLUME", |(volume, _)| names.of(volume))
        .column("QUOTA", |(_, limits)| limits.describe_use())
        .column(
            "PROTECTED",
            |(_, limits)| if limits.protected { "yes" } else { "no" },
        )
        .print_as_section()?;
    TextTable::new(status.content_disk.as_slice())
        .column("CONTENT DISK", |row| row.dir.display())
        .column("FREE", |row| {
            or_text(row.free_bytes.map(format_bytes), "missing")
        })
        .print_as_section()?;
    if let Some(ordering) = &status.ordering {
        print_line("")?;
        print_ordering(ordering)?;
    }
    if status.mirrors.is_empty() {
        return Ok(());
    }
    print_line("")?;
    print_mirrors(&status.mirrors, names)
}

/// Returns the way to a peer, or when it was last connected.
pub(super) fn describe_path(peer: &PeerStatus, all: &[PeerStatus]) -> Option<String> {
    let name_of = |id: &String| Some(all.iter().find(|other| other.node == *id)?.name.as_str());
    let via: Vec<_> = peer.via.iter().filter_map(name_of).collect();
    Some(match peer.path.as_deref() {
        None => format!("last seen {}", format_time(peer.last_seen?)),
        Some(_) if !via.is_empty() => format!("through {}", via.join(", ")),
        Some("local") => "local network".to_owned(),
        Some("on-demand") => "on demand".to_owned(),
        Some("tcp") => "TCP".to_owned(),
        Some(other) => other.to_owned(),
    })
}

fn print_jobs(jobs: &[JobReport], json: bool) -> CommandResult<()> {
    if json {
        return print_json_list("jobs", jobs);
    }

    let describe_error = |job: &JobReport| {
        let time = job.last_error_time?;
        let error = job.last_error.as_ref()?;
        Some(format!("{}: {error}", format_time(time)))
    };
    TextTable::new(jobs)
        .column("JOB", |row| &row.name)
        .column("STATE", |row| row.state)
        .column("LAST RUN", |row| {
            or_text(row.last_run.map(format_time), "-")
        })
        .column("ERRORS", |row| row.errors)
        .column("PANICS", |row| row.panics)
        .optional("LAST ERROR", describe_error)
        .print()
}

/// Prints the health, and fails with the exit code of its color unless it is green.
fn print_health(report: &HealthReport, json: bool) -> CommandResult<()> {
    let color = report.status.name();
    if json {
        print_json(report)?;
    } else {
        tone_of(report.status).print(color, "")?;
        for reason in &report.reasons {
            tone_of(reason.status).print("  - ", &hints::address(&reason.message))?;
        }
    }
    exit_with(report.status, "the node is")
}

pub(super) fn tone_of(color: HealthColor) -> Tone {
    match color {
        HealthColor::Green => Tone::Good,
        HealthColor::Yellow => Tone::Notice,
        HealthColor::Red => Tone::Bad,
    }
}

/// Fails with the exit code of a color, unless it is green. The message is `subject` and the color.
pub(super) fn exit_with(color: HealthColor, subject: &str) -> CommandResult<()> {
    let code = match color {
        HealthColor::Green => return Ok(()),
        HealthColor::Yellow => CommandExitCode::Yellow,
        HealthColor::Red => CommandExitCode::Red,
    };
    Err(CommandError::new(
        code,
        format!("{subject} {}", color.name()),
    ))
}
