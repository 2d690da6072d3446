//! Collects the loose objects that a long git command writes, so that few commits take them.
//!
//! Each such commit rewrites up to 256 growing directories. Other changes are committed meanwhile.
//!
//! Invariant: the objects wait only while nothing else in their git directory has changed, so no ref and no index
//! overtakes them. Threads: any, under the lock of the inode table.

use std::collections::{BTreeSet, HashSet};
use std::time::{Duration, Instant};

use cellfs_base::id::FileId;
use cellfs_model::record::change::RecordChange;
use cellfs_model::record::model::FileKind;
use cellfs_programs::{CommandGate, directory_above_objects};

use super::inode::{InodeNumber, VolumeInode};
use super::inode_table::InodeTable;
use super::uncommitted::WritePosition;

/// The objects are committed after this time, or once they have this size.
const BATCH_WAIT: Duration = Duration::from_secs(10);
const BATCH_BYTES: u64 = 16 << 20;

/// The uncommitted changes below `objects` of the git directories in which git has a lock.
#[derive(Debug, Default)]
pub(crate) struct LooseObjectBatch {
    /// The objects, their temporary files and their directories.
    files: HashSet<FileId>,
    control_dirs: BTreeSet<InodeNumber>,
    /// The time of the first change.
    since: Option<Instant>,
    checked: CheckedWrites,
}

/// The beginning of the uncommitted writes that is known to consist of finished objects.
#[derive(Clone, Copy, Debug, Default)]
struct CheckedWrites {
    until: WritePosition,
    /// The size of those objects.
    bytes: u64,
}

impl LooseObjectBatch {
    /// Returns whether the batch is young, and git still has its locks.
    fn may_wait(&self, gate: &CommandGate, now: Instant) -> bool {
        self.since.is_some_and(|since| now < since + BATCH_WAIT)
            && self.control_dirs.iter().all(|dir| gate.is_locked(*dir))
    }

    /// Ends the batch after a plan that has not waited for it. The files that stay for another reason begin the next one.
    pub(crate) fn restart(&mut self, held: &BTreeSet<FileId>, now: Instant) {
        self.files.retain(|id| held.contains(id));
        if self.files.is_empty() {
            *self = Self::default();
        } else {
            self.since = Some(now);
            self.checked = CheckedWrites::default();
        }
    }
}

impl InodeTable {
    /// Returns the control directory among whose loose objects an inode is.
    fn directory_above_objects(&self, inode: &VolumeInode) -> Option<InodeNumber> {
        let dirs = self.inodes.with_ancestors(inode.ino);
        let dirs = dirs.skip(usize::from(inode.kind != FileKind::Dir));
        directory_above_objects(dirs.filter_map(|dir| dir.place.as_ref()))
    }

    /// Adds the files of a journal entry to the batch if the entry changes only loose objects under a lock of git.
    pub(crate) fn note_loose_objects(
        &mut self,
        gate: &CommandGate,
        changes: &[RecordChange],
        now: Instant,
    ) {
        if !gate.is_used() {
            return;
        }
        // A change of a name sets the time of its directory, so the inodes include each changed directory.
        let ids = || changes.iter().filter_map(RecordChange::id);
        let inodes = ids().filter_map(|id| self.inodes.get(self.by_id.get(&id)?));
        let mut control_dirs = inodes.map(|inode| self.directory_above_objects(inode));
        let Some(Some(control_dir)) = control_dirs.next() else {
            return;
        };
        if !control_dirs.all(|other| other == Some(control_dir)) || !gate.is_locked(control_dir) {
            return;
        }

        let batch = &mut self.loose_objects;
        batch.files.extend(ids());
        batch.control_dirs.insert(control_dir);
        batch.since.get_or_insert(now);
    }

    /// Returns the files of the batch if they are to wait for further objects.
    pub(crate) fn waiting_loose_objects(
        &self,
        gate: &CommandGate,
        now: Instant,
    ) -> Option<&HashSet<FileId>> {
        let batch = &self.loose_objects;
        if !batch.may_wait(gate, now) {
            return None;
        }

        let is_object = |inode: &&VolumeInode| batch.files.contains(&inode.id());
        let objects = self.dirty_inodes().filter(is_object);
        let bytes: u64 = objects.map(|inode| inode.data.len()).sum();
        let touched = self.uncommitted.touched_inodes();
        let changed = touched
            .filter_map(|ino| self.inodes.get(&ino))
            .chain(self.dirty_inodes());
        let mut above_others = changed
            .filter(|inode| !is_object(inode))
            .flat_map(|inode| self.inodes.with_ancestors(inode.ino));
        let is_relied_on = above_others.any(|dir| batch.control_dirs.contains(&dir.ino));
        (bytes < BATCH_BYTES && !is_relied_on).then_some(&batch.files)
    }

    /// Returns whether all uncommitted changes are objects that wait. The worker asks this many times a second, and
    /// holds up the folder meanwhile, so each finished write is examined only once.
    pub(crate) fn has_only_waiting_objects(&mut self, gate: &CommandGate, now: Instant) -> bool {
        let batch = &self.loose_objects;
        if !batch.may_wait(gate, now) {
            return false;
        }
        let mut checked = batch.checked;
        let changes = self.uncommitted.changes_after(checked.until).iter();
        let mut changed = changes.filter_map(|pending| pending.change.id());
        if !changed.all(|id| batch.files.contains(&id)) {
            return false;
        }

        let mut bytes = checked.bytes;
        let mut is_finished = true;
        for (position, ino) in self.uncommitted.list_dirty_after(checked.until) {
            let Some(inode) = self.inodes.get(&ino) else {
                continue;
            };
            if !batch.files.contains(&inode.id()) {
                return false;
            }
            bytes += inode.data.len();
            is_finished &= inode.writers == 0;
            if is_finished {
                checked = CheckedWrites {
                    until: position,
                    bytes,
                };
            }
        }
        self.loose_objects.checked = checked;
        bytes < BATCH_BYTES
    }
}
