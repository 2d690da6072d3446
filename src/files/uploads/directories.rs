//! Lets drafts follow their directories when others than their own clients move or delete those.
//!
//! Invariant: a draft that a client has open is never dropped. Its commit creates a deleted directory again.

use std::sync::Arc;

use cellfs_base::id::VolumeName;
use cellfs_base::path::VolumePath;
use cellfs_base::sync::lock;
use cellfs_base::tasks;
use cellfs_volume::Volume;

use super::shared_file::{SharedFile, SharedFileTurn};
use super::{UploadResult, UploadService};

/// What has become of the directory of a draft.
#[derive(Debug, PartialEq, Eq)]
enum DirectoryFate {
    Stayed,
    /// Has the new path of the draft.
    Moved(VolumePath),
    Deleted,
}

/// Blocking.
fn find_fate(volume: &Volume, file: &SharedFile) -> UploadResult<DirectoryFate> {
    let summary = file.summary();
    let mut names = summary.place.path.names();
    let directory = summary
        .draft
        .as_ref()
        .and_then(|draft| draft.record.directory);
    drop(summary);
    let (Some(directory), Some(name)) = (directory, names.pop()) else {
        return Ok(DirectoryFate::Stayed);
    };
    let before = VolumePath::from_names(&names);
    let found = volume.history().follow_directory(directory, &before)?;
    Ok(match found {
        Some(now) if now == before => DirectoryFate::Stayed,
        Some(now) => DirectoryFate::Moved(now.join(&name)),
        None => DirectoryFate::Deleted,
    })
}

impl UploadService {
    /// Brings the drafts of a volume up to date with its directories. The caller holds no turn.
    pub(super) async fn follow_directories(&self, id: &VolumeName) {
        let mut files = self.list_files();
        files.retain(|file| {
            let summary = file.summary();
            summary.place.volume == *id && summary.draft.is_some()
        });
        let Some(volume) = self.volumes.get(id).filter(|_| !files.is_empty()) else {
            return;
        };
        let followed = Some((id.clone(), volume.view().state));
        if *lock(&self.state.followed) == followed {
            return;
        }

        let affected = tasks::spawn_blocking(move || {
            let has_stayed =
                |file: &Arc<SharedFile>| find_fate(&volume, file) == Ok(DirectoryFate::Stayed);
            files.retain(|file| !has_stayed(file));
            files
        });
        let affected = affected.await.unwrap_or_default();
        for file in &affected {
            let draft = file.summary().draft.clone();
            let Some(draft) = draft else { continue };
            let turn = SharedFileTurn::take(self, &draft.record.client, file).await;
            if let Err(error) = turn.follow_directory().await {
                tracing::warn!(place = ?turn.place(), %error, "an upload cannot follow its directory");
            }
        }
        // A draft whose directory is gone must be looked at again once its clients have left.
        if affected.is_empty() {
            *lock(&self.state.followed) = followed;
        }
    }
}

impl SharedFileTurn<'_> {
    /// Moves the draft along with its directory, also if the folder has moved that only just now.
    pub(super) async fn follow_settled_directory(&self) -> UploadResult<()> {
        let path = self.place().path;
        self.on_disk(move |_, volume| Ok(volume.settle(&[&path])?))
            .await?;
        match self.find_fate().await? {
            DirectoryFate::Moved(path) => self.move_to(path).await,
            DirectoryFate::Stayed | DirectoryFate::Deleted => Ok(()),
        }
    }

    async fn follow_directory(&self) -> UploadResult<()> {
        let fate = self.find_fate().await?;
        let is_unfinished = self.file.summary().unfinished_upload().is_some();
        match fate {
            DirectoryFate::Moved(path) if self.is_named() => self.move_to(path).await?,
            DirectoryFate::Deleted if is_unfinished => {
                tracing::info!(place = ?self.place(), "an unfinished upload goes with its directory");
                self.remove_name().await;
            }
            _ => {}
        }
        Ok(())
    }

    async fn find_fate(&self) -> UploadResult<DirectoryFate> {
        let file = self.file.clone();
        self.on_disk(move |_, volume| find_fate(volume, &file))
            .await
    }
}
