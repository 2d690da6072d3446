//! Shows a submodule link as an empty directory in the folder.
//!
//! The directory has no record until a program changes it or creates an entry in it. From then on
//! it is an ordinary directory, and the link lies beside it as a conflict copy that the folder does
//! not list. The directory's id follows from the link's id, so renaming or removing the directory
//! finds the link and does the same to it. Callers hold the inode table's lock.

use std::collections::BTreeSet;

use super::VolumeResult;
use super::inode::{Ino, Inode};
use super::live::Live;
use crate::base::id::{FileId, Oid};
use crate::journal::Patch;
use crate::merge::shown::{Shown, Version, default_mode};
use crate::merge::stock::PATH_BIT;
use crate::record::change::{Change, OWN};
use crate::record::model::Kind;
use crate::record::{Source, conflict};

/// Maps a link's id to its directory's id, and back.
fn partner(id: FileId) -> FileId {
    FileId { n: !id.n, ..id }
}

/// Returns an entry as the folder lists it. A link's directory keeps the link's commit id as its
/// blob, which marks it as a directory without a record.
pub(super) fn in_folder(entry: Shown) -> Option<Shown> {
    if entry.kind != Kind::Gitlink {
        return Some(entry);
    }
    let id = partner(entry.id());
    conflict::parse(&entry.name).is_none().then(|| Shown {
        kind: Kind::Dir,
        dirs: vec![id],
        mode: default_mode(Kind::Dir),
        versions: vec![Version {
            id,
            content: OWN,
            location: OWN,
            first: true,
        }],
        ..entry
    })
}

impl Live {
    /// Adds the changes that an operation on a submodule's directory implies. Returns the
    /// directories that get their record, for [`Self::mark_recorded`].
    pub(super) fn add_submodule_changes(
        &self,
        src: Source<'_>,
        patches: &mut Vec<Patch>,
    ) -> VolumeResult<BTreeSet<Ino>> {
        let (mut recorded, mut births, mut link_changes) =
            (BTreeSet::new(), Vec::new(), Vec::new());
        for patch in patches.iter() {
            let Patch::Meta(change) = patch else { continue };
            let named = match change {
                Change::Move { id, parent, .. } => [Some(id), Some(parent)],
                Change::Born { parent: id, .. }
                | Change::Drop { id, .. }
                | Change::Field { id, .. } => [Some(id), None],
                _ => continue,
            };
            for directory in named
                .into_iter()
                .flatten()
                .filter_map(|id| self.pushed_directory(*id))
            {
                if !directory.shown.blob.is_null()
                    && let Some((parent, name)) = &directory.place
                    && recorded.insert(directory.ino)
                {
                    births.push(Patch::Meta(Change::Born {
                        id: directory.id(),
                        parent: self.inode(*parent)?.id(),
                        name: name.clone(),
                        kind: Kind::Dir,
                        blob: Oid::null(gix::hash::Kind::Sha1),
                    }));
                }
            }
            link_changes.extend(self.link_change(src, change)?.map(Patch::Meta));
        }
        patches.splice(..0, births);
        patches.append(&mut link_changes);
        Ok(recorded)
    }

    /// Notes that the journal holds the records of these directories.
    pub(super) fn mark_recorded(&mut self, directories: &BTreeSet<Ino>) {
        for ino in directories {
            if let Some(directory) = self.inodes.get_mut(ino) {
                directory.shown.blob = Oid::null(gix::hash::Kind::Sha1);
            }
        }
    }

    /// Only a push creates links, so files that programs created need no lookup.
    fn pushed_directory(&self, id: FileId) -> Option<&Inode> {
        if id.branch & PATH_BIT == 0 {
            return None;
        }
        self.inodes
            .get(self.by_id.get(&id)?)
            .filter(|inode| inode.kind == Kind::Dir)
    }

    /// Repeats the rename or removal of a submodule's directory for its link.
    fn link_change(&self, src: Source<'_>, change: &Change) -> VolumeResult<Option<Change>> {
        let (Change::Move { id, base: seen, .. }
        | Change::Drop {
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
        let Some(link) = record.filter(|record| record.kind() == Some(Kind::Gitlink)) else {
            return Ok(None);
        };
        // The directory's dots cover an earlier rename that the view does not show yet.
        let mut location = [seen.as_slice(), &[OWN]].concat();
        location.extend(link.location.iter().map(|place| place.stamp.dot()));
        Ok(Some(match change.clone() {
            Change::Move {
                parent, name, prev, ..
            } => Change::Move {
                id,
                base: location,
                parent,
                name,
                prev,
            },
            _ => Change::Drop {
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
