//! `cellfs status --follow`: shows the transfers in both directions until they are complete.
//!
//! A terminal gets a line redrawn in place. A pipe or file gets a line per second.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use cellfs_base::readable::{format_bytes, format_count, format_seconds};
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_health::commands::{StatusCommand, TrafficCommand, VerdictAge};
use cellfs_health::reports::{NodeOverview, NodeStatus, TrafficReport, TransferStatus};
use cellfs_replication::reports::PeerState;

use super::{ask_for_overview, name_peer};
use crate::cli::output::{CLEAR_LINE, print_line, sanitize};
use crate::cli::traffic::describe_backlogs;

/// Update interval on a terminal.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
const PRINT_INTERVAL: Duration = Duration::from_secs(1);
/// Consecutive idle polls before exiting, since a further download may start.
const IDLE_POLLS: u32 = 3;
const BAR_WIDTH: u64 = 24;

/// The members that have lacked something during the command, with their polls since without a backlog.
#[derive(Debug, Default)]
struct AwaitedMembers(BTreeMap<String, u32>);

impl AwaitedMembers {
    /// Takes a poll. Describes the transfers that are unfinished although no backlog shows them.
    fn describe_interrupted(&mut self, status: &NodeStatus, report: &TrafficReport) -> Vec<String> {
        let mut parts = Vec::new();
        for peer in &status.peers {
            let is_listed = report
                .sending
                .iter()
                .any(|lacking| lacking.name == peer.name);
            let is_unfinished = match peer.state {
                PeerState::Connected => is_listed,
                // The member is reached through others, or its link has only just broken.
                PeerState::Alive if peer.lag > Some(0) && !self.0.contains_key(&peer.node) => {
                    parts.push(format!("{} lacks the latest changes", peer.name));
                    false
                }
                PeerState::Alive | PeerState::Unreachable => self.0.contains_key(&peer.node),
                PeerState::Left | PeerState::Forgotten => false,
            };
            if is_unfinished {
                self.0.insert(peer.node.clone(), 0);
                if !is_listed {
                    parts.push(format!("waiting for {}, which is not connected", peer.name));
                }
            } else if let Some(polls) = self.0.get_mut(&peer.node) {
                *polls += 1;
            }
        }
        self.0.retain(|_, polls| *polls < IDLE_POLLS);
        let mut volumes = status.volumes.iter();
        let lacks_changes = volumes.any(|volume| volume.behind > 0 || volume.incomplete);
        if report.receiving.is_none() && lacks_changes {
            parts.push("this node lacks changes, and waits for a node that has them".to_owned());
        }
        parts
    }
}

pub(super) fn follow(mut client: ControlClient) -> CommandResult<()> {
    let is_terminal = io::stdout().is_terminal();
    let mut initial_bytes = None;
    let mut idle_polls = 0;
    let mut awaited = AwaitedMembers::default();
    loop {
        let status = client.call(&StatusCommand)?;
        let t = status.transfer.clone().unwrap_or_default();
        let initial_bytes = *initial_bytes.get_or_insert(t.bytes_done);
        let mut report = client.call(&TrafficCommand::Progress)?;
        if report.paused {
            return Err(CommandError::failed("this node is paused").hint("run: cellfs node resume"));
        }
        let interrupted = awaited.describe_interrupted(&status, &report);
        let mut parts = Vec::new();
        if t.files + t.waiting > 0 {
            parts.push(progress_line(&t, initial_bytes, &status));
            report.receiving = None;
        }
        parts.extend(describe_backlogs(&report));
        parts.extend(interrupted);
        if status.volumes.iter().any(|volume| volume.dirty > 0) {
            parts.push("committing".to_owned());
        }
        idle_polls = if parts.is_empty() { idle_polls + 1 } else { 0 };
        let is_end = idle_polls >= IDLE_POLLS;
        let mut text = parts.join("; ");
        let mut is_unconfirmed = false;
        if is_end || is_terminal && idle_polls > 0 {
            let NodeOverview {
                summary, status, ..
            } = ask_for_overview(&mut client, VerdictAge::Recent)?;
            text = summary.sentence + ".";
            is_unconfirmed =
                !summary.is_settled && status.members().all(|peer| peer.path.is_none());
        }
        if is_terminal {
            let mut terminal = io::stdout().lock();
            let end = if is_end { "\n" } else { "" };
            let _closed = write!(terminal, "{CLEAR_LINE}{}{end}", sanitize(&text));
            let _closed = terminal.flush();
        } else if idle_polls == 0 || is_end {
            print_line(&text)?;
        }
        if is_end && is_unconfirmed {
            let failure = CommandError::failed(
                "no other node is connected, so none has confirmed this node's changes",
            );
            return Err(failure.hint("cellfs sync waits for the other nodes"));
        }
        if is_end {
            return Ok(());
        }
        std::thread::sleep(if is_terminal {
            REDRAW_INTERVAL
        } else {
            PRINT_INTERVAL
        });
    }
}

/// Formats the progress line.
fn progress_line(t: &TransferStatus, initial_bytes: u64, status: &NodeStatus) -> String {
    let done = t.bytes_done.saturating_sub(initial_bytes);
    let all = done + t.bytes_left;
    let part = |of: u64| done.saturating_mul(of).checked_div(all).unwrap_or(0);
    let full = part(BAR_WIDTH).min(BAR_WIDTH);
    let bar = |c: &str, n: u64| c.repeat(usize::try_from(n).unwrap_or(0));
    let bar = bar("#", full) + &bar(".", BAR_WIDTH - full);
    let came = format_bytes(done);
    let total = format_bytes(all);
    let mut text = match t.bytes_left {
        // Nobody knows how much more a program will read.
        0 => format!("received {came}"),
        _ => format!("[{bar}] {:>3}%  {came} of {total}", part(100)),
    };
    text += &format!(", {}", format_count(t.files, "file", "files"));
    if t.waiting > 0 {
        text += &format!(" and {} queued", t.waiting);
    }

    let senders = t.from.iter().filter(|f| f.rate > 0);
    let from: Vec<String> = senders
        .map(|f| format!("{} {}/s", name_peer(&f.node, status), format_bytes(f.rate)))
        .collect();
    if !from.is_empty() {
        text += &format!(", {}/s from {}", format_bytes(t.rate), from.join(", "));
    }
    if let Some(s) = t.seconds_left {
        text += &format!(", {} left", format_seconds(s));
    }
    if let Some(why) = t.stuck.first() {
        text += &format!("; {why}");
    }
    text
}

#[cfg(test)]
mod tests {
    use cellfs_health::reports::{MemberBacklog, TransferSource, VolumeStatus};
    use cellfs_replication::reports::{Backlog, PeerStatus};

    use super::*;

    #[test]
    fn broken_link_does_not_end_the_wait() {
        let poll = |awaited: &mut AwaitedMembers, state: &str, is_listed: bool, behind| {
            let name = "attic".to_owned();
            let state = serde_json::from_value(state.into()).unwrap();
            let status = NodeStatus {
                peers: vec![PeerStatus {
                    name: name.clone(),
                    state,
                    ..PeerStatus::default()
                }],
                volumes: vec![VolumeStatus {
                    behind,
                    ..VolumeStatus::default()
                }],
                ..NodeStatus::default()
            };
            let listed = is_listed.then(|| MemberBacklog {
                name,
                silent: false,
                backlog: Backlog::default(),
            });
            let report = TrafficReport {
                sending: Vec::from_iter(listed),
                ..TrafficReport::default()
            };
            awaited.describe_interrupted(&status, &report).concat()
        };
        let awaited = &mut AwaitedMembers::default();
        assert_eq!(poll(awaited, "unreachable", false, 0), "");
        assert!(poll(awaited, "unreachable", false, 1).starts_with("this node lacks"));
        assert_eq!(poll(awaited, "connected", true, 0), "");
        assert_eq!(poll(awaited, "connected", false, 0), "");
        for state in ["alive", "unreachable", "unreachable", "unreachable"] {
            assert!(poll(awaited, state, false, 0).starts_with("waiting for attic"));
        }
        for state in ["connected", "connected", "connected", "unreachable"] {
            assert_eq!(poll(awaited, state, false, 0), "");
        }
    }

    #[test]
    fn progress_line_shows_amounts_and_sources() {
        let node = "a".repeat(64);
        let status = NodeStatus {
            peers: vec![PeerStatus {
                node: node.clone(),
                name: "attic".to_owned(),
                ..PeerStatus::default()
            }],
            ..NodeStatus::default()
        };
        let mut t = TransferStatus {
            files: 2,
            waiting: 3,
            bytes_done: 30_000_000,
            bytes_left: 60_000_000,
            rate: 5_000_000,
            seconds_left: Some(12),
            from: vec![
                TransferSource {
                    node,
                    bytes_done: 1,
                    rate: 5_000_000,
                },
                TransferSource::default(),
            ],
            stuck: Vec::new(),
        };
        assert_eq!(
            progress_line(&t, 10_000_000, &status),
            "[######..................]  25%  19.1 MiB of 76.3 MiB, 2 files and 3 queued, \
             4.8 MiB/s from attic 4.8 MiB/s, 12 s left"
        );
        t = TransferStatus {
            files: 1,
            stuck: vec!["nobody has it".to_owned()],
            ..TransferStatus::default()
        };
        assert_eq!(
            progress_line(&t, 0, &status),
            "received 0 B, 1 file; nobody has it"
        );
    }
}
