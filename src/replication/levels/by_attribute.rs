//! Waits for the levels that the attribute `level` gives to the writes of HTTP, SFTP and pushes.
//!
//! Invariant: the writes are committed before the wait, and a missed level changes nothing. Threads: the runtime,
//! with disk access on blocking threads.

use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_base::path::VolumePath;
use cellfs_base::readable::format_count;
use cellfs_cell::blocking::Blocking;
use cellfs_commits::view::View;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_storage::chunk::Sha256;
use cellfs_storage::chunk::pointer::{POINTER_BYTES_MAX, parse_pointer};
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};
use cellfs_volume::history::path_levels::{
    WriteWithLevel, WrittenContent, level_at, list_pushed_levels,
};
use cellfs_volume::{RequestedRefUpdate, Volume, VolumeResult};
use futures::future::join_all;
use tokio::time::{Duration, Instant};

use super::LevelService;
use super::reports::ReplicaReport;
use super::wire::{ReplicaClaim, ReplicaItem};

/// How long a client waits for a level. An `fsync` in a folder waits as long.
pub const LEVEL_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the content that a blob names, if the blob is a git-lfs pointer.
fn read_pointer(volume: &Volume, blob: &Oid) -> VolumeResult<Option<Sha256>> {
    if volume.repo.size(blob)? >= POINTER_BYTES_MAX as u64 {
        return Ok(None);
    }
    let bytes = volume.repo.get(blob, ObjectKind::Blob)?;
    Ok(parse_pointer(&bytes).map(|(sha256, _)| sha256))
}

fn group_by_level(writes: Vec<WriteWithLevel>) -> Vec<Vec<WriteWithLevel>> {
    let mut groups: Vec<Vec<WriteWithLevel>> = Vec::new();
    for write in writes {
        match groups
            .iter_mut()
            .find(|group| group[0].level == write.level)
        {
            Some(group) => group.push(write),
            None => groups.push(vec![write]),
        }
    }
    groups
}

impl LevelService {
    /// Waits until some writes in a view have reached their levels, or until the deadline. Reports a missed level, or
    /// else the level that asks for the most nodes. Without writes, there is no report.
    pub async fn confirm_levels(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        view: &View,
        writes: Vec<WriteWithLevel>,
        deadline: Instant,
    ) -> CommandResult<Option<ReplicaReport>> {
        let waits = group_by_level(writes)
            .into_iter()
            .map(|group| self.confirm_group(volume, view.clone(), group, deadline));
        let reports: CommandResult<Vec<_>> = join_all(waits).await.into_iter().collect();
        Ok(reports?.into_iter().max_by_key(ReplicaReport::rank))
    }

    /// Waits for some writes, all of which have the same level.
    async fn confirm_group(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        view: View,
        writes: Vec<WriteWithLevel>,
        deadline: Instant,
    ) -> CommandResult<ReplicaReport> {
        let level = writes[0].level;
        let claim = self.blocking_with(volume, move |this, volume| {
            this.claim_writes(volume, &view, &writes)
        });
        Ok(self.confirm(&claim.await?, level, deadline, None).await)
    }

    /// Waits until the committed file at `path` has reached its level. Returns a sentence if it has not.
    pub async fn await_file_level(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        path: VolumePath,
    ) -> CommandResult<Option<String>> {
        let view = volume.view();
        let read = view.clone();
        let writes = self.blocking(move |_| {
            let level = level_at(&read, &path)?;
            let content = WrittenContent::InFolder;
            Ok(Vec::from_iter(level.map(|level| WriteWithLevel {
                path,
                level,
                content,
            })))
        });
        let mut misses = self.await_levels(volume, view, writes.await?).await?;
        Ok(misses.pop())
    }

    /// Waits until the files that a push has changed have reached their levels. `before` is a view from before the
    /// push, and `updates` are the accepted ones. Returns a sentence for each missed level.
    pub async fn await_push_levels(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        before: View,
        updates: Vec<RequestedRefUpdate>,
    ) -> CommandResult<Vec<String>> {
        let view = volume.view();
        let after = view.clone();
        let writes = volume
            .blocking(move |volume| Ok(list_pushed_levels(volume, &before, &after, &updates)?));
        self.await_levels(volume, view, writes.await?).await
    }

    async fn await_levels(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        view: View,
        writes: Vec<WriteWithLevel>,
    ) -> CommandResult<Vec<String>> {
        let waits = group_by_level(writes)
            .into_iter()
            .map(|group| self.await_level(volume, view.clone(), group));
        let outcomes = self.stop.run_until_cancelled(join_all(waits)).await;
        let outcomes = outcomes.ok_or_else(|| CommandError::failed("the node is shutting down"))?;
        outcomes.into_iter().filter_map(Result::transpose).collect()
    }

    /// Like [`Self::confirm_group`], and returns a sentence if the level is missed.
    async fn await_level(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        view: View,
        writes: Vec<WriteWithLevel>,
    ) -> CommandResult<Option<String>> {
        let level = writes[0].level;
        let mut subject = format!("/{}", writes[0].path);
        if let more @ 1.. = writes.len() as u64 - 1 {
            subject = format!(
                "{subject} and {}",
                format_count(more, "other file", "other files")
            );
        }

        let deadline = Instant::now() + LEVEL_TIMEOUT;
        let report = self.confirm_group(volume, view, writes, deadline).await?;
        if report.reached {
            return Ok(None);
        }
        let shortfall = report.describe_shortfall();
        let lacking = report.describe_lacking();
        Ok(Some(format!(
            "level={level} is not reached for {subject}: {shortfall}; {lacking}"
        )))
    }

    /// Returns the claim for some writes. A large file counts only the members that keep it. Blocking.
    fn claim_writes(
        &self,
        volume: &Arc<Volume>,
        view: &View,
        writes: &[WriteWithLevel],
    ) -> CommandResult<ReplicaClaim> {
        let claim_for = |path| {
            self.claim_for(volume, view, path)
                .map_err(CommandError::failed)
        };
        let mut items = Vec::new();
        let mut needs_commits = false;
        for write in writes {
            let known = items.len();
            match write.content {
                WrittenContent::InFolder => {
                    let mut found = claim_for(Some(&write.path))?.items;
                    found.retain(|item| !matches!(item, ReplicaItem::Commits));
                    items.extend(found);
                }
                WrittenContent::InRef(blob) => {
                    // A pointer whose content was never uploaded is only a small file.
                    if let Some(sha256) = read_pointer(volume, &blob)?
                        && self.objects.object_head(volume, sha256.0)?.is_some()
                    {
                        items.push(ReplicaItem::LfsFile(sha256.0));
                    }
                }
                WrittenContent::RemovedFromRef => {}
            }
            needs_commits |= items.len() == known;
        }
        if needs_commits {
            items.insert(0, ReplicaItem::Commits);
        }
        Ok(ReplicaClaim {
            items,
            ..claim_for(None)?
        })
    }
}
