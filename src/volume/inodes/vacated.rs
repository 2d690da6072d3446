//! The files that have just left their names, and that the rest of a save may bring back.
//!
//! Threads: any.

use std::sync::Arc;

use cellfs_base::clock;
use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::stamp::Dot;
use cellfs_model::merge::intent;
use cellfs_model::merge::trash::INFO_SUFFIX;
use cellfs_model::merge::visible::{VersionRef, VisibleEntry};
use cellfs_model::record::change::{PENDING_DOT, RecordChange};
use cellfs_model::record::model::Record;
use cellfs_model::record::tenure::Tenure;

use super::inode::{InodeAttr, InodeNumber};
use crate::history::view::HeadInfo;

/// How long a vacated name waits for an editor's new file.
const RESUME_MS: u64 = 10_000;

/// The file that last had a name.
#[derive(Debug, Clone)]
pub(crate) struct FormerFile {
    /// The file's last view entry at that name.
    pub(crate) shown: VisibleEntry,
    left_at_ms: u64,
    /// The last commit that changed the mode, the owner or an extended attribute.
    attributes_set: Option<Dot>,
    /// The other versions of the file, which were shown as conflict copies.
    copies: Vec<Dot>,
}

impl FormerFile {
    /// Describes a file that leaves its name now. The versions in `own` are no conflict copies.
    pub(crate) fn new(shown: &VisibleEntry, record: Option<&Record>, own: &[VersionRef]) -> Self {
        let changed = record.and_then(|record| record.fields.last_change());
        let siblings = |record| intent::sibling_dots(record, own);
        Self {
            shown: shown.clone(),
            left_at_ms: clock::now_ms(),
            attributes_set: changed.map(|stamp| stamp.dot()),
            copies: record.into_iter().flat_map(siblings).collect(),
        }
    }

    /// Returns whether a new file at the name may still continue this file.
    pub(crate) fn is_resumable(&self) -> bool {
        // The next information file of a name describes another item of the trash.
        let is_of_trash = self.shown.name.as_bytes().ends_with(INFO_SUFFIX);
        !is_of_trash && clock::now_ms().saturating_sub(self.left_at_ms) <= RESUME_MS
    }

    /// Returns the changes that give the file a name again. `at_backup` has its versions at a backup's name, if any.
    pub(crate) fn plan_return(
        &self,
        parent: FileId,
        name: &EntryName,
        at_backup: &[VersionRef],
    ) -> Vec<RecordChange> {
        let id = self.shown.id();
        let versions = &self.shown.versions;
        // Content dots come first: if the file must be revived, the content's commit provides the record.
        let mut base = Vec::from_iter(versions.iter().map(|version| version.content));
        base.extend(versions.iter().map(|version| version.location));
        base.extend(self.attributes_set);
        base.push(PENDING_DOT);
        base.extend(at_backup.iter().map(|version| version.location));
        let mut changes = vec![RecordChange::Move {
            id,
            base,
            parent,
            name: name.clone(),
            prev: None,
        }];

        // A mark holds for one location. Without a new one, a copy would merge with the saved text.
        for &content in &self.copies {
            changes.push(RecordChange::MarkCopy {
                id,
                content,
                location: PENDING_DOT,
            });
        }
        changes
    }
}

/// A name that a program has vacated through a mount.
#[derive(Debug, Clone)]
pub(crate) struct VacatedName {
    pub(crate) file: FormerFile,
    /// The rename destination, or `None` if the file was unlinked.
    pub(crate) moved: Option<(InodeNumber, EntryName)>,
    pub(crate) len: u64,
    pub(crate) attr: InodeAttr,
    /// The files that were created later have greater inode numbers than this.
    pub(crate) last_ino: InodeNumber,
}

/// A name that a client without a mount has vacated.
#[derive(Debug, Clone)]
pub(crate) struct VacatedPath {
    pub(crate) file: FormerFile,
    pub(crate) tenure: Option<Tenure>,
    /// The name of the token. Only the same one continues the tenure.
    pub(crate) author: String,
    /// The directory and the name of the backup, or `None` if the file was deleted.
    pub(crate) moved: Option<(Vec<FileId>, EntryName)>,
    /// The heads at that moment, which have seen the files that existed then.
    pub(crate) heads: Arc<Vec<HeadInfo>>,
}
