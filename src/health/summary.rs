//! Says in one sentence whether the cell is up to date, for `cellfs status`, `--follow`, `sync` and the web page.
//!
//! Invariant: a member counts as up to date only while it is connected, has every commit of this node, and says that
//! it waits for no content. The sentence is a pure function of three reports, and never says "Up to date" while some
//! content is known to be only on this node.

use std::sync::Arc;

use cellfs_base::clock;
use cellfs_base::readable::{format_bytes, format_count, format_names, format_seconds};
use cellfs_cell::blocking::Blocking;
use cellfs_cell::volumes::commands::ref_conflicts;
use cellfs_control::failure::CommandResult;
use cellfs_replication::reports::{Backlog, PeerStatus};
use cellfs_volume::fs::history_tip;

use super::HealthService;
use super::commands::{OverviewCommand, TrafficCommand};
use super::reports::{DepartureVerdict, NodeOverview, NodeStatus, StatusSummary, TrafficReport};

impl HealthService {
    pub(super) async fn overview(
        self: &Arc<Self>,
        command: OverviewCommand,
    ) -> CommandResult<NodeOverview> {
        let traffic = self.control_traffic(TrafficCommand::Progress).await;
        // A node that is starting has no traffic yet.
        let traffic = traffic.unwrap_or_default();
        let status = self.blocking(|this| Ok(this.current_status())).await?;
        let departure = self.departure.judge(&status, &traffic, command.age).await;
        let mut overview = summarize(status, traffic, departure, clock::now_ms() / 1000);
        if command.counts_conflicts {
            overview.summary.conflicts = self.blocking(|this| this.count_conflicts()).await?;
        }
        Ok(overview)
    }

    /// Blocking.
    fn count_conflicts(&self) -> CommandResult<u64> {
        let mut count = 0;
        for volume in self.volumes.all() {
            let history = self.volumes.history(&volume);
            let files = history.conflicts(&history_tip(&volume.view()))?;
            count += (files.len() + ref_conflicts(&volume)?.len()) as u64;
        }
        Ok(count)
    }
}

/// Adds the summary, without its conflicts, to the reports. `now` is in seconds since 1970.
fn summarize(
    status: NodeStatus,
    traffic: TrafficReport,
    departure: DepartureVerdict,
    now: u64,
) -> NodeOverview {
    let headline = match describe_work(&status, &traffic) {
        Some(work) => StatusHeadline {
            sentence: work,
            is_settled: false,
        },
        None => describe_rest(&status, &traffic, &departure, now),
    };
    let summary = StatusSummary {
        sentence: headline.sentence,
        is_settled: headline.is_settled,
        conflicts: 0,
    };
    NodeOverview {
        summary,
        departure,
        status,
        traffic,
    }
}

/// Describes what keeps the node from resting, the most urgent first.
fn describe_work(status: &NodeStatus, traffic: &TrafficReport) -> Option<String> {
    if let Some(name) = status.unopened.first() {
        return Some(format!("Volume {name} cannot be opened"));
    }
    if let Some(volume) = status.volumes.iter().find(|volume| volume.journal != "ok") {
        return Some(format!("Writes fail in volume {}", volume.name));
    }
    if traffic.paused {
        return Some("Paused: changes stay on this node".to_owned());
    }

    let lacking = || traffic.sending.iter().filter(|member| !member.silent);
    let full = lacking().filter(|member| member.backlog.lacks_room);
    let full = format_names(full.map(|member| &member.name));
    if !full.is_empty() {
        return Some(format!(
            "Waiting for room on {full}: the disk there is full"
        ));
    }
    if lacking().next().is_some() {
        let names = format_names(lacking().map(|member| &member.name));
        let BacklogWording { amount, end } =
            describe_backlogs(&lacking().map(|member| &member.backlog).collect::<Vec<_>>());
        return Some(format!("Sending {amount} to {names}{end}"));
    }
    if let Some(backlog) = &traffic.receiving {
        if backlog.lacks_room {
            return Some("Waiting for room on this node: its disk is full".to_owned());
        }
        let BacklogWording { amount, end } = describe_backlogs(&[backlog]);
        let stuck = status
            .transfer
            .as_ref()
            .and_then(|transfer| transfer.stuck.first());
        return Some(match stuck.filter(|_| backlog.rate == 0) {
            // The text begins with the volume and the file.
            Some(why) => format!(
                "Waiting for {amount}: {}",
                why.rsplit_once(": ").map_or(&**why, |parts| parts.1)
            ),
            None => format!("Receiving {amount}{end}"),
        });
    }
    if let Some(volume) = status.volumes.iter().find(|volume| volume.incomplete) {
        return Some(format!(
            "Incomplete: volume {} has not arrived yet",
            volume.name
        ));
    }
    if status.volumes.iter().any(|volume| volume.behind > 0) {
        return Some("Waiting for changes that no connected node has".to_owned());
    }
    let dirty: u64 = status.volumes.iter().map(|volume| volume.dirty).sum();
    (dirty > 0).then(|| format!("Saving {}", format_count(dirty, "change", "changes")))
}

/// The parts of a sentence about transfers.
struct BacklogWording {
    amount: String,
    /// A clause about the end of the transfers, which may be empty.
    end: String,
}

/// Returns the amount of some transfers, and a clause about their end.
fn describe_backlogs(all: &[&Backlog]) -> BacklogWording {
    let bytes = all
        .iter()
        .fold(0, |sum, backlog| backlog.bytes_left.saturating_add(sum));
    let is_partial = all
        .iter()
        .any(|backlog| backlog.more_may_follow || backlog.files_waiting > 0);
    let amount = match (bytes, is_partial) {
        (0, _) => "the latest changes".to_owned(),
        (_, true) => format!("at least {}", format_bytes(bytes)),
        (_, false) => format_bytes(bytes),
    };
    let seconds = |backlog: &&Backlog| Some(backlog.bytes_left.checked_div(backlog.rate)?.max(1));
    let seconds: Option<Vec<u64>> = all.iter().map(seconds).collect();
    let end = match seconds.and_then(|times| times.into_iter().max()) {
        _ if all.iter().any(|backlog| backlog.stall.is_some()) => {
            ", but the transfer has stalled".to_owned()
        }
        Some(seconds) if bytes > 0 => {
            let bound = if is_partial { "at least" } else { "about" };
            format!(", {bound} {} left", format_seconds(seconds))
        }
        _ => String::new(),
    };
    BacklogWording { amount, end }
}

/// The sentence that sums up a node's state.
struct StatusHeadline {
    sentence: String,
    /// Whether another node has all of this node's changes, or the cell has no other node.
    is_settled: bool,
}

/// Describes a node without transfers.
fn describe_rest(
    status: &NodeStatus,
    traffic: &TrafficReport,
    departure: &DepartureVerdict,
    now: u64,
) -> StatusHeadline {
    let members: Vec<_> = status.members().collect();
    if members.is_empty() {
        return StatusHeadline {
            sentence: "Up to date on this node, the only one of the cell".to_owned(),
            is_settled: true,
        };
    }

    let is_current = |peer: &&PeerStatus| {
        let is_silent = traffic
            .sending
            .iter()
            .any(|lacking| lacking.name == peer.name);
        peer.path.is_some() && peer.lag == Some(0) && !is_silent
    };
    let (current, others): (Vec<&PeerStatus>, Vec<_>) =
        members.iter().partition(|member| is_current(member));
    let (unsure, away): (Vec<&PeerStatus>, Vec<_>) =
        others.iter().partition(|other| other.path.is_some());
    let only_here = match departure {
        DepartureVerdict::OnlyHere(report) => report.lost.len() as u64 + report.more,
        _ => 0,
    };
    let mut clauses = vec![match current.len() {
        0 if members.iter().all(|peer| peer.lag > Some(0)) => {
            "The latest changes are only on this node".to_owned()
        }
        0 => "No other node is known to be up to date".to_owned(),
        count if only_here > 0 => format!(
            "{} only on this node; {} of {} nodes have everything else",
            format_count(only_here, "item is", "items are"),
            count + 1,
            members.len() + 1
        ),
        count => format!("Up to date on {} of {} nodes", count + 1, members.len() + 1),
    }];
    if !unsure.is_empty() {
        let names = format_names(unsure.iter().map(|peer| &peer.name));
        clauses.push(format!("waiting for word from {names}"));
    }
    clauses.extend(match away.as_slice() {
        [] => None,
        [peer] => Some(
            match peer
                .last_seen
                .map(|last_seen| now.saturating_sub(last_seen))
            {
                Some(ago) => format!("{} was last seen {} ago", peer.name, format_seconds(ago)),
                None => format!("{} is not connected", peer.name),
            },
        ),
        many => Some(format_names(many.iter().map(|peer| &peer.name)) + " are not connected"),
    });
    StatusHeadline {
        sentence: clauses.join("; "),
        is_settled: !current.is_empty() && unsure.is_empty() && only_here == 0,
    }
}

#[cfg(test)]
mod tests {
    use cellfs_handover::reports::LossReport;
    use cellfs_replication::reports::PeerState;

    use super::*;
    use crate::reports::MemberBacklog;

    /// Takes a name, whether the member is connected, and its lag.
    fn judge(peers: &[(&str, bool, Option<u64>)], traffic: &TrafficReport) -> (String, bool) {
        judge_with(peers, traffic, DepartureVerdict::Checking)
    }

    fn judge_with(
        peers: &[(&str, bool, Option<u64>)],
        traffic: &TrafficReport,
        departure: DepartureVerdict,
    ) -> (String, bool) {
        let peer = |(name, is_connected, lag): &(&str, bool, _)| PeerStatus {
            name: (*name).to_owned(),
            state: if *is_connected {
                PeerState::Connected
            } else {
                PeerState::Unreachable
            },
            path: is_connected.then(|| "direct".to_owned()),
            last_seen: (!is_connected).then_some(0),
            lag: *lag,
            ..PeerStatus::default()
        };
        let status = NodeStatus {
            peers: peers.iter().map(peer).collect(),
            ..NodeStatus::default()
        };
        let summary = summarize(status, traffic.clone(), departure, 7200).summary;
        (summary.sentence, summary.is_settled)
    }

    #[test]
    fn a_node_that_cannot_open_a_volume_is_not_up_to_date() {
        let status = NodeStatus {
            unopened: vec!["photos".to_owned()],
            ..NodeStatus::default()
        };
        let traffic = TrafficReport::default();
        let overview = summarize(status, traffic, DepartureVerdict::Checking, 0);
        assert_eq!(overview.summary.sentence, "Volume photos cannot be opened");
        assert!(!overview.summary.is_settled);
    }

    #[test]
    fn only_connected_members_without_a_lag_are_up_to_date() {
        let good = ("server", true, Some(0));
        let off = ("laptop", false, Some(2));
        for (peers, sentence, is_settled) in [
            (
                &[][..],
                "Up to date on this node, the only one of the cell",
                true,
            ),
            (&[good], "Up to date on 2 of 2 nodes", true),
            (
                &[good, off],
                "Up to date on 2 of 3 nodes; laptop was last seen 2 h ago",
                true,
            ),
            (
                &[off],
                "The latest changes are only on this node; laptop was last seen 2 h ago",
                false,
            ),
            (
                &[("a", false, Some(0)), ("b", false, None)],
                "No other node is known to be up to date; a and b are not connected",
                false,
            ),
            (
                &[good, ("new", true, None)],
                "Up to date on 2 of 3 nodes; waiting for word from new",
                false,
            ),
        ] {
            let expected = (sentence.to_owned(), is_settled);
            assert_eq!(judge(peers, &TrafficReport::default()), expected);
        }
    }

    #[test]
    fn content_that_only_this_node_has_is_never_called_up_to_date() {
        let report = LossReport {
            lost: vec!["volume cell: old version film.mp4".to_owned()],
            more: 1,
            ..LossReport::default()
        };
        let peers = [("server", true, Some(0))];
        let departure = DepartureVerdict::OnlyHere(report);
        let sentence = "2 items are only on this node; 2 of 2 nodes have everything else";
        assert_eq!(
            judge_with(&peers, &TrafficReport::default(), departure),
            (sentence.to_owned(), false)
        );
    }

    #[test]
    fn transfers_and_silence_come_before_rest() {
        let peers = [("laptop", true, Some(0))];
        let mut traffic = TrafficReport::default();
        traffic.sending.push(MemberBacklog {
            name: "laptop".to_owned(),
            silent: false,
            backlog: Backlog {
                bytes_left: 400 << 20,
                rate: 3 << 20,
                ..Backlog::default()
            },
        });
        let expected = "Sending 400.0 MiB to laptop, about 2 min left";
        assert_eq!(judge(&peers, &traffic), (expected.to_owned(), false));
        traffic.sending[0].backlog.lacks_room = true;
        let expected = "Waiting for room on laptop: the disk there is full";
        assert_eq!(judge(&peers, &traffic), (expected.to_owned(), false));
        traffic.sending[0].silent = true;
        assert!(!judge(&peers, &traffic).1);
        traffic.receiving = Some(Backlog::default());
        assert_eq!(judge(&peers, &traffic).0, "Receiving the latest changes");
        traffic.paused = true;
        assert!(judge(&peers, &traffic).0.starts_with("Paused"));
    }
}
