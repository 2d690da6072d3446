//! Computes the changes that restore a file or directory from a snapshot.
//!
//! A file still at the path keeps its id and gets the old content. A deleted file returns with the
//! old id. A file that has moved elsewhere stays there, and the old content becomes a new file. A
//! directory is restored completely: newer entries are deleted, and entries moved within the
//! directory are moved back. A missing name of a file that the restore has placed returns as a hard
//! link, and so does one of a file that is unchanged under its other names. A file whose old content cannot be read stays as it is. A database returns with its logs.

mod store;

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use cellfs_base::id::{FileId, Oid};
use cellfs_base::name::{EntryName, SNAPSHOT_DIR_NAME};
use cellfs_base::path::VolumePath;
use cellfs_model::merge::intent::{EntryTarget, IntentContext};
use cellfs_model::merge::visible::{EntryRole, VisibleEntry};
use cellfs_model::merge::{intent, visible};
use cellfs_model::record::change::{MetadataUpdate, RecordChange};
use cellfs_model::record::model::{FileKind, NO_BLOB, Record, XattrName};
use cellfs_programs::sqlite::sidecar_names;
use cellfs_storage::git::objects::{MemoryStore, ObjectKind, ObjectStore};

use super::former_path::find_former_path;
use super::snapshot::{SnapshotDirId, SnapshotEntry, VolumeSnapshot};
use super::{HistoryError, HistoryResult, HistoryTip, VolumeHistory};

/// The changes of a restore, with counts for the user.
#[derive(Debug, Default)]
pub struct RestorePlan {
    /// The changes.
    pub changes: Vec<RecordChange>,
    /// Number of entries recreated.
    pub made: u64,
    /// Number of existing entries reverted.
    pub changed: u64,
    /// Number of entries deleted.
    pub removed: u64,
    /// The paths of the deleted entries, sorted.
    pub removed_paths: Vec<VolumePath>,
    /// The entry of the snapshot that the restored path gets.
    pub origin: Option<SnapshotEntry>,
    /// The entries whose content cannot be read.
    pub skipped: Vec<SnapshotEntry>,
}

/// The state to restore.
pub struct RestoreSource<'a> {
    /// The state.
    pub snapshot: &'a VolumeSnapshot,
    /// The user's name for the state.
    pub spec: &'a str,
    /// Whether the file that is at the path now precedes the one that had the path then.
    pub follows_file: bool,
    /// The path in the state, if the user has chosen a version that had another one.
    pub former_path: Option<&'a VolumePath>,
    /// The manifest heads of the large files for which the snapshot has git-lfs pointers, by pointer.
    pub pointers: &'a HashMap<Oid, Oid>,
    /// Tells whether the content of an entry can be read.
    pub is_readable: &'a dyn Fn(&SnapshotEntry) -> bool,
}

impl RestoreSource<'_> {
    /// Turns a git-lfs pointer into the large file that it stands for.
    #[must_use]
    pub fn follow_pointer(&self, mut entry: SnapshotEntry) -> SnapshotEntry {
        if let (FileKind::File, Some(head)) = (entry.kind, self.pointers.get(&entry.blob)) {
            entry.kind = FileKind::Large;
            entry.blob = *head;
        }
        entry
    }
}

impl std::fmt::Debug for RestoreSource<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("RestoreSource").field(&self.spec).finish()
    }
}

impl VolumeHistory {
    /// Returns the changes that restore `path` from a snapshot. `mint` allocates file ids, and
    /// `stage` takes the blobs for the commit. A trial has none.
    ///
    /// # Errors
    /// Fails if the snapshot lacks the path, or if a current entry is in the way.
    pub fn restore(
        &self,
        now: &HistoryTip,
        path: &VolumePath,
        source: &RestoreSource<'_>,
        mint: &mut dyn FnMut() -> FileId,
        stage: Option<&MemoryStore>,
    ) -> HistoryResult<RestorePlan> {
        let snapshot = source.snapshot;
        let spec = source.spec;
        let src = self.source(&*now.stage);
        let sight = IntentContext {
            src,
            state: &now.state,
        };
        let mut planner = RestorePlanner::new(sight, source, mint, stage);
        let mut names = path.names();
        let Some(last) = names.pop() else {
            let old = snapshot.root_entry()?;
            let now = self.current_snapshot(now).root_entry()?;
            let attrs = Some(snapshot_attrs(&now));
            planner.restore_fields(&[FileId::ROOT], &old, attrs, &now.xattrs);
            planner.compare(&snapshot.root(), &[FileId::ROOT])?;
            planner.out.origin = Some(old);
            return planner.finish();
        };
        if names.is_empty() && last.as_bytes() == SNAPSHOT_DIR_NAME {
            return Err(HistoryError::ReservedName(path.clone()));
        }

        let is_absent = sight.lookup_path(&path.names())?.is_none();
        if is_absent && (source.follows_file || planner.find_at(path)?.is_none()) {
            planner.last_state = self.last_snapshot_with(now, path)?;
        }
        let Some(old) = planner.find_old_entry(path)? else {
            let path = path.clone();
            let when = spec.to_owned();
            return Err(HistoryError::NotThen { path, when });
        };
        let dirs = planner.ensure_parents(path, &names)?;
        let current = visible::lookup(src, &now.state, &dirs, &last)?;
        match (&current, &old.dir) {
            (Some(s), None) if s.kind == FileKind::Dir => {
                return Err(HistoryError::IsDirectory(path.clone()));
            }
            (Some(s), Some(_)) if s.kind != FileKind::Dir => {
                return Err(HistoryError::NotDirectory(path.clone()));
            }
            _ => {}
        }
        if let Some((old, now)) = planner.restore_entry(&dirs, &last, &old, current)? {
            planner.compare(&old, &now)?;
        }
        planner.restore_logs(&dirs, path, &old)?;
        planner.out.origin = Some(old);
        planner.finish()
    }
}

/// A snapshot entry missing from the view.
struct EntryToRestore {
    /// The ids of the directory that gets the entry.
    dirs: Vec<FileId>,
    name: EntryName,
    entry: SnapshotEntry,
}

/// A file that further names can link to.
struct PlacedFile {
    id: FileId,
    /// The change that must precede the first link.
    before_link: Option<RecordChange>,
}

struct RestorePlanner<'a, 'b> {
    sight: IntentContext<'a>,
    snapshot: &'a VolumeSnapshot,
    source: &'a RestoreSource<'a>,
    mint: &'b mut dyn FnMut() -> FileId,
    stage: Option<&'b MemoryStore>,
    /// Current entries absent from the snapshot.
    extra: Vec<VisibleEntry>,
    missing: Vec<EntryToRestore>,
    /// The last state that had the restored path, if the path is gone and the snapshot knows the file by another one.
    last_state: Option<VolumeSnapshot>,
    /// Files already recreated or moved back.
    moved: BTreeSet<FileId>,
    /// The files that have one of their old names, by old id and content.
    placed: HashMap<(FileId, Oid), PlacedFile>,
    /// Whether a file with further names gets a new file in its place, so that those names keep their content.
    spares_links: bool,
    out: RestorePlan,
}

impl<'a, 'b> RestorePlanner<'a, 'b> {
    fn new(
        sight: IntentContext<'a>,
        source: &'a RestoreSource<'a>,
        mint: &'b mut dyn FnMut() -> FileId,
        stage: Option<&'b MemoryStore>,
    ) -> Self {
        Self {
            sight,
            snapshot: source.snapshot,
            source,
            mint,
            stage,
            extra: Vec::new(),
            missing: Vec::new(),
            last_state: None,
            moved: BTreeSet::new(),
            placed: HashMap::new(),
            spares_links: false,
            out: RestorePlan::default(),
        }
    }

    /// Returns the snapshot's entry at `path`, or the old entry of the file that is at `path` now or was there last.
    fn find_old_entry(&self, path: &VolumePath) -> HistoryResult<Option<SnapshotEntry>> {
        if let Some(former) = self.source.former_path {
            return self.snapshot.find(former);
        }
        let at_path = self.find_at(path)?;
        if at_path.is_some() && !self.source.follows_file {
            return Ok(at_path);
        }
        if let Some(now) = self.sight.lookup_path(&path.names())? {
            return self.snapshot.find_file(now.id());
        }
        match self.find_last(path)?.and_then(|last| last.id) {
            Some(id) => Ok(self.snapshot.find_file(id)?.or(at_path)),
            None => Ok(at_path),
        }
    }

    fn find_last(&self, path: &VolumePath) -> HistoryResult<Option<SnapshotEntry>> {
        let state = self.last_state.as_ref();
        state.map_or(Ok(None), |state| state.find(path))
    }

    /// Returns the snapshot's entry at `path`, even if a directory above it had another name then.
    fn find_at(&self, path: &VolumePath) -> HistoryResult<Option<SnapshotEntry>> {
        if let Some(entry) = self.snapshot.find(path)? {
            return Ok(Some(entry));
        }
        let former = find_former_path(self.sight, self.snapshot, path)?;
        former.map_or(Ok(None), |former| self.snapshot.find(&former))
    }

    /// Returns the ids of a path's parent directory, recreating missing ancestors.
    fn ensure_parents(
        &mut self,
        path: &VolumePath,
        names: &[EntryName],
    ) -> HistoryResult<Vec<FileId>> {
        let IntentContext { src, state } = self.sight;
        let mut dirs = vec![FileId::ROOT];
        let mut is_new = false;
        for (depth, name) in names.iter().enumerate() {
            let now = if is_new {
                None
            } else {
                visible::lookup(src, state, &dirs, name)?
            };
            let ancestor = || VolumePath::from_names(&names[..=depth]);
            dirs = match now {
                Some(s) if s.kind == FileKind::Dir => s.dirs,
                Some(_) => return Err(HistoryError::NotDirectory(ancestor())),
                None => {
                    let known = [self.find_at(&ancestor())?, self.find_last(&ancestor())?];
                    let old = known.into_iter().flatten().find(|old| old.dir.is_some());
                    let old = old.ok_or_else(|| HistoryError::NotNow(path.clone()))?;
                    is_new = true;
                    vec![self.recreate(&dirs, name, &old)?]
                }
            };
        }
        Ok(dirs)
    }

    /// Gives a restored database the journal or log that it had. Its program would apply a newer
    /// one to the old content, and destroy it.
    fn restore_logs(
        &mut self,
        dirs: &[FileId],
        path: &VolumePath,
        old: &SnapshotEntry,
    ) -> HistoryResult<()> {
        let mut names = path.names();
        let is_restored = old.dir.is_none() && self.out.skipped.is_empty();
        let Some(database) = names.pop().filter(|_| is_restored) else {
            return Ok(());
        };
        let dir = VolumePath::from_names(&names);
        // Every file of SQLite contains zeros, even if encrypted.
        let is_text = |entry: &SnapshotEntry| {
            let bytes = || self.snapshot.bytes(&entry.blob);
            entry.kind != FileKind::Large && !bytes().is_ok_and(|bytes| bytes.contains(&0))
        };
        if is_text(old) {
            return Ok(());
        }

        let IntentContext { src, state } = self.sight;
        let mut logs = BTreeSet::from_iter(sidecar_names(&database).zip(sidecar_names(&old.name)));
        logs.extend(self.list_store_logs(path, &dir.join(&old.name))?);
        for (name, old_name) in logs {
            let then = self.find_at(&dir.join(&old_name))?;
            let now = visible::lookup(src, state, dirs, &name)?;
            if now.as_ref().is_some_and(|now| now.kind == FileKind::Dir) {
                continue;
            }
            match then.filter(|then| then.dir.is_none()) {
                Some(then) => drop(self.restore_entry(dirs, &name, &then, now)?),
                None => self.extra.extend(now),
            }
        }
        Ok(())
    }

    /// Recursively compares a snapshot directory with a current directory.
    fn compare(&mut self, old: &SnapshotDirId, now: &[FileId]) -> HistoryResult<()> {
        let mut todo = vec![(old.clone(), now.to_vec())];
        while let Some((old, now)) = todo.pop() {
            let is_reserved = |name: &EntryName| {
                now.contains(&FileId::ROOT) && name.as_bytes() == SNAPSHOT_DIR_NAME
            };
            let mut current: BTreeMap<EntryName, VisibleEntry> = BTreeMap::new();
            for s in self.sight.list(&now)? {
                if s.kind != FileKind::Gitlink && !is_reserved(&s.name) {
                    current.insert(s.name.clone(), s);
                }
            }
            for e in self.snapshot.list(&old)? {
                if !is_reserved(&e.name) {
                    todo.extend(self.restore_entry(&now, &e.name, &e, current.remove(&e.name))?);
                }
            }
            for entry in current.into_values() {
                if self.snapshot.state().is_some() || self.can_be_in_git(&entry)? {
                    self.extra.push(entry);
                }
            }
        }
        Ok(())
    }

    /// Returns false for a special file, and for a directory without any other file.
    fn can_be_in_git(&self, entry: &VisibleEntry) -> HistoryResult<bool> {
        let tops = vec![entry.clone()];
        for found in self.sight.walk(VolumePath::ROOT, tops, |_| true) {
            if found?.1.kind.has_bytes() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Compares the old and the current entry at a name. For two directories, returns the pair to
    /// compare next.
    fn restore_entry(
        &mut self,
        dirs: &[FileId],
        name: &EntryName,
        e: &SnapshotEntry,
        s: Option<VisibleEntry>,
    ) -> HistoryResult<Option<(SnapshotDirId, Vec<FileId>)>> {
        let mut e = self.source.follow_pointer(e.clone());
        // Of a mode, git knows only whether a file is executable.
        if let Some(s) = s.as_ref().filter(|_| self.snapshot.state().is_none()) {
            let is_file = |kind| matches!(kind, FileKind::File | FileKind::Large);
            let is_same_file = is_file(s.kind) && is_file(e.kind) && (s.mode ^ e.mode) & 0o100 == 0;
            if is_same_file || s.kind == FileKind::Dir && e.dir.is_some() {
                e.mode = s.mode;
            }
        }

        let e = &e;
        match (s.filter(|s| !self.moved.contains(&s.id())), &e.dir) {
            (Some(s), Some(dir)) if s.kind == FileKind::Dir => {
                self.restore_fields(&s.dirs, e, Some(current_attrs(&s)), &s.xattrs);
                return Ok(Some((dir.clone(), s.dirs)));
            }
            (Some(s), None) if s.kind != FileKind::Dir && self.may_rewrite(&s, e) => {
                self.rewrite(&s, e)?;
                if e.id == Some(s.id()) && s.role == EntryRole::Main {
                    let before_link = intent::assert_primary_name(self.sight, &s, s.id())?;
                    self.note_placed(e, s.id(), before_link);
                }
            }
            (Some(_), None) if self.skip_if_unreadable(e) => {}
            (s, _) => {
                self.extra.extend(s);
                self.missing.push(EntryToRestore {
                    dirs: dirs.to_vec(),
                    name: name.clone(),
                    entry: e.clone(),
                });
            }
        }
        Ok(None)
    }

    fn may_rewrite(&self, s: &VisibleEntry, e: &SnapshotEntry) -> bool {
        !self.spares_links || !s.has_other_names() || s.content() == (e.kind, e.blob)
    }

    fn note_placed(&mut self, e: &SnapshotEntry, id: FileId, before_link: Option<RecordChange>) {
        if let Some(old) = e.id.filter(|_| e.dir.is_none()) {
            let file = PlacedFile { id, before_link };
            self.placed.entry((old, e.blob)).or_insert(file);
        }
    }

    /// Creates a hard link if the entry is another name of a placed file. Returns whether it is.
    fn link_to_placed(&mut self, target: EntryTarget<'_>, e: &SnapshotEntry) -> bool {
        let Some(file) = e.id.and_then(|id| self.placed.get_mut(&(id, e.blob))) else {
            return false;
        };
        let link = (FileKind::Link(file.id), NO_BLOB);
        self.out.changes.extend(file.before_link.take());
        self.out
            .changes
            .extend(intent::create(target, (self.mint)(), link));
        self.out.made += 1;
        true
    }

    /// Returns whether an entry is left out.
    fn skip_if_unreadable(&mut self, e: &SnapshotEntry) -> bool {
        let is_skipped = !(self.source.is_readable)(e);
        self.out.skipped.extend(is_skipped.then(|| e.clone()));
        is_skipped
    }

    fn rewrite(&mut self, s: &VisibleEntry, e: &SnapshotEntry) -> HistoryResult<()> {
        let bytes_differ = (s.kind, s.blob) != (e.kind, e.blob);
        if bytes_differ && self.skip_if_unreadable(e) {
            return Ok(());
        }
        let mut none = None;
        let mut ids: Vec<FileId> = s.versions.iter().map(|v| v.id).collect();
        if bytes_differ {
            self.stage_blob(e)?;
            let fresh = (self.mint)();
            let made = intent::write(self.sight, s, (e.kind, e.blob), fresh)?;
            if intent::creates_file(&made) {
                ids = vec![fresh];
                none = Some(RestoredXattrs::new());
            }
            self.out.changes.extend(made);
        }

        let before = self.out.changes.len();
        let has = none.as_ref().unwrap_or(&s.xattrs);
        self.restore_fields(&ids, e, (!bytes_differ).then(|| current_attrs(s)), has);
        self.out.changed += u64::from(bytes_differ || self.out.changes.len() > before);
        Ok(())
    }

    /// Restores the mode, owner, mtime and extended attributes where different from the current
    /// values in `now` and `has`.
    fn restore_fields(
        &mut self,
        ids: &[FileId],
        e: &SnapshotEntry,
        now: Option<RestoredAttrs>,
        has: &RestoredXattrs,
    ) {
        let RestoredAttrs {
            mode,
            mtime,
            uid,
            gid,
        } = snapshot_attrs(e);
        let mut set = Vec::new();
        if now.is_none_or(|now| now.mode != mode) {
            set.push(MetadataUpdate::SetMode(mode));
        }

        // An entry without an id comes from a git tree, which has no times or owners.
        if e.id.is_some() {
            if now.is_none_or(|now| now.mtime != mtime) {
                set.push(MetadataUpdate::SetMtime(mtime));
            }
            if now.is_none_or(|now| now.uid != uid) {
                set.extend(uid.map(MetadataUpdate::SetUid));
            }
            if now.is_none_or(|now| now.gid != gid) {
                set.extend(gid.map(MetadataUpdate::SetGid));
            }
            set.extend(MetadataUpdate::diff_xattrs(has, &e.xattrs));
        }
        for &id in BTreeSet::from_iter(ids) {
            let all = set.iter().cloned();
            self.out
                .changes
                .extend(all.map(|field| RecordChange::Field { id, field }));
        }
    }

    /// Stages an entry's blob if not in the store, as for an old merge result.
    fn stage_blob(&mut self, e: &SnapshotEntry) -> HistoryResult<()> {
        if e.kind.has_bytes() && !self.sight.src.objs.has(&e.blob)? {
            let bytes = self.snapshot.bytes(&e.blob)?;
            if let Some(stage) = self.stage {
                stage.put(ObjectKind::Blob, bytes.to_vec())?;
            }
        }
        Ok(())
    }

    /// Creates a file or an empty directory at a vacant name.
    fn recreate(
        &mut self,
        dirs: &[FileId],
        name: &EntryName,
        e: &SnapshotEntry,
    ) -> HistoryResult<FileId> {
        self.stage_blob(e)?;
        let mut has = RestoredXattrs::new();
        let mut own = None;
        if let Some(id) = e.id.filter(|id| !self.moved.contains(id)) {
            let record = self.sight.record(id)?;
            // The other names of a file must keep their content and attributes.
            if !record.as_ref().is_some_and(Record::is_visible) {
                own = Some(id);
                has = record.map(|r| r.fields.into_xattrs()).unwrap_or_default();
            }
        }

        let id = own.unwrap_or_else(|| (self.mint)());
        self.moved.insert(id);
        self.note_placed(e, id, None);
        let target = EntryTarget { dirs, name };
        let made = intent::create(target, id, (e.kind, e.blob));
        self.out.changes.extend(made);
        self.restore_fields(&[id], e, None, &has);
        self.out.made += 1;
        Ok(id)
    }

    fn finish(mut self) -> HistoryResult<RestorePlan> {
        let mut deletions = ScheduledDeletions::new();
        self.schedule_deletions(&mut deletions)?;
        let mut links = Vec::new();
        while !self.missing.is_empty() {
            for EntryToRestore {
                dirs,
                name,
                entry: e,
            } in std::mem::take(&mut self.missing)
            {
                if let Some(s) = find_scheduled(&deletions, &e).filter(|s| self.may_rewrite(s, &e))
                {
                    self.cancel_deletion(&mut deletions, &s)?;
                    self.move_back(&dirs, &name, &e, &s)?;
                    self.schedule_deletions(&mut deletions)?;
                    continue;
                }
                let target = EntryTarget {
                    dirs: &dirs,
                    name: &name,
                };
                if self.skip_if_unreadable(&e) || self.link_to_placed(target, &e) {
                    continue;
                }
                if self.find_unchanged_file(&e)?.is_some() {
                    links.push(EntryToRestore {
                        dirs,
                        name,
                        entry: e,
                    });
                    continue;
                }
                let id = self.recreate(&dirs, &name, &e)?;
                if let Some(dir) = &e.dir {
                    for below in self.snapshot.list(dir)? {
                        let below = self.source.follow_pointer(below);
                        self.missing.push(EntryToRestore {
                            dirs: vec![id],
                            name: below.name.clone(),
                            entry: below,
                        });
                    }
                }
            }
        }

        let mut deletions: Vec<(u64, VisibleEntry)> = deletions.into_values().collect();
        // Delete children before parents.
        deletions.sort_by_key(|(n, _)| std::cmp::Reverse(*n));
        let versions = deletions.iter().flat_map(|(_, s)| &s.versions);
        let all: Vec<_> = versions.copied().collect();
        let mut dir_paths = HashMap::new();
        for (_, s) in &deletions {
            let made = intent::delete_in_batch(self.sight, s, &all)?;
            self.out.changes.extend(made);
            self.out.removed += 1;
            let dir = s.parents.first().copied().unwrap_or(FileId::ROOT);
            let dir_path = match dir_paths.entry(dir) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(free) => {
                    free.insert(self.sight.state.directory_path(self.sight.src, dir)?)
                }
            };
            self.out.removed_paths.push(dir_path.join(&s.name));
        }
        self.out.removed_paths.sort_by_cached_key(VolumePath::names);
        self.restore_links(links)?;
        Ok(self.out)
    }

    /// Returns the present entry of a file that had several names, if it is still what `old` was.
    fn find_unchanged_file(&self, old: &SnapshotEntry) -> HistoryResult<Option<VisibleEntry>> {
        let Some(id) = old.id.filter(|_| !self.spares_links) else {
            return Ok(None);
        };
        if !self.snapshot.is_linked(old)? {
            return Ok(None);
        }
        let now = visible::find_file(self.sight.src, self.sight.state, id)?;
        Ok(now.filter(|now| {
            now.role == EntryRole::Main
                && now.content() == (old.kind, old.blob)
                && current_attrs(now) == snapshot_attrs(old)
                && now.xattrs == old.xattrs
        }))
    }

    /// Gives unchanged files their missing names. It comes last, because the rest of the plan may change such a file.
    fn restore_links(&mut self, links: Vec<EntryToRestore>) -> HistoryResult<()> {
        let changed: HashSet<_> = self
            .out
            .changes
            .iter()
            .filter_map(RecordChange::id)
            .collect();
        for EntryToRestore { dirs, name, entry } in links {
            let file = self.find_unchanged_file(&entry)?;
            if let Some(file) = file.filter(|file| !changed.contains(&file.id())) {
                let before_link = intent::assert_primary_name(self.sight, &file, file.id())?;
                self.note_placed(&entry, file.id(), before_link);
            }
            let target = EntryTarget {
                dirs: &dirs,
                name: &name,
            };
            if !self.link_to_placed(target, &entry) {
                self.recreate(&dirs, &name, &entry)?;
            }
        }
        Ok(())
    }

    /// Schedules the extra entries and descendants for deletion, except for entries moved back.
    fn schedule_deletions(&mut self, deletions: &mut ScheduledDeletions) -> HistoryResult<()> {
        let extra = std::mem::take(&mut self.extra);
        let is_doomed = |entry: &VisibleEntry| !self.moved.contains(&entry.id());
        for found in self.sight.walk(VolumePath::ROOT, extra, is_doomed) {
            let (_, entry) = found?;
            if is_doomed(&entry) {
                deletions.insert(key(&entry), (deletions.len() as u64, entry));
            }
        }
        Ok(())
    }

    /// Cancels the deletion of a subtree that moves back. The subtree is compared with the snapshot
    /// afterwards.
    fn cancel_deletion(
        &mut self,
        deletions: &mut ScheduledDeletions,
        s: &VisibleEntry,
    ) -> HistoryResult<()> {
        for found in self.sight.walk(VolumePath::ROOT, vec![s.clone()], |_| true) {
            deletions.remove(&key(&found?.1));
        }
        self.moved.insert(s.id());
        Ok(())
    }

    fn move_back(
        &mut self,
        dirs: &[FileId],
        name: &EntryName,
        e: &SnapshotEntry,
        s: &VisibleEntry,
    ) -> HistoryResult<()> {
        let fresh = (self.mint)();
        let target = EntryTarget { dirs, name };
        let made = intent::rename(self.sight, s, target, None, fresh)?;
        self.out.changes.extend(made);
        match &e.dir {
            Some(dir) => {
                self.out.changed += 1;
                self.restore_fields(&s.dirs, e, Some(current_attrs(s)), &s.xattrs);
                self.compare(dir, &s.dirs)
            }
            None => {
                let before = self.out.changed;
                self.rewrite(s, e)?;
                self.out.changed = before + 1;
                self.note_placed(e, s.id(), None);
                Ok(())
            }
        }
    }
}

/// Extended attributes.
type RestoredXattrs = BTreeMap<XattrName, Vec<u8>>;

/// Mode, time, owner and group.
#[derive(Clone, Copy, PartialEq, Eq)]
struct RestoredAttrs {
    mode: u32,
    mtime: i64,
    uid: Option<u32>,
    gid: Option<u32>,
}

fn snapshot_attrs(e: &SnapshotEntry) -> RestoredAttrs {
    RestoredAttrs {
        mode: e.mode & 0o7777,
        mtime: e.mtime,
        uid: e.uid,
        gid: e.gid,
    }
}

fn current_attrs(s: &VisibleEntry) -> RestoredAttrs {
    RestoredAttrs {
        mode: s.mode & 0o7777,
        mtime: s.mtime,
        uid: s.uid,
        gid: s.gid,
    }
}

/// Entries to delete, keyed by file, directory and name, with the order of discovery.
type ScheduledDeletions = BTreeMap<(FileId, FileId, EntryName), (u64, VisibleEntry)>;

fn key(s: &VisibleEntry) -> (FileId, FileId, EntryName) {
    let dir = s.parents.first().copied().unwrap_or(FileId::ROOT);
    (s.id(), dir, s.name.clone())
}

/// Returns the current entry of a snapshot entry's file, if scheduled for deletion.
fn find_scheduled(deletions: &ScheduledDeletions, e: &SnapshotEntry) -> Option<VisibleEntry> {
    let id = e.id?;
    let first = EntryName::new([1]).ok()?;
    let all = deletions.range((id, FileId::ROOT, first)..);
    let mut own = all.take_while(|((i, ..), _)| *i == id).map(|(_, (_, s))| s);
    own.find(|s| s.role == EntryRole::Main && (s.kind == FileKind::Dir) == e.dir.is_some())
        .cloned()
}
