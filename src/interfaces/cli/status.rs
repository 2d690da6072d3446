//! `cellfs status`, with its flags `--check`, `--follow` and `--jobs`.

mod follow;

use std::fmt::Display;

use clap::Args;

use super::args::OutputArgs;
use super::mirrors::print_mirrors;
use super::output::{
    TextTable, format_time, or_text, print_json, print_json_list, print_line, short_id,
};
use super::startup_screen::describe_fetch;
use super::traffic::{describe_backlogs, describe_limits};
use crate::base::jobs::JobReport;
use crate::base::readable::{format_bytes, format_count};
use crate::control::failure::{CommandError, CommandExitCode, CommandResult};
use crate::services::handover::reports::HealthColor;
use crate::services::health::commands::{HealthCommand, StatusCommand, TrafficCommand};
use crate::services::health::reports::{HealthReport, NodeStatus, VolumeStatus};
use crate::services::replication::reports::PeerStatus;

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
    #[command(flatten)]
    show: OutputArgs,
}

pub(super) fn run(args: &StatusArgs) -> CommandResult<()> {
    let mut client = args.show.connect()?;
    if args.follow {
        return follow::follow(client);
    }
    if args.check {
        return print_health(&client.call(&HealthCommand)?, args.show.json);
    }
    let status = client.call(&StatusCommand)?;
    if args.jobs {
        return print_jobs(&status.jobs, args.show.json);
    }
    if args.show.json {
        return print_json(&status);
    }
    print_node(&status)?;
    // A node of an earlier release does not know the command.
    if let Ok(report) = client.call(&TrafficCommand::Progress) {
        if report.limits.upload.or(report.limits.download).is_some() {
            print_fact("rate", describe_limits(report.limits))?;
        }
        for sentence in describe_backlogs(&report) {
            print_fact("transfer", sentence)?;
        }
    }
    print_downloads(&status)?;
    print_tables(&status)
}

fn print_fact(label: &str, text: impl Display) -> CommandResult<()> {
    print_line(format!("{label:<8} {text}"))
}

fn print_node(status: &NodeStatus) -> CommandResult<()> {
    print_fact("node", format!("{} ({})", status.node, status.name))?;
    print_fact("cell", &status.cell)?;
    print_fact("listen", &status.listen)?;
    let process = format!("{}, cellfs {}", status.pid, status.version);
    print_fact("process", process)?;
    if let Some(free) = status.free_bytes {
        print_fact("disk", format!("{} free", format_bytes(free)))?;
    }
    for VolumeStatus { name, local, .. } in status.volumes.iter().filter(|it| it.local > 0) {
        let paths = format_count(*local, "path stays", "paths stay");
        let text = format!("volume {name}: {paths} on this node; see cellfs ignore");
        print_fact("local", text)?;
    }
    let mut notes = status.copies.iter().flat_map(|it| &it.notes);
    notes.try_for_each(|it| print_fact("copies", it))?;
    (status.repairs.iter()).try_for_each(|it| print_fact("scrub", it))?;
    (status.warnings.iter()).try_for_each(|it| print_fact("warning", it))
}

fn print_downloads(status: &NodeStatus) -> CommandResult<()> {
    for volume in &status.volumes {
        if let Some(fetch) = &volume.sync {
            let (what, from) = (describe_fetch(fetch, None), short_id(&fetch.from));
            print_fact("syncing", format!("{}: {what} from {from}", volume.name))?;
        }
    }
    let Some(t) = status.transfer.as_ref().filter(|t| t.files + t.waiting > 0) else {
        return Ok(());
    };
    let left = t.seconds_left.map(|s| format!(", {s} s left"));
    print_line(format!(
        "fetching {} large files, {} wait: {} lack, {}/s from {} nodes{}",
        t.files,
        t.waiting,
        format_bytes(t.bytes_left),
        format_bytes(t.rate),
        t.from.iter().filter(|f| f.rate > 0).count(),
        left.unwrap_or_default(),
    ))?;
    t.stuck.iter().try_for_each(|why| print_fact("stuck", why))
}

fn print_tables(status: &NodeStatus) -> CommandResult<()> {
    TextTable::new(&status.volumes)
        .column("VOLUME", |it| &it.name)
        .column("VIEW", |it| or_text(it.view.as_deref().map(short_id), "-"))
        .column("HEADS", |it| it.heads.len())
        .column("DIRTY", |it| it.dirty)
        .column("BEHIND", |it| it.behind)
        .column("JOURNAL", |it| &it.journal)
        .print_as_section()?;
    let describe_mode = |read_only| if read_only { "read-only" } else { "read-write" };
    TextTable::new(&status.mounts)
        .column("MOUNT", |it| it.dir.display())
        .column("VOLUME", |it| &it.volume)
        .column("", |it| describe_mode(it.read_only))
        .print_as_section()?;
    TextTable::new(&status.peers)
        .column("PEER", |it| short_id(&it.node))
        .column("NAME", |it| &it.name)
        .column("STATE", |it| &it.state)
        .optional("ADDRESS", |it| it.addr.as_ref())
        .optional("PATH", |it| describe_path(it, &status.peers))
        .optional("RTT", |it| it.rtt_ms.map(|ms| format!("{ms} ms")))
        .column("BEHIND", |it| or_text(it.lag, "?"))
        .column("FREE", |it| or_text(it.free_bytes.map(format_bytes), "?"))
        .column("VERSION", |it| or_text(it.version.as_ref(), "?"))
        .print_as_section()?;
    if !status.mirrors.is_empty() {
        print_line("")?;
    }
    print_mirrors(&status.mirrors)
}

/// Returns the way to a peer, or when it was last connected.
pub(super) fn describe_path(peer: &PeerStatus, all: &[PeerStatus]) -> Option<String> {
    let name_of = |id: &String| Some(all.iter().find(|it| it.node == *id)?.name.as_str());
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
    // Every node that reports its jobs has some.
    if jobs.is_empty() {
        let failure = CommandError::usage("the running node is too old to report its jobs");
        return Err(failure.hint("upgrade it to this program: cellfs restart"));
    }
    if json {
        return print_json_list("jobs", jobs);
    }
    let describe_error = |job: &JobReport| {
        let (time, error) = (job.last_error_time?, job.last_error.as_ref()?);
        Some(format!("{}: {error}", format_time(time)))
    };
    TextTable::new(jobs)
        .column("JOB", |it| &it.name)
        .column("STATE", |it| it.state)
        .column("LAST RUN", |it| or_text(it.last_run.map(format_time), "-"))
        .column("ERRORS", |it| it.errors)
        .column("PANICS", |it| it.panics)
        .optional("LAST ERROR", describe_error)
        .print()
}

/// Prints the health, and fails with the exit code of its color unless it is green.
fn print_health(report: &HealthReport, json: bool) -> CommandResult<()> {
    let color = report.status.name();
    if json {
        print_json(report)?;
    } else {
        print_line(color)?;
        for reason in &report.reasons {
            print_line(format!("  {:<6}  {}", reason.status.name(), reason.message))?;
        }
    }
    exit_with(report.status, "the node is")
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
