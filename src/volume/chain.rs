//! Turns changes into durable commits on the local branch, and allocates stamps and file ids.
//!
//! The module is independent of mounts, threads and files: objects are read through a trait and
//! written to a [`CommitStorage`], so the daemon and the simulator share the code.
//!
//! Invariant: when [`make_durable`] returns, the commit and every referenced object survive a power
//! loss. The commit is not announced earlier.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use super::derive;
use super::dots::Ancestry;
use super::error::VolumeError;
use super::view::{HeadInfo, View};
use super::{Identity, VolumeResult};
use crate::base::id::{FileId, Oid};
use crate::base::limit::{CARRIED_PACK_BYTES_MAX, LOGGED_COMMIT_BYTES_MAX};
use crate::base::stamp::Stamp;
use crate::chunk::manifest;
use crate::journal::{Committed, Entry};
use crate::merge::{project, view as merge_view};
use crate::record::Source;
use crate::record::cache::Cache;
use crate::record::change::{self, Change};
use crate::record::commit::{self as record_commit, Carried};
use crate::record::model::Kind;
use crate::record::state::State;
use crate::store::closure;
use crate::store::objects::{Memory, Object, ObjectError, ObjectKind, Objects};
use crate::store::pack;

/// Durable storage for commits: the journal and the object store.
pub trait Disk: Send + Sync {
    /// Appends `pack` to the journal and makes the objects readable immediately. Entries that
    /// reference the objects must come later in the journal.
    ///
    /// # Errors
    /// Fails on a journal error, without adding the objects.
    fn hold(&self, pack: Vec<u8>, objects: Vec<(Oid, Object)>) -> VolumeResult<()>;

    /// Writes objects to a durable pack, independent of the journal; see [`flush`].
    ///
    /// # Errors
    /// Fails on an object store error.
    fn flush(&self, objects: Vec<(Oid, Object)>) -> VolumeResult<()>;

    /// Appends an entry to the journal and returns the entry number.
    ///
    /// # Errors
    /// Fails on a journal error.
    fn append(&self, entry: &Entry) -> VolumeResult<u64>;

    /// Returns the number of the last journal entry.
    fn last(&self) -> u64;

    /// Waits until the journal is durable up to entry `number`.
    ///
    /// # Errors
    /// Fails on a journal error.
    fn sync(&self, number: u64) -> VolumeResult<()>;
}

/// The stores and the author needed to create a commit.
#[derive(Clone)]
pub struct Desk<'a> {
    /// The local object store.
    pub objects: Arc<dyn Objects>,
    /// Decoded records.
    pub cache: &'a Cache,
    /// The author of the commit.
    pub who: &'a Identity,
    /// The storage that receives the commit.
    pub disk: &'a dyn Disk,
}

impl std::fmt::Debug for Desk<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CommitContext").finish_non_exhaustive()
    }
}

impl<'a> Desk<'a> {
    /// Returns an empty in-memory stage layered over the local objects.
    #[must_use]
    pub fn stage(&self) -> Arc<Memory> {
        Arc::new(Memory::over(self.objects.clone()))
    }

    /// Reads records through a stage.
    #[must_use]
    pub fn source(&'a self, stage: &'a dyn Objects) -> Source<'a> {
        Source::new(stage, self.cache)
    }
}

/// The contents of a record commit, computed but not yet written.
#[derive(Debug, Clone)]
pub struct Sealed {
    /// The commit's dot and time.
    pub stamp: Stamp,
    /// Number of file ids allocated on the branch.
    pub births: u64,
    /// The corresponding content commit.
    pub content: Option<Oid>,
    /// The state after the commit.
    pub state: State,
    /// The tree of the content commit.
    pub tree: Oid,
    /// Content commits without local records, in addition to the commits listed by the view's
    /// heads.
    pub carried: Vec<Carried>,
    /// A keep-commit that references new blobs missing from the content tree, such as merge inputs.
    pub kept: Option<Oid>,
}

impl Sealed {
    /// Prepares a checkpoint commit, which has no changes. The content commit is the view's derived
    /// commit, identical on every node, so later views descend from the commit given to a git
    /// client.
    #[must_use]
    pub fn seal(view: &View, stamp: Stamp, births: u64) -> Self {
        Self {
            stamp,
            births,
            content: view.commit,
            state: view.state,
            tree: view.tree,
            carried: Vec::new(),
            kept: None,
        }
    }
}

/// The journal entries included in a commit.
#[derive(Debug, Clone, Default)]
pub struct Reach {
    /// Entries up to this number are included, except for entries about the files in `held`.
    pub upto: u64,
    /// Files held back because a write is still in progress.
    pub held: Vec<FileId>,
}

impl Reach {
    /// Returns the coverage of the previous commit.
    #[must_use]
    pub fn of(last: Option<&Committed>) -> Self {
        last.map_or_else(Self::default, |l| Self {
            upto: l.upto,
            held: l.held.clone(),
        })
    }
}

/// A commit that is safely on disk, and the resulting view.
#[derive(Debug)]
pub struct Fixed {
    /// The view with the commit as the only head.
    pub view: View,
    /// The commit.
    pub head: HeadInfo,
    /// The commit's new objects, if small enough to send with the announcement.
    pub pack: Option<Vec<u8>>,
    /// The head record written to the journal.
    pub record: Committed,
}

/// The changes and metadata of a commit to be made.
#[derive(Debug)]
pub struct Deed<'a> {
    /// The commit's dot and time.
    pub stamp: Stamp,
    /// Number of file ids allocated on the branch.
    pub births: u64,
    /// The changes, in order.
    pub changes: &'a [Change],
    /// The message of the content commit.
    pub message: &'a str,
}

/// Prepares a commit by applying changes to a view.
///
/// # Errors
/// Fails on an object store error, or if a change references a missing blob.
pub fn change(
    desk: &Desk<'_>,
    base: &View,
    stage: &Memory,
    deed: &Deed<'_>,
) -> VolumeResult<Sealed> {
    for c in deed.changes {
        // Referenced blobs must exist. A gitlink is exempt: the commit is in the submodule's
        // repository.
        let (Change::Born { kind, blob, .. } | Change::Write { kind, blob, .. }) = c else {
            continue;
        };
        if *kind != Kind::Gitlink && !blob.is_null() && !stage.has(blob)? {
            return Err(ObjectError::Missing(*blob).into());
        }
    }
    let src = desk.source(stage);
    let dots = Ancestry::new(desk.objects.clone(), &base.heads);
    let state = change::apply(src, &dots, &base.state, deed.stamp, deed.changes)?;
    let tree = project::project(src, Some((&base.state, base.tree)), &state)?;
    let content = content_commit(desk, stage, base, deed, tree)?;
    Ok(Sealed {
        stamp: deed.stamp,
        births: deed.births,
        content,
        state,
        tree,
        carried: Vec::new(),
        kept: keep(base, stage, content, deed)?,
    })
}

/// Creates a keep-commit for new blobs that the content tree does not reference, because the tree
/// has a merge result or a git-lfs pointer instead. Later merges and reads need the blobs.
///
/// # Errors
/// Fails on an object store error.
pub fn keep(
    base: &View,
    stage: &Memory,
    content: Option<Oid>,
    deed: &Deed<'_>,
) -> VolumeResult<Option<Oid>> {
    // A submodule's commit is in another repository.
    let stored = deed
        .changes
        .iter()
        .filter(|c| c.kind() != Some(Kind::Gitlink));
    let mut blobs: BTreeSet<Oid> = stored.filter_map(Change::blob).collect();
    blobs.retain(|b| !b.is_null());
    if let (Some(content), false) = (content, blobs.is_empty()) {
        let (_, named) = unwritten(stage, &base.stage, content)?;
        blobs.retain(|b| !named.contains(b));
    }
    if blobs.is_empty() {
        return Ok(None);
    }
    let is_large = |c: &&Change| c.kind() == Some(Kind::Large);
    let large = deed.changes.iter().filter(is_large);
    let mut lists = BTreeSet::new();
    for head in large.filter_map(Change::blob) {
        let head = stage.get(&head, ObjectKind::Blob)?;
        // An invalid manifest head references no objects.
        lists.extend(manifest::head(&head).ok().map(|h| h.top));
    }
    let kept = record_commit::keep_alive(stage, blobs, lists, deed.stamp)?;
    Ok(Some(kept))
}

fn content_commit(
    desk: &Desk<'_>,
    stage: &Memory,
    base: &View,
    deed: &Deed<'_>,
    tree: Oid,
) -> VolumeResult<Option<Oid>> {
    if tree == base.tree
        && let [only] = base.heads.as_slice()
        && only.content.is_some()
    {
        // Only records changed, so reuse the content commit.
        return Ok(only.content);
    }
    let parents: BTreeSet<Oid> = base.heads.iter().filter_map(|h| h.content).collect();
    let new = merge_view::NewContent {
        tree,
        parents: parents.into_iter().collect(),
        dot: deed.stamp.dot(),
        name: &desk.who.name,
        email: &desk.who.email(),
        seconds: i64::try_from(deed.stamp.hlc.wall_ms() / 1000).unwrap_or(i64::MAX),
        message: deed.message,
        placed: merge_view::placed_by(deed.changes),
    };
    Ok(Some(merge_view::mint(stage, new)?))
}

/// Creates the record commit. Writes the missing objects, appends the head record (the commit
/// point), and syncs the journal.
///
/// # Errors
/// Fails on an object store or journal error. The same commit can be retried.
pub fn fix(
    desk: &Desk<'_>,
    base: &View,
    stage: &Memory,
    s: Sealed,
    reach: Reach,
) -> VolumeResult<Fixed> {
    let own = [(s.stamp.branch, s.stamp.seq)];
    let known = base.heads.iter().map(|h| h.seen.as_slice());
    let seen = record_commit::join_seen(known.chain([own.as_slice()]));
    let known = base.heads.iter().map(|h| h.carried.as_slice());
    let carried = record_commit::join_carried(known.chain([s.carried.as_slice()]), &seen);
    let new = record_commit::NewCommit {
        head: record_commit::Head {
            stamp: s.stamp,
            node: desk.who.node,
            content: s.content,
            births: s.births,
            seen: seen.clone(),
            carried: carried.clone(),
            frontier: 0,
        },
        state: s.state,
        frontier: base.heads.iter().map(|h| h.id).collect(),
        tips: tips(desk, stage, base, &s.state)?
            .into_iter()
            .chain(s.kept)
            .collect(),
    };
    let id = record_commit::encode(stage, new)?;
    // The objects must precede the head record: recovery trusts every head in the journal.
    let pack = write(desk, unwritten(stage, &base.stage, id)?.0)?;
    let record = Committed {
        stamp: s.stamp,
        head: id,
        births: s.births,
        upto: reach.upto,
        held: reach.held,
    };
    let n = desk.disk.append(&Entry::Committed(record.clone()))?;
    desk.disk.sync(n)?;
    let head = HeadInfo {
        node: desk.who.node,
        stamp: s.stamp,
        id,
        content: s.content,
        seen: Arc::new(seen),
        carried: Arc::new(carried),
        state: s.state,
    };
    let view = View {
        heads: Arc::new(vec![head.clone()]),
        state: s.state,
        tree: s.tree,
        commit: s.content,
        stage: desk.stage(),
    };
    if view.commit.is_none() {
        // No commit stores the tree of a volume that has only refs.
        view.stage.put(ObjectKind::Tree, Vec::new())?;
    }
    Ok(Fixed {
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
pub fn take_in(desk: &Desk<'_>, base: &View, ids: &[Oid]) -> VolumeResult<Option<View>> {
    let Some(view) = derive::grow(desk.objects.clone(), desk.cache, base, ids)? else {
        return Ok(None);
    };
    for id in ids {
        desk.disk.append(&Entry::Admitted(*id))?;
    }
    Ok(Some(view))
}

/// Stores a commit's objects: in a durable pack for a large commit, or in a journal entry for a
/// small commit. The caller must sync the journal before publishing the objects. Returns the pack
/// if small enough for an announcement.
fn write(desk: &Desk<'_>, objects: Vec<(Oid, Object)>) -> VolumeResult<Option<Vec<u8>>> {
    // On a retry, the objects may be stored already.
    if objects.is_empty() {
        return Ok(None);
    }
    let bytes: usize = objects.iter().map(|(_, o)| o.data.len()).sum();
    if bytes > LOGGED_COMMIT_BYTES_MAX {
        flush(desk.disk, objects)?;
        return Ok(None);
    }
    let pack = pack::encode(&objects)?;
    let small = (pack.len() <= CARRIED_PACK_BYTES_MAX).then(|| pack.clone());
    desk.disk.hold(pack, objects)?;
    Ok(small)
}

/// Writes objects to a new durable pack. Syncs the journal first: the objects may reference
/// journal-only objects, and a packed object is assumed to have a complete closure.
///
/// # Errors
/// Fails on an object store or journal error.
pub fn flush(disk: &dyn Disk, objects: Vec<(Oid, Object)>) -> VolumeResult<()> {
    disk.sync(disk.last())?;
    disk.flush(objects)
}

/// Returns the commits that refs point to in `state` but not in `base`. The commits become parents
/// of the record commit, and so stay reachable for git. A tag object cannot be a parent and is
/// replicated through [`State::ref_values`] instead.
fn tips(desk: &Desk<'_>, stage: &Memory, base: &View, state: &State) -> VolumeResult<Vec<Oid>> {
    if base.state.refs == state.refs {
        return Ok(Vec::new());
    }
    let src = desk.source(stage);
    let old: BTreeSet<Oid> = base.state.ref_values(src)?.into_iter().collect();
    let new: BTreeSet<Oid> = state.ref_values(src)?.into_iter().collect();
    let mut out = BTreeSet::new();
    for t in new.difference(&old) {
        out.extend(closure::peeled_commit(stage, *t)?);
    }
    Ok(out.into_iter().collect())
}

/// Collects the objects reachable from `id` that exist only in memory.
fn unwritten(stage: &Memory, below: &Memory, id: Oid) -> VolumeResult<Unwritten> {
    let mut out = Vec::new();
    let mut seen = HashSet::new();
    let mut stack = vec![id];
    while let Some(id) = stack.pop() {
        if !seen.insert(id) {
            continue;
        }
        let Some(o) = stage.staged(&id).or_else(|| below.staged(&id)) else {
            continue;
        };
        closure::children(&id, &o, &mut stack).map_err(VolumeError::from)?;
        out.push((id, o));
    }
    Ok((out, seen))
}

/// Objects missing from the store, and every id visited while collecting the objects.
type Unwritten = (Vec<(Oid, Object)>, HashSet<Oid>);
