//! Owns the writes that the view does not have yet: changes of names and attributes, and content.
//!
//! The methods that change the state are the events in the life of a write. A write is journaled
//! ([`UncommittedWrites::queue`], [`UncommittedWrites::note_write`]), finished, taken by a commit, and
//! committed. [`crate::committing::plan`] decides what a commit takes. The bytes are in the inodes.
//!
//! Invariants, which debug builds assert: the changes are in the order of the journal, at most one
//! commit runs, and only a running commit has inodes. Threads: any, under the lock of the inode table.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::Instant;

use cellfs_base::id::{FileId, LeaseId};
use cellfs_base::name::EntryName;
use cellfs_base::stamp::Dot;
use cellfs_model::record::change::RecordChange;
use cellfs_model::record::model::TypedBlob;

use super::inode::InodeNumber;

/// The position of a write among all writes since the start of the node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WritePosition(u64);

/// An uncommitted change of a name or an attribute.
#[derive(Debug, Clone)]
pub(crate) struct PendingChange {
    /// The number of the journal entry that holds the change.
    pub(crate) entry: u64,
    pub(crate) change: RecordChange,
    /// The lease, if the change is in an ordered directory.
    pub(crate) lease: Option<LeaseId>,
    pub(crate) position: WritePosition,
    pub(crate) made_at: Instant,
}

/// A name that a journal entry has taken or freed.
#[derive(Debug, Clone)]
pub(crate) struct PendingName {
    pub(crate) dir: InodeNumber,
    /// The id that the directory had at the time.
    pub(crate) dir_id: FileId,
    pub(crate) name: EntryName,
}

/// The uncommitted content of an inode.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DirtyState {
    /// The time of the first uncommitted write.
    pub(crate) since: Instant,
    /// The position of that write.
    pub(crate) position: WritePosition,
    /// The journal entries of the writes come after the entry with this number.
    after_entry: u64,
    /// Nothing was written since the last close or `fsync`.
    pub(crate) is_flushed: bool,
    /// A program has closed the file after some of the writes, so clients must see those.
    pub(crate) was_closed: bool,
    /// A program has synced some of the writes, so they must not be lost.
    pub(crate) was_synced: bool,
    /// Other changes have waited long enough for this content.
    pub(crate) is_hurried: bool,
}

/// The inodes of the commit that is being written.
#[derive(Debug, Default)]
struct RunningCommit {
    is_running: bool,
    inodes: BTreeSet<InodeNumber>,
    /// The inodes whose content the commit has, each with its blob once that is computed.
    contents: HashMap<InodeNumber, Option<TypedBlob>>,
}

/// See the module documentation.
#[derive(Debug, Default)]
pub(crate) struct UncommittedWrites {
    changes: Vec<PendingChange>,
    /// The names that differ from the view, by journal entry.
    names: BTreeMap<u64, Vec<PendingName>>,
    /// The directories into which each directory was moved, up to the root.
    moved_below: HashMap<FileId, Vec<FileId>>,
    /// The files whose content one of `changes` sets. The same commit takes no further content for them.
    rewritten: HashSet<FileId>,
    /// The inodes that `changes` affect. They may hold placeholder dots.
    touched: HashSet<InodeNumber>,
    dirty: BTreeMap<InodeNumber, DirtyState>,
    /// The inode through which each file was last written. Superseded versions and conflict copies
    /// share the id of their file, but the journal holds the content of only one of them.
    writers: HashMap<FileId, InodeNumber>,
    /// The inodes that programs can write without a request.
    passthrough: BTreeSet<InodeNumber>,
    /// The inodes that a commit has taken before the end of their write, each with the first such commit.
    unfinished: HashMap<InodeNumber, Dot>,
    commit: RunningCommit,
    /// The number of the last journal entry when the latest commit was planned.
    last_taken_entry: u64,
    position: WritePosition,
}

/// The events of programs.
impl UncommittedWrites {
    /// Records the changes of the journal entry `entry`.
    pub(crate) fn queue(
        &mut self,
        entry: u64,
        lease: Option<LeaseId>,
        changes: Vec<RecordChange>,
        now: Instant,
    ) {
        debug_assert!(self.changes.last().is_none_or(|last| last.entry < entry));
        let position = self.advance();
        for change in changes {
            self.rewritten.extend(rewritten_file(&change));
            self.changes.push(PendingChange {
                entry,
                change,
                lease,
                position,
                made_at: now,
            });
        }
    }

    /// Records that the journal entry `entry` has taken or freed a name.
    pub(crate) fn note_name(&mut self, entry: u64, name: PendingName) {
        self.names.entry(entry).or_default().push(name);
    }

    /// Records that a directory was moved to a place below `ancestors`.
    pub(crate) fn note_directory_move(&mut self, dir: FileId, ancestors: Vec<FileId>) {
        let all = self.moved_below.entry(dir).or_default();
        all.extend(ancestors);
        all.sort_unstable();
        all.dedup();
    }

    /// Records that a queued change affects an inode.
    pub(crate) fn touch(&mut self, ino: InodeNumber) {
        self.touched.insert(ino);
    }

    /// Records a write to the file `id` through an inode.
    pub(crate) fn note_write(&mut self, ino: InodeNumber, id: FileId, now: Instant) {
        self.note_competing_write(ino, now);
        self.writers.insert(id, ino);
    }

    /// Records a write to an inode while the journal holds the content of another inode of the file.
    /// Only a write that bypasses the node can do that.
    pub(crate) fn note_competing_write(&mut self, ino: InodeNumber, now: Instant) {
        let first = DirtyState {
            since: now,
            position: self.advance(),
            after_entry: self.last_taken_entry,
            is_flushed: false,
            was_closed: false,
            was_synced: false,
            is_hurried: false,
        };
        self.dirty.entry(ino).or_insert(first).is_flushed = false;
    }

    /// Records that the writer of an inode is done for now. Returns whether the inode is dirty.
    pub(crate) fn note_flush(&mut self, ino: InodeNumber) -> bool {
        self.update_dirty(ino, |dirty| dirty.is_flushed = true)
    }

    /// Records that one of the writers of an inode has closed it.
    pub(crate) fn note_close(&mut self, ino: InodeNumber) {
        self.update_dirty(ino, |dirty| dirty.was_closed = true);
    }

    /// Records that the last writer of an inode is gone. Without further writes, the committed version is whole.
    pub(crate) fn note_write_end(&mut self, ino: InodeNumber) {
        if !self.is_dirty(ino) {
            self.unfinished.remove(&ino);
        }
    }

    /// Records that the commit `dot` takes the content of an inode, whose write may go on. Returns the first commit that
    /// has taken a part of the same write, if there was one.
    pub(crate) fn note_version(
        &mut self,
        ino: InodeNumber,
        dot: Dot,
        goes_on: bool,
    ) -> Option<Dot> {
        let first = self.unfinished.remove(&ino);
        if goes_on {
            self.unfinished.insert(ino, first.unwrap_or(dot));
        }
        first
    }

    /// Records that a program relies on the content of an inode being on disk.
    pub(crate) fn note_sync(&mut self, ino: InodeNumber) {
        self.update_dirty(ino, |dirty| dirty.was_synced = true);
    }

    /// Makes the content of an inode due, although a program still writes it.
    pub(crate) fn hurry(&mut self, ino: InodeNumber) {
        self.update_dirty(ino, |dirty| dirty.is_hurried = true);
    }

    /// Records that an inode has lost its last name, so no commit needs its content.
    pub(crate) fn discard_content(&mut self, ino: InodeNumber) {
        self.unfinished.remove(&ino);
        self.dirty.remove(&ino);
    }

    /// Forgets an inode that leaves the table: it has become local, or its creation has not reached the journal.
    pub(crate) fn discard_inode(&mut self, ino: InodeNumber) {
        self.dirty.remove(&ino);
        self.touched.remove(&ino);
        self.unfinished.remove(&ino);
        self.passthrough.remove(&ino);
        self.writers.retain(|_, writer| *writer != ino);
    }

    /// Records that programs can write to an inode without a request.
    pub(crate) fn begin_passthrough(&mut self, ino: InodeNumber) {
        self.passthrough.insert(ino);
    }

    pub(crate) fn end_passthrough(&mut self, ino: InodeNumber) {
        self.passthrough.remove(&ino);
    }

    fn advance(&mut self) -> WritePosition {
        self.position.0 += 1;
        self.position
    }

    fn update_dirty(&mut self, ino: InodeNumber, update: impl FnOnce(&mut DirtyState)) -> bool {
        self.dirty.get_mut(&ino).map(update).is_some()
    }
}

/// The events of a commit, in their order. A failed commit keeps running until its retry succeeds.
impl UncommittedWrites {
    /// Begins a commit of the journal up to `last_entry`, and returns the changes of all files but `held`.
    pub(crate) fn take_changes(
        &mut self,
        held: &BTreeSet<FileId>,
        last_entry: u64,
    ) -> Vec<RecordChange> {
        debug_assert!(!self.commit.is_running, "only one commit runs at a time");
        self.assert_invariants();
        self.last_taken_entry = last_entry;

        let is_taken =
            |pending: &mut PendingChange| pending.change.id().is_none_or(|id| !held.contains(&id));
        let taken = self.changes.extract_if(.., is_taken);
        let taken = taken.map(|pending| pending.change).collect();
        self.rewritten.retain(|id| held.contains(id));
        self.moved_below.retain(|id, _| held.contains(id));
        taken
    }

    /// Moves the content of an inode into the commit, as a version of the file `id`.
    pub(crate) fn take_content(&mut self, ino: InodeNumber, id: FileId) -> Option<DirtyState> {
        let dirty = self.dirty.remove(&ino)?;
        self.commit.inodes.insert(ino);
        self.commit.contents.insert(ino, None);
        self.writers.entry(id).or_insert(ino);
        Some(dirty)
    }

    /// Keeps an inode dirty, because the commit has taken an earlier state than the one after `writes`.
    pub(crate) fn carry_over(
        &mut self,
        ino: InodeNumber,
        id: FileId,
        writes: DirtyState,
        now: Instant,
    ) {
        debug_assert!(self.commit.contents.contains_key(&ino));
        let later = DirtyState {
            since: now,
            after_entry: self.last_taken_entry,
            is_hurried: false,
            ..writes
        };
        self.dirty.insert(ino, later);
        self.writers.insert(id, ino);
    }

    /// Records that the writes which an inode has carried over are younger than every demand so far.
    pub(crate) fn note_late_writes(&mut self, ino: InodeNumber) {
        let position = self.advance();
        self.update_dirty(ino, |dirty| dirty.position = position);
    }

    /// Records that the commit gives an inode a new version with its old content.
    pub(crate) fn take_unchanged(&mut self, ino: InodeNumber) {
        self.commit.inodes.insert(ino);
    }

    /// Completes a commit that is not empty. Returns the touched inodes whose changes it has.
    pub(crate) fn start_commit(
        &mut self,
        is_held: impl Fn(InodeNumber) -> bool,
    ) -> Vec<InodeNumber> {
        let taken = Vec::from_iter(self.touched.extract_if(|ino| !is_held(*ino)));
        self.commit.inodes.extend(&taken);
        self.commit.is_running = true;
        taken
    }

    /// Records the blob that the running commit has made of an inode.
    pub(crate) fn note_blob(&mut self, ino: InodeNumber, blob: TypedBlob) {
        if let Some(known) = self.commit.contents.get_mut(&ino) {
            *known = Some(blob);
        }
    }

    /// Returns the names of the entries up to `last_entry` that the durable commit has completed.
    pub(crate) fn take_committed_names(&mut self, last_entry: u64) -> Vec<(u64, Vec<PendingName>)> {
        let changes = &self.changes;
        let is_committed = |entry: &u64, _: &mut Vec<PendingName>| {
            changes
                .binary_search_by_key(entry, |pending| pending.entry)
                .is_err()
        };
        self.names.extract_if(..=last_entry, is_committed).collect()
    }

    /// Ends the commit, which is durable. Returns its inodes.
    pub(crate) fn finish_commit(&mut self) -> BTreeSet<InodeNumber> {
        debug_assert!(self.commit.is_running);
        let commit = std::mem::take(&mut self.commit);
        self.writers.retain(|_, ino| self.dirty.contains_key(ino));
        self.assert_invariants();
        commit.inodes
    }

    /// Continues a journal whose entries up to `last_entry` are all committed.
    pub(crate) fn resume_after(&mut self, last_entry: u64) {
        debug_assert!(self.changes.is_empty());
        self.last_taken_entry = last_entry;
    }

    fn assert_invariants(&self) {
        debug_assert!(self.changes.is_sorted_by_key(|pending| pending.entry));
        debug_assert_eq!(
            self.rewritten,
            HashSet::from_iter(
                self.changes
                    .iter()
                    .filter_map(|pending| rewritten_file(&pending.change))
            )
        );
        debug_assert!(self.commit.is_running || self.commit.inodes.is_empty());
        debug_assert!(
            self.commit
                .contents
                .keys()
                .all(|ino| self.commit.inodes.contains(ino))
        );
        debug_assert!(
            self.dirty
                .values()
                .all(|dirty| dirty.after_entry <= self.last_taken_entry)
        );
    }
}

/// Questions.
impl UncommittedWrites {
    /// Returns the position of the latest write.
    pub(crate) fn position(&self) -> WritePosition {
        self.position
    }

    /// Returns the changes that no commit has taken, in order.
    pub(crate) fn changes(&self) -> &[PendingChange] {
        &self.changes
    }

    /// Like [`Self::changes`], without those up to a position.
    pub(crate) fn changes_after(&self, position: WritePosition) -> &[PendingChange] {
        let is_earlier = |pending: &PendingChange| pending.position <= position;
        &self.changes[self.changes.partition_point(is_earlier)..]
    }

    /// Lists the inodes whose first uncommitted write follows a position, in the order of those writes.
    pub(crate) fn list_dirty_after(
        &self,
        position: WritePosition,
    ) -> Vec<(WritePosition, InodeNumber)> {
        let all = self.dirty.iter().map(|(ino, dirty)| (dirty.position, *ino));
        let mut later = Vec::from_iter(all.filter(|(first, _)| *first > position));
        later.sort_unstable();
        later
    }

    /// Returns the names that differ from the view, by journal entry.
    pub(crate) fn names(&self) -> &BTreeMap<u64, Vec<PendingName>> {
        &self.names
    }

    /// Returns the directories below which the uncommitted moves of a directory have put it.
    pub(crate) fn moved_below(&self, dir: FileId) -> &[FileId] {
        self.moved_below.get(&dir).map_or(&[], Vec::as_slice)
    }

    /// Returns whether a change that no commit has taken sets the content of a file.
    pub(crate) fn is_rewritten(&self, id: FileId) -> bool {
        self.rewritten.contains(&id)
    }

    /// Returns whether an inode has changes of names or attributes that no commit has taken.
    pub(crate) fn is_touched(&self, ino: InodeNumber) -> bool {
        self.touched.contains(&ino)
    }

    pub(crate) fn touched_inodes(&self) -> impl Iterator<Item = InodeNumber> {
        self.touched.iter().copied()
    }

    /// Returns the state of the content that no commit has taken, if an inode has such content.
    pub(crate) fn dirty(&self, ino: InodeNumber) -> Option<&DirtyState> {
        self.dirty.get(&ino)
    }

    pub(crate) fn is_dirty(&self, ino: InodeNumber) -> bool {
        self.dirty.contains_key(&ino)
    }

    pub(crate) fn dirty_inodes(&self) -> impl Iterator<Item = InodeNumber> {
        self.dirty.keys().copied()
    }

    /// Returns the inode through which a file was last written, while that write may be uncommitted.
    pub(crate) fn last_writer(&self, id: FileId) -> Option<InodeNumber> {
        self.writers.get(&id).copied()
    }

    pub(crate) fn is_passthrough(&self, ino: InodeNumber) -> bool {
        self.passthrough.contains(&ino)
    }

    pub(crate) fn passthrough_inodes(&self) -> impl Iterator<Item = InodeNumber> {
        self.passthrough.iter().copied()
    }

    /// Returns whether an inode has content that no commit has taken, or can get some without a request.
    pub(crate) fn may_have_content(&self) -> bool {
        !self.dirty.is_empty() || !self.passthrough.is_empty()
    }

    /// Returns whether a commit was taken and is not in the view yet.
    pub(crate) fn has_running_commit(&self) -> bool {
        self.commit.is_running
    }

    /// Returns whether the running commit has any change of an inode.
    pub(crate) fn is_committing(&self, ino: InodeNumber) -> bool {
        self.commit.inodes.contains(&ino)
    }

    pub(crate) fn committing_inodes(&self) -> impl Iterator<Item = InodeNumber> {
        self.commit.inodes.iter().copied()
    }

    /// Returns whether the running commit has the content of an inode.
    pub(crate) fn is_committing_content(&self, ino: InodeNumber) -> bool {
        self.commit.contents.contains_key(&ino)
    }

    /// Returns the blob that the running commit has made of an inode so far.
    pub(crate) fn committing_blob(&self, ino: InodeNumber) -> Option<TypedBlob> {
        self.commit.contents.get(&ino).copied().flatten()
    }

    /// Returns a lower bound on the numbers of the journal entries that recovery needs.
    pub(crate) fn first_entry(&self) -> u64 {
        if self.commit.is_running {
            return 0;
        }
        let contents = self.dirty.values().map(|dirty| dirty.after_entry + 1);
        let first_change = self.changes.first().map(|pending| pending.entry);
        contents.chain(first_change).min().unwrap_or(u64::MAX)
    }

    /// Returns the first journal entry that recovery needs of each file. Says nothing about a running commit.
    pub(crate) fn first_entries(
        &self,
        id_of: impl Fn(InodeNumber) -> Option<FileId>,
    ) -> HashMap<FileId, u64> {
        let contents = self
            .dirty
            .iter()
            .map(|(ino, dirty)| (id_of(*ino), dirty.after_entry + 1));
        let changes = self
            .changes
            .iter()
            .map(|pending| (pending.change.id(), pending.entry));
        let mut firsts = HashMap::new();
        for (id, entry) in contents.chain(changes) {
            if let Some(id) = id {
                let first = firsts.entry(id).or_insert(entry);
                *first = entry.min(*first);
            }
        }
        firsts
    }

    /// Records that the binding of an inode covers all its uncommitted writes, so recovery needs no earlier entry.
    pub(crate) fn rely_on_binding(&mut self, ino: InodeNumber) {
        let after_entry = self.last_taken_entry;
        self.update_dirty(ino, |dirty| dirty.after_entry = after_entry);
    }

    /// Keeps an open file from becoming due by its age.
    #[cfg(test)]
    pub(crate) fn set_first_write_time(&mut self, ino: InodeNumber, time: Instant) {
        self.update_dirty(ino, |dirty| dirty.since = time);
    }
}

fn rewritten_file(change: &RecordChange) -> Option<FileId> {
    match change {
        RecordChange::Write { id, .. } => Some(*id),
        _ => None,
    }
}
