//! Group commit: writes pending changes as a single pack, followed by a head record.
//!
//! There are three steps. [`take_batch`] snapshots the inode table under the lock, without writing
//! file content. [`write_batch`] creates the objects and makes the pack and the head record
//! durable. [`mark_committed`] updates the table. A failed batch is retried before any
//! further work.

mod snapshot;

pub(crate) use snapshot::take_batch;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::mem::{Discriminant, discriminant};
use std::sync::Arc;

use cellfs_base::id::{FileId, Oid};
use cellfs_base::limit::SMALL_FILE_BYTES_MAX;
use cellfs_base::name::EntryName;
use cellfs_base::stamp::{Dot, Stamp};
use cellfs_commits::chain;
use cellfs_commits::chain::{CommitContext, CommitRequest, DurableCommit};
use cellfs_commits::view::View;
use cellfs_model::merge::intent::{self, IntentContext};
use cellfs_model::merge::visible::{self, VisibleEntry};
use cellfs_model::record::change::{MetadataUpdate as Field, PENDING_DOT, RecordChange};
use cellfs_model::record::model::{FileKind, Record};
use cellfs_model::record::partial_versions::mark_continued_writes;
use cellfs_model::record::state::RecordState;
use cellfs_model::record::{RecordStore, conflict};
use cellfs_programs::{
    GroupEvidence, INDEX_NAME, find_unseen_refresh, is_refresh_of_index, mark_idle,
};
use cellfs_storage::chunk::ChunkedFile;
use cellfs_storage::git::objects::ObjectStore;

use crate::VolumeResult;
use crate::history::paths::{find_vanished_dirs, new_place};
use crate::history::threshold::ThresholdResolver;
use crate::inodes::chunk_spool::ChunkSpool;
use crate::inodes::inode::{ChildEntry, InodeContent, InodeNumber, VolumeInode};
use crate::inodes::inode_table::InodeTable;

/// The versions that a write replaces.
#[derive(Debug)]
pub(crate) enum WriteBase {
    /// No version: the commit creates the file.
    Nothing,
    /// The entry as the writer saw it.
    Shown(Box<VisibleEntry>),
    /// The versions with the given dots. Recovery has no further information.
    Dots(Vec<Dot>),
}

/// A file's new content in a batch.
#[derive(Debug)]
pub(crate) struct WrittenFile {
    pub(crate) ino: InodeNumber,
    pub(crate) id: FileId,
    /// A spare id, used if the content becomes a separate file.
    pub(crate) spare_id: FileId,
    /// The write went to a conflict copy, which becomes a separate file with `spare_id`.
    pub(crate) splits_off: bool,
    pub(crate) base: WriteBase,
    pub(crate) kind: FileKind,
    pub(crate) data: InodeContent,
    /// The prehash result of a large file that may still be changing.
    pub(crate) prehashed: Option<Arc<ChunkedFile>>,
    pub(crate) mtime: i64,
}

impl WrittenFile {
    /// Returns whether the content is the [capture](super::capture) of an overlay file. No other buffer is so long.
    pub(crate) fn is_captured_in_memory(&self) -> bool {
        matches!(self.data, InodeContent::Memory(_)) && self.data.len() > SMALL_FILE_BYTES_MAX
    }

    /// Returns the id of the file that gets the content.
    fn committed_id(&self) -> FileId {
        if self.splits_off {
            self.spare_id
        } else {
            self.id
        }
    }
}

/// A snapshot of the changes and file contents for a single commit.
#[derive(Debug, Default)]
pub(crate) struct CommitBatch {
    pub(crate) stamp: Stamp,
    pub(crate) births: u64,
    pub(crate) upto: u64,
    pub(crate) held: BTreeSet<FileId>,
    pub(crate) changes: Vec<RecordChange>,
    pub(crate) written: Vec<WrittenFile>,
    /// The written files whose previous versions are parts of the same write, each with the first such commit.
    pub(crate) continued: Vec<(InodeNumber, Dot)>,
    /// The chunks of prehashed files that must enter the store first.
    pub(crate) spools: Vec<Arc<ChunkSpool>>,
    /// The databases that only readers have changed.
    pub(crate) idle_databases: Vec<FileId>,
    /// A remote version took over the name of a file during a local write, so the whole view
    /// must be compared with the table after the batch.
    pub(crate) detached: bool,
    /// For a batch of changes in ordered directories, their leases.
    pub(crate) leases: BTreeSet<cellfs_base::id::LeaseId>,
    /// Which stores the writing programs may have seen in an outdated state.
    pub(crate) evidence: GroupEvidence,
}

impl CommitBatch {
    /// Leaves out the large new files that were deleted since the batch failed. They may be what fills the disk.
    pub(super) fn leave_out_deleted_files(&mut self, table: &InodeTable) {
        let later = || {
            table
                .uncommitted
                .changes()
                .iter()
                .map(|pending| &pending.change)
        };
        let linked_file = |change: &RecordChange| match change {
            RecordChange::Create { kind, .. } => kind.link_target(),
            _ => None,
        };
        let mut linked = Vec::from_iter(self.changes.iter().filter_map(linked_file));
        linked.extend(later().filter_map(linked_file));
        // A save by rename removes the inode, but gives its file new content.
        let ends_deleted = |id| {
            let mut changes = later().filter(|change| change.id() == Some(id));
            let last = changes.rfind(|change| !matches!(change, RecordChange::Field { .. }));
            matches!(last, Some(RecordChange::Drop { .. }))
        };
        let is_gone = |file: &mut WrittenFile| {
            let inode = table.inodes.get(&file.ino);
            inode.is_some_and(|inode| inode.removed && inode.opens == 0)
                && matches!(file.base, WriteBase::Nothing)
                && file.data.is_in_overlay()
                && !linked.contains(&file.id)
                && ends_deleted(file.id)
        };
        for file in self.written.extract_if(.., is_gone) {
            self.changes.retain(|change| change.id() != Some(file.id));
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.written.is_empty()
    }
}

/// Returns the names where a file's location before or after the commit differs from the location
/// in `changes`, because of a concurrent remote change.
fn find_diverged_names(
    src: RecordStore<'_>,
    base: &RecordState,
    state: &RecordState,
    changes: &[RecordChange],
) -> VolumeResult<Vec<(FileId, EntryName)>> {
    let mut last: HashMap<FileId, Option<(FileId, &EntryName)>> = HashMap::new();
    let mut first: HashMap<FileId, Option<(FileId, &EntryName)>> = HashMap::new();
    let mut out = Vec::new();
    for c in changes {
        let prev = match c {
            RecordChange::Move { prev, .. } => prev.as_ref().map(|(dir, name)| (*dir, name)),
            _ => None,
        };
        if let RecordChange::Move { id, .. } = c {
            first.entry(*id).or_insert(prev);
        }
        // The change started from a different name than the previous change assigned. For example,
        // a remote rename moved the file while the earlier change was held back.
        if let RecordChange::Move { id, .. } | RecordChange::Drop { id, .. } = c
            && let Some(Some((dir, name))) = last.get(id)
            && Some((*dir, *name)) != prev
        {
            out.push((*dir, (*name).clone()));
        }
        if let RecordChange::Drop { id, .. } = c {
            last.insert(*id, None);
        }
        last.extend(new_place(c).map(|(id, place)| (id, Some(place))));
    }
    for (id, wanted) in last {
        let record = state.record(src, id)?;
        let place = record.as_ref().and_then(Record::name_entry);
        let found = place.as_ref().map(|p| (p.parent, &p.name));
        // A hard link to a deleted file is not shown.
        let file = match record.as_ref().and_then(|r| r.kind()?.link_target()) {
            Some(file) => state.record(src, file)?.is_some_and(|f| f.is_visible()),
            None => true,
        };
        if found != wanted || !file {
            let both = found.into_iter().chain(wanted);
            out.extend(both.map(|(dir, name)| (dir, name.clone())));
        }
        // The file also leaves the name recorded in the base state.
        if let Some(prev) = first.get(&id) {
            let was = base.record(src, id)?.and_then(|r| r.name_entry());
            let at = was.as_ref().map(|p| (p.parent, &p.name));
            let left = at.filter(|_| at != *prev && at != wanted);
            out.extend(left.map(|(dir, name)| (dir, name.clone())));
        }
    }
    out.extend(find_vanished_dirs(src, base, state, changes)?);
    Ok(out)
}

/// Returns whether several versions compete for the file's name. `dirs` caches directory lookups
/// across calls.
fn is_contested(
    src: RecordStore<'_>,
    state: &RecordState,
    id: FileId,
    dirs: &mut visible::UnifiedDirCache,
) -> VolumeResult<bool> {
    let Some(record) = state.record(src, id)? else {
        return Ok(false);
    };
    if record.has_multiple_versions() || record.derived.links > 0 {
        return Ok(true);
    }

    // Conflict copies can move between a file's hard links.
    if let Some(id) = record.kind().and_then(FileKind::link_target)
        && let Some(file) = state.record(src, id)?
        && file.has_multiple_versions()
    {
        return Ok(true);
    }

    let Some(place) = record.name_entry() else {
        return Ok(false);
    };
    // A file named like a conflict copy forces the real conflict copy to use a longer name.
    if conflict::parse(&place.name).is_some() {
        return Ok(true);
    }

    let mut files = 0;
    for dir in dirs.ids(src, state, place.parent)? {
        files += state.files_at(src, dir, &place.name)?.len();
    }
    Ok(files > 1)
}

/// Drops files created and deleted within the batch, and keeps only the last value of every field.
fn coalesce_changes(mut changes: Vec<RecordChange>) -> Vec<RecordChange> {
    let mut born = HashSet::new();
    // The position of the removal of each file that is gone at the end.
    let mut removals = HashMap::new();
    let mut undone = HashSet::new();
    for (n, c) in changes.iter().enumerate() {
        match c {
            RecordChange::Create { id, .. } => {
                born.insert(*id);
            }
            RecordChange::Drop { id, content, .. }
                if born.contains(id) && content.contains(&PENDING_DOT) =>
            {
                removals.insert(*id, n);
            }
            // A save can bring a removed file back. The creation is in the same batch if a crash
            // has interrupted its commit.
            RecordChange::Move { id, prev: None, .. } => undone.extend(removals.remove(id)),
            _ => {}
        }
    }

    let mut gone: HashSet<FileId> = removals.into_keys().collect();
    keep_entered_directories(&changes, &mut gone);

    let mut last = HashMap::new();
    for (n, c) in changes.iter().enumerate() {
        if let RecordChange::Field { id, field } = c {
            last.insert((*id, name_of(field)), n);
        }
    }

    let is_kept = |n: usize| match &changes[n] {
        _ if undone.contains(&n) => false,
        RecordChange::Field { id, field } if last[&(*id, name_of(field))] != n => false,
        change => change.id().is_none_or(|id| !gone.contains(&id)),
    };
    let mut verdicts = Vec::from_iter((0..changes.len()).map(is_kept)).into_iter();
    changes.retain(|_| verdicts.next() == Some(true));
    changes
}

/// Takes the directories out of `gone` that a remaining file passes through. Without their creation,
/// the commit would bring back an earlier directory with the same id.
fn keep_entered_directories(changes: &[RecordChange], gone: &mut HashSet<FileId>) {
    let mut has_shrunk = !gone.is_empty();
    while has_shrunk {
        has_shrunk = false;
        for (id, (parent, _)) in changes.iter().rev().filter_map(new_place) {
            has_shrunk |= !gone.contains(&id) && gone.remove(&parent);
        }
    }
}

/// Returns a field's discriminant, plus the name for an extended attribute.
fn name_of(field: &Field) -> (Discriminant<Field>, &[u8]) {
    match field {
        Field::SetXattr { name, .. } => (discriminant(field), name),
        _ => (discriminant(field), &[]),
    }
}

/// The result of a written batch.
#[derive(Debug)]
pub(crate) struct BatchResult {
    pub(crate) durable: DurableCommit,
    /// Some file has several versions, so the conflict copies may have changed.
    pub(crate) contested: bool,
    /// Names where the new state differs from the outcome expected by the changes.
    pub(super) diverged_names: Vec<(FileId, EntryName)>,
    blobs: CommittedBlobs,
    /// All that the commit has changed.
    pub(super) changes: Vec<RecordChange>,
}

/// The kind and object id of the content committed for every written inode.
pub(crate) type CommittedBlobs = HashMap<InodeNumber, (FileKind, Oid)>;

/// Stores file content for a commit: in the stage or, for a large file, in the chunk store. The
/// number is the large-file threshold set for the file's path, if any.
pub(crate) type StoreContentFn<'a> = dyn Fn(
        &dyn ObjectStore,
        FileKind,
        Option<u64>,
        &InodeContent,
        Option<&ChunkedFile>,
    ) -> VolumeResult<(FileKind, Oid)>
    + 'a;

/// Commits the batch durably on top of `base`. `keep` stores the content of every written file.
/// `pin` receives the resulting blobs before the head record is written.
pub(crate) fn write_batch(
    context: &CommitContext<'_>,
    base: &View,
    batch: &CommitBatch,
    keep: &StoreContentFn<'_>,
    pin: &dyn Fn(&CommittedBlobs) -> VolumeResult<()>,
) -> VolumeResult<BatchResult> {
    let stage = base.new_stage();
    let src = context.source(&stage);
    let mut blobs = HashMap::new();
    let mut by_id = HashMap::new();
    let mut thresholds = ThresholdResolver::new(src, base, &batch.changes);
    for w in &batch.written {
        let above = match w.kind {
            FileKind::File => thresholds.threshold_for(w.id)?,
            _ => None,
        };
        let blob = keep(&stage, w.kind, above, &w.data, w.prehashed.as_deref())?;
        blobs.insert(w.ino, blob);
        by_id.insert(w.id, (blob, matches!(w.base, WriteBase::Nothing)));
    }

    // A new file's blob id is known only now, so fill in the creating change.
    let mut changes = batch.changes.clone();
    for c in &mut changes {
        if let RecordChange::Create { id, kind, blob, .. } = c
            && let Some((b, is_first)) = by_id.get(id)
            && (*is_first || blob.is_null())
        {
            (*kind, *blob) = *b;
        }
    }

    let sight = IntentContext {
        src,
        state: &base.state,
    };
    for w in &batch.written {
        let (kind, blob) = blobs[&w.ino];
        match &w.base {
            WriteBase::Nothing => {}
            WriteBase::Shown(s) => changes.extend(if w.splits_off {
                intent::write_as_new_file(sight, s, (kind, blob), w.spare_id)?
            } else {
                let refresh = find_unseen_refresh(sight, s)?;
                intent::write_over(
                    sight,
                    w.id,
                    refresh.as_ref().unwrap_or(s),
                    (kind, blob),
                    w.spare_id,
                )?
            }),
            WriteBase::Dots(base) => changes.push(RecordChange::Write {
                id: w.id,
                base: base.clone(),
                kind,
                blob,
            }),
        }
        let id = w.committed_id();
        let set = |field| RecordChange::Field { id, field };
        changes.push(set(Field::SetMtime(w.mtime)));
        if let (true, WriteBase::Shown(s)) = (w.splits_off, &w.base) {
            changes.extend(intent::attributes_of(s).into_iter().map(set));
        }
    }

    let changes = coalesce_changes(changes);
    let request = CommitRequest {
        stamp: batch.stamp,
        births: batch.births,
        changes: &changes,
        message: &commit_message(batch, base.state == RecordState::empty(src)?),
    };
    let mut prepared = chain::prepare_commit(context, base, &stage, &request)?;
    prepared.evidence = batch.evidence.clone();
    let mut idle_files = find_unchanged_saves(sight, batch, &blobs)?;
    idle_files.extend(find_late_refreshes(sight, batch, &blobs)?);
    idle_files.extend(&batch.idle_databases);
    prepared.keep_commit = mark_idle(&stage, prepared.keep_commit, batch.stamp, &idle_files)?;
    let continued = list_continued_writes(batch, &blobs);
    prepared.keep_commit =
        mark_continued_writes(&stage, prepared.keep_commit, batch.stamp, &continued)?;
    // A conflict before or after the commit can change names outside the batch.
    let mut contested = false;
    let born: BTreeSet<FileId> = changes
        .iter()
        .filter(|c| matches!(c, RecordChange::Create { .. }))
        .filter_map(RecordChange::id)
        .collect();
    let ids: BTreeSet<FileId> = changes.iter().filter_map(RecordChange::id).collect();
    for state in [&base.state, &prepared.state] {
        let mut dirs = visible::UnifiedDirCache::default();
        for id in &ids {
            let is_here = *state != base.state || !born.contains(id);
            if !contested && is_here {
                contested = is_contested(src, state, *id, &mut dirs)?;
            }
        }
    }

    let coverage = chain::JournalCoverage {
        upto: batch.upto,
        held: batch.held.iter().copied().collect(),
    };
    let new_state = prepared.state;
    pin(&blobs)?;
    let durable = chain::make_durable(context, base, &stage, prepared, coverage)?;
    Ok(BatchResult {
        durable,
        contested,
        diverged_names: find_diverged_names(src, &base.state, &new_state, &changes)?,
        blobs,
        changes,
    })
}

/// Lists the continued writes that other nodes must know of. Only a large file can lack its content there, and so show
/// an earlier version.
fn list_continued_writes(batch: &CommitBatch, blobs: &CommittedBlobs) -> Vec<(FileId, Dot)> {
    let mut writes = Vec::new();
    for (ino, first) in &batch.continued {
        if matches!(blobs.get(ino), Some((FileKind::Large, _))) {
            let file = batch.written.iter().find(|file| file.ino == *ino);
            writes.extend(file.map(|file| (file.committed_id(), *first)));
        }
    }
    writes
}

/// Returns the unchanged saves that other nodes could not recognize: a save of merged text, and a save through a backup
/// name, which looks like a file that was deleted and brought back.
fn find_unchanged_saves(
    base: IntentContext<'_>,
    batch: &CommitBatch,
    blobs: &CommittedBlobs,
) -> VolumeResult<Vec<FileId>> {
    let mut recreated = HashSet::new();
    let mut deleted = HashSet::new();
    for change in &batch.changes {
        match change {
            RecordChange::Move { id, prev: None, .. } => _ = recreated.insert(*id),
            RecordChange::Drop { id, .. } => _ = deleted.insert(*id),
            _ => {}
        }
    }

    let mut unchanged = Vec::new();
    for file in &batch.written {
        if let WriteBase::Shown(old) = &file.base
            && (old.merged || recreated.contains(&file.id))
            && blobs.get(&file.ino) == Some(&old.content())
            && !deleted.contains(&file.id)
            && base.record(file.id)?.is_some()
        {
            unchanged.push(file.id);
        }
    }
    Ok(unchanged)
}

/// Returns the git indexes that `git status` has refreshed while a merge replaced them. That happens if a merge or the
/// command outlasts the patience of the [gate](cellfs_programs::CommandGate), and no repair of the repository follows it.
fn find_late_refreshes(
    base: IntentContext<'_>,
    batch: &CommitBatch,
    blobs: &CommittedBlobs,
) -> VolumeResult<Vec<FileId>> {
    let mut refreshed = Vec::new();
    for file in &batch.written {
        if let WriteBase::Shown(old) = &file.base
            && old.name.as_bytes() == INDEX_NAME
            && let Some(record) = base.record(file.id)?
            && record
                .content
                .iter()
                .any(|version| version.blob != old.blob)
            && is_refresh_of_index(base, old, blobs[&file.ino])?
        {
            refreshed.push(file.id);
        }
    }
    Ok(refreshed)
}

fn commit_message(batch: &CommitBatch, is_first: bool) -> String {
    let placed = batch.changes.iter().filter_map(new_place);
    let mut names = Vec::from_iter(placed.map(|(_, (_, name))| name.to_string()));
    names.extend(batch.written.iter().filter_map(|w| match &w.base {
        WriteBase::Shown(s) => Some(s.name.to_string()),
        _ => None,
    }));
    names.dedup();
    match names.as_slice() {
        [] if is_first => "create the folder\n".to_owned(),
        [] if batch
            .changes
            .iter()
            .any(|change| matches!(change, RecordChange::Drop { .. })) =>
        {
            "delete\n".to_owned()
        }
        [] => "change metadata\n".to_owned(),
        [one] => format!("{one}\n"),
        [first, rest @ ..] => format!("{first} and {} more\n", rest.len()),
    }
}

/// Updates the inode table after a batch has become durable. The caller moves the view.
pub(super) fn mark_committed(table: &mut InodeTable, batch: &CommitBatch, done: &BatchResult) {
    for w in &batch.written {
        // Record the blob only on inodes that still represent the committed file and version.
        let Some(blob) = done.blobs.get(&w.ino) else {
            continue;
        };
        let id = w.committed_id();
        // A different inode may have taken over the file id.
        for ino in std::iter::once(w.ino).chain(table.by_id.get(&id).copied()) {
            let has_it = |i: &&mut VolumeInode| {
                let version = i.shown.versions.first();
                i.id() == id && version.is_some_and(|v| v.content == batch.stamp.dot())
            };
            if let Some(i) = table.inodes.get_mut(&ino).filter(has_it) {
                (i.shown.kind, i.shown.blob) = *blob;
            }
        }
    }
    for (dir, name) in &done.diverged_names {
        if let Some(ino) = table.by_id.get(dir) {
            table.stale.insert((*ino, name.clone()));
        }
    }

    // The view now contains the committed names, so the table need not override the view.
    for (entry, names) in table.uncommitted.take_committed_names(batch.upto) {
        for changed in names {
            mark_name_committed(table, entry, changed.dir, &changed.name);
        }
    }
    let all = table.uncommitted.finish_commit();
    for w in &batch.written {
        if let Some((_, blob)) = done.blobs.get(&w.ino) {
            table.free_buffer_after_commit(w.ino, &w.data, *blob);
        }
    }
    for ino in all {
        table.drop_if_idle(ino);
    }
}

fn mark_name_committed(table: &mut InodeTable, n: u64, dir: InodeNumber, name: &EntryName) {
    let Some(d) = table.inodes.get_mut(&dir) else {
        return;
    };
    let idle = match d.children.get_mut(name) {
        Some(ChildEntry::Bound { ino, since }) if *since == n => {
            *since = 0;
            *ino
        }
        Some(ChildEntry::Absent { since }) if *since == n => {
            d.children.remove(name);
            dir
        }
        _ => return,
    };
    table.drop_if_idle(idle);
}
