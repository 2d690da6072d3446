//! Selects a file's merge driver (merge rule 15) by path, using the `.gitattributes` files of the
//! draft.
//!
//! `.gitattributes` files are merged first, always with the text driver. A driver can change while
//! the file's record stays the same, so `StateDraft::derive_parts` revisits every multi-version
//! file after an attribute or directory change.

use std::sync::Arc;

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::stamp::Stamp;
use cellfs_storage::git::objects::ObjectKind;

use crate::merge_drivers::attributes;
use crate::merge_drivers::attributes::{FILE_NAME, GitAttributesFile};
use crate::merge_drivers::{BYTES_MAX, MergeDriver};
use crate::record::RecordResult;
use crate::record::draft::StateDraft;
use crate::record::git_tree;
use crate::record::model::{FileKind, Record};
use crate::record::state::NameEntry;

/// Files nested deeper use the default driver.
const DEPTH_MAX: usize = 4096;

/// Returns whether the entry is a `.gitattributes` file.
pub fn is_attributes_file(place: &NameEntry) -> bool {
    place.name.as_bytes() == FILE_NAME.as_bytes()
}

impl StateDraft<'_> {
    /// Returns the driver for the record's visible path.
    pub(crate) fn driver_of(&mut self, record: &Record) -> RecordResult<MergeDriver> {
        let Some(place) = record.name_entry().filter(|p| !is_attributes_file(p)) else {
            return Ok(MergeDriver::default());
        };
        let mut names = vec![place.name];
        let mut at = place.parent;
        while at != FileId::ROOT {
            let above = self.name_entry(at)?;
            let Some(above) = above.filter(|_| names.len() < DEPTH_MAX) else {
                return Ok(MergeDriver::default());
            };
            names.push(above.name);
            at = above.parent;
        }
        names.reverse();
        let mut files = Vec::new();
        let mut dirs = vec![FileId::ROOT];
        let mut path: Vec<u8> = Vec::new();
        for name in &names {
            if let Some(bytes) = self.attributes_in(&dirs)? {
                files.push(GitAttributesFile {
                    dir: path.clone(),
                    bytes: bytes.to_vec(),
                });
            }
            path = git_tree::join_path(&path, name.as_bytes());
            dirs = self.dirs_at(&dirs, name)?;
        }
        Ok(attributes::driver(&files, &path))
    }

    /// Returns the records at `name` in a unified directory with the ids `dirs`.
    fn records_at_name(&self, dirs: &[FileId], name: &EntryName) -> RecordResult<Vec<Record>> {
        let mut out = Vec::new();
        for dir in dirs {
            for id in self.files_at(*dir, name)? {
                out.extend(self.record(id)?);
            }
        }
        Ok(out)
    }

    fn dirs_at(&self, dirs: &[FileId], name: &EntryName) -> RecordResult<Vec<FileId>> {
        let all = self.records_at_name(dirs, name)?;
        let dirs = all.iter().filter(|r| r.kind() == Some(FileKind::Dir));
        let mut ids: Vec<FileId> = dirs.map(|r| r.id).collect();
        ids.sort_unstable();
        ids.dedup();
        Ok(ids)
    }

    /// Returns the content of the directory's visible `.gitattributes`, if any.
    fn attributes_in(&mut self, dirs: &[FileId]) -> RecordResult<Option<Arc<Vec<u8>>>> {
        if let Some(known) = self.attributes.get(dirs) {
            return Ok(known.clone());
        }
        let Ok(name) = EntryName::new(FILE_NAME) else {
            return Ok(None);
        };
        let all = self.records_at_name(dirs, &name)?;
        let mut bytes = None;
        if all.iter().all(|r| r.kind() != Some(FileKind::Dir)) {
            let best = all.iter().filter_map(latest).max();
            if let Some((_, _, _, FileKind::File, blob)) = best {
                let read = self.src.objs.get(&blob, ObjectKind::Blob)?;
                bytes = Some(read).filter(|b| b.len() <= BYTES_MAX);
            }
        }
        self.attributes.insert(dirs.to_vec(), bytes.clone());
        Ok(bytes)
    }
}

type VersionRank = (Stamp, Stamp, FileId, FileKind, cellfs_base::id::Oid);

/// Returns the file's highest-ranked version not marked as a conflict copy.
fn latest(record: &Record) -> Option<VersionRank> {
    let place = record.visible_location()?;
    let free = record.visible_versions().iter();
    let free = free.filter(|c| !c.copy_at.contains(&place.stamp.dot()));
    free.map(|c| {
        let blob = record.merged_blob(c).unwrap_or(c.blob);
        (c.stamp.max(place.stamp), c.stamp, record.id, c.kind, blob)
    })
    .max()
}
