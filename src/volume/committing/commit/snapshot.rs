//! The first step of a commit: takes the finished changes out of the inode table as a batch.
//!
//! Invariant: a batch holds at most one version of each file. Threads: the volume's, under the
//! table's lock.

use std::collections::{BTreeSet, HashSet};
use std::time::Instant;

use cellfs_base::clock;
use cellfs_base::id::FileId;
use cellfs_base::id::LeaseId;
use cellfs_base::stamp::Dot;
use cellfs_model::merge::intent::{self, IntentContext};
use cellfs_model::merge::visible::{self, EntryRole};
use cellfs_model::record::change::RecordChange;
use cellfs_model::record::model::FileKind;

use super::{CommitBatch, CommitScope, WriteBase, WrittenFile, is_due};
use crate::Volume;
use crate::committing::damaged_edits;
use crate::committing::databases::DatabasePlan;
use crate::inodes::inode::{InodeContent, InodeNumber, VolumeInode};
use crate::inodes::inode_table::{InodeTable, PendingChange};

/// The changes that a batch takes. The others are held back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommitBranch {
    /// Those outside ordered directories.
    Ordinary,
    /// Those in ordered directories.
    Ordered,
}

impl CommitBranch {
    fn takes(self, lease: Option<LeaseId>) -> bool {
        lease.is_some() == (self == Self::Ordered)
    }
}

/// Returns the dirty inodes that can be committed now.
fn ready_inodes(
    volume: &Volume,
    table: &InodeTable,
    what: CommitScope,
    branch: CommitBranch,
) -> BTreeSet<InodeNumber> {
    let all = what == CommitScope::All;
    let len_max = volume.large_files().file_bytes_max();
    let now = clock::now_ms();
    let instant = Instant::now();
    let mut ids = HashSet::new();
    let fit = |ino: &InodeNumber| {
        if table.waiting.holds(*ino, instant) {
            return None;
        }
        let i = table
            .inodes
            .get(ino)
            .filter(|inode| branch.takes(inode.lease))?;
        // A pending change already sets the file's content. Passthrough writes made since go into
        // the following commit.
        let next = i.is_write_passthrough() && table.rewritten.contains(&i.id());
        let is_forced = table.finished.is_forced(*ino);
        let is_read =
            is_forced || what != CommitScope::Prehashed || volume.needs_prehash(i).is_none();
        if next || i.data.len() > len_max || !is_read || damaged_edits::is_held_back(i) {
            return None;
        }
        (all || is_forced || is_due(i, now)).then_some(*ino)
    };
    table
        .dirty
        .iter()
        .filter_map(fit)
        // A commit holds at most one version per file, because a dot identifies a single operation
        // on an id.
        .filter(|ino| table.inodes.get(ino).is_some_and(|i| ids.insert(i.id())))
        .collect()
}

/// What the journal entries that are held back do to directories.
#[derive(Default)]
struct HeldDirectories {
    created: HashSet<FileId>,
    /// The directories that get an entry, which may leave again.
    entered: HashSet<FileId>,
    /// Whether an entry leaves any directory.
    has_departure: bool,
}

impl HeldDirectories {
    fn note_held(&mut self, change: &RecordChange) {
        match change {
            RecordChange::Create {
                id, parent, kind, ..
            } => {
                self.entered.insert(*parent);
                self.created.extend((*kind == FileKind::Dir).then_some(*id));
            }
            RecordChange::Move { parent, .. } => {
                self.entered.insert(*parent);
                self.has_departure = true;
            }
            RecordChange::Drop { .. } | RecordChange::Unlink { .. } => self.has_departure = true,
            _ => {}
        }
    }

    /// Returns whether a change needs a directory that does not exist yet, or is not empty yet.
    fn blocks(&self, change: &RecordChange, has_held_child: impl Fn(FileId) -> bool) -> bool {
        match change {
            RecordChange::Create { parent, .. } | RecordChange::Move { parent, .. } => {
                self.created.contains(parent)
            }
            RecordChange::Drop { id, .. } => {
                self.entered.contains(id) || self.has_departure && has_held_child(*id)
            }
            _ => false,
        }
    }
}

/// Removes and returns the pending changes, except for changes to held files. Also returns the
/// numbers of the journal entries held back.
fn split_pending(
    volume: &Volume,
    table: &mut InodeTable,
    held: &mut BTreeSet<FileId>,
) -> (Vec<RecordChange>, BTreeSet<u64>) {
    let is_field = |c: &RecordChange| matches!(c, RecordChange::Field { .. });
    let mut entries: BTreeSet<u64> = BTreeSet::new();
    // A journal entry is atomic: holding back a file holds back every file in the same entry,
    // transitively.
    let mut known = 0;
    let mut directories = HeldDirectories::default();
    while !held.is_empty() && known != held.len() + entries.len() {
        known = held.len() + entries.len();
        hold_files_with_their_links(table, held);
        for p in &table.pending {
            if p.change.id().is_some_and(|id| held.contains(&id)) && !is_field(&p.change) {
                entries.insert(p.entry);
            }
            // A new hard link is held back with the target file.
            if let RecordChange::Create { kind, .. } = &p.change
                && kind.link_target().is_some_and(|file| held.contains(&file))
            {
                entries.insert(p.entry);
            }
            let has_held_child = |dir| {
                let children = table.view.state.children(volume.source(&table.view), dir);
                children.is_ok_and(|all| all.iter().any(|(_, id)| held.contains(id)))
            };
            if !entries.contains(&p.entry) && directories.blocks(&p.change, has_held_child) {
                entries.insert(p.entry);
            }
            if entries.contains(&p.entry) {
                directories.note_held(&p.change);
            }
            let bound = entries.contains(&p.entry) && !is_field(&p.change);
            held.extend(p.change.id().filter(|_| bound));
        }
    }

    let stays = |p: &PendingChange| p.change.id().is_some_and(|id| held.contains(&id));
    let (keep, go): (Vec<_>, Vec<_>) = table.pending.drain(..).partition(stays);
    let held_entries = keep.iter().map(|p| p.entry).collect();
    table.pending = keep;
    let waits = table.pending.iter().filter_map(|p| match &p.change {
        RecordChange::Write { id, .. } => Some(*id),
        _ => None,
    });
    table.rewritten = waits.collect();
    (go.into_iter().map(|p| p.change).collect(), held_entries)
}

/// Holds back a file and its hard-link records if any of them is held back. They share an inode,
/// whose placeholder dots stand for a single commit.
fn hold_files_with_their_links(table: &InodeTable, held: &mut BTreeSet<FileId>) {
    let held_inodes = Vec::from_iter(held.iter().filter_map(|id| table.by_id.get(id)));
    let candidates = held_inodes.into_iter().chain(&table.touched);
    for inode in candidates.filter_map(|ino| table.inodes.get(ino)) {
        let others = inode.other_names.iter().flat_map(|name| &name.link);
        let links = inode.shown.link_records.iter().chain(others);
        let ids = links.map(|link| link.id).chain([inode.id()]);
        if ids.clone().any(|id| held.contains(&id)) {
            held.extend(ids);
        }
    }
}

/// Takes a snapshot of the changes that are ready to commit.
pub(crate) fn take_batch(
    volume: &Volume,
    table: &mut InodeTable,
    what: CommitScope,
    branch: CommitBranch,
) -> CommitBatch {
    let dirty = &table.dirty;
    table
        .waiting
        .expire(Instant::now(), |ino| dirty.contains(ino));
    let mut ready = ready_inodes(volume, table, what, branch);
    let (databases, stamp) = match branch {
        CommitBranch::Ordinary => (
            table.plan_databases(&mut ready, what),
            table.counters.peek_stamp(clock::now_ms()),
        ),
        CommitBranch::Ordered => (
            DatabasePlan::default(),
            table.counters.peek_ordered_stamp(clock::now_ms()),
        ),
    };
    let mut held = files_held_back(table, &ready);
    held.extend(&databases.held);
    let others = table
        .pending
        .iter()
        .filter(|pending| !branch.takes(pending.lease));
    held.extend(others.filter_map(|pending| pending.change.id()));
    let mut leases = table.uncommitted_leases();
    leases.retain(|lease| branch.takes(Some(*lease)));
    let (changes, held_entries) = split_pending(volume, table, &mut held);
    table.last_taken_entry = volume.journal().last();
    let mut batch = CommitBatch {
        stamp,
        births: 0,
        upto: table.last_taken_entry,
        held,
        held_entries,
        changes,
        written: Vec::new(),
        idle_databases: databases.idle,
        detached: false,
        leases,
    };
    let view = table.view.clone();
    let sight = IntentContext {
        src: volume.source(&view),
        state: &view.state,
    };
    for ino in ready {
        let what = if databases.taken.contains(&ino) {
            CommitScope::All
        } else {
            what
        };
        take_content(volume, table, sight, ino, what, &mut batch);
    }
    for ino in databases.repeated {
        repeat_version(table, ino, &mut batch);
    }
    table.finished.retain_dirty(&table.dirty);
    if !batch.is_empty() {
        table.has_batch_in_flight = true;
        batch.births = table.counters.births;
        table.counters.consume_stamp(stamp);
        take_touched_inodes(table, &batch, branch);
    }
    batch
}

/// Returns the files that are still being written, whose changes wait for a later commit.
fn files_held_back(table: &InodeTable, ready: &BTreeSet<InodeNumber>) -> BTreeSet<FileId> {
    let inode = |ino| table.inodes.get(ino);
    let ids: HashSet<FileId> = ready.iter().filter_map(inode).map(|i| i.id()).collect();
    let waits = table.dirty.iter().filter(|i| !ready.contains(*i));
    // If the commit already has content for a file, passthrough writes to the file go into the next
    // commit and do not hold the file back.
    let is_next = |id: FileId| ids.contains(&id) || table.rewritten.contains(&id);
    waits
        .filter_map(inode)
        .filter(|i| !(i.is_write_passthrough() && is_next(i.id())))
        .map(VolumeInode::id)
        .collect()
}

/// Adds the content of a dirty inode to the batch, unless its file is held back.
fn take_content(
    volume: &Volume,
    table: &mut InodeTable,
    sight: IntentContext<'_>,
    ino: InodeNumber,
    what: CommitScope,
    batch: &mut CommitBatch,
) {
    let fresh = table.allocate_file_id();
    // Passthrough writes made after the prehash go into the next commit.
    table.detect_writes(ino);
    let Some(i) = table.inodes.get_mut(&ino) else {
        return;
    };
    if batch.held.contains(&i.id()) {
        return;
    }

    let wrote = i.dirty.take();
    table.dirty.remove(&ino);
    table.waiting.end(ino);
    table.committing.insert(ino);
    table.committing_blobs.insert(ino, None);
    batch.detached |= i.place.is_none();
    let mut prehashed = None;
    if let InodeContent::Overlay(s) = &i.data {
        let is_idle =
            i.writers == 0 && volume.large_files().qualifies_as_container(i.kind, &i.data);
        // A file in use cannot be frozen, and is chunked into packs instead.
        if !(is_idle && s.try_freeze()) {
            prehashed = s.take_prehash();
        }
    }

    let is_copy = !i.is_new && i.shown.role != EntryRole::Main && i.shown.link_records.is_empty();
    // An error here recurs, and is reported, when the batch is written.
    let apart = is_copy && intent::needs_new_file(sight, &i.shown).unwrap_or(false);
    // If the conflict copy is still shown, the copy's name becomes the file's real name.
    let is_there = || {
        let now = visible::lookup(sight.src, sight.state, &i.shown.parents, &i.shown.name);
        now.is_ok_and(|now| now.is_some_and(|n| n.versions == i.shown.versions))
    };
    let named = apart || (is_copy && is_there());
    batch.written.push(WrittenFile {
        ino,
        id: i.id(),
        spare_id: fresh,
        splits_off: apart,
        base: if i.is_new {
            WriteBase::Nothing
        } else {
            WriteBase::Shown(Box::new(i.shown.clone()))
        },
        kind: i.kind,
        data: i.data.clone(),
        prehashed: None,
        mtime: i.attr.mtime,
    });
    let was = i.id();
    let promotion = CopyPromotion {
        keeps_name: named,
        new_id: apart.then_some(fresh),
    };
    show_new_version(i, batch.stamp.dot(), promotion);
    if apart {
        if table.by_id.get(&was) == Some(&ino) {
            table.by_id.remove(&was);
        }
        table.by_id.insert(fresh, ino);
        table.writing.insert(fresh, ino);
    }

    let may_lag = what == CommitScope::Prehashed && !table.finished.is_forced(ino);
    if let Some(prehashed) = prehashed
        && let Some(wrote) = wrote
        && (!prehashed.is_outdated || (may_lag && volume.carry_over_writes(table, ino, wrote)))
        && let Some(w) = batch.written.last_mut()
    {
        w.prehashed = Some(prehashed.chunked_file);
    }
}

/// Gives an unchanged file a new version with the same content.
fn repeat_version(table: &mut InodeTable, ino: InodeNumber, batch: &mut CommitBatch) {
    let has_other_writer = table.other_writer(ino).is_some();
    let Some(inode) = table.inodes.get_mut(&ino) else {
        return;
    };
    let id = inode.id();
    let content = inode.shown.content();
    let is_written = |change: &RecordChange| change.id() == Some(id) && change.blob().is_some();
    let is_busy =
        has_other_writer || batch.held.contains(&id) || batch.changes.iter().any(is_written);
    if is_busy
        || inode.is_new
        || inode.removed
        || content.1.is_null()
        || !intent::is_plain_file(&inode.shown)
    {
        return;
    }
    batch
        .changes
        .push(intent::write_versions(id, &inode.shown.versions, content));
    show_new_version(inode, batch.stamp.dot(), CopyPromotion::default());
    table.committing.insert(ino);
}

/// What an edit makes of a conflict copy. The default changes neither name nor identity.
#[derive(Clone, Copy, Default)]
struct CopyPromotion {
    /// The copy takes its name for good.
    keeps_name: bool,
    /// The separate file that the copy becomes.
    new_id: Option<FileId>,
}

/// Makes an inode show the version that the commit `dot` writes.
fn show_new_version(inode: &mut VolumeInode, dot: Dot, promotion: CopyPromotion) {
    let CopyPromotion { keeps_name, new_id } = promotion;
    inode.is_new = false;
    inode.remember_versions();
    inode.shown.versions.truncate(1);
    for version in &mut inode.shown.versions {
        version.content = dot;
        if keeps_name {
            version.location = dot;
        }
        if let Some(id) = new_id {
            version.id = id;
            version.is_latest = true;
        }
    }
    if keeps_name {
        inode.shown.role = EntryRole::Main;
        inode.shown.merged = false;
    }
}

/// Marks the inodes whose names or attributes are in the batch as being committed.
fn take_touched_inodes(table: &mut InodeTable, batch: &CommitBatch, branch: CommitBranch) {
    // Held files keep placeholder dots until a later commit.
    let is_held = |ino: &InodeNumber| {
        table
            .inodes
            .get(ino)
            .is_some_and(|i| batch.held.contains(&i.id()) || !branch.takes(i.lease))
    };
    let (stay, go): (HashSet<_>, HashSet<_>) = table.touched.iter().copied().partition(is_held);
    table.committing.extend(&go);
    for ino in &go {
        if let Some(i) = table.inodes.get_mut(ino) {
            i.is_new = false;
        }
    }
    table.touched = go;
    table.resolve_placeholder_dots(batch.stamp.dot());
    table.touched = stay;
}
