//! The first step of a commit: takes what a [plan](crate::committing::plan) names out of the inode table as a batch.
//!
//! Invariant: a batch holds at most one version of each file. Threads: the volume's, under the
//! table's lock.

use std::sync::Arc;
use std::time::Instant;

use cellfs_base::clock;
use cellfs_base::id::FileId;
use cellfs_base::stamp::Dot;
use cellfs_model::merge::intent::{self, IntentContext};
use cellfs_model::merge::visible::{self, EntryRole};
use cellfs_model::record::change::{PENDING_DOT, RecordChange};

use super::{CommitBatch, WriteBase, WrittenFile};
use crate::Volume;
use crate::committing::databases::DatabasePlan;
use crate::committing::plan::{CommitBranch, CommitPlan, TakenContent};
use crate::inodes::inode::{InodeContent, InodeNumber, VolumeInode};
use crate::inodes::inode_table::InodeTable;
use crate::inodes::overlay_file::CapturedState;

/// Carries a plan out. The table must not have changed since the plan was made.
pub(crate) fn take_batch(
    volume: &Volume,
    table: &mut InodeTable,
    plan: &CommitPlan,
    branch: CommitBranch,
) -> CommitBatch {
    let (databases, stamp) = match branch {
        CommitBranch::Ordinary => (
            table.take_databases(plan),
            table.counters.peek_stamp(clock::now_ms()),
        ),
        CommitBranch::Ordered => (
            DatabasePlan::default(),
            table.counters.peek_ordered_stamp(clock::now_ms()),
        ),
    };
    for ino in &plan.hurried {
        table.uncommitted.hurry(*ino);
    }

    let mut leases = table.uncommitted_leases();
    leases.retain(|_| branch == CommitBranch::Ordered);
    let upto = volume.journal.last();
    let mut batch = CommitBatch {
        stamp,
        births: 0,
        upto,
        held: plan.held.clone(),
        changes: table.uncommitted.take_changes(&plan.held, upto),
        written: Vec::new(),
        continued: Vec::new(),
        spools: Vec::new(),
        idle_databases: databases.idle,
        detached: false,
        leases,
        evidence: table.gather_group_evidence(),
    };
    let view = table.view.clone();
    let sight = IntentContext {
        src: volume.source(&view),
        state: &view.state,
    };
    for content in &plan.contents {
        take_content(volume, table, sight, *content, &mut batch);
        note_continued_write(table, content.ino, &mut batch);
    }
    for ino in &plan.empty_files {
        take_as_empty(table, *ino, &mut batch);
    }
    for ino in databases.repeated {
        repeat_version(table, ino, &mut batch);
    }
    if !batch.is_empty() {
        batch.births = table.counters.births;
        table.counters.consume_stamp(stamp);
        take_touched_inodes(table, &batch, branch);
    }
    batch
}

/// Adds the content of a dirty inode to the batch.
fn take_content(
    volume: &Volume,
    table: &mut InodeTable,
    sight: IntentContext<'_>,
    content: TakenContent,
    batch: &mut CommitBatch,
) {
    let TakenContent { ino, may_lag } = content;
    let fresh = table.allocate_file_id();
    // Passthrough writes made after the prehash go into the next commit.
    table.detect_writes(ino);
    let Some(i) = table.inodes.get_mut(&ino) else {
        return;
    };

    table.waiting.end(ino);
    batch.detached |= i.place.is_none();
    let mut prehashed = None;
    if let InodeContent::Overlay(s) = &i.data {
        let is_idle = i.writers == 0 && volume.large.qualifies_as_container(i.kind, &i.data);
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
        base: find_write_base(i),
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
    }

    let id = if apart { fresh } else { was };
    let wrote = table.uncommitted.take_content(ino, id);
    if let Some(prehashed) = prehashed
        && let Some(wrote) = wrote
        && (!prehashed.is_outdated || (may_lag && volume.carry_over_writes(table, ino, wrote)))
        && let Some(w) = batch.written.last_mut()
    {
        match prehashed.state {
            CapturedState::Chunks(chunked_file, spool) => {
                w.prehashed = Some(chunked_file);
                batch.spools.push(spool);
            }
            CapturedState::Bytes(bytes) => w.data = InodeContent::Memory(bytes),
        }
    }
}

/// Tells the batch if the content that it has just taken continues a write of which a part is committed.
fn note_continued_write(table: &mut InodeTable, ino: InodeNumber, batch: &mut CommitBatch) {
    // A commit takes a SQLite database between two transactions, so each version is whole.
    let is_database = table.databases.open.contains_key(&ino);
    let Some(inode) = table.inodes.get(&ino).filter(|_| !is_database) else {
        return;
    };
    let goes_on = inode.writers > 0 || table.is_dirty(ino);
    let first = table
        .uncommitted
        .note_version(ino, batch.stamp.dot(), goes_on);
    batch.continued.extend(first.map(|first| (ino, first)));
}

fn find_write_base(inode: &VolumeInode) -> WriteBase {
    if inode.is_new {
        WriteBase::Nothing
    } else {
        WriteBase::Shown(Box::new(inode.shown.clone()))
    }
}

/// Adds a passthrough file to the batch as it was created. The commit binds the file, so its writes stay recoverable.
fn take_as_empty(table: &mut InodeTable, ino: InodeNumber, batch: &mut CommitBatch) {
    let spare_id = table.allocate_file_id();
    let Some(inode) = table.inodes.get_mut(&ino) else {
        return;
    };
    let id = inode.id();
    table.waiting.end(ino);
    batch.written.push(WrittenFile {
        ino,
        id,
        spare_id,
        splits_off: false,
        base: find_write_base(inode),
        kind: inode.kind,
        data: InodeContent::Memory(Arc::default()),
        prehashed: None,
        mtime: inode.attr.mtime,
    });
    show_new_version(inode, batch.stamp.dot(), CopyPromotion::default());
    if let Some(writes) = table.uncommitted.take_content(ino, id) {
        table
            .uncommitted
            .carry_over(ino, id, writes, Instant::now());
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
    table.uncommitted.take_unchanged(ino);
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
    let is_held = |ino| {
        let inode = table.inodes.get(&ino);
        inode.is_some_and(|i| batch.held.contains(&i.id()) || !branch.takes(i.lease.is_some()))
    };
    for ino in table.uncommitted.start_commit(is_held) {
        if let Some(inode) = table.inodes.get_mut(&ino) {
            inode.is_new = false;
            for dot in inode.dots_mut().filter(|dot| **dot == PENDING_DOT) {
                *dot = batch.stamp.dot();
            }
        }
    }
}
