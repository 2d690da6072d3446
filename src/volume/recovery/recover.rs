//! Crash recovery: restores the known heads and the writes made after the last commit.
//!
//! The journal entries after the last head record are committed before any mount starts, so a
//! restarted node shows the writes up to the crash. [`replay`] holds the logic and is shared with
//! the simulator; the rest of the module handles the disk.

mod databases;
mod proposals;
mod recovered_file;
pub(crate) mod temporary;
mod unfinished_logs;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cellfs_base::durable;
use cellfs_base::id::LeaseId;
use cellfs_base::id::{BranchId, FileId, Oid};
use cellfs_base::limit::FILE_BYTES_MAX;
use cellfs_base::name::EntryName;
use cellfs_base::stamp::Dot;
use cellfs_commits::chain::CommitContext;
use cellfs_commits::derive;
use cellfs_commits::journal::ProposalRecord;
use cellfs_commits::journal::entry::bound_overlays;
use cellfs_commits::journal::{HeadRecord, JournalEntry, JournalPatch, RecoveredJournal};
use cellfs_commits::view::{HeadInfo, View};
use cellfs_model::record::change::{MetadataUpdate, RecordChange};
use cellfs_model::record::commit::{has_seen, join_seen};
use cellfs_model::record::model::FileKind;
use cellfs_pushes::ref_files::HEAD_REF_DIRS;
use cellfs_storage::chunk::manifest;
use cellfs_storage::git::batch::ObjectBatch;
use cellfs_storage::git::closure;
use cellfs_storage::git::incoming::IncomingError;
use cellfs_storage::git::objects::{MemoryStore, ObjectError, ObjectKind, ObjectStore};
use cellfs_storage::git::repo::BareRepo;

use self::recovered_file::{AssignedTimes, RecoveredFile};
use super::packed_overlays::{self, PackedOverlay};
use super::surviving_writers;
use crate::committing::commit::{self, CommitBatch, StoreContentFn, WriteBase, WrittenFile};
use crate::committing::journal_trim::segment_preamble;
use crate::error::VolumeError;
use crate::history::counters::BranchCounters;
use crate::history::paths::new_place;
use crate::inodes::inode::{InodeContent, PassthroughBinding};
use crate::inodes::inode_table::InodeTable;
use crate::inodes::ordering::proposal::PendingProposal;
use crate::inodes::overlay_file::CapturedState;
use crate::inodes::own_commits::EarlierCommits;
use crate::large::content_dir::move_aside;
use crate::{Volume, VolumeResult, large};

/// The on-disk state of the previous run, as input to [`replay`].
#[derive(Debug)]
pub struct ReplayInput<'a> {
    /// The journal entries, with entry numbers.
    pub entries: &'a [(u64, JournalEntry)],
    /// Heads read from refs. Refs are not synced, and may be missing or outdated.
    pub refs: Vec<Oid>,
    /// The directory of overlay files.
    pub overlay: &'a Path,
    /// The directory of the local paths.
    pub local: &'a Path,
    /// The maximum file size in bytes.
    pub len_max: u64,
}

/// The initial state of the new run.
#[derive(Debug)]
pub struct ReplayResult {
    /// The view after recovery.
    pub view: View,
    /// The last head record in the journal.
    pub committed: Option<HeadRecord>,
    /// Number of files whose content recovery committed, or `None` if no commit was needed.
    pub recovered_files: Option<usize>,
    /// The commits that wait for the voters, and what the folders show with them.
    pub proposal: Option<(PendingProposal, View)>,
}

impl ReplayResult {
    /// Makes the inode table continue from the recovered state.
    pub(crate) fn install(&self, table: &mut InodeTable, counters: BranchCounters) {
        table.counters = counters;
        table.earlier_commits = EarlierCommits::after_start(self.view.seen());
        let (proposal, shown) = self.proposal.clone().unzip();
        table.view = shown.unwrap_or_else(|| self.view.clone());
        table.inherit_proposal(proposal);
        table.last_committed.clone_from(&self.committed);
    }
}

/// Loads the known heads, starts the current run's branch, and commits the journal entries after
/// the last head record.
///
/// The git objects must be restored already. `keep` stores the content of written files. `now_ns`
/// is in nanoseconds since 1970.
///
/// # Errors
/// Fails on an object store or journal error.
pub fn replay(
    context: &CommitContext<'_>,
    found: ReplayInput<'_>,
    counters: &mut BranchCounters,
    now_ns: i64,
    keep: &StoreContentFn<'_>,
) -> VolumeResult<ReplayResult> {
    let heads = known_heads(context, &found)?;
    let view = derive::derive_view(context.objects.clone(), context.cache, heads)?;
    counters.observe_heads(&view.heads);
    let earlier = PendingProposal::recover(context, found.entries, &view)?;
    let heads = view.heads.iter().chain(
        earlier
            .iter()
            .flat_map(|proposal| proposal.tip.heads.iter()),
    );
    let seen = join_seen(heads.map(|head| head.seen.as_slice()));
    let mut tail = JournalTail::read(&*view.stage, &found, now_ns, &seen)?;
    let mut ordered = tail.split_off_ordered();
    let committed = tail.committed.take();
    context
        .disk
        .append(&JournalEntry::Started(counters.branch))?;
    let wall_ms = u64::try_from(now_ns / 1_000_000).unwrap_or(0);
    let mut done = ReplayResult {
        view,
        committed,
        recovered_files: None,
        proposal: None,
    };
    while let Some(mut batch) = tail.next_batch(counters, wall_ms) {
        batch.held = ordered.leases.keys().copied().collect();
        unfinished_logs::detach_journals(context, &done.view, found.local, &mut batch)?;
        databases::repeat_databases(context, &done.view, &mut batch)?;
        let made = commit::write_batch(context, &done.view, &batch, keep, &|_| Ok(()))?;
        counters.consume_stamp(batch.stamp);
        done.view = made.durable.view;
        done.committed = Some(made.durable.record);
        *done.recovered_files.get_or_insert(0) += batch.written.len();
    }

    let replay = proposals::ProposalReplay {
        context,
        shared: &done.view,
        keep,
        wall_ms,
    };
    done.proposal = replay.run(earlier, &mut ordered, counters)?;
    Ok(done)
}

/// The journal and refs left by the previous run, kept until recovery completes.
#[derive(Debug)]
pub(crate) struct PreviousRunState {
    pub(crate) recovered: RecoveredJournal,
    pub(crate) refs: Vec<Oid>,
    pub(crate) overlay: PathBuf,
    pub(crate) local: PathBuf,
    pub(crate) len_max: u64,
    /// The startup time. Fixed, so a repeated recovery produces the same commit.
    pub(crate) now_ns: i64,
}

impl PreviousRunState {
    pub(super) fn replay_input(&self) -> ReplayInput<'_> {
        ReplayInput {
            entries: &self.recovered.entries,
            refs: self.refs.clone(),
            overlay: &self.overlay,
            local: &self.local,
            len_max: self.len_max,
        }
    }

    /// Runs [`replay`]. Also returns the updated branch counters.
    pub(crate) fn replay(
        &self,
        volume: &Volume,
        context: &CommitContext<'_>,
        keep: &StoreContentFn<'_>,
    ) -> VolumeResult<(ReplayResult, BranchCounters)> {
        let input = self.replay_input();
        let mut counters = volume.lock().counters;
        let done = replay(context, input, &mut counters, self.now_ns, keep)?;
        Ok((done, counters))
    }

    /// Commits the changes durably. A large file without surviving writers becomes a container in
    /// place.
    pub(crate) fn commit(&self, volume: &Volume) -> VolumeResult<(ReplayResult, BranchCounters)> {
        let captured = surviving_writers::capture_files(volume, self)?;
        let keep: &StoreContentFn<'_> = &|stage, kind, threshold, data, prehashed| {
            if let InodeContent::Overlay(s) = data
                && volume.large.qualifies_as_container(kind, data)
                && !s.has_writers().unwrap_or(true)
            {
                let _is_frozen = s.try_freeze();
            }
            let store = |data: &_, hashed: Option<&_>| {
                volume.contents.store(stage, kind, threshold, data, hashed)
            };
            let stored = match data.overlay().and_then(|file| captured.get(&file.number)) {
                Some(CapturedState::Bytes(bytes)) => {
                    store(&InodeContent::Memory(bytes.clone()), None)?
                }
                Some(CapturedState::Chunks(hashed, spool)) => {
                    spool.move_into(&*volume.chunks()?)?;
                    store(data, Some(hashed))?
                }
                None => store(data, prehashed)?,
            };
            volume.large.flush_packed().map(|()| stored)
        };
        self.replay(volume, &volume.store.commit_context(), keep)
    }
}

/// Cleans up the previous run's refs, overlay files and journal once everything is committed.
pub(crate) fn finish(
    volume: &Volume,
    previous_run: &PreviousRunState,
    recovered_files: Option<usize>,
) -> VolumeResult<()> {
    if let Some(files) = recovered_files {
        tracing::info!(
            files,
            "committed the changes left in the journal by a crash"
        );
    }
    flush_held_unless_full(volume)?;
    volume.ref_files.update(&volume.view());
    let bound = bound_overlays(&previous_run.recovered.entries);
    surviving_writers::set_files_aside(volume, previous_run)?;
    volume.watch_orphans()?;
    unbind_all(volume, &bound)?;
    clear_overlay(volume)?;
    restart_journal(volume, &previous_run.recovered)
}

/// Writes journal-only objects to a pack. On a full disk, the objects stay in the journal.
fn flush_held_unless_full(volume: &Volume) -> VolumeResult<()> {
    match volume.repo.flush_held().map_err(VolumeError::from) {
        Err(e) if e.is_full() => {
            tracing::warn!(volume = %volume.name(), error = %e, "cannot write a pack; the objects stay in the journal");
            Ok(())
        }
        done => done,
    }
}

/// Starts a fresh journal once the objects are in packs. The old entries are not trustworthy: after
/// a failed fsync, entries may exist only in the page cache.
fn restart_journal(volume: &Volume, found: &RecoveredJournal) -> VolumeResult<()> {
    let is_damaged = found.damage.is_some();
    if !is_damaged && (found.entries.is_empty() || volume.repo.held_backlog().is_some()) {
        return Ok(());
    }
    let table = volume.lock();
    let last = table.last_committed.as_ref();
    let mut opening = segment_preamble(table.counters.branch, table.shared_view(), last);
    opening.extend(table.proposal_entry());
    drop(table);
    match volume.journal.restart(opening) {
        // Entries appended after the damage would not be replayed.
        Err(e) if is_damaged => Err(e.into()),
        Err(e) => {
            tracing::warn!(volume = %volume.name(), error = %e, "cannot start a new journal segment; continuing in the old segment");
            Ok(())
        }
        Ok(()) => Ok(()),
    }
}

/// Durably unbinds the committed passthrough files before deletion, because the new run reuses
/// overlay numbers.
fn unbind_all(volume: &Volume, bound: &[u64]) -> VolumeResult<()> {
    if bound.is_empty() {
        return Ok(());
    }
    let all = bound.iter().map(|&file| JournalPatch::Unbind { file });
    let n = volume.journal.append(&JournalEntry::Op(all.collect()))?;
    Ok(volume.journal.sync(n)?)
}

/// Loads the objects stored only in the journal and writes a pack.
pub(super) fn restore_objects(volume: &Volume, found: &RecoveredJournal) -> VolumeResult<()> {
    hold_journaled_objects(&volume.repo, found)?;
    flush_held_unless_full(volume)
}

/// Makes the objects stored only in the journal readable, from memory.
pub(super) fn hold_journaled_objects(
    repo: &Arc<BareRepo>,
    found: &RecoveredJournal,
) -> VolumeResult<()> {
    let mut has_gap = found.damage.is_some();
    for (n, e) in &found.entries {
        let JournalEntry::Objects(pack) = e else {
            continue;
        };
        let batch = match ObjectBatch::decode(pack, &**repo) {
            Ok(batch) if !has_gap || has_complete_closure(repo, &batch)? => batch,
            // Damage has taken an earlier entry, or the base of a delta.
            Ok(_) | Err(IncomingError::Objects(_)) => {
                tracing::error!(repo = %repo.path().display(), entry = n, "skipping journaled objects that reference missing objects");
                has_gap = true;
                continue;
            }
            Err(error) => return Err(VolumeError::Record(error.to_string())),
        };
        if !batch.0.is_empty() {
            repo.hold(batch, || Ok::<_, VolumeError>(*n))?;
        }
    }
    Ok(())
}

/// Returns whether every object referenced by `objects` is present. Stored objects are assumed to
/// have a complete closure.
fn has_complete_closure(repo: &Arc<BareRepo>, objects: &ObjectBatch) -> VolumeResult<bool> {
    let new = MemoryStore::over(repo.clone());
    for each in &objects.0 {
        new.insert(each.id, each.object.clone());
    }
    let ids = objects.0.iter().map(|each| each.id).collect();
    match closure::verify(&new, &**repo, &[], &ids) {
        Ok(()) => Ok(true),
        Err(ObjectError::Missing(_)) => Ok(false),
        Err(e) => Err(e.into()),
    }
}

/// Durably empties the overlay directory, so an old file cannot reappear under a reused number.
fn clear_overlay(volume: &Volume) -> VolumeResult<()> {
    let dir = volume.contents.overlay_dir.clone();
    for e in fs::read_dir(&dir)? {
        fs::remove_file(e?.path())?;
    }
    durable::sync_dir(&dir)?;
    volume.large.restore_returned_containers();
    Ok(())
}

/// Returns the commit ids in the head refs.
pub(super) fn read_head_refs(repo: &Path) -> Vec<Oid> {
    // The journal names all heads too, so an unreadable ref does not stop the start.
    let dirs = HEAD_REF_DIRS.map(|dir| fs::read_dir(repo.join(dir)));
    let entries = dirs.into_iter().flatten().flatten();
    let texts = entries.filter_map(|e| fs::read(e.ok()?.path()).ok());
    let ids = texts.filter_map(|text| Oid::from_hex(text.trim_ascii_end()).ok());
    ids.collect()
}

/// Returns the frontier of the heads in the journal and in refs, skipping missing commits.
pub(super) fn known_heads(
    context: &CommitContext<'_>,
    found: &ReplayInput<'_>,
) -> VolumeResult<Vec<HeadInfo>> {
    let mut ids: BTreeSet<Oid> = found.refs.iter().copied().collect();
    let mut entries = found.entries.iter().map(|(_, e)| e).rev().peekable();
    for e in entries.by_ref() {
        match e {
            // A local commit descends from every head admitted earlier.
            JournalEntry::Committed(c) if context.objects.has(&c.head)? => {
                ids.insert(c.head);
                break;
            }
            JournalEntry::Admitted(id) => drop(ids.insert(*id)),
            _ => {}
        }
    }

    // Exception: the heads at the start of a segment may be newer than the head record; see
    // [`segment_preamble`].
    let mut opening = Vec::new();
    while let Some(JournalEntry::Admitted(id)) = entries.peek() {
        opening.push(*id);
        entries.next();
    }
    if matches!(entries.next(), Some(JournalEntry::Started(_))) {
        ids.extend(opening);
    }

    let src = context.source(&*context.objects);
    let mut heads = Vec::new();
    for id in ids {
        if context.objects.has(&id)? {
            heads.push(derive::read_head(src, id)?);
        }
    }
    Ok(derive::frontier_of(heads))
}

/// A file whose latest content is in no commit.
pub(super) struct JournaledFile {
    pub(super) id: FileId,
    /// `None` if the journal lacks the name.
    pub(super) name: Option<EntryName>,
    pub(super) content: InodeContent,
}

/// Returns the files with uncommitted content.
pub(super) fn uncommitted_files(
    objs: &dyn ObjectStore,
    found: &ReplayInput<'_>,
) -> VolumeResult<Vec<JournaledFile>> {
    let tail = JournalTail::read(objs, found, 0, &[])?;
    let placed = tail.changes.iter().filter_map(new_place);
    let mut names: HashMap<_, _> = placed.map(|(id, (_, name))| (id, name.clone())).collect();
    let files = tail.files.into_iter().chain(tail.later);
    let named = files.map(|(id, file)| JournaledFile {
        id,
        name: names.remove(&id),
        content: file.data,
    });
    Ok(named.collect())
}

/// The uncommitted changes reconstructed from the journal.
#[derive(Debug, Default)]
struct JournalTail {
    changes: Vec<RecordChange>,
    files: BTreeMap<FileId, RecoveredFile>,
    committed: Option<HeadRecord>,
    /// The last committed sequence number of every branch started in the journal.
    committed_seqs: HashMap<BranchId, u64>,
    /// The successive bindings of passthrough files, by overlay number.
    bound: BTreeMap<u64, Vec<PassthroughBinding>>,
    /// Bindings removed by an `Unbind`, by entry number and file id.
    unbound: HashMap<(u64, FileId), Vec<PassthroughBinding>>,
    /// Further versions of the files in `files`. Every version needs a separate commit.
    later: Vec<(FileId, RecoveredFile)>,
    times: AssignedTimes,
    /// The entry of the last change of records.
    last_changing_entry: Option<u64>,
    /// The files in ordered directories.
    leases: BTreeMap<FileId, LeaseId>,
    packed: BTreeMap<u64, PackedOverlay>,
    last: u64,
    now_ns: i64,
}

/// Returns whether the commit of a head record counts as never made, because damage has taken its objects.
fn is_never_made(
    objs: &dyn ObjectStore,
    entry: &JournalEntry,
    record: &HeadRecord,
    seen: &[(BranchId, u64)],
) -> VolumeResult<bool> {
    // A cut can remove this node's last commit. The heads still include that commit's changes.
    let is_included =
        matches!(entry, JournalEntry::Committed(_)) && has_seen(seen, record.stamp.dot());
    Ok(!is_included && !objs.has(&record.head)?)
}

impl JournalTail {
    /// `seen` is the version vector of all durable commits, including the proposed ones.
    fn read(
        objs: &dyn ObjectStore,
        found: &ReplayInput<'_>,
        now_ns: i64,
        seen: &[(BranchId, u64)],
    ) -> VolumeResult<Self> {
        let mut tail = Self {
            now_ns,
            packed: packed_overlays::read_list(found.overlay)?,
            ..Self::default()
        };
        // Process entries in order: a file held back from a commit may be in the next commit.
        let mut waiting: Vec<(u64, &JournalPatch)> = Vec::new();
        let mut ordered_entries = HashMap::new();
        for (n, e) in found.entries {
            tail.last = *n;
            match e {
                JournalEntry::Op(patches) => {
                    for p in patches {
                        if let JournalPatch::Ordered { lease, branch } = p {
                            let durable = seen
                                .iter()
                                .find(|(id, _)| id == branch)
                                .map_or(0, |(_, seq)| *seq);
                            tail.committed_seqs.insert(*branch, durable);
                            ordered_entries.insert(*n, *lease);
                        } else if !tail.track_binding(*n, p) {
                            waiting.push((*n, p));
                        }
                    }
                }
                JournalEntry::Started(branch) => {
                    tail.committed_seqs.entry(*branch).or_default();
                }
                JournalEntry::Committed(c)
                | JournalEntry::Proposed(ProposalRecord { head: c, .. })
                    if is_never_made(objs, e, c, seen)? =>
                {
                    tracing::error!(head = %c.head, "skipping a head record whose commit is missing");
                }
                JournalEntry::Committed(c)
                | JournalEntry::Proposed(ProposalRecord { head: c, .. }) => {
                    let held: HashSet<FileId> = c.held.iter().copied().collect();
                    waiting.retain(|(n, p)| {
                        *n > c.upto || p.id().is_some_and(|id| held.contains(&id))
                    });
                    let seq = tail.committed_seqs.entry(c.stamp.branch).or_default();
                    *seq = c.stamp.seq.max(*seq);
                    if matches!(e, JournalEntry::Committed(_)) {
                        tail.committed = Some(c.clone());
                    }
                }
                JournalEntry::Admitted(_) | JournalEntry::Objects(_) | JournalEntry::Withdrawn => {}
            }
        }
        for (n, p) in waiting {
            tail.leases
                .extend(p.id().zip(ordered_entries.get(&n).copied()));
            tail.apply_patch(objs, found.overlay, n, p.clone())?;
        }
        for (number, binding) in std::mem::take(&mut tail.bound) {
            tail.recover_passthrough_writes(found, number, binding)?;
        }
        for (id, file) in &mut tail.files {
            tail.times.apply(*id, file);
        }
        Ok(tail)
    }

    /// Applies a `Bind` or `Unbind` of entry `n`. Returns `false` for any other patch.
    fn track_binding(&mut self, n: u64, p: &JournalPatch) -> bool {
        match *p {
            JournalPatch::Bind {
                id,
                kind,
                ref base,
                blob,
                file,
            } => {
                let binding = self.bound.entry(file).or_default();
                binding.push(PassthroughBinding {
                    id,
                    base: base.clone(),
                    kind,
                    blob,
                });
            }
            JournalPatch::Unbind { file } => {
                for binding in self.bound.remove(&file).into_iter().flatten() {
                    let all = self.unbound.entry((n, binding.id)).or_default();
                    all.push(binding);
                }
            }
            _ => return false,
        }
        true
    }

    /// Returns whether a dot belongs to a commit that never completed. The recovery commit takes the
    /// place of such a commit.
    fn is_lost(&self, dot: Dot) -> bool {
        self.committed_seqs
            .get(&dot.branch)
            .is_some_and(|seq| dot.seq > *seq)
    }

    /// Returns the last binding whose base was committed.
    fn last_intact<'a>(&self, all: &'a [PassthroughBinding]) -> Option<&'a PassthroughBinding> {
        all.iter()
            .rfind(|binding| !binding.base.iter().any(|dot| self.is_lost(*dot)))
    }

    /// Adds a version to the next commit or, since a commit holds at most one version per file, to a
    /// later one.
    fn add_version(&mut self, id: FileId, file: RecoveredFile) {
        if let Entry::Vacant(entry) = self.files.entry(id) {
            entry.insert(file);
        } else {
            self.later.push((id, file));
        }
    }

    /// If `dots` refer to a commit that never completed, adds the base versions of the binding that
    /// entry `n` removed. The lost version would have replaced the base versions.
    fn add_base_of_lost_dots(&self, n: u64, id: FileId, dots: &mut Vec<Dot>) {
        if dots.iter().any(|d| self.is_lost(*d))
            && let Some(all) = self.unbound.get(&(n, id))
            && let Some(binding) = self.last_intact(all)
        {
            dots.extend(&binding.base);
        }
    }

    /// Compares a bound overlay file with the bound blob, and records a difference as a new version
    /// on top of the binding's base. Skips overlay files already recovered through regular entries.
    fn recover_passthrough_writes(
        &mut self,
        found: &ReplayInput<'_>,
        number: u64,
        binding: Vec<PassthroughBinding>,
    ) -> VolumeResult<()> {
        let uses_overlay =
            |b: &RecoveredFile| matches!(&b.data, InodeContent::Overlay(s) if s.number == number);
        if self.files.values().any(uses_overlay) {
            return Ok(());
        }

        let Some(binding) = self.last_intact(&binding) else {
            return Ok(());
        };
        let kind = binding.kind.posix_kind();
        let mut b = RecoveredFile::empty(WriteBase::Dots(binding.base.clone()), kind, self.now_ns);
        b.use_overlay(found.overlay, number);
        let InodeContent::Overlay(s) = &b.data else {
            return Ok(());
        };
        let size = s.len();
        if size > found.len_max {
            let to = move_aside(found.overlay, number)?;
            tracing::error!(bytes = size, path = %to.display(), "a file is too large to commit; recover the data from this path");
            return Ok(());
        }

        // A former blob that now exceeds the blob size limit must have changed.
        let has_outgrown = binding.kind != FileKind::Large && size > FILE_BYTES_MAX;
        if has_outgrown || large::content_id(binding.kind, &*s.file()?)? != binding.blob {
            self.add_version(binding.id, b);
        }
        Ok(())
    }

    /// Returns whether a change is the `Unlink` behind the `Drop` of a hard link whose commit never completed. No peer has
    /// seen that link, and the `Unlink` would take the file's own name instead.
    fn unlinks_lost_link(&self, change: &RecordChange) -> bool {
        let (
            Some(RecordChange::Drop {
                id: link, content, ..
            }),
            RecordChange::Unlink { id: file, .. },
        ) = (self.changes.last(), change)
        else {
            return false;
        };
        let creates_link = |change: &RecordChange| matches!(change, RecordChange::Create { id, kind, .. } if id == link && kind.link_target() == Some(*file));
        content.contains(&Dot::default()) && self.changes.iter().rev().any(creates_link)
    }

    fn apply_patch(
        &mut self,
        objs: &dyn ObjectStore,
        overlay: &Path,
        n: u64,
        p: JournalPatch,
    ) -> VolumeResult<()> {
        match p {
            JournalPatch::Meta(mut c) => {
                if let Some((id, dots)) = c.replaced_versions_mut() {
                    self.add_base_of_lost_dots(n, id, dots);
                }
                let c = c.map_dots(|d| if self.is_lost(d) { Dot::default() } else { d });
                let is_same_entry = self.last_changing_entry.replace(n) == Some(n);
                if is_same_entry && self.unlinks_lost_link(&c) {
                    return Ok(());
                }
                match &c {
                    // A file created with a blob is an editor's backup, and has no writes to
                    // replay.
                    RecordChange::Create { id, kind, blob, .. }
                        if kind.has_bytes() && blob.is_null() =>
                    {
                        let born = RecoveredFile::empty(WriteBase::Nothing, *kind, self.now_ns);
                        self.files.insert(*id, born);
                    }
                    RecordChange::Drop { id, content, .. } if !content.is_empty() => {
                        self.files.remove(id);
                    }
                    // A time that was set after the writes wins.
                    RecordChange::Field {
                        id,
                        field: MetadataUpdate::SetMtime(mtime),
                    } => {
                        self.times.assign(*id, *mtime);
                        let file = self.files.get_mut(id);
                        if let Some(file) = file.filter(|inode| !inode.data.is_in_overlay()) {
                            file.mtime = *mtime;
                        }
                    }
                    _ => {}
                }
                self.changes.push(c);
            }
            JournalPatch::Open {
                id,
                mut base,
                kind,
                blob,
            } => {
                self.add_base_of_lost_dots(n, id, &mut base);
                self.times.forget(id);
                let bytes = if blob.is_null() {
                    Arc::default()
                } else {
                    objs.get(&blob, ObjectKind::Blob)?
                };
                let data = match manifest::parse_head(&bytes) {
                    Ok(head) if kind == FileKind::Large => {
                        InodeContent::stored(kind, blob, head.len)
                    }
                    _ => InodeContent::Memory(bytes),
                };
                // A file may be reopened before the previous content is committed. Later patches
                // apply to the new starting content, so replace the old data: an old overlay file
                // would hide the patches.
                base.retain(|dot| !self.is_lost(*dot));
                let empty =
                    RecoveredFile::empty(WriteBase::Dots(base), kind.posix_kind(), self.now_ns);
                self.files.entry(id).or_insert(empty).data = data;
            }
            JournalPatch::Bytes {
                id, data, mtime, ..
            } if data.is_empty() => {
                self.times.note_last_write(id, mtime);
            }
            JournalPatch::Bytes {
                id,
                at,
                data,
                mtime,
            } => {
                if let Some(b) = self.files.get_mut(&id) {
                    b.write(at, &data, mtime);
                }
            }
            JournalPatch::Size { id, len, mtime } => {
                self.times.forget(id);
                if let Some(b) = self.files.get_mut(&id) {
                    b.resize(len, mtime);
                }
            }
            JournalPatch::Overlay { id, file } => {
                match (self.files.get_mut(&id), self.packed.get(&file)) {
                    (Some(b), Some(packed)) => {
                        b.data = packed.content();
                        b.mtime = packed.mtime;
                    }
                    (Some(b), None) => b.use_overlay(overlay, file),
                    (None, _) => {}
                }
            }
            JournalPatch::Bind { .. }
            | JournalPatch::Unbind { .. }
            | JournalPatch::Ordered { .. } => {}
        }
        Ok(())
    }

    /// Returns the next batch to commit, or `None` when done.
    fn next_batch(&mut self, counters: &BranchCounters, wall_ms: u64) -> Option<CommitBatch> {
        let changes = std::mem::take(&mut self.changes);
        let files = std::mem::take(&mut self.files);
        for (id, b) in std::mem::take(&mut self.later) {
            self.add_version(id, b);
        }
        if changes.is_empty() && files.is_empty() {
            return None;
        }

        let stamp = counters.peek_stamp(wall_ms);
        let written = (0..).zip(files).map(|(ino, (id, b))| WrittenFile {
            ino,
            id,
            splits_off: false,
            spare_id: id,
            base: b.base,
            kind: b.kind,
            data: b.data,
            prehashed: None,
            mtime: b.mtime,
        });
        Some(CommitBatch {
            stamp,
            births: counters.births,
            upto: self.last,
            changes,
            written: written.collect(),
            ..CommitBatch::default()
        })
    }
}
