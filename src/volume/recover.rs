//! Crash recovery: restores the known heads and the writes made after the last commit.
//!
//! The journal entries after the last head record are committed before any mount starts, so a
//! restarted node shows the writes up to the crash. [`replay`] holds the logic and is shared with
//! the simulator; the rest of the module handles the disk.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::chain::Desk;
use super::commit::{self, Batch, Keep, Over, Written};
use super::derive;
use super::error::VolumeError;
use super::inode::{Data, Told};
use super::large::Cut;
use super::numbers::Numbers;
use super::spill::Spill;
use super::view::{HeadInfo, View};
use super::{Volume, VolumeResult, large};
use crate::base::clock;
use crate::base::durable;
use crate::base::id::{BranchId, FileId, Oid};
use crate::base::limit::FILE_BYTES_MAX;
use crate::base::stamp::Dot;
use crate::chunk::{Survey, manifest};
use crate::journal::{Committed, Entry, Patch, Recovered};
use crate::record::change::Change;
use crate::record::model::Kind;
use crate::store::objects::{Memory, Object, ObjectError, ObjectKind, Objects};
use crate::store::{closure, incoming};

/// The on-disk state of the previous run, as input to [`replay`].
#[derive(Debug)]
pub struct Found<'a> {
    /// The journal entries, with entry numbers.
    pub entries: &'a [(u64, Entry)],
    /// Heads read from refs. Refs are not synced, and may be missing or outdated.
    pub refs: Vec<Oid>,
    /// The directory of overlay files.
    pub overlay: &'a Path,
    /// The maximum file size in bytes.
    pub len_max: u64,
}

/// The initial state of the new run.
#[derive(Debug)]
pub struct Replayed {
    /// The view after recovery.
    pub view: View,
    /// The last head record in the journal.
    pub committed: Option<Committed>,
    /// Number of files whose content recovery committed, or `None` if no commit was needed.
    pub caught_up: Option<usize>,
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
    desk: &Desk<'_>,
    found: Found<'_>,
    numbers: &mut Numbers,
    now_ns: i64,
    keep: &Keep<'_>,
) -> VolumeResult<Replayed> {
    let heads = known_heads(desk, &found)?;
    let view = derive::derive(desk.objects.clone(), desk.cache, heads)?;
    numbers.saw(&view.heads);
    let tail = Tail::read(&*view.stage, &found, now_ns)?;
    let committed = tail.committed.clone();
    desk.disk.append(&Entry::Started(numbers.branch))?;
    let wall_ms = u64::try_from(now_ns / 1_000_000).unwrap_or(0);
    let mut done = Replayed {
        view,
        committed,
        caught_up: None,
    };
    let mut tail = tail;
    while let Some(batch) = tail.next_batch(numbers, wall_ms) {
        let made = commit::write(desk, &done.view, &batch, keep, &|_| Ok(()))?;
        numbers.took(batch.stamp);
        done.view = made.view;
        done.committed = Some(made.record);
        *done.caught_up.get_or_insert(0) += batch.written.len();
    }
    Ok(done)
}

/// The journal and refs left by the previous run, kept until recovery completes.
#[derive(Debug)]
pub(super) struct Left {
    pub(super) recovered: Recovered,
    pub(super) refs: Vec<Oid>,
    pub(super) overlay: PathBuf,
    pub(super) len_max: u64,
    /// The startup time. Fixed, so a repeated recovery produces the same commit.
    pub(super) now_ns: i64,
}

impl Left {
    pub(super) fn found(&self) -> Found<'_> {
        Found {
            entries: &self.recovered.entries,
            refs: self.refs.clone(),
            overlay: &self.overlay,
            len_max: self.len_max,
        }
    }

    fn was_empty(&self) -> bool {
        self.recovered.entries.is_empty() && self.recovered.damage.is_none()
    }
}

/// Runs [`replay`] on the previous run's state. Also returns the updated branch counters.
pub(super) fn replay_left(
    volume: &Volume,
    desk: &Desk<'_>,
    left: &Left,
    keep: &Keep<'_>,
) -> VolumeResult<(Replayed, Numbers)> {
    let mut numbers = volume.lock().numbers;
    let done = replay(desk, left.found(), &mut numbers, left.now_ns, keep)?;
    Ok((done, numbers))
}

/// Returns the function that stores content during recovery. A large file without surviving writers
/// becomes a container in place.
pub(super) fn keep_all(
    volume: &Volume,
) -> impl Fn(&dyn Objects, Cut, &Data, Option<&Survey>) -> VolumeResult<(Kind, Oid)> {
    |stage, cut, data, made_of| {
        if let Data::Spilled(s) = data
            && volume.is_for_container(cut.0, data)
            && !s.has_writers().unwrap_or(true)
        {
            let _is_sealed = s.seal();
        }
        volume.keep(stage, cut, data, made_of)
    }
}

/// Cleans up the previous run's refs, overlay files and journal once everything is committed.
pub(super) fn finish(volume: &Volume, left: &Left, caught_up: Option<usize>) -> VolumeResult<()> {
    if let Some(files) = caught_up {
        tracing::info!(files, "committed the changes left in the journal by a crash");
    }
    settle_if_room(volume)?;
    volume.project_refs(&volume.view());
    let bound = bound_in(&left.recovered.entries);
    volume.keep_orphans(&bound)?;
    unbind_all(volume, &bound)?;
    clear_overlay(volume)?;
    let is_damaged = left.recovered.damage.is_some();
    begin_anew(volume, left.was_empty(), is_damaged)
}

/// Writes journal-only objects to a pack. On a full disk, the objects stay in the journal.
fn settle_if_room(volume: &Volume) -> VolumeResult<()> {
    match volume.repo().settle().map_err(VolumeError::from) {
        Err(e) if e.is_full() => {
            tracing::warn!(volume = %volume.name(), error = %e, "cannot write a pack; the objects stay in the journal");
            Ok(())
        }
        done => done,
    }
}

/// Starts a fresh journal once the objects are in packs. The old entries are not trustworthy: after
/// a failed fsync, entries may exist only in the page cache.
fn begin_anew(volume: &Volume, was_empty: bool, is_damaged: bool) -> VolumeResult<()> {
    let waits = volume.repo().waiting().is_some();
    if was_empty || (waits && !is_damaged) {
        return Ok(());
    }
    let opening = {
        let live = volume.lock();
        opening(
            live.numbers.branch,
            &live.view,
            live.last_committed.as_ref(),
        )
    };
    match volume.journal().renew(opening) {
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
    let all = bound.iter().map(|file| Patch::Unbind { file: *file });
    let n = volume.journal().append(&Entry::Op(all.collect()))?;
    Ok(volume.journal().sync(n)?)
}

/// Returns the numbers of the overlay files still bound at the end of the journal.
fn bound_in(entries: &[(u64, Entry)]) -> Vec<u64> {
    let mut out = BTreeSet::new();
    for (_, e) in entries {
        let Entry::Op(patches) = e else { continue };
        for p in patches {
            match p {
                Patch::Bind { file, .. } => {
                    out.insert(*file);
                }
                Patch::Unbind { file } => {
                    out.remove(file);
                }
                _ => {}
            }
        }
    }
    out.into_iter().collect()
}

/// Loads the objects stored only in the journal and writes a pack.
pub(super) fn restore_objects(volume: &Volume, found: &Recovered) -> VolumeResult<()> {
    let repo = volume.repo();
    for (n, e) in &found.entries {
        let Entry::Objects(pack) = e else { continue };
        // An empty pack comes from a retried commit whose objects were already stored.
        if pack.get(8..12) == Some(&[0; 4]) {
            continue;
        }
        let came = incoming::parse(pack).map_err(|e| VolumeError::Record(e.to_string()))?;
        let mut objects = came.into_objects();
        objects.retain(|(id, _)| !repo.has(id).unwrap_or(false));
        if found.damage.is_some() && !is_whole(volume, &objects)? {
            tracing::error!(volume = %volume.name(), entry = n, "skipping journaled objects that reference missing objects");
            continue;
        }
        if !objects.is_empty() {
            repo.hold(objects, || Ok::<_, VolumeError>(*n))?;
        }
    }
    settle_if_room(volume)
}

/// Returns whether every object referenced by `objects` is present. Stored objects are assumed to
/// have a complete closure.
fn is_whole(volume: &Volume, objects: &[(Oid, Object)]) -> VolumeResult<bool> {
    let held: Arc<dyn Objects> = volume.repo().clone();
    let new = Memory::over(held);
    for (id, o) in objects {
        new.keep(*id, o.clone());
    }
    let ids = objects.iter().map(|(id, _)| *id).collect();
    match closure::verify(&new, &**volume.repo(), &[], &ids) {
        Ok(()) => Ok(true),
        Err(ObjectError::Missing(_)) => Ok(false),
        Err(e) => Err(e.into()),
    }
}

/// Durably empties the overlay directory, so an old file cannot reappear under a reused number.
fn clear_overlay(volume: &Volume) -> VolumeResult<()> {
    let dir = volume.overlay_dir();
    for e in fs::read_dir(&dir)? {
        fs::remove_file(e?.path())?;
    }
    durable::sync_dir(&dir)?;
    Ok(())
}

/// Returns the commit ids under `refs/cellfs/heads`.
pub(super) fn head_refs(volume: &Volume) -> Vec<Oid> {
    // The journal names all heads too, so an unreadable ref does not stop the start.
    let entries = fs::read_dir(volume.repo().path().join("refs/cellfs/heads"));
    let texts = entries
        .into_iter()
        .flatten()
        .filter_map(|e| fs::read(e.ok()?.path()).ok());
    texts
        .filter_map(|text| Oid::from_hex(text.trim_ascii_end()).ok())
        .collect()
}

/// Returns the frontier of the heads in the journal and in refs, skipping missing commits.
pub(super) fn known_heads(desk: &Desk<'_>, found: &Found<'_>) -> VolumeResult<Vec<HeadInfo>> {
    let mut ids: BTreeSet<Oid> = found.refs.iter().copied().collect();
    let mut entries = found.entries.iter().map(|(_, e)| e).rev().peekable();
    for e in entries.by_ref() {
        match e {
            // A local commit descends from every head admitted earlier.
            Entry::Committed(c) if desk.objects.has(&c.head)? => {
                ids.insert(c.head);
                break;
            }
            Entry::Admitted(id) => {
                ids.insert(*id);
            }
            Entry::Committed(_) | Entry::Started(_) | Entry::Op(_) | Entry::Objects(_) => {}
        }
    }
    // Exception: the heads at the start of a segment may be newer than the head record; see
    // [`segment_preamble`].
    let mut opening = Vec::new();
    while let Some(Entry::Admitted(id)) = entries.peek() {
        opening.push(*id);
        entries.next();
    }
    if matches!(entries.next(), Some(Entry::Started(_))) {
        ids.extend(opening);
    }
    let src = desk.source(&*desk.objects);
    let mut heads = Vec::new();
    for id in ids {
        if desk.objects.has(&id)? {
            heads.push(derive::read_head(src, id)?);
        }
    }
    Ok(derive::maximal(heads))
}

#[derive(Debug)]
struct Bytes {
    over: Over,
    kind: Kind,
    data: Data,
    mtime: i64,
}

/// The uncommitted changes reconstructed from the journal.
#[derive(Debug, Default)]
struct Tail {
    changes: Vec<Change>,
    files: BTreeMap<FileId, Bytes>,
    committed: Option<Committed>,
    /// The last committed sequence number of every branch started in the journal.
    done: HashMap<BranchId, u64>,
    /// The successive bindings of passthrough files, by overlay number.
    bound: BTreeMap<u64, Vec<Told>>,
    /// Bindings removed by an `Unbind`, by entry number and file id.
    ended: HashMap<(u64, FileId), Vec<Told>>,
    /// Further versions of the files in `files`. Every version needs a separate commit.
    later: Vec<(FileId, Bytes)>,
    last: u64,
    now_ns: i64,
}

impl Tail {
    fn read(objs: &dyn Objects, found: &Found<'_>, now_ns: i64) -> VolumeResult<Self> {
        let mut tail = Self {
            now_ns,
            ..Self::default()
        };
        // Process entries in order: a file held back from a commit may be in the next commit.
        let mut waiting: Vec<(u64, &Patch)> = Vec::new();
        for (n, e) in found.entries {
            tail.last = *n;
            match e {
                Entry::Op(patches) => {
                    for p in patches {
                        match p {
                            Patch::Bind { .. } | Patch::Unbind { .. } => tail.bind(*n, p.clone()),
                            p => waiting.push((*n, p)),
                        }
                    }
                }
                Entry::Started(branch) => {
                    tail.done.entry(*branch).or_default();
                }
                // After journal damage, a commit's objects may be missing. Treat the commit as
                // never made.
                Entry::Committed(c) if !objs.has(&c.head)? => {
                    tracing::error!(head = %c.head, "skipping a head record whose commit is missing");
                }
                Entry::Committed(c) => {
                    let held: HashSet<FileId> = c.held.iter().copied().collect();
                    waiting.retain(|(n, p)| {
                        *n > c.upto || p.id().is_some_and(|id| held.contains(&id))
                    });
                    let seq = tail.done.entry(c.stamp.branch).or_default();
                    *seq = c.stamp.seq.max(*seq);
                    tail.committed = Some(c.clone());
                }
                Entry::Admitted(_) | Entry::Objects(_) => {}
            }
        }
        for (n, p) in waiting {
            tail.patch(objs, found.overlay, n, p.clone())?;
        }
        for (number, told) in std::mem::take(&mut tail.bound) {
            tail.compare(found, number, told)?;
        }
        Ok(tail)
    }

    fn bind(&mut self, n: u64, p: Patch) {
        match p {
            Patch::Bind {
                id,
                kind,
                base,
                blob,
                file,
            } => {
                let told = self.bound.entry(file).or_default();
                told.push(Told {
                    id,
                    base,
                    kind,
                    blob,
                });
            }
            Patch::Unbind { file } => {
                for told in self.bound.remove(&file).into_iter().flatten() {
                    self.ended.entry((n, told.id)).or_default().push(told);
                }
            }
            _ => {}
        }
    }

    /// If `dots` refer to a commit that never completed, adds the base versions of the binding that
    /// entry `n` removed. The lost version would have replaced the base versions.
    fn came_to_be(&self, n: u64, id: FileId, dots: &mut Vec<Dot>) {
        let is_known = |t: &&Told| !t.base.iter().any(|d| lost(&self.done, *d));
        if dots.iter().any(|d| lost(&self.done, *d))
            && let Some(all) = self.ended.get(&(n, id))
            && let Some(told) = all.iter().rev().find(is_known)
        {
            dots.extend(&told.base);
        }
    }

    /// Compares a bound overlay file with the bound blob, and records a difference as a new version
    /// on top of the binding's base. Skips overlay files already recovered through regular entries.
    fn compare(&mut self, found: &Found<'_>, number: u64, told: Vec<Told>) -> VolumeResult<()> {
        let is_it = |b: &Bytes| matches!(&b.data, Data::Spilled(s) if s.number == number);
        if self.files.values().any(is_it) {
            return Ok(());
        }
        let came = |t: &&Told| !t.base.iter().any(|d| lost(&self.done, *d));
        let Some(told) = told.iter().rev().find(came) else {
            return Ok(());
        };
        let kind = told.kind.plain();
        let mut b = Bytes::empty(Over::Dots(told.base.clone()), kind, self.now_ns);
        b.spill(found.overlay, number);
        let Data::Spilled(s) = &b.data else {
            return Ok(());
        };
        let size = s.len();
        if size > found.len_max {
            return set_aside(found.overlay, number, size);
        }
        // A former blob that now exceeds the blob size limit must have changed.
        let is_same = match told.kind != Kind::Large && size > FILE_BYTES_MAX {
            true => false,
            false => large::name_of(told.kind, &*s.file()?)? == told.blob,
        };
        if !is_same {
            // A commit holds at most one version per file.
            match self.files.contains_key(&told.id) {
                true => self.later.push((told.id, b)),
                false => drop(self.files.insert(told.id, b)),
            }
        }
        Ok(())
    }

    fn patch(&mut self, objs: &dyn Objects, overlay: &Path, n: u64, p: Patch) -> VolumeResult<()> {
        match p {
            Patch::Meta(mut c) => {
                if let Some((id, dots)) = c.replaced() {
                    self.came_to_be(n, id, dots);
                }
                let c = c.map_dots(|d| match lost(&self.done, d) {
                    true => Dot::default(),
                    false => d,
                });
                match &c {
                    // A file created with a blob is an editor's backup, and has no writes to
                    // replay.
                    Change::Born { id, kind, blob, .. } if kind.has_bytes() && blob.is_null() => {
                        let born = Bytes::empty(Over::Nothing, *kind, self.now_ns);
                        self.files.insert(*id, born);
                    }
                    Change::Drop { id, content, .. } if !content.is_empty() => {
                        self.files.remove(id);
                    }
                    _ => {}
                }
                self.changes.push(c);
            }
            Patch::Open {
                id,
                mut base,
                kind,
                blob,
            } => {
                self.came_to_be(n, id, &mut base);
                let bytes = match blob.is_null() {
                    true => Arc::default(),
                    false => objs.get(&blob, ObjectKind::Blob)?,
                };
                let data = match manifest::head(&bytes) {
                    Ok(head) if kind == Kind::Large => Data::Blob {
                        id: blob,
                        len: head.len,
                        chunked: true,
                    },
                    _ => Data::Memory(bytes),
                };
                // A file may be reopened before the previous content is committed. Later patches
                // apply to the new starting content, so replace the old data: an old overlay file
                // would hide the patches.
                let b = self.files.entry(id).or_insert_with(|| {
                    let base = base.into_iter().filter(|d| !lost(&self.done, *d)).collect();
                    Bytes::empty(Over::Dots(base), kind.plain(), self.now_ns)
                });
                b.data = data;
            }
            Patch::Bytes {
                id,
                at,
                data,
                mtime,
            } => {
                if let Some(b) = self.files.get_mut(&id) {
                    b.write(at, &data, mtime);
                }
            }
            Patch::Size { id, len, mtime } => {
                if let Some(b) = self.files.get_mut(&id) {
                    b.resize(len, mtime);
                }
            }
            Patch::Spill { id, file } => {
                if let Some(b) = self.files.get_mut(&id) {
                    b.spill(overlay, file);
                }
            }
            Patch::Bind { .. } | Patch::Unbind { .. } => self.bind(n, p),
        }
        Ok(())
    }

    /// Returns the next batch to commit, or `None` when done.
    fn next_batch(&mut self, numbers: &Numbers, wall_ms: u64) -> Option<Batch> {
        let changes = std::mem::take(&mut self.changes);
        let files = std::mem::take(&mut self.files);
        for (id, b) in std::mem::take(&mut self.later) {
            match self.files.contains_key(&id) {
                true => self.later.push((id, b)),
                false => drop(self.files.insert(id, b)),
            }
        }
        if changes.is_empty() && files.is_empty() {
            return None;
        }
        let stamp = numbers.next(wall_ms);
        let written = files.into_iter().enumerate().map(|(n, (id, b))| Written {
            ino: n as u64,
            id,
            apart: false,
            fresh: id,
            over: b.over,
            kind: b.kind,
            data: b.data,
            made_of: None,
            mtime: b.mtime,
        });
        Some(Batch {
            stamp,
            births: numbers.births,
            upto: self.last,
            changes,
            written: written.collect(),
            ..Batch::default()
        })
    }
}

/// Returns whether a dot belongs to a commit that never completed. The recovery commit takes the
/// place of such a commit.
fn lost(done: &HashMap<BranchId, u64>, d: Dot) -> bool {
    done.get(&d.branch).is_some_and(|seq| d.seq > *seq)
}

impl Bytes {
    fn empty(over: Over, kind: Kind, mtime: i64) -> Self {
        Self {
            over,
            kind,
            data: Data::Memory(Arc::default()),
            mtime,
        }
    }

    fn write(&mut self, at: u64, bytes: &[u8], mtime: i64) {
        self.mtime = mtime;
        if let Data::Memory(m) = &mut self.data
            && let Ok(at) = usize::try_from(at)
        {
            let m = Arc::make_mut(m);
            let end = at.saturating_add(bytes.len());
            if m.len() < end {
                m.resize(end, 0);
            }
            if let Some(room) = m.get_mut(at..end) {
                room.copy_from_slice(bytes);
            }
        }
    }

    fn resize(&mut self, len: u64, mtime: i64) {
        self.mtime = mtime;
        if len == 0 && matches!(self.data, Data::Blob { .. }) {
            self.data = Data::Memory(Arc::default());
        }
        if let Data::Memory(m) = &mut self.data
            && let Ok(len) = usize::try_from(len)
        {
            Arc::make_mut(m).resize(len, 0);
        }
    }

    /// Switches the content to an overlay file. If the file is missing, keeps the in-memory
    /// content.
    fn spill(&mut self, overlay: &Path, number: u64) {
        let spill = match Spill::open(overlay, number) {
            Ok(s) => s,
            Err(e) => {
                tracing::warn!(error = %e, number, "cannot open an overlay file named in the journal");
                return;
            }
        };
        if let Ok(t) = spill.times() {
            self.mtime = t.last_write();
        }
        self.data = Data::Spilled(Arc::new(spill));
    }
}

/// Moves a file that is too large to commit to `aside/`.
fn set_aside(overlay: &Path, number: u64, size: u64) -> VolumeResult<()> {
    let to = move_aside(overlay, number)?;
    tracing::error!(bytes = size, path = %to.display(), "a file is too large to commit; recover the data from this path");
    Ok(())
}

/// Returns the `aside/` directory, which holds files that cannot be committed.
pub(super) fn aside_of(overlay: &Path) -> PathBuf {
    overlay.with_file_name("aside")
}

/// Moves an overlay file to `aside/` and returns the new path.
pub(super) fn move_aside(overlay: &Path, number: u64) -> VolumeResult<PathBuf> {
    let dir = aside_of(overlay);
    durable::dirs(&dir)?;
    let name = format!("{}-{number}", clock::now_ms());
    let to = dir.join(name);
    fs::rename(overlay.join(number.to_string()), &to)?;
    durable::sync_dir(&dir)?;
    Ok(to)
}

/// Returns the entries that start a new journal segment and summarize the dropped segments.
#[must_use]
pub fn opening(branch: BranchId, view: &View, last: Option<&Committed>) -> Vec<Entry> {
    let mut out = vec![Entry::Started(branch)];
    out.extend(view.heads.iter().map(|h| Entry::Admitted(h.id)));
    out.extend(last.cloned().map(Entry::Committed));
    out
}
