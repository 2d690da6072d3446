//! Draws this node, its peers on a ring around it, and the path to each peer. Pure.

use std::f64::consts::{PI, TAU};

use cellfs_health::reports::NodeStatus;
use maud::{Html, html};

use super::peer_state;
use crate::web::widgets::visible_text;

/// More peers would overlap. The table lists them all.
const PEERS_MAX: usize = 10;
const LABEL_CHARS_MAX: usize = 13;
const RADIUS_X: f64 = 150.0;

fn draw_node(name: &str, color: &str, x: f64, y: f64) -> Html {
    let mut label = visible_text(name.as_bytes());
    if let Some((end, _)) = label.char_indices().nth(LABEL_CHARS_MAX) {
        label.replace_range(end.., "…");
    }
    html! {
        g.node.(color) transform=(format!("translate({x:.0} {y:.0})")) {
            path.cell d="M0-21 18-10.5v21L0 21l-18-10.5v-21z" {}
            path.screen d="M-7-6H7v9H-7zm3 13h8" {}
            text y=(if y < -1.0 { -28 } else { 37 }) { (label) }
        }
    }
}

pub(super) fn draw(status: &NodeStatus) -> Html {
    let peers = &status.peers[..status.peers.len().min(PEERS_MAX)];
    let radius_y = if peers.len() > 2 { 90.0 } else { 0.0 };
    let position = |index: usize| {
        let angle = PI + TAU * index as f64 / peers.len() as f64;
        (RADIUS_X * angle.cos(), radius_y * angle.sin())
    };
    let edges = peers.iter().enumerate().map(|(index, peer)| {
        let forwarder = peer
            .via
            .last()
            .and_then(|id| peers.iter().position(|peer| peer.node == *id));
        let class = match peer.path.as_deref() {
            None => "absent",
            Some("forwarded" | "on-demand") => "indirect",
            Some(_) => "direct",
        };
        let (x0, y0) = forwarder.map_or((0.0, 0.0), position);
        let (x, y) = position(index);
        // A forwarded path bends, because a straight line may cross this node.
        let bend = if forwarder.is_some() { -80.0 } else { 0.0 };
        let x1 = f64::midpoint(x0, x);
        let y1 = f64::midpoint(y0, y) + bend;
        (
            class,
            format!("M{x0:.0} {y0:.0}Q{x1:.0} {y1:.0} {x:.0} {y:.0}"),
        )
    });
    let view = format!("-210 {} 420 {}", -radius_y - 55.0, 2.0 * radius_y + 110.0);
    html! {
        svg.picture viewBox=(view) role="img" aria-label="This node and its paths to the other nodes" {
            @for (class, line) in edges { path.edge.(class) d=(line) {} }
            @for (index, peer) in peers.iter().enumerate() {
                @let (x, y) = position(index);
                (draw_node(&peer.name, peer_state(peer).color, x, y))
            }
            (draw_node(&status.name, "own", 0.0, 0.0))
        }
        p.legend.paths {
            span.direct { "Direct" } span.indirect { "Indirect" } span.absent { "No connection" }
            @if status.peers.len() > peers.len() { (status.peers.len() - peers.len()) " more in the table" }
        }
    }
}
