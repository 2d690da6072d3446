//! Tells whether this machine may be switched off, by the check that guards `cellfs node forget`.
//!
//! Invariants: the check visits every large file, so one runs at a time, and its result is reused.
//! A result is never shown after the heads, the connected peers or their need for content have changed.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cellfs_base::readable::format_count;
use cellfs_base::sync::lock;
use cellfs_base::tasks;
use cellfs_control::failure::CommandResult;
use cellfs_control::table::CommandTable;
use cellfs_services::handover::commands::LossesCommand;
use cellfs_services::handover::reports::LossReport;
use cellfs_services::health::reports::{NodeStatus, TrafficReport};
use maud::{Markup, html};

use crate::web::request::PageRequest;
use crate::web::widgets::{PageIcon, icon, name, names, sentence};

/// How long a page waits for a running check.
const PATIENCE: Duration = Duration::from_secs(1);
/// The next check waits this many times the duration of the last one.
const REST_FACTOR: u32 = 20;
/// Limits the rest after a check that was slow because it waited for the network.
const REST_MAX: Duration = Duration::from_secs(5);
const LINES_MAX: usize = 4;

struct DepartureResult {
    /// The heads, the connected peers and the number that lack something, at the start of the check.
    situation: Vec<String>,
    report: CommandResult<LossReport>,
    next_check: Instant,
}

#[derive(Default)]
pub(crate) struct DepartureCheck {
    running: Arc<tokio::sync::Mutex<()>>,
    last: Mutex<Option<DepartureResult>>,
}

fn rest_after(check: Duration) -> Duration {
    (check * REST_FACTOR).min(REST_MAX).max(check)
}

impl DepartureCheck {
    /// Returns what only this node has, or `None` while that is being checked.
    async fn report(
        self: &Arc<Self>,
        commands: Arc<CommandTable>,
        situation: Vec<String>,
    ) -> Option<CommandResult<LossReport>> {
        let is_due = lock(&self.last)
            .as_ref()
            .is_none_or(|check| check.situation != situation || check.next_check <= Instant::now());
        if is_due && let Ok(turn) = self.running.clone().try_lock_owned() {
            let this = self.clone();
            let situation = situation.clone();
            tasks::spawn(async move {
                let started = Instant::now();
                let report = commands.call(LossesCommand { node: None }).await;
                let next_check = Instant::now() + rest_after(started.elapsed());
                *lock(&this.last) = Some(DepartureResult {
                    situation,
                    report,
                    next_check,
                });
                drop(turn);
            });
        }

        let _ = tokio::time::timeout(PATIENCE, self.running.lock()).await;
        let last = lock(&self.last);
        last.as_ref()
            .filter(|check| check.situation == situation)
            .map(|check| check.report.clone())
    }
}

fn verdict(color: &str, title: &str, details: &Markup) -> Markup {
    html! {
        div.verdict {
            span.disc.(color) { (icon(PageIcon::Power)) }
            div { h2 { (title) } div.muted { (details) } }
        }
    }
}

/// `status` lists only the current members.
pub(super) async fn describe(
    request: &PageRequest,
    status: &NodeStatus,
    traffic: &TrafficReport,
) -> Markup {
    let not_yet = |details| verdict("yellow", "Not yet safe to switch off", &details);
    if status.peers.is_empty() {
        let details =
            html! { "No other machine has these files. " a href="cell" { "Add a machine" } };
        return verdict("gray", "This is the only node", &details);
    }
    if let unsaved @ 1.. = status.volumes.iter().map(|volume| volume.dirty).sum() {
        let files = format_count(unsaved, "file is", "files are");
        return not_yet(html! { (files) " still being written." });
    }

    let (online, away): (Vec<_>, Vec<_>) = status
        .peers
        .iter()
        .partition(|peer| peer.state != "unreachable");
    let heads = status
        .volumes
        .iter()
        .flat_map(|volume| &volume.heads)
        .map(|head| &head.id);
    let situation = heads
        .chain(online.iter().map(|peer| &peer.node))
        .cloned()
        .chain([traffic.sending.len().to_string()])
        .collect();
    let gateway = &request.gateway;
    let report = match gateway
        .departure
        .report(gateway.commands.clone(), situation)
        .await
    {
        Some(Ok(report)) => report,
        Some(Err(failure)) => {
            return verdict(
                "gray",
                "Cannot tell whether it is safe to switch off",
                &sentence(&failure.what),
            );
        }
        None => {
            return verdict(
                "gray",
                "Checking whether it is safe to switch off",
                &html! { "The other nodes are being asked." },
            );
        }
    };
    if !report.lost.is_empty() {
        let more = report.lost.len().saturating_sub(LINES_MAX) as u64 + report.more;
        return not_yet(html! {
            p { "No connected node has the following. Switching off loses nothing, but the others must then wait for " (name(&status.name)) "." }
            ul {
                @for line in report.lost.iter().take(LINES_MAX) { li { (sentence(line)) } }
                @if more > 0 { li { "And " (more) " more" } }
            }
        });
    }

    let away: Vec<_> = away.iter().map(|peer| peer.name.clone()).collect();
    let details = html! {
        p { "Other nodes have everything that " (name(&status.name)) " shares, so you can close the lid or shut down." }
        @if !away.is_empty() { p { (names(&away)) " can catch up from those nodes later." } }
        @if traffic.receiving.is_some() { p { "What is still arriving here continues next time." } }
        @for doubt in &report.doubts { p { (sentence(doubt)) } }
    };
    verdict("green", "Safe to switch off", &details)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_check_is_not_shown_for_minutes() {
        let rests = [10, 1_000, 30_000].map(|ms| rest_after(Duration::from_millis(ms)).as_millis());
        assert_eq!(rests, [200, 5_000, 30_000]);
    }
}
