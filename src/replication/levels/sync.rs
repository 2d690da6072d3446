//! Serves `cellfs sync`: finds what a path stands for, and waits until that has reached its level.
//!
//! Threads: the runtime, with disk access on blocking threads.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::consistency::ConsistencyLevel;
use cellfs_base::path::VolumePath;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::inventory::kinds::ContentKind;
use cellfs_cell::inventory::{self, InventoryItem};
use cellfs_cell::volumes::{HiddenFilesWait, local_paths};
use cellfs_commits::view::View;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::table::ProgressSender;
use cellfs_past::HistoryError;
use cellfs_volume::Volume;
use cellfs_volume::committing::mapped_stores::report_lost_stores;
use cellfs_volume::fs::history_tip;
use tokio::time::Instant;

use super::LevelService;
use super::commands::SyncCommand;
use super::reports::ReplicaReport;
use super::wire::{ITEMS_MAX, ReplicaClaim, ReplicaItem};

/// A wait for old versions looks this soon whether they have expired, and then ever less often.
const FIRST_RELISTING_AFTER: Duration = Duration::from_secs(2);
const RELISTING_AFTER_MAX: Duration = Duration::from_secs(60);

impl LevelService {
    /// Serves a `sync`, which fails for a user if files that belong to the volume cannot be part of it.
    pub(super) async fn sync_volume(
        self: &Arc<Self>,
        what: SyncCommand,
        observer: &ProgressSender<ReplicaReport>,
    ) -> CommandResult<ReplicaReport> {
        if what.spares_saves {
            return self.sync_writes(what, observer).await;
        }
        let volume = self.volumes.require(what.of.volume.clone())?;
        self.volumes
            .await_lost_volume(volume.name(), what.demand.timeout)
            .await?;

        // The other writes spread all the same.
        let report = self.sync_writes(what, observer).await?;
        let hidden = self.blocking_with(&volume, |service, volume| {
            Ok(service
                .folders
                .describe_unadopted_files(volume, HiddenFilesWait::UntilCompared))
        });
        let hidden = hidden.await?;
        if hidden.is_empty() {
            return Ok(report);
        }
        Err(CommandError::failed(hidden.join("; ")))
    }

    /// Commits everything that programs have written, and waits for the level.
    async fn sync_writes(
        self: &Arc<Self>,
        what: SyncCommand,
        observer: &ProgressSender<ReplicaReport>,
    ) -> CommandResult<ReplicaReport> {
        let deadline = Instant::now() + what.demand.timeout;
        let volume = self.volumes.require(what.of.volume)?;
        self.volumes.refuse_if_removed(volume.name())?;
        self.check_level(what.demand.level)?;
        let listed = volume.clone();
        let path = what.of.path.clone();
        let spares_saves = what.spares_saves;
        let timeout = what.demand.timeout;
        let writes = self.blocking(move |service| {
            commit_writes(&listed, &path, spares_saves, timeout)?;
            list_writes(service, &listed, &path)
        });
        let mut writes = writes.await?;
        let mut old_versions = std::mem::take(&mut writes.old_versions);
        let heads = writes.view.head_dots();
        let level = what.demand.level;
        let current =
            self.confirm_current(&volume, what.of.path, writes, level, deadline, observer);
        let mut report = current.await?;
        // This node has the old versions, which is all that the lowest levels ask for.
        if !report.reached || !level.waits() || level == ConsistencyLevel::Count(1) {
            return Ok(report);
        }

        let mut patience = FIRST_RELISTING_AFTER;
        while !old_versions.is_empty() {
            let hashes = old_versions.iter().take(ITEMS_MAX);
            let part = ReplicaClaim {
                volume: volume.name().clone(),
                heads: heads.clone(),
                items: hashes.copied().map(ReplicaItem::LfsFile).collect(),
            };
            let until = deadline.min(Instant::now() + patience);
            let old = self.confirm(&part, level, until, Some(observer)).await;
            // A level can count nodes that keep only current versions.
            if old.reached || old.lacking.is_empty() {
                report.has_sole_old_version |= old.nodes < 2;
                old_versions.drain(..part.items.len());
                continue;
            }

            // No node fetches a version that has expired meanwhile, or has turned out to be damaged.
            let listed = volume.clone();
            let kept = self.blocking(move |service| list_old_versions(service, &listed));
            let kept = kept.await?;
            let count = old_versions.len();
            old_versions.retain(|hash| kept.contains(hash));
            if old_versions.len() == count && (until == deadline || Instant::now() < until) {
                return Ok(old);
            }
            patience = RELISTING_AFTER_MAX.min(patience * 2);
        }
        Ok(report)
    }

    /// Waits until all writes but the old versions have reached the level.
    async fn confirm_current(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        path: VolumePath,
        writes: PendingWrites,
        level: ConsistencyLevel,
        deadline: Instant,
        observer: &ProgressSender<ReplicaReport>,
    ) -> CommandResult<ReplicaReport> {
        let PendingWrites { view, pathless, .. } = writes;
        let mut summary = None;
        if path.is_root() {
            let all = self.confirm_all_files(volume, &view, level, deadline, observer);
            summary = all.await;
        }

        let listed = summary.is_none().then_some(path);
        let claim = self.blocking_with(volume, move |service, volume| {
            let claim = service.claim_for(volume, &view, listed.as_ref());
            claim.map_err(CommandError::failed)
        });
        let mut claim = claim.await?;
        if let Some(summary) = summary.take_if(|summary| !summary.reached || pathless.is_empty()) {
            return Ok(summary);
        }
        claim.items.extend(pathless);
        let rest = self.confirm(&claim, level, deadline, Some(observer)).await;
        let is_worse = |summary: &ReplicaReport| rest.reached && summary.durable < rest.durable;
        Ok(summary.filter(is_worse).unwrap_or(rest))
    }
}

/// What a `sync` waits for.
struct PendingWrites {
    view: View,
    /// The objects, and the git-lfs files of branches and tags.
    pathless: Vec<ReplicaItem>,
    old_versions: Vec<[u8; 32]>,
}

/// Returns whether this node can still pass an old version on. No wait mends a damaged one, and its file has been
/// replaced or deleted, so only the health check reports it. Blocking.
fn can_spread(volume: &Volume, item: &InventoryItem) -> bool {
    !item.head.is_some_and(|head| volume.large.is_damaged(&head))
}

/// Returns the SHA-256 of each intact old version that the policy keeps. Blocking.
fn list_old_versions(
    service: &LevelService,
    volume: &Arc<Volume>,
) -> CommandResult<HashSet<[u8; 32]>> {
    let items = inventory::list_pathless_writes(&service.inventory, volume)
        .map_err(CommandError::failed)?;
    let old = items
        .into_iter()
        .filter(|item| item.kind == ContentKind::OldVersion && can_spread(volume, item));
    Ok(old.map(|item| item.sha256.0).collect())
}

/// Commits the writes of the volume. Only a change below `path` that stays is an error. Blocking.
fn commit_writes(
    volume: &Volume,
    path: &VolumePath,
    spares_saves: bool,
    timeout: Duration,
) -> CommandResult<()> {
    let mut committed = if spares_saves {
        volume.flush_for_command(path)
    } else {
        volume.flush_path_within(path, timeout)
    };
    if !path.is_root() {
        committed = committed.and_then(|()| volume.commit_open_files());
    }
    if !spares_saves {
        committed = committed.and_then(|()| report_lost_stores(volume, path));
    }
    committed.map_err(|error| {
        CommandError::failed(format!("cannot commit the writes: {error}")).hint("cellfs status")
    })
}

/// Lists what must spread of the writes below `path`. Blocking.
fn list_writes(
    service: &LevelService,
    volume: &Arc<Volume>,
    path: &VolumePath,
) -> CommandResult<PendingWrites> {
    // The refs come first, so that the heads of the claim include the pushes that name the content.
    let pathless = if path.is_root() {
        inventory::list_pathless_writes(&service.inventory, volume).map_err(CommandError::failed)?
    } else {
        require_replicated(service, volume, path).map(|()| Vec::new())?
    };
    let mut writes = PendingWrites {
        view: volume.view(),
        pathless: Vec::new(),
        old_versions: Vec::new(),
    };
    for item in pathless {
        match item.object {
            None if item.kind == ContentKind::OldVersion => {
                if can_spread(volume, &item) {
                    writes.old_versions.push(item.sha256.0);
                }
            }
            Some(_) if service.members.is_read_only => {}
            Some(entry) => {
                writes.pathless.push(ReplicaItem::Object(entry));
            }
            None => writes.pathless.push(ReplicaItem::LfsFile(item.sha256.0)),
        }
    }
    Ok(writes)
}

/// Fails unless other nodes are to get the path, or its deletion. Blocking.
fn require_replicated(
    service: &LevelService,
    volume: &Volume,
    path: &VolumePath,
) -> CommandResult<()> {
    if let Some(local) = local_paths::local_ancestor(volume, path)? {
        let what = format!("{path} is local: it stays on this node, and has no second copy");
        return Err(CommandError::failed(what).hint(format!(
            "to share it, move it to a name that .cellfsignore does not list; see: cellfs info {}",
            local.for_shell()
        )));
    }
    match service
        .volumes
        .history(volume)
        .file_log(&history_tip(&volume.view()), path, 0)
    {
        Ok(_) | Err(HistoryError::NotFile(_)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
