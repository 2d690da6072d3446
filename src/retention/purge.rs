//! The handler of `cellfs volume purge`.
//!
//! Threads: the runtime, with disk access on blocking threads.

pub(crate) mod erase;
pub mod holds;
pub mod progress;
mod small_objects;
pub(crate) mod wire;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::cid::Cid;
use cellfs_base::config::NodeOptions;
use cellfs_base::jobs;
use cellfs_base::path::VolumePath;
use cellfs_base::{calendar, clock};
use cellfs_cell::blocking::Blocking;
use cellfs_cell::members::MemberService;
use cellfs_cell::objects::ObjectService;
use cellfs_cell::volumes::VolumeService;
use cellfs_cell::volumes::content_disk::ContentDisk;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_files::uploads::{UploadPlace, UploadService};
use cellfs_mirrors::MirrorService;
use cellfs_past::HistoryError;
use cellfs_removal::{PurgePlan, PurgeSelection};
use cellfs_replication::ReplicationService;
use cellfs_volume::Volume;
use cellfs_volume::fs::history_tip;

use self::erase::PurgeEraser;
use self::progress::{LISTED_MAX, NAMED_MAX, PurgeTracker};
use super::commands::PurgeCommand;
use super::prune::RepositoryPruner;
use super::reports::{PurgeOtherPath, PurgeReport, PurgeVersionReport};

/// How often a node whose commits wait for room asks the members for new purges.
const ROOM_CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// Plans, checks and records purges.
pub(crate) struct PurgeService {
    pub(crate) members: Arc<MemberService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) objects: Arc<ObjectService>,
    pub(crate) replication: Arc<ReplicationService>,
    pub(crate) mirrors: Arc<MirrorService>,
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) eraser: Arc<PurgeEraser>,
    pub(crate) pruner: Arc<RepositoryPruner>,
    pub(crate) tracker: Arc<PurgeTracker>,
    pub(crate) uploads: Arc<UploadService>,
}

/// Identifies the content of a plan, so that a confirmation applies to what the user has seen.
fn fingerprint(plan: &PurgePlan) -> String {
    let mut parts: Vec<&[u8]> = plan
        .versions
        .iter()
        .map(|version| version.blob.as_slice())
        .collect();
    parts.extend(
        plan.other_paths
            .keys()
            .flat_map(|path| [path.as_bytes(), &[0]]),
    );
    blake3::hash(&parts.concat()).to_hex()[..16].to_owned()
}

/// Lists all paths in at most `most` entries, with directories for their files if necessary.
fn summarize_paths(
    paths: &BTreeMap<VolumePath, Option<String>>,
    most: usize,
) -> Option<Vec<PurgeOtherPath>> {
    let deepest = paths.keys().map(|path| path.names().len()).max();
    (1..=deepest.unwrap_or(0).max(1)).rev().find_map(|depth| {
        let mut groups = BTreeMap::new();
        for (path, ref_name) in paths {
            let mut names = path.names();
            names.truncate(depth);
            let path = VolumePath::from_names(&names);
            let group = groups.entry(path.clone()).or_insert(PurgeOtherPath {
                path,
                files: 0,
                ref_name: None,
            });
            group.files += 1;
            group.ref_name = group.ref_name.take().or_else(|| ref_name.clone());
        }
        (groups.len() <= most).then(|| groups.into_values().collect())
    })
}

fn describe_plan(plan: &PurgePlan, report: &mut PurgeReport) -> CommandResult<()> {
    report.other_paths = summarize_paths(&plan.other_paths, NAMED_MAX).ok_or_else(|| {
        CommandError::failed(
            "nothing was purged: too many other paths have had the content to list them",
        )
        .hint("purge fewer files at a time")
    })?;
    let listed = plan.versions.iter().rev().take(LISTED_MAX).rev();
    let describe = |version: &cellfs_removal::PurgedVersion| PurgeVersionReport {
        path: version.path.clone(),
        time: version.time_ms / 1000,
        blob: version.blob.to_string(),
        bytes: version.bytes,
        current: version.is_current,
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
    Ok(())
}

/// Returns the time of `--before`, in milliseconds.
fn parse_limit(text: &str, now_ms: i64) -> CommandResult<u64> {
    let Some(period) = calendar::parse(text, now_ms) else {
        return Err(CommandError::usage(format!("{text:?} is not a time"))
            .hint("times are like 2026-11-21T10:00Z or 10min"));
    };

    Ok(u64::try_from(period.first_ms).unwrap_or(0))
}

impl PurgeService {
    /// Removes content from the whole history on all nodes, or lists the purges.
    pub(crate) async fn purge(
        self: &Arc<Self>,
        request: PurgeCommand,
    ) -> CommandResult<PurgeReport> {
        let volume = self.volumes.require_received(request.volume.clone())?;
        let mut report = PurgeReport {
            volume: volume.name().to_string(),
            dry_run: request.dry_run,
            ..PurgeReport::default()
        };
        let Some(path) = request.path.clone() else {
            report.purges = self.tracker.list_purges(&volume, &[]).await?;
            return Ok(report);
        };
        self.members.require_administrator()?;
        cellfs_base::git_program::require_git()?;
        if request.accept {
            let accepted = self
                .tracker
                .blocking_with(&volume, move |this, v| this.accept(v, &path));
            report.purges = self.tracker.list_purges(&volume, &accepted.await?).await?;
            return Ok(report);
        }
        if !request.dry_run {
            volume.limits.require_unprotected(format!("/{path}"))?;
            ContentDisk(&self.options.state).require_presence()?;
        }
        if self.mirrors.has_mirror(volume.name()) {
            let what = format!(
                "volume {} has a mirror, which would keep the content or bring it back",
                volume.name()
            );
            return Err(CommandError::failed(what)
                .hint("first remove the mirror: cellfs mirror remove URL"));
        }

        // An object that was just added on another node counts too.
        self.objects.catch_up_with_catalogs().await;
        let planned = self.blocking_with(&volume, move |this, v| {
            let selection = this.parse_selection(v, path.clone(), &request)?;
            let plan = v.plan_purge(&selection)?;
            this.check_plan(v, &path, &plan, request.before.is_some())?;
            describe_plan(&plan, &mut report)?;
            // The plan is made anew, so the fingerprint proves that it is the one the user has seen.
            let is_confirmed = request
                .fingerprint
                .is_none_or(|fingerprint| fingerprint == report.fingerprint);
            if !(request.dry_run || is_confirmed && v.commit_purge(selection, plan)?) {
                let what = format!("{path} was changed meanwhile, so nothing was purged");
                return Err(CommandError::failed(what)
                    .hint("stop what writes to it, and run the command again"));
            }
            Ok(report)
        });
        let mut report = planned.await?;
        if !report.dry_run {
            let removals = volume.remover.removals()?;
            let mut notes = removals.purges.iter().map(|(note, _)| note);
            let latest = notes
                .find(|note| removals.extended_by(note).is_none())
                .map(|note| note.to);
            self.pruner.remove_objects(&volume).await.map_err(|error| {
                error.hint("the purge is recorded, and the node tries again; `cellfs volume purge` shows its progress")
            })?;
            report.purges = self.tracker.list_purges(&volume, latest.as_slice()).await?;
        }
        Ok(report)
    }

    /// The job that lets a purge reach this node although its disk has no room for further commits.
    pub(crate) async fn receive_purges_without_room(self: Arc<Self>) {
        loop {
            let waiting = self.replication.await_volumes_without_room().await;
            let answers = self.tracker.ask_for_purges().await.into_iter();
            let mut purges = Vec::from_iter(answers.filter_map(|(_, list)| list).flatten());
            purges.retain(|purge| waiting.contains(&purge.volume));
            let expect = self.blocking(move |this| {
                for purge in purges {
                    let Some(volume) = this.volumes.get(&purge.volume) else {
                        continue;
                    };
                    let removals = volume.remover.removals()?;
                    if !removals
                        .notes()
                        .any(|note| note.to.as_slice() == purge.note)
                    {
                        volume.make_room();
                        this.replication.expect_purge(&purge.volume);
                    }
                }
                Ok(())
            });
            jobs::try_round("cannot make room for a purge", expect).await;
            tokio::time::sleep(ROOM_CHECK_INTERVAL).await;
        }
    }

    fn parse_selection(
        &self,
        volume: &Volume,
        path: VolumePath,
        request: &PurgeCommand,
    ) -> CommandResult<PurgeSelection> {
        if path.is_root() {
            return Err(CommandError::usage("cannot purge the whole volume")
                .hint("name a file or a directory in the folder"));
        }
        if let Some(at) = &request.at {
            volume.flush_for_purge(vec![path.clone()])?;
            let past = self
                .volumes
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

        let now_ms = i64::try_from(clock::now_ms()).unwrap_or(i64::MAX);
        let parse = |text| parse_limit(text, now_ms);
        let before_ms = request.before.as_deref().map(parse).transpose()?;
        if let Some(ms) = before_ms {
            self.volumes
                .history(volume)
                .check_time(&history_tip(&volume.view()), ms)?;
        }
        Ok(PurgeSelection::Versions(path, before_ms))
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
            let place = UploadPlace {
                volume: volume.name().clone(),
                path: path.clone(),
            };
            let hint = match self.uploads.find_uploader(&place) {
                Some(token) => format!(
                    "this node has an unfinished upload there; to remove it, delete the file over SFTP with the token {token}"
                ),
                None => format!("cellfs log {}", path.for_shell()),
            };
            return Err(
                CommandError::failed(format!("nothing to purge: {path} has no {which}")).hint(hint),
            );
        }

        // With a time, the plan spares all current content, so sharing does no harm.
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
        for sha256 in plan.hashes() {
            if self.eraser.object_len(volume, &sha256)?.is_none() {
                continue;
            }
            let id = Cid::File(sha256.0);
            let what =
                format!("nothing was purged: content of {path} is also stored by id, as {id}");
            let hint = format!("delete that object first: cellfs object remove {id}");
            return Err(CommandError::failed(what).hint(hint));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_list_of_paths_names_directories_and_omits_nothing() {
        let path = |text: &str| (VolumePath::new(text.as_bytes()).unwrap(), None);
        let paths = ["a", "d/e/1", "d/e/2", "d/f"].map(path).into();
        let summary = |most| {
            let entries = summarize_paths(&paths, most)?.into_iter();
            let words = entries.map(|entry| format!("{}:{}", entry.path, entry.files));
            Some(words.collect::<Vec<_>>().join(" "))
        };
        assert_eq!(summary(4).unwrap(), "a:1 d/e/1:1 d/e/2:1 d/f:1");
        assert_eq!(summary(3).unwrap(), "a:1 d/e:2 d/f:1");
        assert_eq!(summary(2).unwrap(), "a:1 d:3");
        assert_eq!(summary(1), None);
    }
}
