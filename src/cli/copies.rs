//! The commands `copies`, `copies layout` and `node drain`, and the owners of an object in `info`.

use cellfs_base::config::{parse_weight, parse_zone};
use cellfs_base::copy_number::CopyNumber;
use cellfs_base::duration;
use cellfs_base::readable::{format_bytes, format_seconds};
use cellfs_cell::objects::commands::ObjectQuery;
use cellfs_content::commands::{ContentSlotCommand, LayoutChange, LayoutCommand, PlannedNode};
use cellfs_content::reports::{FileTotal, LayoutReport, SlotReport};
use cellfs_control::failure::CommandResult;
use cellfs_handover::commands::AwaitDrainCommand;
use clap::Args;

use super::args::{OutputArgs, StateArgs};
use super::leave::show_progress_during;
use super::output::{TextTable, or_text, print_line, print_names, print_note, short_id};

#[derive(Debug, Args)]
pub(super) struct ReplicasArgs {
    /// The replication factor, from 1 to 16, or all for a replica on every node
    #[arg(value_name = "N")]
    copies: Option<CopyNumber>,
    /// Replace the replicas of a node that has been offline for this long [default: 30min]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    heal_after: Option<u64>,
    /// Show what the change would move, without applying it
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    show: OutputArgs,
}

#[derive(Debug, Args)]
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
    dry_run: bool,
    /// Plan for a new node of this weight; may be repeated
    #[arg(long, value_name = "SIZE[,ZONE]", requires = "dry_run", value_parser = parse_planned_node)]
    add: Vec<PlannedNode>,
    #[command(flatten)]
    show: OutputArgs,
}

#[derive(Debug, Args)]
pub(super) struct DrainArgs {
    /// The node's name, id or id prefix
    node: String,
    /// Let the node take replicas again
    #[arg(long)]
    cancel: bool,
    /// Return at once instead of waiting until the node is empty
    #[arg(long)]
    no_wait: bool,
    /// Show what the change would move, without applying it
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    show: OutputArgs,
}

fn parse_planned_node(text: &str) -> Result<PlannedNode, &'static str> {
    let mut parts = text.splitn(2, ',');
    let weight = parse_weight(parts.next().unwrap_or_default())?;
    let zone = parts.next().map(parse_zone).transpose()?;
    Ok(PlannedNode { weight, zone })
}

fn change_layout(show: &OutputArgs, change: LayoutChange, plan: bool) -> CommandResult<()> {
    show.print(&show.call(&LayoutCommand { change, plan })?, print_report)
}

pub(super) fn replicas(args: &ReplicasArgs) -> CommandResult<()> {
    let change = LayoutChange {
        copies: args.copies,
        heal_after: args.heal_after,
        ..LayoutChange::default()
    };
    change_layout(&args.show, change, args.dry_run)
}

pub(super) fn layout(args: LayoutArgs) -> CommandResult<()> {
    let change = LayoutChange {
        node: args.node,
        weight: args.weight,
        zone: args.zone,
        reset: args.reset,
        add: args.add,
        ..LayoutChange::default()
    };
    change_layout(&args.show, change, args.dry_run)
}

pub(super) fn drain(args: DrainArgs) -> CommandResult<()> {
    let change = LayoutChange {
        node: Some(args.node),
        draining: Some(!args.cancel),
        ..LayoutChange::default()
    };
    let plan = args.dry_run;
    let mut report = args.show.call(&LayoutCommand { change, plan })?;
    if !(args.cancel || args.no_wait || plan) {
        report = wait_until_drained(&args.show.state, report.subject)?;
    }
    args.show.print(&report, print_report)
}

/// Waits until other members have promised to keep everything that a node holds.
fn wait_until_drained(state: &StateArgs, node: String) -> CommandResult<LayoutReport> {
    let wait = || state.call(&AwaitDrainCommand { node: node.clone() });
    show_progress_during(state, Some(node.clone()), wait)?;
    let change = LayoutChange {
        node: Some(node),
        ..LayoutChange::default()
    };
    let plan = false;
    let report = state.call(&LayoutCommand { change, plan })?;
    for entry in report
        .nodes
        .iter()
        .filter(|node| node.node == report.subject)
    {
        let name = &entry.name;
        print_note(format!(
            "{name} is drained: the other nodes have everything that it holds"
        ));
    }
    Ok(report)
}

fn print_report(report: &LayoutReport) -> CommandResult<()> {
    let number = report.status.number;
    let heal_after = format_seconds(report.heal_after);
    print_line(format!("copies {number}, heal after {heal_after}"))?;
    let all_shares: f64 = report
        .nodes
        .iter()
        .map(|node| node.share.bytes as f64)
        .sum();
    let percent = |bytes: u64| format!("{:.1} %", 100.0 * bytes as f64 / all_shares.max(1.0));
    let amount = |total: FileTotal| format_bytes(total.bytes);
    print_line("")?;
    let mut table = TextTable::new(&report.nodes)
        .column("NODE", |row| short_id(&row.node))
        .column("NAME", |row| &row.name)
        .column("STATE", |row| &row.state)
        .column("KEEPS", |row| &row.keeps)
        .optional("ZONE", |row| row.zone.as_ref())
        .optional("WEIGHT", |row| row.weight.map(format_bytes));
    // Nodes count only the content that has a number of copies.
    if report.status.number != CopyNumber::All || all_shares > 0.0 {
        table = table
            .column("USED", |row| or_text(row.held.map(amount), "?"))
            .column("SHARE", |row| percent(row.share.bytes))
            .column("TO FETCH", |row| amount(row.incoming))
            .column("TO DROP", |row| amount(row.surplus));
    }
    table.print()?;
    print_line("")?;
    report.status.notes.iter().try_for_each(print_line)?;
    if let Some(plan) = report.plan {
        print_line(format!(
            "dry run, not applied: {} would move in about {}, at {}/s for each node without --rebalance-rate",
            format_bytes(plan.bytes),
            format_seconds(plan.seconds),
            format_bytes(plan.assumed_rate)
        ))?;
    }
    let title = "these members have not confirmed the change";
    print_names(title, &report.unreached)
}

pub(super) fn print_object_slot(object: ObjectQuery, show: &OutputArgs) -> CommandResult<()> {
    show.print(&show.call(&ContentSlotCommand(object))?, print_slot)
}

fn print_slot(report: &SlotReport) -> CommandResult<()> {
    print_line(format!("slot {}: {}", report.slot, report.summary))?;
    let describe_copy = |holds| if holds { "held" } else { "missing" };
    TextTable::new(&report.owners)
        .column("OWNER", |row| short_id(&row.node))
        .column("NAME", |row| &row.name)
        .optional("ZONE", |row| row.zone.as_ref())
        .optional("COPY", |row| row.holds.map(describe_copy))
        .print()
}
