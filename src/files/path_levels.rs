//! Makes a write wait for the levels that the attribute `level` gives its paths.
//!
//! Invariant: the wait follows the commit, and a missed level changes nothing. Threads: the runtime, with disk access on
//! blocking threads.

use std::sync::Arc;

use cellfs_commits::view::View;
use cellfs_replication::levels::by_attribute::LEVEL_TIMEOUT;
use cellfs_replication::levels::reports::ReplicaReport;
use cellfs_volume::Volume;
use cellfs_volume::fs::by_path::{PathChange, PathEdit};
use cellfs_volume::history::path_levels::{EditedPath, list_changed_levels, list_edited_levels};
use tokio::time::Instant;

use super::error::{FilesError, FilesResult};
use super::store::FilesStore;

pub(super) fn list_edited_paths(changes: &[PathChange]) -> Vec<EditedPath> {
    let mut edits = Vec::new();
    for change in changes {
        let path = change.path.clone();
        match change.edit {
            PathEdit::Transfer { is_copy: true, .. } => {}
            PathEdit::Delete { .. } | PathEdit::Transfer { .. } | PathEdit::Rename(_) => {
                edits.push(EditedPath::Removed(path));
            }
            _ if path.is_root() => {}
            _ => edits.push(EditedPath::Written(path)),
        }
        edits.extend(change.destination().cloned().map(EditedPath::Arrived));
    }
    edits
}

/// The state of a volume before a write. A deletion takes the files along whose levels it must reach.
pub struct LevelWatch {
    store: Arc<FilesStore>,
    volume: Arc<Volume>,
    before: View,
}

cellfs_base::opaque_debug!(LevelWatch);

impl LevelWatch {
    pub(super) fn begin(store: Arc<FilesStore>, volume: Arc<Volume>) -> Self {
        let before = volume.view();
        Self {
            store,
            volume,
            before,
        }
    }

    /// Waits until all files that have changed since have reached their levels, and fails if one has not.
    pub async fn require_levels(self) -> FilesResult<()> {
        match self.confirm(None, Instant::now() + LEVEL_TIMEOUT).await? {
            Some(report) if !report.reached => Err(FilesError::LevelMissed(report)),
            _ => Ok(()),
        }
    }

    /// Waits for the paths of committed `edits`, or else for all changed files. There is no report if none has a level.
    pub(super) async fn confirm(
        self,
        edits: Option<Vec<EditedPath>>,
        deadline: Instant,
    ) -> FilesResult<Option<ReplicaReport>> {
        let after = self.volume.view();
        let view = after.clone();
        let volume = self.volume.clone();
        let before = self.before;
        let list = move |_: &FilesStore| {
            Ok(match edits {
                Some(edits) => list_edited_levels(&volume, &before, &after, &edits)?,
                None => list_changed_levels(&volume, &before, &after)?,
            })
        };
        let writes = self.store.read_on_disk(list).await?;
        let levels = &self.store.levels;
        Ok(levels
            .confirm_levels(&self.volume, &view, writes, deadline)
            .await?)
    }
}
