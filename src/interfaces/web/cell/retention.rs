//! The retention policy of a volume: what it keeps, and changing it after a dry run.

use std::str::FromStr;

use cellfs_base::duration;
use cellfs_base::readable::{format_bytes, format_count};
use cellfs_base::retention_policy::RetentionPolicy;
use cellfs_retention::commands::{PolicyChange, RetentionCommand};
use cellfs_retention::reports::{PolicyLoss, RetentionReport};
use maud::{Html, html};

use super::frame;
use crate::web::address::PageAddress;
use crate::web::error::PageResult;
use crate::web::layout::{ActionOutcome, MainTab, PageView};
use crate::web::request::PageRequest;
use crate::web::widgets::{name, sentence, unreached, volume_choice};

/// The fields of the form, which the question passes on.
const FIELDS: [&str; 6] = ["volume", "all", "within", "daily", "monthly", "history"];

/// Formats a period exactly, and as the form reads it.
fn format_period(seconds: u64) -> String {
    let mut units = [
        (86_400, "day", "days"),
        (3_600, "hour", "hours"),
        (60, "minute", "minutes"),
    ]
    .into_iter();
    let (size, one, many) = units
        .find(|(unit, ..)| seconds.is_multiple_of(*unit))
        .unwrap_or((1, "second", "seconds"));
    format_count(seconds / size, one, many)
}

fn describe_policy(report: &RetentionReport) -> Html {
    html! {
        ul {
            @match report.policy {
                None => li { "Every version stays forever." },
                Some(policy) => {
                    @if policy.keep_within > 0 { li { "Every version stays for " (format_period(policy.keep_within)) "." } }
                    @if policy.keep_daily > 0 { li { "One state a day stays for " (format_count(policy.keep_daily.into(), "more day", "more days")) "." } }
                    @if policy.keep_monthly > 0 { li { "One state a month stays for " (format_count(policy.keep_monthly.into(), "more month", "more months")) "." } }
                    li { @if report.history.is_some() { "This applies to all files." } @else { "This applies to large files. Small files stay forever." } }
                },
            }
        }
    }
}

/// Returns the bytes on this node that the policy does not keep.
fn freed_bytes(report: &RetentionReport) -> u64 {
    report.expired.bytes
        + report
            .history
            .as_ref()
            .map_or(0, |history| history.expired_bytes)
}

fn list_losses(loss: PolicyLoss) -> Vec<String> {
    let versions = format_count(
        loss.versions,
        "old version of a large file",
        "old versions of large files",
    );
    let parts = [
        (
            loss.versions,
            format!("{versions} ({})", format_bytes(loss.bytes)),
        ),
        (
            loss.commits,
            format_count(loss.commits, "commit", "commits"),
        ),
        (
            loss.snapshots,
            format_count(
                loss.snapshots,
                "daily or monthly state",
                "daily or monthly states",
            ),
        ),
        (
            loss.ref_bytes,
            format_bytes(loss.ref_bytes) + " of history on other branches and tags",
        ),
    ];
    parts
        .into_iter()
        .filter(|(count, _)| *count > 0)
        .map(|(_, text)| text)
        .collect()
}

async fn current_report(request: &PageRequest) -> PageResult<RetentionReport> {
    let volume = Some(request.volume()?);
    request
        .run(RetentionCommand {
            volume,
            change: None,
            history: None,
            dry_run: false,
        })
        .await
}

async fn read_command(request: &PageRequest) -> PageResult<RetentionCommand> {
    let mut change = PolicyChange::KeepAll;
    let mut history = None;
    if !request.fields.has("all") {
        change = PolicyChange::Set(RetentionPolicy {
            keep_within: request
                .parsed("within", "every version", duration::parse_period)?
                .unwrap_or(0),
            keep_daily: request.parsed("daily", "days", u32::from_str)?.unwrap_or(0),
            keep_monthly: request
                .parsed("monthly", "months", u32::from_str)?
                .unwrap_or(0),
        });
        if request.fields.has("history") {
            // The form lacks the patterns of `--history-of`, so those stay as they are.
            history = Some(
                current_report(request)
                    .await?
                    .history
                    .map(|history| history.refs)
                    .unwrap_or_default(),
            );
        }
    }

    let volume = Some(request.volume()?);
    let change = Some(change);
    Ok(RetentionCommand {
        volume,
        change,
        history,
        dry_run: false,
    })
}

pub(crate) async fn show(request: &PageRequest) -> PageResult<PageView> {
    let report = current_report(request).await?;
    let policy = report.policy.unwrap_or(RetentionPolicy::NEW_CELL);
    let within = (policy.keep_within > 0).then(|| format_period(policy.keep_within));
    let content = html! {
        (volume_choice(request, "retention")?)
        div.columns {
            section.card.stacked {
                h2 { "Old versions" }
                (describe_policy(&report))
                h3 { "Stored on this node" }
                ul.pairs {
                    @for kept in &report.kept {
                        li { span { (sentence(&kept.description)) @if let Some(node) = &kept.node { " " (name(node)) } } span { (format_bytes(kept.amount.bytes)) } }
                    }
                    @if let Some(history) = &report.history { li { "Commits and small files" span { (format_bytes(history.bytes)) } } }
                    li { "Expired, and freed once the node is quiet" span { (format_bytes(freed_bytes(&report))) } }
                }
                @for hold in report.history.iter().flat_map(|history| &history.held_by) { p { (sentence(&hold.to_string())) } }
            }
            form.card.stacked method="get" action="set-retention" {
                h2 { "Change the policy" }
                input type="hidden" name="volume" value=(report.volume);
                label.check { input type="checkbox" name="all" checked[report.policy.is_none()]; "Keep every version forever" }
                div.stacked.unless-all {
                    label { "Keep every version for" input name="within" value=[within] placeholder="30 days"; }
                    div.fields {
                        label { "Then daily, for days" input type="number" min="0" name="daily" value=(policy.keep_daily); }
                        label { "Then monthly, for months" input type="number" min="0" name="monthly" value=(policy.keep_monthly); }
                    }
                    label.check { input type="checkbox" name="history" checked[report.history.is_some()]; "Also expire small files and commits" }
                }
                div.actions { button.primary { "Preview what it would free" } }
            }
        }
    };
    Ok(frame("retention", &content))
}

pub(crate) async fn ask(request: &PageRequest) -> PageResult<PageView> {
    let command = RetentionCommand {
        dry_run: true,
        ..read_command(request).await?
    };
    let report = request.run(command).await?;
    let losses = list_losses(report.loss.unwrap_or_default());
    let fields = html! {
        (describe_policy(&report))
        p { "On this node, the policy would free " strong { @match freed_bytes(&report) { 0 => "nothing", bytes => (format_bytes(bytes)), } } " now." }
        @if !losses.is_empty() {
            div.notice.red {
                p { "Every node deletes this permanently, although the current policy keeps it:" }
                ul { @for loss in &losses { li { (loss) } } }
            }
        }
    };
    let pass_on = |address: PageAddress, field| address.with(field, request.fields.bytes(field));
    let action = FIELDS
        .into_iter()
        .fold(PageAddress::new("set-retention"), pass_on);
    let button = html! { button.(if losses.is_empty() { "primary" } else { "danger" }) { "Set the policy" } };
    let back = PageAddress::new("retention").with("volume", &report.volume);
    Ok(PageView::question(
        MainTab::Cell,
        "Set this retention policy?",
        &fields,
        action,
        button,
        &back,
    ))
}

pub(crate) async fn apply(request: &PageRequest) -> PageResult<ActionOutcome> {
    let command = read_command(request).await?;
    let report = request.run(command).await?;
    let message = html! {
        p { "The policy is set." }
        (unreached(&report.unreached, "They get the policy when they connect."))
    };
    Ok(ActionOutcome::done(
        PageAddress::new("retention").with("volume", &report.volume),
        &message,
    ))
}
