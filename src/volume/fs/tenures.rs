//! Passes the tenure of a name from a file to the one that saves it, so that the name's links go on.
//!
//! [`crate::inodes::name_tenures`] has the rule. Threads: any number of FUSE workers, under the table's lock.

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::{clock, process_facts};
use cellfs_commits::journal::JournalPatch;
use cellfs_model::record::change::PENDING_DOT;
use cellfs_model::record::model::FileKind;
use cellfs_model::record::tenure::Tenure;
use cellfs_programs::saves::SaveStart;

use super::FolderName;
use super::save::{SaveJudge, candidate_of, is_plain};
use crate::inodes::inode::InodeNumber;
use crate::inodes::inode_table::InodeTable;
use crate::inodes::name_tenures::{InterruptedTenure, NameTenure};

/// A file that comes to a name.
#[derive(Clone, Copy, Debug)]
pub(super) struct NameArrival {
    pub(super) file: FileId,
    pub(super) continued: Option<Tenure>,
}

impl NameArrival {
    /// Returns the patch that follows those which place the file.
    pub(super) fn patch(self) -> Option<JournalPatch> {
        Some(JournalPatch::Meta(self.continued?.pass_to(self.file)))
    }

    /// Updates the table, once the journal has the patch.
    pub(super) fn note(self, table: &mut InodeTable, at: FolderName<'_>) {
        let continued = |tenure| NameTenure::Continued(self.file, tenure);
        table.tenures.note(at.key(), self.continued.map(continued));
    }
}

impl SaveJudge<'_> {
    /// Returns the tenure of a regular file at its primary name, unless no link can have that tenure.
    fn find_tenure(
        self,
        table: &InodeTable,
        ino: InodeNumber,
        at: FolderName<'_>,
    ) -> Option<Tenure> {
        let inode = table.inodes.get(&ino)?;
        if inode.kind != FileKind::File {
            return None;
        }
        let shown = &inode.shown;
        let named = shown
            .link_records
            .first()
            .or_else(|| shown.versions.first())?;
        // A running commit has given its dot to the inode, but is not in the view yet.
        if named.location == PENDING_DOT || !table.view.contains(&[named.location]) {
            return table.tenures.find_continued(&at.key(), named.id);
        }
        let record = table
            .view
            .state
            .record(self.volume.source(&table.view), named.id);
        let record = record.ok()??;
        let location = record.visible_location()?;
        let is_here = location.name == *at.name && shown.parents.contains(&location.parent);
        record.tenure().filter(|_| is_here)
    }

    /// Remembers that a file leaves its name, by an unlink or by a rename to `to`. The inode must still have the name.
    pub(super) fn note_departure(
        self,
        table: &mut InodeTable,
        ino: InodeNumber,
        at: FolderName<'_>,
        to: Option<&EntryName>,
    ) {
        let left = SaveStart::of(at.name, to).and_then(|start| {
            Some(NameTenure::Interrupted(InterruptedTenure {
                tenure: self.find_tenure(table, ino, at)?,
                start,
                thread: self.thread,
                at_ms: clock::now_ms(),
                last_ino: table.next_ino,
            }))
        });
        table.tenures.note(at.key(), left);
    }

    /// Returns the tenure that a new regular file continues.
    pub(super) fn judge_creation(self, table: &InodeTable, at: FolderName<'_>) -> Option<Tenure> {
        let left = table.tenures.find_interrupted(&at.key())?;
        let is_prepared = false;
        (left.start.ends_with_creation(|| true) && self.resumes(left, is_prepared))
            .then_some(left.tenure)
    }

    /// Returns the tenure that a renamed file continues. `replaced` is the inode that has the new name.
    pub(super) fn judge_rename(
        self,
        table: &InodeTable,
        moved: InodeNumber,
        to: FolderName<'_>,
        replaced: Option<InodeNumber>,
    ) -> Option<Tenure> {
        let inode = table.inodes.get(&moved).filter(|inode| is_plain(inode))?;
        let candidate = candidate_of(inode);
        if let Some(replaced) = replaced {
            let is_save = candidate.saves_over(to.name);
            return is_save.then(|| self.find_tenure(table, replaced, to))?;
        }
        let left = table.tenures.find_interrupted(&to.key())?;
        let existed = moved <= left.last_ino;
        let is_prepared = existed && candidate.saves_after(to.name, left.start, existed);
        self.resumes(left, is_prepared).then_some(left.tenure)
    }

    fn resumes(self, left: &InterruptedTenure, is_prepared: bool) -> bool {
        let is_same = |remover| process_facts::are_one_process(remover, self.thread);
        left.is_resumed(clock::now_ms(), is_prepared, is_same)
    }
}
