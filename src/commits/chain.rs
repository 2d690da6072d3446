//! Turns changes into durable commits on the local branch, and allocates stamps and file ids.
//!
//! The module is independent of mounts, threads and files: objects are read through a trait and
//! written to a [`CommitStorage`], so the daemon and the simulator share the code.
//!
//! Invariant: when [`make_durable`] returns, the commit and every referenced object survive a power
//! loss. The commit is not announced earlier.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use cellfs_base::format::MergeRules;
use cellfs_base::id::{FileId, Oid};
use cellfs_base::limit::{
    INLINE_PACK_BYTES_MAX, JOURNALED_BYTES_WITH_TREES_MAX, JOURNALED_COMMIT_BYTES_MAX,
};
use cellfs_base::metrics::{OperationLabel, OperationTimer};
use cellfs_base::stamp::Stamp;
use cellfs_model::merge::{project, view as merge_view};
use cellfs_model::record::cache::TrieCache;
use cellfs_model::record::change::RecordChange;
use cellfs_model::record::commit::UnrecordedCommit;
use cellfs_model::record::model::FileKind;
use cellfs_model::record::state::RecordState;
use cellfs_model::record::{RecordStore, change, commit as record_commit};
use cellfs_programs::GroupEvidence;
use cellfs_storage::chunk::{manifest, pointer};
use cellfs_storage::git::batch::{BatchedObject, ObjectBatch, ObjectForm};
use cellfs_storage::git::closure;
use cellfs_storage::git::id_filter::IdFilter;
use cellfs_storage::git::objects::{
    GitObject, MemoryStore, ObjectError, ObjectKind, ObjectStore, id_of,
};

use super::view::{HeadInfo, View};
use super::{derive, unsettled};
use crate::ancestry::HeadAncestry;
use crate::journal::{HeadRecord, JournalEntry};
use crate::{AuthorIdentity, VolumeResult};

/// Durable storage for commits: the journal and the object store.
pub trait CommitStorage: Send + Sync {
    /// Appends `pack`, which encodes the objects, to the journal and makes the objects readable immediately. Entries that
    /// reference the objects must come later in the journal.
    ///
    /// # Errors
    /// Fails on a journal error, without adding the objects.
    fn hold(&self, pack: Vec<u8>, objects: ObjectBatch) -> VolumeResult<()>;

    /// Writes objects to a durable pack, independent of the journal; see [`flush`].
    ///
    /// # Errors
    /// Fails on an object store error.
    fn flush(&self, objects: Vec<(Oid, GitObject)>) -> VolumeResult<()>;

    /// Appends an entry to the journal and returns the entry number.
    ///
    /// # Errors
    /// Fails on a journal error.
    fn append(&self, entry: &JournalEntry) -> VolumeResult<u64>;

    /// Returns the number of the last journal entry.
    fn last(&self) -> u64;

    /// Waits until the journal is durable up to entry `number`.
    ///
    /// # Errors
    /// Fails on a journal error.
    fn sync(&self, number: u64) -> VolumeResult<()>;

    /// Returns the author's clock for a new commit, unless the stamp shows that time. A retry must
    /// get the same answer.
    fn author_time_ms(&self, _stamp: Stamp) -> Option<u64> {
        None
    }

    /// Returns whether [`Self::hold`] may get deltas.
    fn allows_deltas(&self) -> bool {
        false
    }
}

/// The stores and the author needed to create a commit.
#[derive(Clone)]
pub struct CommitContext<'a> {
    /// The local object store.
    pub objects: Arc<dyn ObjectStore>,
    /// Decoded records.
    pub cache: &'a TrieCache,
    /// The author of the commit.
    pub author: &'a AuthorIdentity,
    /// The storage that receives the commit.
    pub disk: &'a dyn CommitStorage,
}

impl std::fmt::Debug for CommitContext<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CommitContext").finish_non_exhaustive()
    }
}

impl<'a> CommitContext<'a> {
    /// Returns an empty in-memory stage layered over the local objects.
    #[must_use]
    pub fn stage(&self) -> Arc<MemoryStore> {
        Arc::new(MemoryStore::over(self.objects.clone()))
    }

    /// Returns the date of a new content commit, in seconds since 1970.
    #[must_use]
    pub fn author_seconds(&self, stamp: Stamp) -> i64 {
        let time_ms = self.disk.author_time_ms(stamp);
        i64::try_from(time_ms.unwrap_or_else(|| stamp.hlc.wall_ms()) / 1000).unwrap_or(i64::MAX)
    }

    /// Reads records through a stage.
    #[must_use]
    pub fn source(&'a self, stage: &'a dyn ObjectStore) -> RecordStore<'a> {
        RecordStore::new(stage, self.cache)
    }
}

/// The contents of a record commit, computed but not yet written.
#[derive(Debug, Clone)]
pub struct PreparedCommit {
    /// The commit's dot and time.
    pub stamp: Stamp,
    /// Number of file ids allocated on the branch.
    pub births: u64,
    /// The corresponding content commit.
    pub content: Option<Oid>,
    /// The state after the commit.
    pub state: RecordState,
    /// The tree of the content commit.
    pub tree: Oid,
    /// Content commits without local records, in addition to the commits listed by the view's
    /// heads.
    pub unrecorded: Vec<UnrecordedCommit>,
    /// A keep-commit that references new blobs missing from the content tree, such as merge inputs.
    pub keep_commit: Option<Oid>,
    /// The blobs of the changes. After a purge, a stored tree can name one that the store lacks.
    new_blobs: Vec<Oid>,
    /// The merge rules, or `None` for a commit without parents.
    pub rules: Option<MergeRules>,
    /// What the author knows about groups of files.
    pub evidence: GroupEvidence,
}

impl PreparedCommit {
    /// Prepares a checkpoint commit, which has no changes. The content commit is the view's derived
    /// commit, identical on every node, so later views descend from the commit given to a git
    /// client.
    #[must_use]
    pub fn checkpoint(view: &View, stamp: Stamp, births: u64) -> Self {
        Self {
            stamp,
            births,
            content: view.commit,
            state: view.state,
            tree: view.tree,
            unrecorded: Vec::new(),
            keep_commit: None,
            new_blobs: Vec::new(),
            rules: view.rules(),
            evidence: GroupEvidence::default(),
        }
    }

    /// Applies changes of files to a commit on `base`, and updates the commit's tree.
    pub fn apply(
        &mut self,
        context: &CommitContext<'_>,
        base: &View,
        stage: &MemoryStore,
        changes: &[RecordChange],
    ) -> VolumeResult<()> {
        let before = self.state;
        self.apply_to_state(context, base, stage, changes)?;
        let src = context.source(stage);
        self.tree = project::project(src, Some((&before, self.tree)), &self.state)?;
        Ok(())
    }

    /// Like [`Self::apply`], but leaves the tree as it is. This suits changes of refs.
    pub fn apply_to_state(
        &mut self,
        context: &CommitContext<'_>,
        base: &View,
        stage: &MemoryStore,
        changes: &[RecordChange],
    ) -> VolumeResult<()> {
        let src = context.source(stage);
        let dots = HeadAncestry::new(context.objects.clone(), &base.heads);
        self.state = change::apply(src, &dots, &self.state, self.stamp, changes)?;
        Ok(())
    }

    /// Adds a keep-commit for the blobs of `changes` that the content tree does not reference,
    /// because the tree has a merge result or a git-lfs pointer instead. Later merges and reads
    /// need the blobs.
    pub fn keep_blobs(
        &mut self,
        base: &View,
        stage: &MemoryStore,
        changes: &[RecordChange],
    ) -> VolumeResult<()> {
        // A submodule's commit is in another repository.
        let is_stored = |c: &&RecordChange| c.kind() != Some(FileKind::Gitlink);
        let stored = changes.iter().filter(is_stored);
        let mut blobs: BTreeSet<Oid> = stored.filter_map(RecordChange::blob).collect();
        blobs.retain(|b| !b.is_null());
        self.new_blobs.extend(&blobs);
        let large = changes.iter().filter(|c| c.kind() == Some(FileKind::Large));
        let mut tops = BTreeSet::new();
        for head in large.filter_map(RecordChange::blob) {
            let head = stage.get(&head, ObjectKind::Blob)?;
            // An invalid manifest head references no objects.
            if let Ok(head) = manifest::parse_head(&head) {
                tops.insert(head.top);
                self.new_blobs
                    .push(id_of(ObjectKind::Blob, &pointer::pointer(&head)));
            }
        }
        if let (Some(content), false) = (self.content, blobs.is_empty()) {
            let (_, named) = collect_unwritten(stage, &base.stage, vec![content], &blobs)?;
            blobs.retain(|b| !named.contains(b));
        }
        if blobs.is_empty() {
            return Ok(());
        }

        self.keep_commit = Some(record_commit::keep_alive(stage, blobs, tops, self.stamp)?);
        Ok(())
    }

    /// Writes a content commit with the commit's tree on `parents`. Its header names the files that
    /// `changes` place.
    pub fn write_content(
        &mut self,
        context: &CommitContext<'_>,
        stage: &MemoryStore,
        parents: Vec<Oid>,
        message: &str,
        changes: &[RecordChange],
    ) -> VolumeResult<()> {
        let new = merge_view::NewContentCommit {
            tree: self.tree,
            parents,
            dot: self.stamp.dot(),
            name: &context.author.name,
            email: &context.author.email(),
            seconds: context.author_seconds(self.stamp),
            message,
            placed: merge_view::placed_files(context.source(stage), &self.state, changes)?,
            rules: self.rules.unwrap_or(MergeRules::LATEST),
        };
        self.content = Some(merge_view::write_content_commit(stage, new)?);
        Ok(())
    }
}

/// The journal entries included in a commit.
#[derive(Debug, Clone, Default)]
pub struct JournalCoverage {
    /// Entries up to this number are included, except for entries about the files in `held`.
    pub upto: u64,
    /// Files held back because a write is still in progress.
    pub held: Vec<FileId>,
}

impl JournalCoverage {
    /// Returns the coverage of the previous commit.
    #[must_use]
    pub fn of(last: Option<&HeadRecord>) -> Self {
        last.map_or_else(Self::default, |l| Self {
            upto: l.upto,
            held: l.held.clone(),
        })
    }
}

/// A commit that is safely on disk, and the resulting view.
#[derive(Debug, Clone)]
pub struct DurableCommit {
    /// The view with the commit as the only head.
    pub view: View,
    /// The commit.
    pub head: HeadInfo,
    /// The commit's new objects, if small enough to send with the announcement.
    pub pack: Option<Vec<u8>>,
    /// The head record written to the journal.
    pub record: HeadRecord,
}

/// The changes and metadata of a commit to be made.
#[derive(Debug)]
pub struct CommitRequest<'a> {
    /// The commit's dot and time.
    pub stamp: Stamp,
    /// Number of file ids allocated on the branch.
    pub births: u64,
    /// The changes, in order.
    pub changes: &'a [RecordChange],
    /// The message of the content commit.
    pub message: &'a str,
}

/// Prepares a commit by applying changes to a view.
///
/// # Errors
/// Fails on an object store error, or if a change references a missing blob.
pub fn prepare_commit(
    context: &CommitContext<'_>,
    base: &View,
    stage: &MemoryStore,
    request: &CommitRequest<'_>,
) -> VolumeResult<PreparedCommit> {
    for c in request.changes {
        // Referenced blobs must exist. A gitlink is exempt: the commit is in the submodule's
        // repository.
        let (RecordChange::Create { kind, blob, .. } | RecordChange::Write { kind, blob, .. }) = c
        else {
            continue;
        };
        if *kind != FileKind::Gitlink && !blob.is_null() && !stage.has(blob)? {
            return Err(ObjectError::Missing(*blob).into());
        }
    }

    let mut next = PreparedCommit::checkpoint(base, request.stamp, request.births);
    next.apply(context, base, stage, request.changes)?;
    let needs_message = request.message.starts_with(super::UNDO_SUBJECT);
    match base.heads.as_slice() {
        // Only records changed, so reuse the content commit.
        [only] if next.tree == base.tree && only.content.is_some() && !needs_message => {
            next.content = only.content;
        }
        _ => {
            let parents = Vec::from_iter(BTreeSet::from_iter(base.contents()));
            next.write_content(context, stage, parents, request.message, request.changes)?;
        }
    }
    next.keep_blobs(base, stage, request.changes)?;
    Ok(next)
}

/// Creates the record commit. Writes the missing objects, appends the head record (the commit
/// point), and syncs the journal.
///
/// # Errors
/// Fails on an object store or journal error. The same commit can be retried.
pub fn make_durable(
    context: &CommitContext<'_>,
    base: &View,
    stage: &MemoryStore,
    mut s: PreparedCommit,
    coverage: JournalCoverage,
) -> VolumeResult<DurableCommit> {
    debug_assert!(
        base.heads
            .iter()
            .flat_map(|head| head.seen.iter())
            .all(|(branch, seq)| *branch != s.stamp.branch || *seq < s.stamp.seq),
        "no two commits have one dot"
    );
    unsettled::update_note(context, base, stage, &mut s)?;
    let own = [(s.stamp.branch, s.stamp.seq)];
    let known = base.heads.iter().map(|h| h.seen.as_slice());
    let seen = record_commit::join_seen(known.chain([own.as_slice()]));
    let known = base.heads.iter().map(|h| h.unrecorded.as_slice());
    let carried = record_commit::join_unrecorded(known.chain([s.unrecorded.as_slice()]), &seen);
    let mut roots = new_ref_values(context, stage, base, &s.state)?;
    let author_time = context
        .disk
        .author_time_ms(s.stamp)
        .map(|time_ms| record_commit::put_author_time(stage, s.stamp, time_ms))
        .transpose()?;
    let mut tips = peeled_commits(stage, &roots)?;
    tips.extend(s.keep_commit.into_iter().chain(author_time));
    let rules = s.rules.max(base.rules());
    let rules = rules.unwrap_or(MergeRules::LATEST);
    let new = record_commit::NewRecordCommit {
        head: record_commit::RecordHeader {
            stamp: s.stamp,
            node: context.author.node,
            content: s.content,
            files_created: s.births,
            seen: seen.clone(),
            unrecorded: carried.clone(),
            frontier: 0,
            rules,
        },
        state: s.state,
        frontier: base.head_ids(),
        tips,
    };
    let id = record_commit::encode(stage, new)?;
    roots.extend(s.new_blobs);
    roots.push(id);
    // The objects must precede the head record: recovery trusts every head in the journal.
    let (objects, _) = collect_unwritten(stage, &base.stage, roots, &BTreeSet::new())?;
    let pack = store_objects(context, with_deltas(context, stage, &base.stage, objects))?;
    let record = HeadRecord {
        stamp: s.stamp,
        head: id,
        births: s.births,
        upto: coverage.upto,
        held: coverage.held,
    };
    let entry = JournalEntry::Committed(record.clone());
    context.disk.sync(context.disk.append(&entry)?)?;
    let head = HeadInfo {
        node: context.author.node,
        stamp: s.stamp,
        id,
        content: s.content,
        seen: Arc::new(seen),
        unrecorded: Arc::new(carried),
        state: s.state,
        rules,
    };
    let view = View {
        heads: Arc::new(vec![head.clone()]),
        state: s.state,
        tree: s.tree,
        commit: s.content,
        stage: context.stage(),
    };
    if view.commit.is_none() {
        // No commit stores the tree of a volume that has only refs.
        view.stage.put(ObjectKind::Tree, Vec::new())?;
    }
    Ok(DurableCommit {
        view,
        head,
        pack,
        record,
    })
}

/// Returns the view extended by the heads `ids`, or `None` if the frontier does not change. The
/// heads' closure must be present. The heads are journaled, and so precede any local commit built
/// on top.
///
/// # Errors
/// Fails on an object store or journal error, leaving the view unchanged.
pub fn admit_heads(
    context: &CommitContext<'_>,
    base: &View,
    ids: &[Oid],
) -> VolumeResult<Option<View>> {
    let Some(view) = derive::extend_view(context.objects.clone(), context.cache, base, ids)? else {
        return Ok(None);
    };
    log_admission(context, ids)?;
    Ok(Some(view))
}

/// Appends admitted heads to the journal.
pub fn log_admission(context: &CommitContext<'_>, ids: &[Oid]) -> VolumeResult<()> {
    for id in ids {
        context.disk.append(&JournalEntry::Admitted(*id))?;
    }
    Ok(())
}

/// Encodes the wide trees among a commit's objects as deltas from their stored versions.
fn with_deltas(
    context: &CommitContext<'_>,
    stage: &MemoryStore,
    below: &MemoryStore,
    objects: Vec<(Oid, GitObject)>,
) -> ObjectBatch {
    let mut batch = ObjectBatch::from(objects);
    if !context.disk.allows_deltas() {
        return batch;
    }
    for each in &mut batch.0 {
        let earlier = stage.stored_version(&each.id).unwrap_or(each.id);
        let earlier = below.stored_version(&earlier).unwrap_or(earlier);
        // A base that cannot be read only costs bytes.
        if ObjectForm::is_worth_a_delta(&each.object)
            && earlier != each.id
            && let Ok(Some(base)) = context.objects.find(&earlier)
        {
            let _timer = OperationTimer::start(OperationLabel::Volume("delta"));
            each.form = ObjectForm::find_delta(&each.object, earlier, &base.data);
        }
    }
    batch
}

/// Stores a commit's objects: in a durable pack for a large commit, or in a journal entry for a
/// small commit. The caller must sync the journal before publishing the objects. Returns the pack
/// if small enough for an announcement.
fn store_objects(
    context: &CommitContext<'_>,
    mut batch: ObjectBatch,
) -> VolumeResult<Option<Vec<u8>>> {
    // On a retry, the objects may be stored already.
    if batch.0.is_empty() {
        return Ok(None);
    }
    let without_trees = batch.0.iter().filter(|each| !each.object.kind.is_tree());
    if without_trees.map(BatchedObject::encoded_len).sum::<usize>() > JOURNALED_COMMIT_BYTES_MAX
        || batch
            .0
            .iter()
            .map(BatchedObject::encoded_len)
            .sum::<usize>()
            > JOURNALED_BYTES_WITH_TREES_MAX
    {
        flush(context.disk, batch.into_objects())?;
        return Ok(None);
    }
    let pack = batch.encode()?;
    let is_small = pack.len() <= INLINE_PACK_BYTES_MAX && !batch.has_deltas();
    let small = is_small.then(|| pack.clone());
    context.disk.hold(pack, batch)?;
    Ok(small)
}

/// Writes objects to a new durable pack. Syncs the journal first: the objects may reference
/// journal-only objects, and a packed object is assumed to have a complete closure.
///
/// # Errors
/// Fails on an object store or journal error.
pub fn flush(disk: &dyn CommitStorage, objects: Vec<(Oid, GitObject)>) -> VolumeResult<()> {
    disk.sync(disk.last())?;
    disk.flush(objects)
}

/// Returns the objects that refs point to in `state` but not in `base`.
fn new_ref_values(
    context: &CommitContext<'_>,
    stage: &MemoryStore,
    base: &View,
    state: &RecordState,
) -> VolumeResult<Vec<Oid>> {
    if base.state.refs == state.refs {
        return Ok(Vec::new());
    }
    let src = context.source(stage);
    let old: BTreeSet<Oid> = base.state.ref_values(src)?.into_iter().collect();
    let new: BTreeSet<Oid> = state.ref_values(src)?.into_iter().collect();
    Ok(new.difference(&old).copied().collect())
}

/// Returns the commits behind ref values. The commits become parents of the record commit, and so
/// stay reachable for git. A tag object cannot be a parent and is replicated through
/// [`RecordState::ref_values`] instead.
fn peeled_commits(stage: &MemoryStore, values: &[Oid]) -> VolumeResult<Vec<Oid>> {
    let mut out = BTreeSet::new();
    for value in values {
        out.extend(closure::peeled_commit(stage, *value)?);
    }
    Ok(out.into_iter().collect())
}

/// Collects the objects reachable from `stack` that exist only in memory.
fn collect_unwritten(
    stage: &MemoryStore,
    below: &MemoryStore,
    mut stack: Vec<Oid>,
    sought: &BTreeSet<Oid>,
) -> VolumeResult<UnwrittenObjects> {
    let staged = stage.staged_ids().into_iter().chain(below.staged_ids());
    let wanted: IdFilter = staged.chain(sought.iter().copied()).collect();
    let mut out = Vec::new();
    let mut seen = HashSet::new();
    while let Some(id) = stack.pop() {
        if !seen.insert(id) {
            continue;
        }
        let Some(o) = stage.staged(&id).or_else(|| below.staged(&id)) else {
            continue;
        };
        closure::children_among(&id, &o, |child| wanted.may_contain(child), &mut stack)?;
        out.push((id, o));
    }
    Ok((out, seen))
}

/// Objects missing from the store, and a set that has each sought id to which they refer.
type UnwrittenObjects = (Vec<(Oid, GitObject)>, HashSet<Oid>);
