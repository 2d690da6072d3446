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

use super::git_gate::GitGate;
use super::inode::{InodeNumber, VolumeInode};
use super::inode_table::InodeTable;
use super::uncommitted::WritePosition;

/// The objects are committed after this time, or once they have this size.
const BATCH_WAIT: Duration = Duration::from_secs(10);
const BATCH_BYTES: u64 = 16 << 20;

/// The uncommitted changes below `objects` of the git directories in which git has a lock.
#[derive(Debug, Default)]
pub(crate) struct GitObjectBatch {
    /// The objects, their temporary files and their directories.
    files: HashSet<FileId>,
    git_dirs: BTreeSet<InodeNumber>,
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

impl GitObjectBatch {
    /// Returns whether the batch is young, and git still has its locks.
    fn may_wait(&self, gate: &GitGate, now: Instant) -> bool {
        self.since.is_some_and(|since| now < since + BATCH_WAIT)
            && self.git_dirs.iter().all(|dir| gate.is_locked(*dir))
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

/// Returns whether a name is that of one of the 256 directories with loose objects.
fn is_fan_out_name(name: &[u8]) -> bool {
    name.len() == 2 && name.iter().all(u8::is_ascii_hexdigit)
}

impl InodeTable {
    /// Returns the directory above `objects`, for that directory, for the directories of loose objects, and for their files.
    fn directory_above_objects(&self, inode: &VolumeInode) -> Option<InodeNumber> {
        let dirs = self.with_ancestors(inode.ino);
        let dirs = dirs.skip(usize::from(inode.kind != FileKind::Dir));
        let mut places = dirs.filter_map(|dir| dir.place.as_ref());
        let mut place = places.next()?;
        if is_fan_out_name(place.1.as_bytes()) {
            place = places.next()?;
        }
        (place.1.as_bytes() == b"objects").then_some(place.0)
    }

    /// Adds the files of a journal entry to the batch if the entry changes only loose objects under a lock of git.
    pub(crate) fn note_git_objects(
        &mut self,
        gate: &GitGate,
        changes: &[RecordChange],
        now: Instant,
    ) {
        if !gate.is_used() {
            return;
        }
        // A change of a name sets the time of its directory, so the inodes include each changed directory.
        let ids = || changes.iter().filter_map(RecordChange::id);
        let inodes = ids().filter_map(|id| self.inodes.get(self.by_id.get(&id)?));
        let mut git_dirs = inodes.map(|inode| self.directory_above_objects(inode));
        let Some(Some(git_dir)) = git_dirs.next() else {
            return;
        };
        if !git_dirs.all(|other| other == Some(git_dir)) || !gate.is_locked(git_dir) {
            return;
        }

        let batch = &mut self.git_objects;
        batch.files.extend(ids());
        batch.git_dirs.insert(git_dir);
        batch.since.get_or_insert(now);
    }

    /// Returns the files of the batch if they are to wait for further objects.
    pub(crate) fn waiting_git_objects(
        &self,
        gate: &GitGate,
        now: Instant,
    ) -> Option<&HashSet<FileId>> {
        let batch = &self.git_objects;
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
            .flat_map(|inode| self.with_ancestors(inode.ino));
        let is_relied_on = above_others.any(|dir| batch.git_dirs.contains(&dir.ino));
        (bytes < BATCH_BYTES && !is_relied_on).then_some(&batch.files)
    }

    /// Returns whether all uncommitted changes are objects that wait. The worker asks this many times a second, and
    /// holds up the folder meanwhile, so each finished write is examined only once.
    pub(crate) fn has_only_waiting_git_objects(&mut self, gate: &GitGate, now: Instant) -> bool {
        let batch = &self.git_objects;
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
        self.git_objects.checked = checked;
        bytes < BATCH_BYTES
    }
}
