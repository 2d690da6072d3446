//! Shows a submodule link as an empty directory in the folder.
//!
//! The directory has no record until a program changes it or creates an entry in it. From then on
//! it is an ordinary directory, and the link lies beside it as a conflict copy that the folder does
//! not list. The directory's id follows from the link's id, so renaming or removing the directory
//! finds the link and does the same to it. Callers hold the inode table's lock.

use std::collections::BTreeSet;

use cellfs_base::id::FileId;
use cellfs_commits::journal::JournalPatch;
use cellfs_model::merge::git_import::PATH_BIT;
use cellfs_model::merge::visible::{VersionRef, VisibleEntry, default_mode};
use cellfs_model::record::change::{PENDING_DOT, RecordChange};
use cellfs_model::record::model::FileKind;
use cellfs_model::record::{RecordStore, conflict};

use super::inode::{InodeNumber, VolumeInode};
use super::inode_table::{InodeTable, null_oid};
use crate::VolumeResult;

/// Maps a link's id to its directory's id, and back.
fn partner(id: FileId) -> FileId {
    FileId { n: !id.n, ..id }
}

/// Returns an entry as the folder lists it. A link's directory keeps the link's commit id as its
/// blob, which marks it as a directory without a record.
pub(super) fn in_folder(entry: VisibleEntry) -> Option<VisibleEntry> {
    if entry.kind != FileKind::Gitlink {
        return Some(entry);
    }
    let id = partner(entry.id());
    conflict::parse(&entry.name)
        .is_none()
        .then(|| VisibleEntry {
            kind: FileKind::Dir,
            dirs: vec![id],
            mode: default_mode(FileKind::Dir),
            versions: vec![VersionRef {
                id,
                content: PENDING_DOT,
                location: PENDING_DOT,
                is_latest: true,
            }],
            ..entry
        })
}

impl InodeTable {
    /// Adds the changes that an operation on a submodule's directory implies. Returns the
    /// directories that get their record, for [`Self::mark_recorded`].
    pub(crate) fn add_submodule_changes(
        &self,
        src: RecordStore<'_>,
        patches: &mut Vec<JournalPatch>,
    ) -> VolumeResult<BTreeSet<InodeNumber>> {
        let mut recorded = BTreeSet::new();
        let mut births = Vec::new();
        let mut link_changes = Vec::new();
        for patch in patches.iter() {
            let JournalPatch::Meta(change) = patch else {
                continue;
            };
            let named = match change {
                RecordChange::Move { id, parent, .. } => [Some(id), Some(parent)],
                RecordChange::Create { parent: id, .. }
                | RecordChange::Drop { id, .. }
                | RecordChange::Field { id, .. } => [Some(id), None],
                _ => continue,
            };
            let ids = named.into_iter().flatten();
            for directory in ids.filter_map(|id| self.pushed_directory(*id)) {
                if !directory.shown.blob.is_null()
                    && let Some((parent, name)) = &directory.place
                    && recorded.insert(directory.ino)
                {
                    births.push(JournalPatch::Meta(RecordChange::Create {
                        id: directory.id(),
                        parent: self.inode(*parent)?.id(),
                        name: name.clone(),
                        kind: FileKind::Dir,
                        blob: null_oid(),
                    }));
                }
            }
            link_changes.extend(self.link_change(src, change)?.map(JournalPatch::Meta));
        }
        patches.splice(..0, births);
        patches.append(&mut link_changes);
        Ok(recorded)
    }

    /// Notes that the journal holds the records of these directories.
    pub(crate) fn mark_recorded(&mut self, directories: &BTreeSet<InodeNumber>) {
        for ino in directories {
            if let Some(directory) = self.inodes.get_mut(ino) {
                directory.shown.blob = null_oid();
            }
        }
    }

    /// Only a push creates links, so files that programs created need no lookup.
    fn pushed_directory(&self, id: FileId) -> Option<&VolumeInode> {
        if id.branch & PATH_BIT == 0 {
            return None;
        }
        self.inodes
            .get(self.by_id.get(&id)?)
            .filter(|inode| inode.kind == FileKind::Dir)
    }

    /// Repeats the rename or removal of a submodule's directory for its link.
    fn link_change(
        &self,
        src: RecordStore<'_>,
        change: &RecordChange,
    ) -> VolumeResult<Option<RecordChange>> {
        let (RecordChange::Move { id, base: seen, .. }
        | RecordChange::Drop {
            id, location: seen, ..
        }) = change
        else {
            return Ok(None);
        };
        if self.pushed_directory(*id).is_none() {
            return Ok(None);
        }

        let id = partner(*id);
        let record = self.view.state.record(src, id)?;
        let Some(link) = record.filter(|record| record.kind() == Some(FileKind::Gitlink)) else {
            return Ok(None);
        };
        // The directory's dots cover an earlier rename that the view does not show yet.
        let mut location = [seen.as_slice(), &[PENDING_DOT]].concat();
        location.extend(link.location.iter().map(|place| place.stamp.dot()));
        Ok(Some(match change.clone() {
            RecordChange::Move {
                parent, name, prev, ..
            } => RecordChange::Move {
                id,
                base: location,
                parent,
                name,
                prev,
            },
            _ => RecordChange::Drop {
                id,
                content: link
                    .content
                    .iter()
                    .map(|version| version.stamp.dot())
                    .collect(),
                location,
            },
        }))
    }
}
