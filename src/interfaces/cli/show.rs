//! The commands `status`, `members`, `gc`, `scrub`, `restart` and `version`.

use std::path::Path;

use super::output::{CommandOutput, sanitize, time};
use super::screen::{progress, size};
use super::traffic;
use crate::base::format;
use crate::control::PROTOCOL_VERSION;
use crate::control::client::ControlClient;
use crate::control::failure::{CommandError, CommandExitCode, CommandResult};
use crate::control::wire::{ControlRequest, HealthColor, HealthReport, NodeStatus, TrafficRequest};

pub(super) fn status(state: &Path, json: bool) -> CommandResult<()> {
    let mut client = ControlClient::connect(state)?;
    let (status, mut out) = (client.status()?, CommandOutput::new());
    if json {
        return out.json(None, &status);
    }
    let facts = [
        ("node", format!("{} ({})", status.node, status.name)),
        ("cell", status.cell.clone()),
        ("listen", status.listen.clone()),
        (
            "process",
            format!("{}, cellfs {}", status.pid, status.version),
        ),
    ];
    for (what, text) in facts {
        out.line(format_args!("{what:<8} {}", sanitize(&text)))?;
    }
    if let Some(free) = status.free_bytes {
        out.line(format_args!("disk     {} free", byte_size(free)))?;
    }
    for volume in status.volumes.iter().filter(|it| it.local > 0) {
        let (name, count) = (sanitize(&volume.name), volume.local);
        let paths = if count == 1 {
            "path stays"
        } else {
            "paths stay"
        };
        out.line(format_args!(
            "local    volume {name}: {count} {paths} on this node; see cellfs ignore"
        ))?;
    }
    for note in status.copies.iter().flat_map(|it| &it.notes) {
        out.line(format_args!("copies   {}", sanitize(note)))?;
    }
    for repair in &status.repairs {
        out.line(format_args!("scrub    {}", sanitize(repair)))?;
    }
    for warning in &status.warnings {
        out.line(format_args!("warning  {}", sanitize(warning)))?;
    }
    // A node of an earlier release does not know the request.
    if let Ok(report) = traffic::ask(&mut client, TrafficRequest::Progress) {
        if report.limits.upload.or(report.limits.download).is_some() {
            out.line(format_args!(
                "rate     {}",
                traffic::describe_limits(report.limits)
            ))?;
        }
        for sentence in traffic::describe_backlogs(&report) {
            out.line(format_args!("transfer {}", sanitize(&sentence)))?;
        }
    }
    print_volumes(&mut out, &status)?;
    let mounts: Vec<_> = status
        .mounts
        .iter()
        .map(|m| {
            let how = if m.read_only {
                "read-only"
            } else {
                "read-write"
            };
            vec![
                m.dir.display().to_string(),
                m.volume.clone(),
                how.to_owned(),
            ]
        })
        .collect();
    print_section(&mut out, &["MOUNT", "VOLUME", ""], &mounts)?;
    let peers: Vec<_> = status
        .peers
        .iter()
        .map(|p| {
            let rtt = p.rtt_ms.map_or_else(String::new, |ms| format!("{ms} ms"));
            let addr = p.addr.clone().unwrap_or_default();
            let behind = p.lag.map_or_else(|| "?".to_owned(), |n| n.to_string());
            vec![
                short_id(&p.node),
                p.name.clone(),
                p.state.clone(),
                addr,
                rtt,
                behind,
                p.free_bytes.map_or_else(|| "?".to_owned(), byte_size),
                p.version.clone().unwrap_or_else(|| "?".to_owned()),
            ]
        })
        .collect();
    print_section(
        &mut out,
        &[
            "PEER", "NAME", "STATE", "ADDRESS", "RTT", "BEHIND", "FREE", "VERSION",
        ],
        &peers,
    )?;
    if !status.mirrors.is_empty() {
        out.line("")?;
    }
    super::mirror::print_mirrors(&mut out, &status.mirrors)
}

pub(super) fn check_health(state: &Path, json: bool) -> CommandResult<()> {
    let report: HealthReport = ControlClient::connect(state)?.call(ControlRequest::Health)?;
    let (mut out, color) = (CommandOutput::new(), report.status.name());
    if json {
        out.json(None, &report)?;
    } else {
        out.line(color)?;
        for reason in &report.reasons {
            let (color, message) = (reason.status.name(), sanitize(&reason.message));
            out.line(format_args!("  {color:<6}  {message}"))?;
        }
    }
    let code = match report.status {
        HealthColor::Green => return Ok(()),
        HealthColor::Yellow => CommandExitCode::Yellow,
        HealthColor::Red => CommandExitCode::Red,
    };
    Err(CommandError::new(code, format!("the node is {color}")))
}

/// Formats a size in MB or GB.
pub(super) fn byte_size(bytes: u64) -> String {
    match bytes / 1_000_000 {
        mb @ ..1_000 => format!("{mb} MB"),
        mb => format!("{}.{} GB", mb / 1_000, mb / 100 % 10),
    }
}

fn print_volumes(out: &mut CommandOutput, status: &NodeStatus) -> CommandResult<()> {
    let rows: Vec<_> = status
        .volumes
        .iter()
        .map(|v| {
            vec![
                v.name.clone(),
                v.view.as_deref().map_or_else(|| "-".to_owned(), short_id),
                v.heads.len().to_string(),
                v.dirty.to_string(),
                v.behind.to_string(),
                v.journal.clone(),
            ]
        })
        .collect();
    for v in &status.volumes {
        if let Some(p) = &v.sync {
            let (what, from) = (progress(p, None), short_id(&p.from));
            out.line(format_args!("syncing  {}: {what} from {from}", v.name))?;
        }
    }
    if let Some(t) = status.transfer.as_ref().filter(|t| t.files + t.waiting > 0) {
        let left = t.seconds_left.map(|s| format!(", {s} s left"));
        out.line(format_args!(
            "fetching {} large files, {} wait: {} MB lack, {} MB/s from {} nodes{}",
            t.files,
            t.waiting,
            t.bytes_left / 1_000_000,
            t.rate / 1_000_000,
            t.from.iter().filter(|f| f.rate > 0).count(),
            left.unwrap_or_default(),
        ))?;
        for why in &t.stuck {
            out.line(format_args!("stuck    {why}"))?;
        }
    }
    let headings = ["VOLUME", "VIEW", "HEADS", "DIRTY", "BEHIND", "JOURNAL"];
    print_section(out, &headings, &rows)
}

fn print_section(
    out: &mut CommandOutput,
    headings: &[&str],
    rows: &[Vec<String>],
) -> CommandResult<()> {
    if rows.is_empty() {
        return Ok(());
    }
    out.line("")?;
    out.table(headings, rows)
}

pub(super) fn short_id(id: &str) -> String {
    id.chars().take(10).collect()
}

pub(super) fn members(state: &Path, json: bool) -> CommandResult<()> {
    let members = ControlClient::connect(state)?.members()?;
    let mut out = CommandOutput::new();
    if json {
        return out.json(Some("members"), &members);
    }
    let rows: Vec<_> = members
        .iter()
        .map(|m| {
            vec![
                short_id(&m.node),
                m.name.clone(),
                match (m.read_only, m.surplus) {
                    (true, true) => format!("{} (read-only, surplus)", m.state),
                    (true, false) => format!("{} (read-only)", m.state),
                    (false, true) => format!("{} (surplus)", m.state),
                    (false, false) => m.state.clone(),
                },
                if m.since == 0 {
                    String::new()
                } else {
                    time(m.since)
                },
                m.addr.clone().unwrap_or_default(),
                m.code.clone().unwrap_or_default(),
            ]
        })
        .collect();
    out.table(
        &["NODE", "NAME", "STATE", "SINCE", "ADDRESS", "CODE"],
        &rows,
    )?;
    for member in members.iter().filter(|m| m.surplus) {
        out.line(format_args!(
            "{} joined with a ticket that was already used up; to remove the node: cellfs forget {}",
            sanitize(&member.name),
            short_id(&member.node)
        ))?;
    }
    Ok(())
}

pub(super) fn gc(state: &Path, json: bool) -> CommandResult<()> {
    let done = ControlClient::connect(state)?.gc()?;
    let mut out = CommandOutput::new();
    if json {
        return out.json(Some("gc"), &done);
    }
    let change = |a: u64, b: u64| format!("{a} -> {b}");
    let rows: Vec<_> = done
        .iter()
        .map(|g| {
            vec![
                g.volume.clone(),
                change(g.before.packs, g.after.packs),
                change(g.before.objects, g.after.objects),
                change(g.before.bytes, g.after.bytes),
                format!("{:.1}", g.seconds),
                size(g.expiry.freed.bytes),
            ]
        })
        .collect();
    let headings = [
        "VOLUME",
        "PACKS",
        "OBJECTS",
        "BYTES",
        "SECONDS",
        "LARGE FILES FREED",
    ];
    out.table(&headings, &rows)?;
    for report in &done {
        if let Some(why) = &report.expiry.blocked {
            let (volume, why) = (&report.volume, sanitize(why));
            out.line(format_args!(
                "volume {volume}: expired content stays for now: {why}"
            ))?;
        }
    }
    Ok(())
}

pub(super) fn scrub(state: &Path, json: bool) -> CommandResult<()> {
    let done = ControlClient::connect(state)?.scrub()?;
    let mut out = CommandOutput::new();
    if json {
        return out.json(Some("scrub"), &done);
    }
    let rows: Vec<_> = done
        .iter()
        .map(|s| {
            let damaged = match s.damaged {
                0 if s.damaged_packs > 0 => "packs".to_owned(),
                0 => "nothing".to_owned(),
                1 => "1 chunk, which is fetched again".to_owned(),
                n => format!("{n} chunks, which are fetched again"),
            };
            let mb = s.bytes / 1_000_000;
            vec![
                s.volume.clone(),
                mb.to_string(),
                format!("{:.1}", s.seconds),
                damaged,
            ]
        })
        .collect();
    out.table(&["VOLUME", "MB", "SECONDS", "DAMAGED"], &rows)?;
    for report in done.iter().filter(|it| it.damaged_packs > 0) {
        out.line(format_args!(
            "volume {}: damaged packs of small files and history: {} found, {} repaired",
            report.volume, report.damaged_packs, report.repaired_packs
        ))?;
    }
    Ok(())
}

pub(super) fn restart(state: &Path, json: bool) -> CommandResult<()> {
    let program = std::env::current_exe().map_err(CommandError::failed)?;
    let status = ControlClient::connect(state)?.restart(program)?;
    let mut out = CommandOutput::new();
    if json {
        return out.json(None, &status);
    }
    let folders = status.mounts.len();
    out.line(format_args!(
        "cellfs {} serves {folders} folder{}",
        status.version,
        if folders == 1 { "" } else { "s" }
    ))
}

pub(super) fn version(json: bool) -> CommandResult<()> {
    let version = env!("CARGO_PKG_VERSION");
    let mut out = CommandOutput::new();
    if json {
        let disk: serde_json::Map<_, _> = format::DISK
            .iter()
            .map(|(name, n)| ((*name).to_owned(), (*n).into()))
            .collect();
        let facts = serde_json::json!({
            "version": version,
            "control": PROTOCOL_VERSION,
            "peer": format::PEER_PROTOCOL,
            "disk": disk,
        });
        return out.json(None, &facts);
    }
    out.line(format_args!("cellfs {version}"))?;
    out.line(format_args!("control protocol {PROTOCOL_VERSION}"))?;
    out.line(format_args!("peer protocol {}", format::PEER_PROTOCOL))?;
    let disk: Vec<_> = format::DISK
        .iter()
        .map(|(name, n)| format!("{name} {n}"))
        .collect();
    out.line(format_args!("disk formats: {}", disk.join(", ")))
}
