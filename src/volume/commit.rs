//! Group commit: writes pending changes as a single pack, followed by a head record.
//!
//! There are three steps. [`take_batch`] snapshots the inode table under the lock, without writing
//! file content. [`write_batch`] creates the objects and makes the pack and the head record
//! durable. [`mark_committed`] updates the table. A failed batch is retried unchanged before any
//! further work.

mod snapshot;

pub(super) use snapshot::take;

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use super::VolumeResult;
use super::chain::{self, Deed, Desk, Fixed};
use super::inode::{Data, Ino, Inode};
use super::large::Cut;
use super::live::Live;
use super::threshold::Thresholds;
use super::view::{HeadInfo, View};
use crate::base::id::{FileId, Oid};
use crate::base::name::EntryName;
use crate::base::stamp::{Dot, Stamp};
use crate::chunk::Survey;
use crate::journal::Committed;
use crate::merge::intent::{self, Sight};
use crate::merge::shown::{self, Shown};
use crate::record::Source;
use crate::record::change::{Change, OWN, SetField as Field};
use crate::record::conflict;
use crate::record::model::{Kind, Record};
use crate::record::state::State;
use crate::store::objects::{Memory, Objects};

/// Delay in milliseconds after which a dirty file is committed even if still open.
const OPEN_COMMIT_MS: u64 = 1_000;
/// The delay grows by `OPEN_COMMIT_MS` per this many bytes of file size, up to a minute.
const OPEN_COMMIT_BYTES: u64 = 64 << 20;
const OPEN_COMMIT_MS_MAX: u64 = 60_000;

/// The versions that a write replaces.
#[derive(Debug)]
pub(super) enum Over {
    /// No version: the commit creates the file.
    Nothing,
    /// The entry as the writer saw it.
    Shown(Box<Shown>),
    /// The versions with the given dots. Recovery has no further information.
    Dots(Vec<Dot>),
}

/// A file's new content in a batch.
#[derive(Debug)]
pub(super) struct Written {
    pub(super) ino: Ino,
    pub(super) id: FileId,
    /// A spare id, used if the content becomes a separate file.
    pub(super) fresh: FileId,
    /// The write went to a conflict copy, which becomes a separate file with `spare_id`.
    pub(super) apart: bool,
    pub(super) over: Over,
    pub(super) kind: Kind,
    pub(super) data: Data,
    /// The prehash result of a large file that may still be changing. The chunks are already in the
    /// store.
    pub(super) made_of: Option<Arc<Survey>>,
    pub(super) mtime: i64,
}

/// A snapshot of the changes and file contents for a single commit.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub(super) stamp: Stamp,
    pub(super) births: u64,
    pub(super) upto: u64,
    pub(super) held: BTreeSet<FileId>,
    pub(super) held_entries: BTreeSet<u64>,
    pub(super) changes: Vec<Change>,
    pub(super) written: Vec<Written>,
    /// A remote version took over the name of a file during a local write.
    pub(super) detached: bool,
}

impl Batch {
    pub(super) fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.written.is_empty()
    }
}

/// Selects the dirty files included in a commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reach {
    /// Closed files, except for large files still waiting to be prehashed.
    Read,
    /// Every closed file.
    Closed,
    /// Every dirty file, even if open for writing.
    All,
}

/// Returns whether an inode's uncommitted writes are due for a commit.
pub(super) fn is_due(i: &Inode, now_ms: u64) -> bool {
    let Some(d) = i.dirty else { return false };
    // A commit reads the whole file, so larger files are committed less often.
    let wait = OPEN_COMMIT_MS.saturating_mul(1 + i.data.len() / OPEN_COMMIT_BYTES);
    let old = now_ms.saturating_sub(d.since_ms) >= wait.min(OPEN_COMMIT_MS_MAX);
    d.settled || i.writers == 0 || old
}

/// Returns the names where a file's location before or after the commit differs from the location
/// in `changes`, because of a concurrent remote change.
fn odd(
    src: Source<'_>,
    (base, state): (&State, &State),
    changes: &[Change],
) -> VolumeResult<Vec<(FileId, EntryName)>> {
    let mut last: HashMap<FileId, Option<(FileId, &EntryName)>> = HashMap::new();
    let mut first: HashMap<FileId, Option<(FileId, &EntryName)>> = HashMap::new();
    let mut out = Vec::new();
    for c in changes {
        let prev = match c {
            Change::Move { prev, .. } => prev.as_ref().map(|(dir, name)| (*dir, name)),
            _ => None,
        };
        if let Change::Move { id, .. } = c {
            first.entry(*id).or_insert(prev);
        }
        // The change started from a different name than the previous change assigned. For example,
        // a remote rename moved the file while the earlier change was held back.
        if let Change::Move { id, .. } | Change::Drop { id, .. } = c
            && let Some(Some((dir, name))) = last.get(id)
            && Some((*dir, *name)) != prev
        {
            out.push((*dir, (*name).clone()));
        }
        match c {
            Change::Born {
                id, parent, name, ..
            }
            | Change::Move {
                id, parent, name, ..
            } => {
                last.insert(*id, Some((*parent, name)));
            }
            Change::Drop { id, .. } => {
                last.insert(*id, None);
            }
            _ => {}
        }
    }
    for (id, wanted) in last {
        let record = state.record(src, id)?;
        let place = record.as_ref().and_then(Record::place);
        let found = place.as_ref().map(|p| (p.parent, &p.name));
        // A hard link to a deleted file is not shown.
        let file = match record.as_ref().and_then(|r| r.kind()?.target()) {
            Some(file) => state.record(src, file)?.is_some_and(|f| f.is_shown()),
            None => true,
        };
        if found != wanted || !file {
            let both = found.into_iter().chain(wanted);
            out.extend(both.map(|(dir, name)| (dir, name.clone())));
        }
        // The file also leaves the name recorded in the base state.
        if let Some(prev) = first.get(&id) {
            let was = base.record(src, id)?.and_then(|r| r.place());
            let at = was.as_ref().map(|p| (p.parent, &p.name));
            let left = at.filter(|_| at != *prev && at != wanted);
            out.extend(left.map(|(dir, name)| (dir, name.clone())));
        }
    }
    Ok(out)
}

/// Returns whether several versions compete for the file's name. `dirs` caches directory lookups
/// across calls.
fn is_contested(
    src: Source<'_>,
    state: &State,
    id: FileId,
    dirs: &mut HashMap<FileId, Vec<FileId>>,
) -> VolumeResult<bool> {
    let Some(record) = state.record(src, id)? else {
        return Ok(false);
    };
    if record.is_contested() || record.filled.links > 0 {
        return Ok(true);
    }
    // Conflict copies can move between a file's hard links.
    if let Some(file) = record.kind().and_then(Kind::target)
        && state.record(src, file)?.is_some_and(|f| f.is_contested())
    {
        return Ok(true);
    }
    let Some(place) = record.place() else {
        return Ok(false);
    };
    // A file named like a conflict copy forces the real conflict copy to use a longer name.
    if conflict::parse(&place.name).is_some() {
        return Ok(true);
    }
    let all = match dirs.entry(place.parent) {
        Entry::Occupied(known) => known.into_mut(),
        Entry::Vacant(new) => new.insert(shown::unified(src, state, place.parent)?),
    };
    let mut files = 0;
    for dir in all {
        files += state.placed(src, *dir, &place.name)?.len();
    }
    Ok(files > 1)
}

/// Drops files created and deleted within the batch, and keeps only the last value of every field.
fn fold(changes: Vec<Change>) -> Vec<Change> {
    let mut born = HashSet::new();
    let mut gone = HashSet::new();
    for c in &changes {
        match c {
            Change::Born { id, .. } => {
                born.insert(*id);
            }
            Change::Drop { id, content, .. } if born.contains(id) && content.contains(&OWN) => {
                gone.insert(*id);
            }
            _ => {}
        }
    }
    // Drop the `Unlink` of a hard link that was never committed. The journal has such an `Unlink`
    // if a crash interrupted the commit creating the link.
    let links: HashMap<FileId, FileId> = (changes.iter())
        .filter_map(|c| match c {
            Change::Born { id, kind, .. } if gone.contains(id) => Some((*id, kind.target()?)),
            _ => None,
        })
        .collect();
    let pairs = changes.iter().zip(changes.iter().skip(1)).enumerate();
    let unseen: HashSet<usize> = pairs
        .filter(|(_, pair)| match pair {
            (Change::Drop { id, .. }, Change::Unlink { id: file, .. }) => {
                links.get(id) == Some(file)
            }
            _ => false,
        })
        .map(|(n, _)| n + 1)
        .collect();
    let mut last: HashMap<(FileId, FieldName<'_>), usize> = HashMap::new();
    for (n, c) in changes.iter().enumerate() {
        if let Change::Field { id, field } = c {
            last.insert((*id, name_of(field)), n);
        }
    }
    let keep = |(n, c): &(usize, &Change)| match c {
        Change::Field { id, field } => {
            !gone.contains(id) && last.get(&(*id, name_of(field))) == Some(n)
        }
        _ => c.id().is_none_or(|id| !gone.contains(&id)),
    };
    let kept: HashSet<usize> = changes
        .iter()
        .enumerate()
        .filter(keep)
        .map(|(n, _)| n)
        .filter(|n| !unseen.contains(n))
        .collect();
    let numbered = changes.into_iter().enumerate();
    numbered
        .filter(|(n, _)| kept.contains(n))
        .map(|(_, c)| c)
        .collect()
}

/// A field's discriminant, plus the name for an extended attribute.
type FieldName<'a> = (u8, &'a [u8]);

fn name_of(f: &Field) -> FieldName<'_> {
    match f {
        Field::SetMode(_) => (0, &[]),
        Field::SetMtime(_) => (1, &[]),
        Field::SetUid(_) => (2, &[]),
        Field::SetGid(_) => (3, &[]),
        Field::SetXattr { name, .. } => (4, name),
    }
}

/// The result of a written batch.
#[derive(Debug)]
pub(super) struct Done {
    pub(super) view: View,
    pub(super) head: HeadInfo,
    pub(super) pack: Option<Vec<u8>>,
    pub(super) record: Committed,
    /// Some file has several versions, so the conflict copies may have changed.
    pub(super) contested: bool,
    /// Names where the new state differs from the outcome expected by the changes.
    pub(super) odd: Vec<(FileId, EntryName)>,
    blobs: Blobs,
}

/// The kind and object id of the content committed for every written inode.
pub(super) type Blobs = HashMap<Ino, (Kind, Oid)>;

/// Stores file content for a commit: in the stage or, for a large file, in the chunk store.
pub(super) type Keep<'a> =
    dyn Fn(&dyn Objects, Cut, &Data, Option<&Survey>) -> VolumeResult<(Kind, Oid)> + 'a;

/// Commits the batch durably on top of `base`. `keep` stores the content of every written file.
/// `pin` receives the resulting blobs before the head record is written.
pub(super) fn write(
    desk: &Desk<'_>,
    base: &View,
    batch: &Batch,
    keep: &Keep<'_>,
    pin: &dyn Fn(&Blobs) -> VolumeResult<()>,
) -> VolumeResult<Done> {
    let below: Arc<dyn Objects> = base.stage.clone();
    let stage = Memory::over(below);
    let src = desk.source(&stage);
    let mut blobs = HashMap::new();
    let mut by_id = HashMap::new();
    let mut thresholds = Thresholds::new(src, base, &batch.changes);
    for w in &batch.written {
        let above = match w.kind {
            Kind::File => thresholds.of(w.id)?,
            _ => None,
        };
        let blob = keep(&stage, (w.kind, above), &w.data, w.made_of.as_deref())?;
        blobs.insert(w.ino, blob);
        by_id.insert(w.id, (blob, matches!(w.over, Over::Nothing)));
    }
    // A new file's blob id is known only now, so fill in the creating change.
    let mut changes = batch.changes.clone();
    for c in &mut changes {
        if let Change::Born { id, kind, blob, .. } = c
            && let Some((b, true)) = by_id.get(id)
        {
            (*kind, *blob) = *b;
        }
    }
    for w in &batch.written {
        let none = || (w.kind, super::live::null_oid());
        let (kind, blob) = blobs.get(&w.ino).copied().unwrap_or_else(none);
        match &w.over {
            Over::Nothing => {}
            Over::Shown(s) => {
                changes.extend(write_over(src, &base.state, s, (kind, blob), w)?);
            }
            Over::Dots(base) => changes.push(Change::Write {
                id: w.id,
                base: base.clone(),
                kind,
                blob,
            }),
        }
        let mut fields = vec![Field::SetMtime(w.mtime)];
        let id = if w.apart { w.fresh } else { w.id };
        if let (true, Over::Shown(s)) = (w.apart, &w.over) {
            fields.extend(intent::attributes_of(s));
        }
        changes.extend(fields.into_iter().map(|field| Change::Field { id, field }));
    }
    let changes = fold(changes);
    let deed = Deed {
        stamp: batch.stamp,
        births: batch.births,
        changes: &changes,
        message: &message(batch),
    };
    let sealed = chain::change(desk, base, &stage, &deed)?;
    // A conflict before or after the commit can change names outside the batch.
    let mut contested = false;
    let born: BTreeSet<FileId> = (changes.iter())
        .filter(|c| matches!(c, Change::Born { .. }))
        .filter_map(Change::id)
        .collect();
    let ids: BTreeSet<FileId> = changes.iter().filter_map(Change::id).collect();
    for state in [&base.state, &sealed.state] {
        let mut dirs: HashMap<FileId, Vec<FileId>> = HashMap::new();
        for id in &ids {
            let is_here = *state != base.state || !born.contains(id);
            if !contested && is_here {
                contested = is_contested(src, state, *id, &mut dirs)?;
            }
        }
    }
    let reach = chain::Reach {
        upto: batch.upto,
        held: batch.held.iter().copied().collect(),
    };
    let sealed_state = sealed.state;
    pin(&blobs)?;
    let fixed = chain::fix(desk, base, &stage, sealed, reach)?;
    let Fixed {
        view,
        head,
        pack,
        record,
    } = fixed;
    Ok(Done {
        view,
        head,
        pack,
        record,
        contested,
        odd: odd(src, (&base.state, &sealed_state), &changes)?,
        blobs,
    })
}

/// Returns the changes for a write on top of the entry that the writer saw.
///
/// If the view still shows the entry, the write replaces the entry, and competing versions remain
/// as conflict copies. If a remote version arrived meanwhile, the write replaces only the versions
/// seen and is merged with the rest.
fn write_over(
    src: Source<'_>,
    state: &State,
    s: &Shown,
    (kind, blob): (Kind, Oid),
    w: &Written,
) -> VolumeResult<Vec<Change>> {
    let sight = Sight { src, state };
    if w.apart {
        return Ok(intent::write_apart(sight, s, (kind, blob), w.fresh)?);
    }
    let now = shown::lookup(src, state, &s.parents, &s.name)?;
    // Use the current entry: a commit in progress at the time of the write may have changed the
    // blob.
    if let Some(now) = now.filter(|n| n.versions == s.versions) {
        return Ok(intent::write_anew(sight, &now, (kind, blob), w.fresh)?);
    }
    let dots = |id| s.versions.iter().filter(move |v| v.id == id);
    let mut out = vec![Change::Write {
        id: w.id,
        base: dots(w.id).map(|v| v.content).collect(),
        kind,
        blob,
    }];
    let others: BTreeSet<FileId> = s.versions.iter().map(|v| v.id).collect();
    for id in others.into_iter().filter(|id| *id != w.id) {
        out.push(Change::Drop {
            id,
            content: dots(id).map(|v| v.content).collect(),
            location: dots(id).map(|v| v.location).collect(),
        });
    }
    Ok(out)
}

fn message(batch: &Batch) -> String {
    let mut names: Vec<String> = batch
        .changes
        .iter()
        .filter_map(|c| match c {
            Change::Born { name, .. } | Change::Move { name, .. } => Some(name.to_string()),
            _ => None,
        })
        .collect();
    names.extend(batch.written.iter().filter_map(|w| match &w.over {
        Over::Shown(s) => Some(s.name.to_string()),
        _ => None,
    }));
    names.dedup();
    match names.as_slice() {
        [] => "change metadata\n".to_owned(),
        [one] => format!("{one}\n"),
        [first, rest @ ..] => format!("{first} and {} more\n", rest.len()),
    }
}

/// Updates the inode table after a batch has become durable.
pub(super) fn settle(live: &mut Live, batch: &Batch, done: &Done) {
    for w in &batch.written {
        // Record the blob only on inodes that still represent the committed file and version.
        let Some(blob) = done.blobs.get(&w.ino) else {
            continue;
        };
        let id = if w.apart { w.fresh } else { w.id };
        // A different inode may have taken over the file id.
        for ino in [Some(w.ino), live.by_id.get(&id).copied()]
            .into_iter()
            .flatten()
        {
            let has_it = |i: &&mut Inode| {
                let version = i.shown.versions.first();
                i.id() == id && version.is_some_and(|v| v.content == batch.stamp.dot())
            };
            if let Some(i) = live.inodes.get_mut(&ino).filter(has_it) {
                (i.shown.kind, i.shown.blob) = *blob;
            }
        }
    }
    for (dir, name) in &done.odd {
        if let Some(ino) = live.by_id.get(dir) {
            live.stale.insert((*ino, name.clone()));
        }
    }
    live.view = done.view.clone();
    live.last_committed = Some(done.record.clone());
    // The view now contains the committed names, so the table need not override the view.
    let committed: Vec<u64> = live
        .overrides
        .range(..=batch.upto)
        .map(|(n, _)| *n)
        .filter(|n| !batch.held_entries.contains(n))
        .collect();
    for n in committed {
        for (dir, name) in live.overrides.remove(&n).unwrap_or_default() {
            settle_name(live, n, dir, &name);
        }
    }
    live.sealing.clear();
    let all = std::mem::take(&mut live.committing);
    for w in &batch.written {
        if let Some((_, blob)) = done.blobs.get(&w.ino) {
            live.give_up_committed(w.ino, &w.data, *blob);
        }
    }
    for ino in all {
        live.drop_if_idle(ino);
    }
    let inodes = &live.inodes;
    live.writing
        .retain(|_, i| inodes.get(i).is_some_and(|i| i.dirty.is_some()));
}

fn settle_name(live: &mut Live, n: u64, dir: Ino, name: &EntryName) {
    use super::inode::Child;
    let Some(d) = live.inodes.get_mut(&dir) else {
        return;
    };
    let mut idle = None;
    match d.children.get_mut(name) {
        Some(Child::Bound { ino, since }) if *since == n => {
            *since = 0;
            idle = Some(*ino);
        }
        Some(Child::Absent { since }) if *since == n => {
            d.children.remove(name);
            idle = Some(dir);
        }
        _ => {}
    }
    if let Some(ino) = idle {
        live.drop_if_idle(ino);
    }
}

impl Batch {
    /// Returns whether the whole view must be compared with the table after the batch.
    pub(super) fn detached(&self) -> bool {
        self.detached
    }
}
