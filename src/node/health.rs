//! Judges the node's health, for `cellfs status --check`, `GET /v1/health` and the metrics.
//!
//! All of it is computed on request. Only the search for large files that are not here asks peers.
//! That search is bounded: it examines some files each time, and remembers those in trouble.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::stream::{self, StreamExt};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use super::NodeInner;
use super::member_state::gossiped_disk;
use crate::base::id::{NodeId, Oid, VolumeName};
use crate::base::sync::lock;
use crate::control::failure::CommandResult;
use crate::control::wire::HealthColor::{self, Red, Yellow};
use crate::control::wire::{HealthReason, HealthReport};
use crate::peers::MemberState;

/// Reasons in one report.
const REASONS_MAX: usize = 100;
/// With less free space, the journal cannot grow.
const FULL_BELOW_BYTES: u64 = 1 << 20;
/// Large files examined by one search, and how many of them at once.
const SEARCHED_FILES_MAX: usize = 256;
const SEARCHES_AT_ONCE: usize = 8;
/// The time limit of a search, and of one peer's answer.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// The result of a search is reused for this long.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);

/// A version of a large file, by volume and manifest head.
type LargeFileKey = (VolumeName, Oid);

/// What the searches have found out about large files that are not on this node.
#[derive(Debug, Default)]
pub(super) struct CopySurvey(Mutex<CopySurveyState>);

#[derive(Debug, Default)]
struct CopySurveyState {
    finished: Option<Instant>,
    /// The round in which each file was last examined, and the result.
    files: BTreeMap<LargeFileKey, (u64, HealthColor)>,
    round: u64,
}

fn reason(status: HealthColor, code: &str, message: String) -> HealthReason {
    HealthReason {
        status,
        code: code.to_owned(),
        message,
    }
}

impl NodeInner {
    /// Returns the node's health within a few seconds.
    pub(super) async fn health(&self) -> CommandResult<HealthReport> {
        let mut reasons = self.blocking(|node| Ok(node.local_reasons())).await?;
        reasons.extend(self.copy_reasons().await?);
        reasons.sort_by_key(|reason| std::cmp::Reverse(reason.status));
        reasons.truncate(REASONS_MAX);
        let worst = reasons.first().map(|reason| reason.status);
        Ok(HealthReport {
            status: worst.unwrap_or(HealthColor::Green),
            reasons,
        })
    }

    /// Blocking.
    fn local_reasons(&self) -> Vec<HealthReason> {
        let mut failures: Vec<String> = self.open_failures().values().cloned().collect();
        for volume in self.all_volumes() {
            let refusal = volume.check_writable().err().map(|error| error.to_string());
            let why = refusal.or_else(|| volume.commit_error());
            failures.extend(why.map(|why| format!("volume {}: {why}", volume.name())));
        }
        let own_disk = self.report_disk_space();
        if own_disk.is_some_and(|disk| disk.free_bytes < FULL_BELOW_BYTES) {
            let state = self.state_dir().display();
            failures.push(format!("the disk of {state} is full; free some space"));
        }
        let failing = failures.into_iter();
        let mut reasons: Vec<_> = failing.map(|why| reason(Red, "writes-fail", why)).collect();
        reasons.extend(self.member_reasons());
        let damaged = self.describe_damaged_packs().into_iter();
        reasons.extend(damaged.map(|why| reason(Yellow, "pack-damaged", why)));
        if let count @ 1.. = self.placement.count_overdue() {
            let message = format!(
                "large files and objects with fewer copies than their number: {count}; see: cellfs layout"
            );
            reasons.push(reason(Yellow, "copy-missing", message));
        }
        for mirror in self.mirror_statuses() {
            if let Some(why) = mirror.message.filter(|_| mirror.state == "failing") {
                let message = format!("mirror {}: {why}", mirror.url);
                reasons.push(reason(Yellow, "mirror-failing", message));
            }
        }
        let delay = self.events.failure();
        reasons.extend(delay.map(|why| reason(Yellow, "events-delayed", why)));
        reasons
    }

    fn member_reasons(&self) -> Vec<HealthReason> {
        let Some(peers) = self.peers() else {
            return Vec::new();
        };
        let (mut reasons, states) = (Vec::new(), peers.states());
        if !peers.is_member(self.id()) {
            let message = "this node is no longer a member, so its writes reach no other node";
            reasons.push(reason(Red, "not-a-member", message.to_owned()));
        }
        let refusals = self.refusal_warnings().into_iter();
        reasons.extend(refusals.map(|why| reason(Yellow, "member-refuses", why)));
        for member in peers.members() {
            let (name, id) = (&member.name, member.node.short());
            let disk = states.get(&member.node).and_then(gossiped_disk);
            if member.state == MemberState::Unreachable {
                let message = format!(
                    "member {name} is unreachable; if it is gone for good: cellfs forget {id}"
                );
                reasons.push(reason(Yellow, "member-unreachable", message));
            } else if let Some(disk) = disk.filter(|disk| disk.is_low) {
                let free = disk.free_bytes / 1_000_000;
                let message = format!("member {name} has only {free} MB of disk space left");
                reasons.push(reason(Yellow, "disk-low", message));
            }
        }
        reasons
    }

    /// Returns the large files of the views whose download is stalled or not planned. Blocking.
    fn absent_files(&self) -> BTreeSet<LargeFileKey> {
        let mut absent = BTreeSet::new();
        for volume in self.all_volumes() {
            if let Ok(state) = self.retention_state(&volume) {
                let state = lock(&state);
                let (visible, wanted) = (state.visible(), state.wanted());
                let unwanted = visible.difference(&wanted);
                absent.extend(unwanted.map(|head| (volume.name().clone(), *head)));
            }
        }
        absent
    }

    async fn copy_reasons(&self) -> CommandResult<Vec<HealthReason>> {
        let mut survey = self.copy_survey.0.lock().await;
        let downloads = self.transfers.status();
        let stalled = downloads.downloads.iter().filter(|it| it.stuck.is_some());
        let stalled: BTreeSet<_> = stalled.map(|it| (it.volume.clone(), it.head)).collect();
        if (survey.finished).is_none_or(|at| at.elapsed() >= SEARCH_INTERVAL) {
            let mut absent = self.blocking(|node| Ok(node.absent_files())).await?;
            absent.extend(stalled.iter().cloned());
            self.search_copies(&mut survey, absent).await;
        }
        let mut counts = BTreeMap::new();
        for ((volume, _), (_, color)) in &survey.files {
            *counts.entry((volume, *color)).or_insert(0) += 1;
        }
        let mut reasons = Vec::new();
        for ((volume, color), count) in counts {
            let (code, what) = match color {
                Red => ("content-unavailable", "that no reachable node has"),
                Yellow => ("copy-missing", "with fewer copies than --copies asks for"),
                HealthColor::Green => continue,
            };
            let message = format!(
                "volume {volume}: large files {what}: {count}; see: cellfs where . --volume {volume}"
            );
            reasons.push(reason(color, code, message));
        }
        if !stalled.is_empty() {
            let message = format!(
                "large files that this node should keep and cannot download: {}; see: cellfs status",
                stalled.len()
            );
            reasons.push(reason(Yellow, "copy-missing", message));
        }
        Ok(reasons)
    }

    /// Examines the files in trouble, then those that have waited longest.
    async fn search_copies(&self, survey: &mut CopySurveyState, absent: BTreeSet<LargeFileKey>) {
        survey.files.retain(|file, _| absent.contains(file));
        survey.round += 1;
        let mut due: Vec<_> = absent.into_iter().collect();
        due.sort_by_cached_key(|file| match survey.files.get(file) {
            Some((round, color)) => (*color == HealthColor::Green, *round),
            None => (true, 0),
        });
        due.truncate(SEARCHED_FILES_MAX);
        let connected = self.peers().map(|p| p.connected()).unwrap_or_default();
        let peers: Vec<NodeId> = connected.into_iter().map(|(node, _)| node).collect();
        let searches = stream::iter(due).map(|file| self.judge_copies(file, &peers));
        let mut searches = searches.buffer_unordered(SEARCHES_AT_ONCE);
        let deadline = Instant::now() + SEARCH_TIMEOUT;
        while let Ok(Some((file, color))) = timeout_at(deadline, searches.next()).await {
            survey.files.insert(file, (survey.round, color));
        }
        survey.finished = Some(Instant::now());
    }

    /// Counts the whole copies of a file, asking the nearest peers first.
    async fn judge_copies(
        &self,
        file: LargeFileKey,
        peers: &[NodeId],
    ) -> (LargeFileKey, HealthColor) {
        let key = file.clone();
        let local = self.blocking(move |node| Ok(node.local_copy_status(&key)));
        let local = local.await.ok().flatten();
        let is_here = local.as_ref().is_some_and(|copy| copy.stored == copy.len);
        // The node holds on to its copy until enough others have one.
        if local.is_some_and(|copy| copy.retained) {
            return (file, HealthColor::Green);
        }
        let (mut may_exist, mut kept) = (is_here, 0);
        for peer in peers {
            let answer = timeout(ANSWER_TIMEOUT, self.peer_copy_status(*peer, &file)).await;
            // A peer that does not answer proves nothing. If it is down, its link ends soon.
            let answer = answer.ok().flatten();
            may_exist |= answer.as_ref().is_none_or(|copy| copy.stored == copy.len);
            kept += u32::from(answer.is_some_and(|copy| copy.retained));
            if kept >= self.options.copies.max(1) {
                return (file, HealthColor::Green);
            }
        }
        (file, if may_exist { Yellow } else { Red })
    }
}
