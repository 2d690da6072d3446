//! Gives the time of a push to the files whose content it changes, and to the directories whose names
//! it changes, as a write in the folder does. Pure. Threads: any.

use std::collections::BTreeSet;

use cellfs_base::id::FileId;

use crate::merge::visible::VisibleEntry;
use crate::record::change::{MetadataUpdate, RecordChange};

/// The files and directories that get the time of the push.
#[derive(Default)]
pub(super) struct TouchedFiles(BTreeSet<FileId>);

impl TouchedFiles {
    /// Notes the file to which `changes` give new content.
    pub(super) fn note_content(&mut self, changes: &[RecordChange]) {
        let written = changes.iter().rfind(|change| change.blob().is_some());
        self.0.extend(written.and_then(RecordChange::id));
    }

    /// Notes that an entry leaves its directory.
    pub(super) fn note_departure(&mut self, entry: &VisibleEntry) {
        self.0.extend(entry.parents.first());
    }

    /// Appends the times to the changes of the push.
    pub(super) fn append_to(mut self, changes: &mut Vec<RecordChange>, now_ns: i64) {
        for change in changes.iter() {
            if let RecordChange::Create { parent, .. } | RecordChange::Move { parent, .. } = change
            {
                self.0.insert(*parent);
            }
        }
        changes.extend(self.0.into_iter().map(|id| RecordChange::Field {
            id,
            field: MetadataUpdate::SetMtime(now_ns),
        }));
    }
}
