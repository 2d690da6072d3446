//! The number of copies of large files: what each node holds, and changing the number after a plan.

use std::str::FromStr;

use cellfs_base::copy_number::CopyNumber;
use cellfs_base::readable::{format_bytes, format_count, format_seconds};
use cellfs_content::commands::{LayoutChange, LayoutCommand};
use cellfs_content::reports::{FileTotal, LayoutNodeState, LayoutReport};
use maud::{Html, html};

use super::frame;
use crate::web::address::PageAddress;
use crate::web::error::{PageError, PageResult};
use crate::web::layout::{ActionOutcome, MainTab, PageView};
use crate::web::request::PageRequest;
use crate::web::widgets::{badge, name, sentence, unreached};

fn describe_number(number: CopyNumber) -> String {
    match number.count() {
        Some(count) => format_count(count.into(), "copy", "copies"),
        None => "a copy on every node".to_owned(),
    }
}

fn describe_total(total: FileTotal) -> String {
    match total.files {
        0 => "Nothing".to_owned(),
        files => format!(
            "{} in {}",
            format_bytes(total.bytes),
            format_count(files, "file", "files")
        ),
    }
}

fn layout_command(copies: Option<CopyNumber>) -> LayoutCommand {
    let change = LayoutChange {
        copies,
        ..LayoutChange::default()
    };
    LayoutCommand {
        change,
        plan: false,
    }
}

fn chosen_number(request: &PageRequest) -> PageResult<CopyNumber> {
    let number = request.parsed("copies", "copies", CopyNumber::from_str)?;
    number.ok_or_else(|| PageError::invalid("choose a replication factor"))
}

fn node_table(report: &LayoutReport) -> Html {
    // The amounts count only content that has a number of copies.
    let has_amounts = report.status.content.files > 0;
    html! {
        table.records {
            thead { tr { th { "Node" } th { "State" } th { "Keeps" } @if has_amounts { th { "Holds" } th { "Is to hold" } } } }
            tbody { @for node in &report.nodes { tr {
                th scope="row" { (name(&node.name)) }
                td { (badge(if node.state == LayoutNodeState::Active { "green" } else { "gray" }, node.state.as_str())) }
                td data-label="Keeps" { @match &*node.keeps {
                    "all" => "Every large file",
                    "share" if report.status.number == CopyNumber::All => "Every large file",
                    "share" => "Its share",
                    "pinned" => "Pinned files",
                    "tagged" => "Pinned files, and those of its tags",
                    "none" => "No large file",
                    _ => "Unknown",
                } }
                @if has_amounts {
                    td data-label="Holds" { (node.held.map_or_else(|| "Unknown".to_owned(), describe_total)) }
                    td data-label="Is to hold" { (describe_total(node.share)) }
                }
            } } }
        }
    }
}

pub(crate) async fn show(request: &PageRequest) -> PageResult<PageView> {
    let report = request.run(layout_command(None)).await?;
    let current = report.status.number;
    let most = u8::try_from(report.nodes.len())
        .unwrap_or(u8::MAX)
        .max(current.count().unwrap_or(0));
    let numbers =
        std::iter::once(CopyNumber::All).chain((1..=most.clamp(3, 16)).map(CopyNumber::Count));
    let content = html! {
        form.card.stacked method="get" action="set-copies" {
            h2 { "Copies of large files" }
            p.muted { "Every node has all small files. The replication factor says how many nodes keep each large file. With a lower factor, the disks of the nodes add up." }
            div.fields { label { "The cell keeps" select name="copies" {
                @for number in numbers { option value=(number) selected[number == current] { (describe_number(number)) } }
            } } }
            div.actions { button.primary { "Preview the change" } }
        }
        section #layout.card data-live {
            h2 { "Where the copies are" }
            @for note in &report.status.notes { p { (sentence(note)) } }
            (node_table(&report))
        }
    };
    Ok(frame("copies", &content).polled_every(10))
}

pub(crate) async fn ask(request: &PageRequest) -> PageResult<PageView> {
    let number = chosen_number(request)?;
    let command = LayoutCommand {
        plan: true,
        ..layout_command(Some(number))
    };
    let report = request.run(command).await?;
    let plan = report.plan.unwrap_or_default();
    let status = &report.status;
    let fields = html! {
        p { "The cell will keep " strong { (describe_number(number)) } " of each large file." }
        @if number == CopyNumber::Count(1) { p.notice.yellow { "With one copy, a broken disk loses files permanently." } }
        ul {
            @if plan.bytes == 0 { li { "No node has to fetch anything." } }
            @else { li { "The nodes will fetch " (format_bytes(plan.bytes)) ", in about " (format_seconds(plan.seconds.max(1))) "." } }
            @if status.surplus.files > 0 { li { "The nodes may drop " (describe_total(status.surplus)) "." } }
            @if status.unplaceable.files > 0 { li { "Too few nodes can take copies of " (describe_total(status.unplaceable)) "." } }
        }
    };
    let action = PageAddress::new("set-copies").with("copies", number.to_string());
    let button = html! { button.primary { "Apply" } };
    Ok(PageView::question(
        MainTab::Cell,
        "Change the replication factor?",
        &fields,
        action,
        button,
        &PageAddress::new("copies"),
    ))
}

pub(crate) async fn apply(request: &PageRequest) -> PageResult<ActionOutcome> {
    let report = request
        .run(layout_command(Some(chosen_number(request)?)))
        .await?;
    let message = html! {
        p { "The cell is now set to keep " (describe_number(report.status.number)) " of each large file." }
        (unreached(&report.unreached, "They get the change when they connect."))
    };
    Ok(ActionOutcome::done(PageAddress::new("copies"), &message))
}
