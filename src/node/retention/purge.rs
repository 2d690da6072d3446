//! The handler of `cellfs purge`, the deletion of purged large files, and the wait of a returning
//! node for the purges that it has missed.
//!
//! Threads: the runtime, with disk access on blocking threads.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::inquiry::PurgeList;
use crate::base::id::{NodeId, Oid, VolumeName};
use crate::base::path::VolumePath;
use crate::base::{calendar, clock};
use crate::control::failure::{CommandError, CommandResult};
use crate::control::readiness::ReadinessReporter;
use crate::control::wire::{
    ListedPurge, PurgeNodeState, PurgeReport, PurgeRequest, PurgeVersionReport,
};
use crate::fs::history_tip;
use crate::history::HistoryError;
use crate::node::NodeInner;
use crate::node::objects::catalog::ObjectFate;
use crate::replicator::exchange::oid_to_bytes;
use crate::retention::judge::KeepReason;
use crate::volume::expire::ExpiryOrder;
use crate::volume::gaps::{PurgePlan, PurgeProgress, PurgeSelection};
use crate::volume::{Volume, VolumeResult};

/// The most versions, paths and refs in one report.
const LISTED_MAX: usize = 200;
/// How long the command waits for the connected members, and a starting node for its own prune.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the command waits for members on which only open or large files remain.
const LEFTOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a starting node waits for a first connection before it serves clients.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(20);
const MEMBER_POLL: Duration = Duration::from_millis(200);

fn progress_in(list: &PurgeList, volume: &VolumeName, note: Oid) -> PurgeProgress {
    let found = list
        .iter()
        .find(|it| it.0 == *volume && it.1 == oid_to_bytes(&note));
    found.map_or(PurgeProgress::Pending, |it| it.2)
}

/// Identifies the content of a plan, so that a confirmation applies to what the user has seen.
fn fingerprint(plan: &PurgePlan) -> String {
    let blobs: Vec<&[u8]> = plan.versions.iter().map(|it| it.blob.as_slice()).collect();
    blake3::hash(&blobs.concat()).to_hex()[..16].to_owned()
}

fn describe_plan(plan: &PurgePlan, report: &mut PurgeReport) {
    let listed = plan.versions.iter().rev().take(LISTED_MAX).rev();
    let describe = |it: &crate::volume::gaps::PurgedVersion| PurgeVersionReport {
        path: it.path.clone(),
        time: it.time_ms / 1000,
        blob: it.blob.to_string(),
        bytes: it.bytes,
        current: it.is_current,
    };
    report.versions = listed.map(describe).collect();
    report.total = plan.versions.len() as u64;
    report.kept_paths = plan.shared_with.iter().take(LISTED_MAX).cloned().collect();
    report.rewritten_commits = plan.rewritten_commits;
    report.rewritten_refs = plan
        .rewritten_refs
        .iter()
        .take(LISTED_MAX)
        .cloned()
        .collect();
    report.fingerprint = fingerprint(plan);
}

impl NodeInner {
    /// See [`crate::control::node::ControlApi::purge`].
    pub(in crate::node) async fn purge(&self, request: PurgeRequest) -> CommandResult<PurgeReport> {
        let volume = self.require_volume(request.volume.clone())?;
        let mut report = PurgeReport {
            volume: volume.name().to_string(),
            dry_run: request.dry_run,
            ..PurgeReport::default()
        };
        let Some(path) = request.path.clone() else {
            report.purges = self.list_purges(&volume, None).await?;
            return Ok(report);
        };
        self.refuse_if_read_only()?;
        self.require_support("purge").await?;
        if self.has_mirror(volume.name()) {
            let what = format!(
                "volume {} has a mirror, which would keep the content or bring it back",
                volume.name()
            );
            return Err(CommandError::failed(what)
                .hint("first remove the mirror: cellfs mirror remove URL"));
        }
        let v = volume.clone();
        let planned = self.blocking(move |node| {
            let selection = node.parse_selection(&v, path.clone(), &request)?;
            let plan = v.plan_purge(&selection).map_err(CommandError::failed)?;
            node.check_plan(&v, &path, &plan, request.before.is_some())?;
            describe_plan(&plan, &mut report);
            let is_confirmed = request
                .fingerprint
                .is_none_or(|it| it == report.fingerprint);
            if !(request.dry_run
                || is_confirmed
                    && v.commit_purge(selection, plan)
                        .map_err(CommandError::failed)?)
            {
                let what = format!("{path} was changed meanwhile, so nothing was purged");
                return Err(CommandError::failed(what)
                    .hint("stop what writes to it, and run the command again"));
            }
            Ok(report)
        });
        let mut report = planned.await?;
        if !report.dry_run {
            let gaps = volume.gaps().map_err(CommandError::failed)?;
            let latest = gaps.purges.first().map(|it| it.0.to);
            self.remove_objects(&volume).await.map_err(|error| {
                error.hint("the purge is recorded, and the node tries again; `cellfs purge` shows its progress")
            })?;
            report.purges = self.list_purges(&volume, latest).await?;
        }
        Ok(report)
    }

    fn parse_selection(
        &self,
        volume: &Volume,
        path: VolumePath,
        request: &PurgeRequest,
    ) -> CommandResult<PurgeSelection> {
        if path.is_root() {
            return Err(CommandError::usage("cannot purge the whole volume")
                .hint("name a file or a directory in the folder"));
        }
        if let Some(at) = &request.at {
            volume.flush_all().map_err(CommandError::failed)?;
            let past = self
                .history(volume)
                .snapshot_at(&history_tip(&volume.view()), at)?;
            let missing = || HistoryError::NotThen {
                path: path.clone(),
                when: at.clone(),
            };
            let entry = past.find(&path)?.ok_or_else(missing)?;
            if !entry.kind.has_bytes() {
                let what = format!("--at selects one version of a file, and {path} is no file");
                return Err(CommandError::usage(what)
                    .hint("for a directory, use --before TIME or no option"));
            }
            let time_ms = u64::try_from(entry.mtime / 1_000_000).unwrap_or(0);
            return Ok(PurgeSelection::Version(
                path, time_ms, entry.kind, entry.blob,
            ));
        }
        let parse = |text: &String| {
            let time = calendar::parse(text, i64::try_from(clock::now_ms()).unwrap_or(i64::MAX));
            time.map(|(begin, _)| u64::try_from(begin).unwrap_or(0))
                .ok_or_else(|| {
                    CommandError::usage(format!("{text:?} is not a time"))
                        .hint("times are like 2026-11-21T10:00 (UTC) or 10min")
                })
        };
        Ok(PurgeSelection::Versions(
            path,
            request.before.as_ref().map(parse).transpose()?,
        ))
    }

    /// Refuses a plan that is empty, or that would remove more than the user has named.
    fn check_plan(
        &self,
        volume: &Volume,
        path: &VolumePath,
        plan: &PurgePlan,
        has_time: bool,
    ) -> CommandResult<()> {
        if plan.versions.is_empty() {
            let which = if has_time {
                "earlier version that is no longer current"
            } else {
                "content in the history"
            };
            let hint = format!("cellfs log {}", path.for_shell());
            return Err(
                CommandError::failed(format!("nothing to purge: {path} has no {which}")).hint(hint),
            );
        }
        if let Some(other) = plan.shared_with.first().filter(|_| !has_time) {
            let more = match plan.shared_with.len() - 1 {
                0 => String::new(),
                count => format!(" and in {count} more"),
            };
            let what =
                format!("nothing was purged: content of {path} is also in the file {other}{more}");
            return Err(CommandError::failed(what)
                .hint("delete those files first, or spare all current content with --before 0s"));
        }
        let is_object = |sha256: &crate::chunk::Sha256| {
            self.objects
                .entry(volume.name(), &sha256.0)
                .is_some_and(|it| it.fate != ObjectFate::Deleted)
        };
        if let Some(version) = plan
            .versions
            .iter()
            .find(|it| it.sha256.as_ref().is_some_and(is_object))
        {
            let what = format!(
                "nothing was purged: content of {} is also stored by id",
                version.path
            );
            return Err(
                CommandError::failed(what).hint("delete that object first: cellfs object rm ID")
            );
        }
        Ok(())
    }

    /// Lists the purges of a volume with each member's progress. With `awaited`, lists only that
    /// purge, and gives the connected members time to finish.
    async fn list_purges(
        &self,
        volume: &Volume,
        awaited: Option<Oid>,
    ) -> CommandResult<Vec<ListedPurge>> {
        let (name, began) = (volume.name(), Instant::now());
        let unaffected = self.members_without(name).await;
        let mut answers = loop {
            let mut answers = self.ask_for_purges().await;
            answers.retain(|it| !unaffected.contains(&it.0));
            let lists = answers.iter().filter_map(|it| it.1.as_ref());
            let timeout =
                match awaited.and_then(|note| lists.map(|it| progress_in(it, name, note)).min()) {
                    Some(PurgeProgress::Pending) => COMPLETION_TIMEOUT,
                    Some(PurgeProgress::Pruned) => LEFTOVER_TIMEOUT,
                    _ => Duration::ZERO,
                };
            if began.elapsed() >= timeout {
                break answers;
            }
            sleep(MEMBER_POLL).await;
        };
        answers.push((self.id(), Some(self.own_purges().await?)));
        let state_of = |node: NodeId, note| {
            let list = answers
                .iter()
                .find(|it| it.0 == node)
                .and_then(|it| it.1.as_ref());
            match list.map(|it| progress_in(it, name, note)) {
                None => "away",
                Some(PurgeProgress::Pending) => "working",
                Some(PurgeProgress::Pruned) => "in-use",
                Some(PurgeProgress::Done) => "done",
            }
        };
        let (gaps, members) = (
            volume.gaps().map_err(CommandError::failed)?,
            self.current_members(),
        );
        let purges = gaps
            .purges
            .iter()
            .filter(|it| awaited.is_none_or(|note| note == it.0.to));
        let describe = |(note, order): &(
            crate::record::refs::RefValue,
            crate::record::gaps::PurgeOrder,
        )| {
            let affected = members.iter().filter(|it| !unaffected.contains(&it.node));
            let nodes = affected.map(|member| PurgeNodeState {
                node: member.node.to_string(),
                name: member.name.clone(),
                state: state_of(member.node, note.to).to_owned(),
            });
            ListedPurge {
                path: VolumePath::new(&order.label).unwrap_or_default(),
                time: note.stamp.hlc.wall_ms() / 1000,
                nodes: nodes.collect(),
            }
        };
        Ok(purges.take(LISTED_MAX).map(describe).collect())
    }

    /// Deletes the chunks of purged large files, unless a program has them open. Blocking.
    pub(super) fn erase_purged_files(&self, volume: &Arc<Volume>) -> CommandResult<()> {
        for (note, files) in volume
            .large_files_to_erase()
            .map_err(CommandError::failed)?
        {
            let survey = self.survey(volume, self.stored_policy(volume.name()), &[])?;
            let contents = files.iter().filter_map(|it| survey.contents.get(it));
            let contents = contents
                .filter(|it| !matches!(it.reason, Some(KeepReason::Current | KeepReason::Object)));
            let order = ExpiryOrder {
                heads: contents.flat_map(|it| &it.heads).copied().collect(),
                all_heads: Arc::new(
                    survey
                        .contents
                        .values()
                        .flat_map(|it| &it.heads)
                        .copied()
                        .collect(),
                ),
                view: survey.view,
                decided_ms: survey.decided_ms,
            };
            let erase = || -> VolumeResult<()> {
                self.transfers.unkeep(volume.name(), order.heads.clone());
                if volume
                    .delete_expired(&order, &self.known_files(volume)?)?
                    .len()
                    == order.heads.len()
                {
                    volume.chunks()?.compact(0)?;
                    volume.mark_erased(note)?;
                }
                Ok(())
            };
            erase().map_err(CommandError::failed)?;
        }
        Ok(())
    }

    /// Waits until the volume has applied its purges. Returns why it cannot serve clients yet.
    pub(in crate::node) async fn wait_until_purged(
        &self,
        volume: &Volume,
        timeout: Duration,
    ) -> Result<(), String> {
        let deadline = Instant::now() + timeout;
        while !volume.has_applied_purges() {
            if Instant::now() >= deadline {
                return Err(format!(
                    "volume {} is removing purged content; try again",
                    volume.name()
                ));
            }
            sleep(POLL).await;
        }
        Ok(())
    }

    /// Applies the purges that the members have made while this node was off.
    pub(in crate::node) async fn catch_up_on_purges(&self, readiness: &ReadinessReporter) {
        let began = Instant::now();
        while self.connected_members().is_empty()
            && !self.other_members().is_empty()
            && began.elapsed() < CONTACT_TIMEOUT
        {
            sleep(POLL).await;
        }
        let answers = self.ask_for_purges().await.into_iter();
        let mut wanted: PurgeList = answers.filter_map(|it| it.1).flatten().collect();
        wanted.retain(|it| self.volume(&it.0).is_some());
        loop {
            let own = self.own_purges().await.unwrap_or_default();
            let is_done = |it: &(VolumeName, [u8; 20], _)| {
                progress_in(&own, &it.0, Oid::from(it.1)) == PurgeProgress::Done
            };
            // A volume that cannot prune, as on a full disk, has said so in a warning.
            let has_failed = |name: &VolumeName| {
                self.volume(name)
                    .is_some_and(|it| it.has_warning("prune") || it.is_waiting_for_space())
            };
            let mut open = wanted.iter().chain(&own).filter(|it| !is_done(it));
            let Some((name, ..)) = open.next() else {
                return;
            };
            if has_failed(name) || began.elapsed() > COMPLETION_TIMEOUT || self.stop.is_cancelled()
            {
                return readiness.note(format!(
                    "volume {name} has yet to remove purged content: cellfs purge --volume {name}"
                ));
            }
            sleep(POLL).await;
        }
    }
}
