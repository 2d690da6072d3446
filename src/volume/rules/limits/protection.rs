//! The rules of a protected volume: content never changes, and only a new entry can be renamed.
//!
//! An empty file has nothing to protect, so a program can create a file, and then write the content or remove the file.

use cellfs_base::clock;
use cellfs_base::volume_limits::LimitRefusal;
use cellfs_commits::store::VolumeStore;
use cellfs_model::record::RecordStore;
use cellfs_model::record::model::{FileKind, FileVersion, Record};
use cellfs_model::record::state::RecordState;

use super::LimitEnforcer;
use super::usage::describe_content;
use crate::VolumeResult;
use crate::inodes::inode::VolumeInode;
use crate::inodes::inode_table::InodeTable;

/// For this long after its last write, a temporary file can get its final name.
const NEW_FOR_MS: u64 = 60_000;

fn is_recent(time_ms: u64) -> bool {
    time_ms.abs_diff(clock::now_ms()) <= NEW_FOR_MS
}

impl LimitEnforcer {
    /// Fails if the inode's content must not be overwritten, replaced or removed.
    pub(crate) fn check_overwrite(&self, inode: &VolumeInode) -> Result<(), LimitRefusal> {
        if inode.kind == FileKind::File && inode.data.is_empty() {
            Ok(())
        } else {
            self.require_unprotected(&inode.shown.name)
        }
    }

    /// Fails if the inode must keep its name.
    pub(crate) fn check_move(&self, table: &InodeTable, inode: &VolumeInode) -> VolumeResult<()> {
        let Err(refusal) = self.require_unprotected(&inode.shown.name) else {
            return Ok(());
        };
        let is_uncommitted = inode.writers > 0
            || table.is_dirty(inode.ino)
            || table.uncommitted.is_committing(inode.ino);
        let record = table
            .view
            .state
            .record(self.store.source(&table.view), inode.id())?;
        let mut versions = record.iter().flat_map(Record::visible_versions);
        if is_uncommitted
            || is_recent(inode.created_ms)
            || versions.any(|version| is_recent(version.stamp.hlc.wall_ms()))
        {
            Ok(())
        } else {
            Err(refusal.into())
        }
    }
}

/// Fails unless the state `after` keeps the content and the names of the state `before`.
pub(super) fn check_states(
    store: &VolumeStore,
    src: RecordStore<'_>,
    [before, after]: [&RecordState; 2],
) -> VolumeResult<()> {
    let describe =
        |version: &FileVersion| describe_content(store, src.objs, version.kind, &version.blob);
    // A git-lfs pointer becomes a large file when its content arrives.
    let keeps = |new: &FileVersion, old: &FileVersion| {
        (new.kind, new.blob) == (old.kind, old.blob)
            || describe(old)
                .1
                .is_some_and(|sha256| describe(new).1 == Some(sha256))
    };
    let is_empty = |version: &FileVersion| {
        version.kind == FileKind::File && store.repo.size(&version.blob).is_ok_and(|size| size == 0)
    };
    let is_new = |version: &FileVersion| is_recent(store.commit_times().time_of(version.stamp).ms);
    let mut broken = None;
    src.visit_changed([before.ids, after.ids], |_, old: Option<&Record>, new| {
        let Some(old) = old.filter(|record| record.is_visible() && broken.is_none()) else {
            return Ok(());
        };
        let names = before.name_entries(src, old)?;
        let versions = old.visible_versions();
        let mut is_kept = !versions.is_empty() && versions.iter().all(is_empty);
        if let Some(new) = new.filter(|record| record.is_visible()) {
            let new_names = after.name_entries(src, new)?;
            let is_renamed = new_names.len() >= names.len() && versions.iter().all(is_new);
            let has_content = |old| new.visible_versions().iter().any(|new| keeps(new, old));
            is_kept |= versions
                .iter()
                .all(|version| has_content(version) || is_empty(version))
                && (is_renamed || names.iter().all(|name| new_names.contains(name)));
        }
        if !is_kept {
            broken = Some(
                names
                    .first()
                    .map_or_else(|| "a hard link".to_owned(), |link| link.name.to_string()),
            );
        }
        Ok(())
    })?;
    broken.map_or(Ok(()), |name| Err(LimitRefusal::Protected(name).into()))
}
