//! Looks up paths in the present or in the past, as far as the caller may see them.

use cellfs_base::access::LinkTarget;
use cellfs_base::listing::EntryDescription;
use cellfs_base::path::VolumePath;
use cellfs_commits::view::View;
use cellfs_export::CloneFilter;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::link_target;
use cellfs_model::record::model::XattrName;
use cellfs_past::conflicts::kind_name;
use cellfs_past::snapshot::{SnapshotEntry, VolumeSnapshot};
use cellfs_past::{HistoryError, VolumeHistory};
use serde::{Deserialize, Serialize};

use super::change::{PathChange, USER_XATTRS};
use super::{PathRefusal, PathResult, is_reserved};
use crate::Volume;
use crate::fs::history_tip;

/// Which files a reader sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PathVisibility {
    /// Every file of the folder.
    Folder,
    /// The files that a clone has.
    Clone,
}

/// The attributes of a file or directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathStatus {
    /// The type, size and version.
    pub description: EntryDescription,
    /// The permission bits.
    pub mode: u32,
    /// The modification time in nanoseconds since 1970.
    pub modified_ns: i64,
    /// The user and the group. Without one, the entry belongs to the owner of each mount.
    pub owner: (Option<u32>, Option<u32>),
    /// The extended attributes whose names start with `user.`, sorted by name.
    pub xattrs: Vec<(XattrName, Vec<u8>)>,
}

/// Reads one state of a volume.
#[derive(Debug)]
pub struct PathReader {
    /// The view from which the state was reached.
    pub view: View,
    /// The state.
    pub snapshot: VolumeSnapshot,
    pub(super) history: VolumeHistory,
    pub(super) filter: Option<CloneFilter>,
    /// Below this many names, the reader sees no repository and no trash.
    pub(super) present_below: Option<usize>,
}

impl PathReader {
    /// Opens the state at the time or version `at`, or else the present with all finished writes
    /// to `path`.
    ///
    /// # Errors
    /// Fails if `at` names no state, or if the volume cannot be read.
    pub fn open(
        volume: &Volume,
        history: VolumeHistory,
        path: &VolumePath,
        at: Option<&str>,
        visibility: PathVisibility,
    ) -> PathResult<Self> {
        let mut view = volume.settled_view(path);
        if visibility == PathVisibility::Clone {
            volume.release_unignored_files()?;
            view = volume.view();
        }

        let now = history_tip(&view);
        let snapshot = match at {
            Some(at) => history.snapshot_at(&now, at)?,
            None => history.current_snapshot(&now),
        };
        let mut filter = None;
        if visibility == PathVisibility::Clone {
            if let Some(commit) = snapshot.plain_commit()
                && !volume.export.unexported_objects(vec![commit])?.is_empty()
            {
                return Err(HistoryError::NoSpec(at.unwrap_or_default().to_owned()).into());
            }
            let commits = snapshot.content_commits()?;
            filter = Some(volume.export.clone_filter(&view, &commits)?);
        }
        Ok(Self {
            view,
            snapshot,
            history,
            filter,
            present_below: None,
        })
    }

    /// Hides the repositories and trashes that lie below the first `depth` names of a path, if a depth is given.
    #[must_use]
    pub fn with_present_below(mut self, depth: Option<usize>) -> Self {
        self.present_below = depth;
        self
    }

    /// Fails as for a missing path unless the reader's view has a link's target there.
    ///
    /// # Errors
    /// Also fails if the state cannot be read.
    pub fn require_target(
        &self,
        volume: &Volume,
        path: &VolumePath,
        target: LinkTarget,
    ) -> PathResult<()> {
        let at = IntentContext {
            src: volume.source(&self.view),
            state: &self.view.state,
        };
        if !link_target::has_target(at, path, target)? {
            return Err(PathRefusal::NotFound(path.clone()).into());
        }
        Ok(())
    }

    /// Returns the entry at a path, unless the path is missing or hidden.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn find(&self, path: &VolumePath) -> PathResult<Option<SnapshotEntry>> {
        let Some(entry) = self.snapshot.find(path)?.filter(|_| !is_reserved(path)) else {
            return Ok(None);
        };
        Ok((!self.hides(path, entry.dir.is_some())?).then_some(entry))
    }

    /// Like [`Self::find`], for a path that must exist.
    ///
    /// # Errors
    /// Fails if the path is missing or hidden, or if the state cannot be read.
    pub fn require(&self, path: &VolumePath) -> PathResult<SnapshotEntry> {
        Ok(self
            .find(path)?
            .ok_or_else(|| PathRefusal::NotFound(path.clone()))?)
    }

    /// Returns the attributes of a file or directory.
    ///
    /// # Errors
    /// See [`Self::require`].
    pub fn stat(&self, path: &VolumePath) -> PathResult<PathStatus> {
        let mut entry = self.require(path)?;
        entry.xattrs.retain(|name, _| name.starts_with(USER_XATTRS));
        Ok(PathStatus {
            description: self.describe(&entry)?,
            mode: entry.mode,
            modified_ns: entry.mtime,
            owner: (entry.uid, entry.gid),
            xattrs: entry.xattrs.into_iter().collect(),
        })
    }

    /// Judges the write of a file before its content arrives. The commit judges again.
    ///
    /// # Errors
    /// Fails if a directory is at the path or a condition does not hold.
    pub fn check_write(&self, change: &PathChange) -> PathResult<()> {
        let entry = self.find(&change.path)?;
        if entry.as_ref().is_some_and(|entry| entry.dir.is_some()) {
            return Err(PathRefusal::IsDirectory(change.path.clone()).into());
        }
        change.check_conditions(entry.as_ref(), || self.snapshot.change_time(&change.path))
    }

    /// Returns whether the reader may not see a file or directory at a path.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn hides(&self, path: &VolumePath, is_directory: bool) -> PathResult<bool> {
        let verdict = self
            .filter
            .as_ref()
            .map(|filter| filter.hides_path(path, is_directory));
        Ok(verdict.transpose()?.unwrap_or(false) || self.hides_as_past(path)?)
    }

    /// Returns whether [`Self::hides`] holds for a file or for a directory at `path`.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn hides_file_or_directory(&self, path: &VolumePath) -> PathResult<bool> {
        for is_directory in [false, true] {
            if self.hides(path, is_directory)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns an entry's type, size and version.
    ///
    /// # Errors
    /// Fails if the entry's content is not in the repository.
    pub fn describe(&self, entry: &SnapshotEntry) -> PathResult<EntryDescription> {
        Ok(EntryDescription {
            kind: kind_name(entry.kind).into(),
            size: self.snapshot.size(entry)?,
            modified: entry.mtime.div_euclid(1_000_000_000),
            etag: entry.tag(),
        })
    }

    /// Returns the name under which this state can be opened again.
    ///
    /// # Errors
    /// Fails if a commit cannot be read.
    pub fn version(&self) -> PathResult<Option<String>> {
        Ok(self.history.version_of(&self.snapshot)?)
    }
}
