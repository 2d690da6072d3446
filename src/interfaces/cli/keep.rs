//! The large-file placement commands: `where`, `why`, `pin`, `unpin`, `drop` and `tags`.

use super::args::keep::{PlacementArgs, TagsArgs};
use super::history::{resolve_path, resolve_target};
use super::output::{CommandOutput, sanitize};
use super::show::short_id;
use crate::control::client::ControlClient;
use crate::control::failure::{CommandError, CommandResult};
use crate::control::wire::{FilePlacement, PinReport, PinRequest, PlacementReport, TagsRequest};

fn size(bytes: u64) -> String {
    match bytes {
        0..10_000 => format!("{bytes} bytes"),
        10_000..10_000_000 => format!("{} kB", bytes / 1000),
        _ => format!("{} MB", bytes / 1_000_000),
    }
}

fn query_placement(args: &PlacementArgs) -> CommandResult<PlacementReport> {
    let mut client = ControlClient::connect(&args.show.state.dir())?;
    let what = resolve_path(&mut client, &args.path, &args.volume)?;
    client.whereabouts(what)
}

fn print_notes(out: &mut CommandOutput, report: &PlacementReport) -> CommandResult<()> {
    if let Some(local) = &report.local {
        out.line(format_args!(
            "{} stays on this node: a .cellfsignore matched when it was created. It is neither \
             committed nor sent.",
            sanitize(&local.to_string())
        ))?;
    }
    if report.more > 0 {
        out.line(format_args!("and {} files more", report.more))?;
    }
    if !report.silent.is_empty() {
        let names = report.silent.join(", ");
        out.line(format_args!("unreachable: {}", sanitize(&names)))?;
    }
    Ok(())
}

/// Formats the amount stored per node.
fn holders(f: &FilePlacement) -> Vec<String> {
    let part = |bytes: u64| match bytes == f.length {
        true => "all".to_owned(),
        false => format!("{} of {}", size(bytes), size(f.length)),
    };
    let how = |keeps: bool| if keeps { "" } else { ", not kept" };
    let all = f.nodes.iter();
    all.map(|h| format!("{} ({}{})", sanitize(&h.name), part(h.bytes), how(h.keeps)))
        .collect()
}

pub(super) fn whereabouts(args: &PlacementArgs) -> CommandResult<()> {
    let report = query_placement(args)?;
    let mut out = CommandOutput::new();
    if args.show.json {
        return out.json(None, &report);
    }
    let rows: Vec<_> = report
        .files
        .iter()
        .map(|f| {
            let nodes = match f.nodes.is_empty() {
                true => "no reachable node".to_owned(),
                false => holders(f).join(", "),
            };
            vec![f.path.to_string(), size(f.length), nodes]
        })
        .collect();
    out.table(&["FILE", "SIZE", "NODES"], &rows)?;
    for file in &report.files {
        if let Some(placement) = &file.placement {
            out.line(sanitize(&format!("{}: {}", file.path, placement.summary)))?;
        }
    }
    print_notes(&mut out, &report)
}

pub(super) fn why(args: &PlacementArgs) -> CommandResult<()> {
    let report = query_placement(args)?;
    let mut out = CommandOutput::new();
    if args.show.json {
        return out.json(None, &report);
    }
    for f in &report.files {
        out.line(sanitize(&f.path.to_string()))?;
        let kept = if f.kept { "is" } else { "is not" };
        out.line(format_args!(
            "  it {kept} to be kept here: {}",
            sanitize(&f.because)
        ))?;
        if let Some(placement) = &f.placement {
            out.line(format_args!("  {}", sanitize(&placement.summary)))?;
        }
        match &f.coming {
            None => out.line("  all of it is here")?,
            Some(how) => out.line(format_args!("  not all of it is here; {}", sanitize(how)))?,
        }
        match f.nodes.is_empty() {
            true => out.line("  no connected node has any of its content")?,
            false => out.line(format_args!("  stored on: {}", holders(f).join(", ")))?,
        }
    }
    print_notes(&mut out, &report)
}

fn set_rule(args: &PlacementArgs, kept: Option<bool>) -> CommandResult<PinReport> {
    let mut client = ControlClient::connect(&args.show.state.dir())?;
    let of = resolve_target(&mut client, &args.path, &args.volume)?;
    client.pin(PinRequest {
        volume: of.volume,
        path: of.path,
        kept,
    })
}

pub(super) fn pin(args: &PlacementArgs) -> CommandResult<()> {
    print_pin_report(args, &set_rule(args, Some(true))?)
}

pub(super) fn unpin(args: &PlacementArgs) -> CommandResult<()> {
    print_pin_report(args, &set_rule(args, None)?)
}

fn print_pin_report(args: &PlacementArgs, p: &PinReport) -> CommandResult<()> {
    let mut out = CommandOutput::new();
    if args.show.json {
        return out.json(None, p);
    }
    let files = if p.files == 1 {
        "large file"
    } else {
        "large files"
    };
    out.line(format_args!(
        "{} {files}, {} of {} here",
        p.files,
        size(p.bytes_here),
        size(p.bytes)
    ))
}

pub(super) fn drop(args: &PlacementArgs) -> CommandResult<()> {
    let p = set_rule(args, Some(false))?;
    print_pin_report(args, &p)?;
    let Some(first) = p.stays.first() else {
        return Ok(());
    };
    let count = p.stays.len() as u64 + p.stays_more;
    if !args.show.json {
        let mut out = CommandOutput::new();
        for s in &p.stays {
            out.line(format_args!(
                "stays: {}: {}",
                sanitize(&s.path.to_string()),
                sanitize(&s.why)
            ))?;
        }
        if p.stays_more > 0 {
            out.line(format_args!("and {} more", p.stays_more))?;
        }
    }
    let what = format!("{count} of {} files stay for now: {}", p.files, first.why);
    Err(CommandError::failed(what)
        .hint("the node drops them automatically once that is safe; to keep them: cellfs pin PATH"))
}

pub(super) fn tags(args: &TagsArgs) -> CommandResult<()> {
    let mut client = ControlClient::connect(&args.show.state.dir())?;
    let all = client.tags(TagsRequest { set: args.set() })?;
    let mut out = CommandOutput::new();
    if args.show.json {
        return out.json(Some("nodes"), &all);
    }
    let rows: Vec<_> = all
        .iter()
        .map(|t| {
            let us = if t.us { "this node" } else { "" };
            let tags = t.tags.join(", ");
            vec![
                short_id(&t.node),
                t.name.clone(),
                t.keeps.clone(),
                tags,
                us.to_owned(),
            ]
        })
        .collect();
    out.table(&["NODE", "NAME", "KEEPS", "TAGS", ""], &rows)
}
