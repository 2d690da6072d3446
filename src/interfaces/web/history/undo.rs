//! Shows what the undo of an entry would do, and then does it.
//!
//! Invariant: the undo does only what the question has shown. It writes as the node and reaches the whole volume, so
//! `routes.rs` does not open it to tokens.

use cellfs_base::readable::format_count;
use cellfs_history::commands::UndoCommand;
use cellfs_history::entries::reports::{FileChangeKind, FileChangeReport, UndoReport};
use maud::{Html, html};

use super::entries::{render_origin, render_paths};
use super::render_in_full;
use crate::web::error::PageResult;
use crate::web::layout::{ActionOutcome, MainTab, PageView};
use crate::web::request::VolumePlace;
use crate::web::widgets::{badge, name, time};

/// The lines of a list that show at first. The others are folded, apart from removals.
const OPEN_LINES_MAX: usize = 8;

/// Undoes the entry of the request if the plan is still `seen`. Without that, it only plans.
async fn run_undo(place: &VolumePlace<'_>, seen: Option<String>) -> PageResult<UndoReport> {
    let request = place.request;
    let command = UndoCommand {
        volume: Some(place.volume.clone()),
        entry: Some(request.required("entry")?),
        is_preview: seen.is_none(),
        seen,
    };
    let _turn = request.gateway.page_queue.enter().await;
    request.run(command).await
}

/// Renders the first lines of a list of `count`, and folds the others.
fn render_list(lines: &[Html], count: u64) -> Html {
    let (open, folded) = lines.split_at(lines.len().min(OPEN_LINES_MAX));
    let unlisted = count - lines.len() as u64;
    html! {
        ul.paths { @for line in open { li { (line) } } }
        @if count > open.len() as u64 {
            details {
                summary.muted { "and " (count - open.len() as u64) " more" }
                ul.paths {
                    @for line in folded { li { (line) } }
                    @if unlisted > 0 { li.muted { "and " (unlisted) " more" } }
                }
            }
        }
    }
}

fn render_changes(report: &UndoReport) -> Html {
    let render = |change: &FileChangeReport| {
        let action = match change.change {
            FileChangeKind::Renamed => badge("gray", "Move back"),
            FileChangeKind::Created => badge("green", "Bring back"),
            FileChangeKind::Edited => badge("blue", "Revert"),
            FileChangeKind::Merged => badge("blue", "Merge"),
            FileChangeKind::Deleted => badge("red", "Remove"),
            FileChangeKind::Attributes => badge("gray", "Attributes"),
        };
        html! {
            (action)
            span {
                (render_paths(change))
                @if change.change == FileChangeKind::Merged { span.muted { " keeps its later edits" } }
            }
        }
    };
    let (removals, others) = report.split_changes();
    let others = Vec::from_iter(others.iter().map(render));
    html! {
        @if report.removals > 0 {
            div #removals {
                p { "It removes " strong { (format_count(report.removals, "path", "paths")) } ":" }
                (render_in_full(removals.iter().map(render), report.removals))
            }
        }
        @if let count @ 1.. = report.count_changes() - report.removals {
            @if report.removals > 0 { p { "The other changes:" } }
            (render_list(&others, count))
        }
    }
}

fn render_skipped(report: &UndoReport) -> Html {
    let lines = report.skipped.iter().map(|left| {
        html! { span { strong { (name(left.path.as_bytes())) } ": " (left.reason.describe()) } }
    });
    render_list(&Vec::from_iter(lines), report.count_skipped())
}

pub(crate) async fn ask(place: &VolumePlace<'_>) -> PageResult<PageView> {
    let report = run_undo(place, None).await?;
    let entry = &report.entry;
    let count = report.count_changes();
    let fields = html! {
        p.muted {
            "By " (name(&entry.author)) " · " (time(entry.time))
            @if let Some(origin) = render_origin(entry) { br; (origin) }
        }
        @if count > 0 {
            p { "The undo makes " strong { (format_count(count, "change", "changes")) } ", on all nodes. The current state stays in the history." }
            (render_changes(&report))
            @if let Some(limit) = report.describe_local_limit() { p.muted { (limit) } }
        } @else if report.count_skipped() == 0 {
            p { "These changes are gone already." }
        }
        @if let skipped @ 1.. = report.count_skipped() {
            div.notice.yellow {
                p { (format_count(skipped, "path stays as it is", "paths stay as they are")) ":" }
                (render_skipped(&report))
            }
        }
    };

    let back = place.link("history");
    if count == 0 {
        let title = "Nothing can be undone";
        let body = html! {
            div.card.question.stacked {
                h1 { (title) }
                (fields)
                div.actions { a.button href=(back) { "Back to the history" } }
            }
        };
        return Ok(PageView::new(MainTab::History, title, body));
    }
    let action = place.link("undo").with("entry", &entry.id);
    Ok(PageView::question(
        MainTab::History,
        "Undo these changes?",
        &fields,
        action.with("seen", &report.seen),
        html! { button.primary { "Undo" } },
        &back,
    ))
}

pub(crate) async fn apply(place: &VolumePlace<'_>) -> PageResult<ActionOutcome> {
    let report = run_undo(place, place.request.fields.text("seen")).await?;
    if !report.done {
        let message = html! { "The files have changed meanwhile, so nothing was undone yet. Look at the list again." };
        let question = place.link("undo").with("entry", &report.entry.id);
        return Ok(ActionOutcome::with_notice(question, "yellow", &message));
    }

    let skipped = report.count_skipped();
    let message = html! {
        p {
            "Undone, with " (format_count(report.count_changes(), "change", "changes")) ". "
            @if let Some(commit) = &report.commit { a href=(place.link("undo").with("entry", commit)) { "Take that back" } }
        }
        @if skipped > 0 {
            p { (format_count(skipped, "path was left alone", "paths were left alone")) ":" }
            (render_skipped(&report))
        }
    };
    let color = if skipped > 0 { "yellow" } else { "green" };
    let next = place.link("history");
    Ok(ActionOutcome::with_notice(next, color, &message))
}
