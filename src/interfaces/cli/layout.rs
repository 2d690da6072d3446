//! The commands `replicas`, `layout`, `drain` and `slot`.

use std::path::{Path, PathBuf};

use clap::Args as Group;

use super::args::{OutputArgs, VolumeArgs};
use super::departure::show_progress_during;
use super::history::resolve_path;
use super::membership::print_note;
use super::output::{CommandOutput, sanitize};
use super::show::short_id;
use crate::base::config::{parse_weight, parse_zone};
use crate::base::copy_number::CopyNumber;
use crate::base::duration;
use crate::base::readable::{format_bytes, format_seconds};
use crate::control::client::ControlClient;
use crate::control::failure::CommandResult;
use crate::control::wire::{
    LayoutChange, LayoutEntry, LayoutReport, ObjectQuery, PlacementRequest, PlannedNode, SlotReport,
};

#[derive(Debug, Group)]
pub(super) struct ReplicasArgs {
    /// The number of copies, from 1 to 16, or all for a copy on every node
    #[arg(value_name = "N")]
    copies: Option<CopyNumber>,
    /// Replace the copies of a node that has been away for this long [default: 30min]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    heal_after: Option<u64>,
    /// Show what the change would move, without applying it
    #[arg(long)]
    plan: bool,
    #[command(flatten)]
    show: OutputArgs,
}

#[derive(Debug, Group)]
pub(super) struct LayoutArgs {
    /// The node to change, by name or id [default: this node]
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Set the size that the node's share is proportional to, such as 4T
    #[arg(long, value_name = "SIZE", value_parser = parse_weight)]
    weight: Option<u64>,
    /// Set the node's zone
    #[arg(long, value_name = "NAME", value_parser = parse_zone)]
    zone: Option<String>,
    /// Return to the weight and zone that the node was started with
    #[arg(long, conflicts_with_all = ["weight", "zone"])]
    reset: bool,
    /// Show what the change would move, without applying it
    #[arg(long)]
    plan: bool,
    /// Plan for a new node of this weight; may be repeated
    #[arg(long, value_name = "SIZE[,ZONE]", requires = "plan", value_parser = parse_planned_node)]
    add: Vec<PlannedNode>,
    #[command(flatten)]
    show: OutputArgs,
}

#[derive(Debug, Group)]
pub(super) struct DrainArgs {
    /// The node's name, id or id prefix
    node: String,
    /// Let the node take copies again
    #[arg(long)]
    cancel: bool,
    /// Return at once instead of waiting until the node is empty
    #[arg(long)]
    no_wait: bool,
    /// Show what the change would move, without applying it
    #[arg(long)]
    plan: bool,
    #[command(flatten)]
    show: OutputArgs,
}

#[derive(Debug, Group)]
pub(super) struct SlotArgs {
    /// A content id, or a large file: a path in a mounted folder, or relative to the root of --volume
    #[arg(value_name = "CONTENT")]
    content: PathBuf,
    #[command(flatten)]
    volume: VolumeArgs,
    #[command(flatten)]
    show: OutputArgs,
}

fn parse_planned_node(text: &str) -> Result<PlannedNode, &'static str> {
    let (weight, zone) = text
        .split_once(',')
        .map_or((text, None), |(weight, zone)| (weight, Some(zone)));
    Ok(PlannedNode {
        weight: parse_weight(weight)?,
        zone: zone.map(parse_zone).transpose()?,
    })
}

fn ask_layout(state: &Path, change: LayoutChange, plan: bool) -> CommandResult<LayoutReport> {
    ControlClient::connect(state)?.placement(PlacementRequest::Layout { change, plan })
}

pub(super) fn replicas(args: &ReplicasArgs) -> CommandResult<()> {
    let change = LayoutChange {
        copies: args.copies,
        heal_after: args.heal_after,
        ..LayoutChange::default()
    };
    print_report(
        &ask_layout(&args.show.state.dir(), change, args.plan)?,
        args.show.json,
    )
}

pub(super) fn layout(args: &LayoutArgs) -> CommandResult<()> {
    let change = LayoutChange {
        node: args.node.clone(),
        weight: args.weight,
        zone: args.zone.clone(),
        reset: args.reset,
        add: args.add.clone(),
        ..LayoutChange::default()
    };
    print_report(
        &ask_layout(&args.show.state.dir(), change, args.plan)?,
        args.show.json,
    )
}

pub(super) fn drain(args: &DrainArgs) -> CommandResult<()> {
    let change = LayoutChange {
        node: Some(args.node.clone()),
        draining: Some(!args.cancel),
        ..LayoutChange::default()
    };
    let state = args.show.state.dir();
    let mut report = ask_layout(&state, change, args.plan)?;
    if !(args.cancel || args.no_wait || args.plan) {
        report = wait_until_drained(&state, report.subject)?;
    }
    print_report(&report, args.show.json)
}

/// Waits until other members have promised to keep everything that a node holds.
fn wait_until_drained(state: &Path, node: String) -> CommandResult<LayoutReport> {
    let request = PlacementRequest::AwaitDrain { node: node.clone() };
    let wait = || ControlClient::connect(state)?.placement::<()>(request);
    show_progress_during(state, Some(&node), wait)?;
    let change = LayoutChange {
        node: Some(node),
        ..LayoutChange::default()
    };
    let report = ask_layout(state, change, false)?;
    for entry in report.nodes.iter().filter(|it| it.node == report.subject) {
        let name = &entry.name;
        print_note(&format!(
            "{name} is drained: the other nodes have everything that it holds"
        ));
    }
    Ok(report)
}

fn print_report(report: &LayoutReport, json: bool) -> CommandResult<()> {
    let mut out = CommandOutput::new();
    if json {
        return out.json(None, report);
    }
    let (number, heal_after) = (report.status.number, format_seconds(report.heal_after));
    out.line(format_args!("copies {number}, heal after {heal_after}\n"))?;
    let all_shares: f64 = report.nodes.iter().map(|it| it.share.bytes as f64).sum();
    let row = |it: &LayoutEntry| {
        vec![
            short_id(&it.node),
            it.name.clone(),
            it.state.clone(),
            it.keeps.clone(),
            it.zone.clone().unwrap_or_default(),
            it.weight.map(format_bytes).unwrap_or_default(),
            it.held
                .map_or_else(|| "?".to_owned(), |held| format_bytes(held.bytes)),
            format!(
                "{:.1} %",
                100.0 * it.share.bytes as f64 / all_shares.max(1.0)
            ),
            format_bytes(it.incoming.bytes),
            format_bytes(it.surplus.bytes),
        ]
    };
    let headings = [
        "NODE", "NAME", "STATE", "KEEPS", "ZONE", "WEIGHT", "USED", "SHARE", "TO FETCH", "TO DROP",
    ];
    out.table(&headings, &report.nodes.iter().map(row).collect::<Vec<_>>())?;
    out.line("")?;
    for note in &report.status.notes {
        out.line(sanitize(note))?;
    }
    if let Some(plan) = report.plan {
        out.line(format_args!(
            "plan, not applied: {} would move in about {}, at {}/s for each node without --rebalance-rate",
            format_bytes(plan.bytes),
            format_seconds(plan.seconds),
            format_bytes(plan.assumed_rate)
        ))?;
    }
    if !report.unreached.is_empty() {
        let names = sanitize(&report.unreached.join(", "));
        out.line(format_args!(
            "these members have not confirmed the change: {names}"
        ))?;
    }
    Ok(())
}

pub(super) fn slot(args: &SlotArgs) -> CommandResult<()> {
    let mut client = ControlClient::connect(&args.show.state.dir())?;
    let request = match args.content.to_str().and_then(|text| text.parse().ok()) {
        Some(id) => PlacementRequest::SlotOfId(ObjectQuery {
            volume: args.volume.name()?,
            id,
        }),
        None => {
            PlacementRequest::SlotOfPath(resolve_path(&mut client, &args.content, &args.volume)?)
        }
    };
    let report: SlotReport = client.placement(request)?;
    let mut out = CommandOutput::new();
    if args.show.json {
        return out.json(None, &report);
    }
    out.line(format_args!(
        "slot {}: {}",
        report.slot,
        sanitize(&report.summary)
    ))?;
    let rows: Vec<_> = (report.owners.into_iter())
        .map(|it| {
            let copy = it
                .holds
                .map_or("", |holds| if holds { "held" } else { "missing" });
            vec![
                short_id(&it.node),
                it.name,
                it.zone.unwrap_or_default(),
                copy.to_owned(),
            ]
        })
        .collect();
    out.table(&["OWNER", "NAME", "ZONE", "COPY"], &rows)
}
