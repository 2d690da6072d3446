//! Gathers what the planner needs to know from the inode table: the reason of each file to stay.
//!
//! Nothing here decides whether a reason holds against a demand. Threads: any, under the table's lock.

use std::time::{Duration, Instant};

use cellfs_base::id::FileId;
use cellfs_model::merge::visible::EntryRole;
use cellfs_model::record::change::{MetadataUpdate, RecordChange};
use cellfs_programs::may_be_object;
use cellfs_programs::saves::names::is_temporary_name;

use super::{CommitFacts, DirtyContent, EarlierContent, OPEN_PATIENCE, StayReason};
use crate::Volume;
use crate::committing::{capture, damaged_edits};
use crate::inodes::inode::VolumeInode;
use crate::inodes::inode_table::InodeTable;
use crate::inodes::uncommitted::{DirtyState, UncommittedWrites};

/// An open file stays for a further [`OPEN_PATIENCE`] per this many bytes, because a commit reads all of it.
const OPEN_PATIENCE_BYTES: u64 = 64 << 20;
const OPEN_PATIENCE_MAX: Duration = Duration::from_secs(60);

/// Returns whether nobody has written to a dirty file since its close or `fsync`.
fn is_finished(inode: &VolumeInode, dirty: &DirtyState) -> bool {
    dirty.is_flushed || inode.writers == 0
}

impl UncommittedWrites {
    /// Returns whether an inode has content that its writer no longer holds back.
    pub(crate) fn is_due(&self, inode: &VolumeInode, now: Instant) -> bool {
        let Some(dirty) = self.dirty(inode.ino) else {
            return false;
        };
        let factor = u32::try_from(1 + inode.data.len() / OPEN_PATIENCE_BYTES).unwrap_or(u32::MAX);
        let patience = OPEN_PATIENCE.saturating_mul(factor).min(OPEN_PATIENCE_MAX);
        is_finished(inode, dirty) || dirty.is_hurried || now >= dirty.since + patience
    }
}

/// Returns the facts about all uncommitted files.
pub(crate) fn gather_facts(
    volume: &Volume,
    table: &InodeTable,
    is_command_running: bool,
    now: Instant,
) -> CommitFacts {
    let describe = |inode| describe_content(volume, table, inode, now);
    let loose_objects = table.waiting_loose_objects(&volume.command_gate, now);
    let mut facts = CommitFacts {
        contents: table.dirty_inodes().filter_map(describe).collect(),
        file_reasons: Vec::new(),
        groups: list_linked_files(table),
        is_command_running,
        loose_objects: loose_objects.cloned().unwrap_or_default(),
    };
    table.add_database_facts(&mut facts, now);
    facts
}

fn describe_content(
    volume: &Volume,
    table: &InodeTable,
    inode: &VolumeInode,
    now: Instant,
) -> Option<DirtyContent> {
    let dirty = table.uncommitted.dirty(inode.ino)?;
    let mut reasons = Vec::new();
    if inode.data.len() > volume.large.file_bytes_max() {
        reasons.push(StayReason::TooLarge);
    }
    if damaged_edits::is_held_back(inode) {
        reasons.push(StayReason::Damaged);
    }
    if capture::is_resting(inode, now) {
        reasons.push(StayReason::ChangingTooFast);
    }
    reasons.extend(find_wait(table, inode, now));
    if !table.uncommitted.is_due(inode, now) {
        reasons.push(if dirty.was_closed {
            StayReason::Reopened
        } else {
            StayReason::Open
        });
    }

    // After writing a pack, git moves refs and deletes loose objects. Those changes must not
    // overtake the pack while it is hashed in the background. A wrong guess only lets the worker hash a file.
    let is_relied_on =
        || is_finished(inode, dirty) && may_be_object(&table.inodes.path_of(inode.ino));
    let can_lag = inode.data.is_in_overlay() && !is_relied_on();
    if can_lag && volume.needs_prehash(inode).is_some() {
        reasons.push(StayReason::Hashing);
    }
    Some(DirtyContent {
        ino: inode.ino,
        id: inode.id(),
        is_ordered: inode.lease.is_some(),
        is_passthrough: inode.is_write_passthrough(),
        can_lag,
        earlier: find_earlier_content(table, inode, now),
        reasons,
    })
}

/// Returns the state that can stand for a busy file, if recovery will find the file's writes by its binding alone.
fn find_earlier_content(
    table: &InodeTable,
    inode: &VolumeInode,
    now: Instant,
) -> Option<EarlierContent> {
    inode.data.overlay()?.failed_capture()?;
    let can_go_ahead = inode.is_write_passthrough()
        && inode.lease.is_none()
        && inode.shown.role == EntryRole::Main
        && !table.waiting.holds(inode.ino, now)
        && table.database_files_with(inode.ino).is_empty();
    if !can_go_ahead {
        return None;
    }

    if inode.is_new {
        return Some(EarlierContent::Empty);
    }

    // New permissions are meant for the new content, and a save has replaced the last version by another file.
    let writes = table.uncommitted.changes().iter();
    let mut changes = writes
        .map(|pending| &pending.change)
        .filter(|change| change.id() == Some(inode.id()));
    let is_only_moved = changes.all(|change| match change {
        RecordChange::Move { prev, .. } => prev.is_some(),
        RecordChange::Field { field, .. } => matches!(field, MetadataUpdate::SetMtime(_)),
        _ => false,
    });
    if !is_only_moved {
        return None;
    }
    let binding = inode.passthrough.as_ref()?.binding.as_ref()?;
    let versions = inode.shown.versions.iter().map(|version| &version.content);
    (binding.id == inode.id() && versions.eq(&binding.base)).then_some(EarlierContent::LastVersion)
}

fn find_wait(table: &InodeTable, inode: &VolumeInode, now: Instant) -> Option<StayReason> {
    if !table.waiting.holds(inode.ino, now) {
        None
    } else if table.waiting.is_long(inode.ino) {
        Some(StayReason::PrivateTemporary)
    } else if is_temporary_name(inode.shown.name.as_bytes()) {
        Some(StayReason::Temporary)
    } else {
        Some(StayReason::BesideLocalFile)
    }
}

/// Lists each changed file that has hard links, together with its link records. They share an inode,
/// whose placeholder dots stand for a single commit.
fn list_linked_files(table: &InodeTable) -> Vec<Vec<FileId>> {
    let writes = &table.uncommitted;
    let changed = writes.dirty_inodes().chain(writes.touched_inodes());
    let mut groups = Vec::new();
    for inode in changed.filter_map(|ino| table.inodes.get(&ino)) {
        let others = inode.other_names.iter().flat_map(|name| &name.link);
        let links = inode.shown.link_records.iter().chain(others);
        let mut ids = Vec::from_iter(links.map(|link| link.id));
        if !ids.is_empty() {
            ids.push(inode.id());
            groups.push(ids);
        }
    }
    groups
}
