//! Shows whether this machine may be switched off.

use cellfs_base::readable::format_count;
use cellfs_health::reports::{DepartureVerdict, NodeStatus, TrafficReport};
use cellfs_replication::reports::PeerState;
use maud::{Html, html};

use crate::web::widgets::{PageIcon, icon, name, names, sentence};

const LINES_MAX: usize = 4;

fn verdict(color: &str, title: &str, details: &Html) -> Html {
    html! {
        div.verdict {
            span.disc.(color) { (icon(PageIcon::Power)) }
            div { h2 { (title) } div.muted { (details) } }
        }
    }
}

/// `status` lists only the current members.
pub(super) fn describe(
    departure: &DepartureVerdict,
    status: &NodeStatus,
    traffic: &TrafficReport,
) -> Html {
    let not_yet = |details| verdict("yellow", "Not yet safe to switch off", &details);
    match departure {
        DepartureVerdict::OnlyNode => {
            let details =
                html! { "No other machine has these files. " a href="cell" { "Add a machine" } };
            verdict("gray", "This is the only node", &details)
        }
        DepartureVerdict::Unsaved(count) => {
            let files = format_count(*count, "file is", "files are");
            not_yet(html! { (files) " still being written." })
        }
        DepartureVerdict::Unknown(why) => verdict(
            "gray",
            "Cannot tell whether it is safe to switch off",
            &sentence(why),
        ),
        DepartureVerdict::Checking => verdict(
            "gray",
            "Checking whether it is safe to switch off",
            &html! { "The other nodes are being asked." },
        ),
        DepartureVerdict::OnlyHere(report) => {
            let more = report.lost.len().saturating_sub(LINES_MAX) as u64 + report.more;
            not_yet(html! {
                p { "No connected node has the following. Switching off loses nothing, but the others must then wait for " (name(&status.name)) "." }
                ul {
                    @for line in report.lost.iter().take(LINES_MAX) { li { (sentence(line)) } }
                    @if more > 0 { li { "And " (more) " more" } }
                }
            })
        }
        DepartureVerdict::Safe(report) => {
            let away = status
                .peers
                .iter()
                .filter(|peer| peer.state == PeerState::Unreachable);
            let away: Vec<_> = away.map(|peer| peer.name.clone()).collect();
            let details = html! {
                p { "Other nodes have everything that " (name(&status.name)) " shares, so you can close the lid or shut down." }
                @if !away.is_empty() { p { (names(&away)) " can catch up from those nodes later." } }
                @if traffic.receiving.is_some() { p { "What is still arriving here continues next time." } }
                @for doubt in &report.doubts { p { (sentence(doubt)) } }
            };
            verdict("green", "Safe to switch off", &details)
        }
    }
}
