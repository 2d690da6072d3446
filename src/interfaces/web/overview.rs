//! The view Overview: whether all is well, whether the machine may be switched off, the nodes, the
//! transfers and the charts. It shows what `cellfs status` and the metrics show.

mod charts;
mod departure;
mod folders;
mod picture;
mod usage;

use maud::{Html, html};

pub(super) use self::usage::UsageHistory;
use cellfs_base::readable::{format_bytes, format_count, format_seconds};
use cellfs_cell::blocking::Blocking;
use cellfs_cell::tokens::commands::TokenState;
use cellfs_handover::reports::HealthColor;
use cellfs_health::commands::{HealthCommand, OverviewCommand, VerdictAge};
use cellfs_health::reports::{
    HealthReport, NodeOverview, NodeStatus, StatusSummary, TrafficReport,
};
use cellfs_replication::reports::{Backlog, PeerState, PeerStatus};

use super::error::PageResult;
use super::layout::{MainTab, PageView};
use super::request::PageRequest;
use super::widgets::{PageIcon, badge, icon, name, sentence, time};

pub(super) async fn show(request: &PageRequest) -> PageResult<PageView> {
    let command = OverviewCommand {
        counts_conflicts: true,
        age: VerdictAge::Recent,
    };
    let (overview, health) = futures::try_join!(request.run(command), request.run(HealthCommand))?;
    let NodeOverview {
        summary,
        departure,
        mut status,
        traffic,
    } = overview;
    status.peers.retain(|peer| !peer.state.has_departed());
    status.peers.sort_by(|a, b| a.name.cmp(&b.name));
    // The check names files, including those that a token may not see.
    let departure = request
        .is_owner()
        .then(|| departure::describe(&departure, &status, &traffic));
    let samples = request
        .gateway
        .usage
        .blocking(|usage| Ok(usage.sample()))
        .await?;
    let folders = folders::describe(request, &status).await?;
    let has_named_cells = cellfs_base::named_cells::find_cells_dir().is_dir();
    let body = html! {
        section #health.card.hero data-live { (headline(&summary, &health, &status)) }
        section #folders.card data-live {
            header {
                h2 { "Folders" }
                @if request.is_owner() {
                    div.actions { a.button.small href="space" { "Disk space" } (super::cell::phone::button()) }
                }
            }
            (folders)
            @if request.is_owner() && has_named_cells {
                p.muted { "This page covers one cell. " code { "cellfs status" } " names the others of this machine, and " code { "cellfs web FOLDER" } " opens their pages." }
            }
        }
        div.columns {
            div.stacked {
                @if let Some(verdict) = departure { section #departure.card data-live { (verdict) (describe_own_links(request, &status)) } }
                section #transfers.card.grow data-live { (transfers(&status, &traffic)) }
            }
            section #picture.card data-live { h2 { "Connections" } (picture::draw(&status)) }
        }
        section #nodes.card data-live {
            header {
                h2 { "Nodes" }
                @if request.is_owner() { a.button.small href="cell" { (icon(PageIcon::Plus)) "Add a machine" } }
            }
            (node_table(&status, &traffic))
        }
        div.columns {
            section #traffic.card data-live { (charts::traffic(&samples)) }
            section #disk.card data-live { (charts::disk(&samples)) }
        }
    };
    Ok(PageView::new(MainTab::Overview, "Overview", body).polled_every(2))
}

/// Reminds of the links that this node has made, which guests cannot open while it is off.
fn describe_own_links(request: &PageRequest, status: &NodeStatus) -> Html {
    let mut links = request.gateway.tokens.summarize_tokens(None);
    links.retain(|token| {
        token.terms.is_some_and(|terms| terms.link)
            && token.state == TokenState::Valid
            && token.node == status.node
    });
    html! {
        @if !links.is_empty() {
            p.muted {
                "Guests need this machine for "
                a href="tokens" { (format_count(links.len() as u64, "shared link", "shared links")) } "."
            }
        }
    }
}

fn headline(summary: &StatusSummary, health: &HealthReport, status: &NodeStatus) -> Html {
    // The health is yellow for the sake of monitoring, but a laptop that sleeps is normal.
    let is_normal = |code: &str| code == "member-unreachable";
    let overall = if health.reasons.iter().all(|reason| is_normal(&reason.code)) {
        HealthColor::Green
    } else {
        health.status
    };
    let (color, symbol) = match overall {
        HealthColor::Green if summary.is_settled => ("green", PageIcon::Check),
        HealthColor::Green => ("blue", PageIcon::Pulse),
        other => (other.name(), PageIcon::Warning),
    };
    let is_reason = |text: &&String| health.reasons.iter().any(|reason| reason.message == **text);
    let warnings: Vec<_> = status
        .warnings
        .iter()
        .chain(&status.hints)
        .filter(|warning| !is_reason(warning))
        .collect();
    let verdict = match overall {
        HealthColor::Green => "healthy",
        HealthColor::Yellow => "working, but needs attention",
        HealthColor::Red => "in trouble",
    };
    html! {
        div.verdict {
            span.disc.(color) { (icon(symbol)) }
            div {
                h1 { (sentence(&summary.sentence)) }
                p.muted { (name(&status.name)) " is " (verdict) "." }
            }
        }
        @if summary.conflicts > 0 || health.reasons.len() + warnings.len() > 0 {
            ul.reasons {
                @if summary.conflicts > 0 {
                    li { (badge("yellow", "Conflict")) span {
                        (format_count(summary.conflicts, "file has", "files have")) " several versions. "
                        a href="conflicts" { "Choose which to keep" }
                    } }
                }
                @for reason in &health.reasons {
                    @let label = match reason.status {
                        _ if is_normal(&reason.code) => badge("gray", "Offline"),
                        HealthColor::Red => badge("red", "Problem"),
                        _ => badge("yellow", "Warning"),
                    };
                    li { (label) span { (sentence(&reason.message)) } }
                }
                @for warning in warnings { li { (badge("gray", "Note")) span { (sentence(warning)) } } }
            }
        }
    }
}

/// How the page shows a peer's state.
struct PeerStateLabel {
    color: &'static str,
    word: &'static str,
}

fn peer_state(peer: &PeerStatus) -> PeerStateLabel {
    match peer.state {
        PeerState::Connected => PeerStateLabel {
            color: "green",
            word: "Online",
        },
        PeerState::Unreachable => PeerStateLabel {
            color: "gray",
            word: "Offline",
        },
        _ if peer.path.is_none() => PeerStateLabel {
            color: "gray",
            word: "Not connected",
        },
        _ => PeerStateLabel {
            color: "blue",
            word: "Reachable",
        },
    }
}

fn describe_path(peer: &PeerStatus, status: &NodeStatus) -> Html {
    let forwarder = peer
        .via
        .first()
        .and_then(|id| status.peers.iter().find(|peer| peer.node == *id));
    html! {
        @match (peer.path.as_deref(), forwarder, peer.last_seen) {
            (Some(_), Some(forwarder), _) => { "Through " (name(&forwarder.name)) },
            (Some("local"), ..) => "Local network",
            (Some("direct"), ..) => "Direct",
            (Some("tcp"), ..) => "Direct, over TCP",
            (Some("on-demand"), ..) => "Connects when needed",
            (Some(_), ..) => "Through another node",
            (None, _, Some(seen)) => { "Last seen " (time(seen)) },
            (None, ..) => "None",
        }
        @if let Some(ms) = peer.rtt_ms.filter(|_| peer.path.is_some()) { ", " (ms.max(1)) " ms" }
    }
}

fn describe_backlog(backlog: &Backlog) -> String {
    let waiting = format_count(backlog.files_waiting, "large file", "large files");
    match (backlog.bytes_left, backlog.files_waiting) {
        (0, 0) => "The latest changes".to_owned(),
        (0, _) => waiting,
        (bytes, 0) => format_bytes(bytes),
        (bytes, _) => format!("{}, then {waiting}", format_bytes(bytes)),
    }
}

fn describe_lack(peer: &PeerStatus, traffic: &TrafficReport) -> String {
    match (
        traffic
            .sending
            .iter()
            .find(|lacking| lacking.name == peer.name),
        peer.lag,
    ) {
        (Some(member), _) if member.silent => "Unknown: it does not answer".to_owned(),
        (Some(member), _) => describe_backlog(&member.backlog),
        (None, Some(commits @ 1..)) => format_count(commits, "change", "changes"),
        (None, Some(0)) if peer.state == PeerState::Connected => "Nothing".to_owned(),
        (None, _) => "Unknown".to_owned(),
    }
}

fn node_table(status: &NodeStatus, traffic: &TrafficReport) -> Html {
    let free = |bytes: Option<u64>| bytes.map_or_else(|| "Unknown".to_owned(), format_bytes);
    let own_lack = traffic.receiving.as_ref().map(describe_backlog);
    html! {
        table.records {
            thead { tr { th { "Node" } th { "State" } th { "Path" } th { "Lacks" } th { "Free space" } } }
            tbody {
                tr {
                    th scope="row" { (name(&status.name)) }
                    td { (badge("blue", "This node")) }
                    td {}
                    td data-label="Lacks" { (own_lack.as_deref().unwrap_or("Nothing")) }
                    td data-label="Free space" { (free(status.free_bytes)) }
                }
                @for peer in &status.peers {
                    @let PeerStateLabel { color, word: state } = peer_state(peer);
                    tr {
                        th scope="row" { (name(&peer.name)) }
                        td { (badge(color, state)) }
                        td data-label="Path" { (describe_path(peer, status)) }
                        td data-label="Lacks" { (describe_lack(peer, traffic)) }
                        td data-label="Free space" { (free(peer.free_bytes)) }
                    }
                }
            }
        }
    }
}

/// Renders one transfer. The node knows only what is left, so the script fills the bar from the
/// most that it has seen.
fn transfer(title: &Html, key: &str, backlog: &Backlog) -> Html {
    let seconds = backlog
        .bytes_left
        .checked_div(backlog.rate)
        .filter(|seconds| *seconds > 0);
    html! {
        li {
            label {
                strong { (title) }
                progress data-transfer=(key) data-left=(backlog.bytes_left) {}
            }
            p.muted {
                (describe_backlog(backlog)) " to go"
                @if backlog.rate > 0 { ", at " (format_bytes(backlog.rate)) "/s" }
                @if let Some(seconds) = seconds { ", about " (format_seconds(seconds)) " left" }
            }
            @if let Some(why) = &backlog.stall { p { (sentence(why)) } }
        }
    }
}

fn transfers(status: &NodeStatus, traffic: &TrafficReport) -> Html {
    let sending: Vec<_> = traffic
        .sending
        .iter()
        .filter(|lacking| !lacking.silent)
        .collect();
    html! {
        h2 { "Transfers" }
        @if traffic.paused {
            p { "This node is paused. To continue, run " code { "cellfs node resume" } "." }
        } @else if sending.is_empty() && traffic.receiving.is_none() {
            p.muted { "Nothing is on its way." }
        } @else {
            ul.transfers {
                @if let Some(backlog) = &traffic.receiving { (transfer(&html! { "Receiving" }, "", backlog)) }
                @for member in sending {
                    (transfer(&html! { "Sending to " (name(&member.name)) }, &member.name, &member.backlog))
                }
            }
        }
        @for why in status.transfer.iter().flat_map(|transfer| &transfer.stuck) { p { (sentence(why)) } }
    }
}
