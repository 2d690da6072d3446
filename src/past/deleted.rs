//! Finds deleted files, and the last state of a deleted file or directory.
//!
//! A deletion is a name that a commit has removed and not moved, even if its file has further names. Each
//! commit is compared with the merge of its parents, at a cost proportional to the difference. Where
//! the history is cut, a commit is compared with the kept snapshot before it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use cellfs_base::id::{FileId, NodeId, Oid};
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::visible::UnifiedDirCache;
use cellfs_model::merge::{trash, visible};
use cellfs_model::record::model::{FileKind, Record, TypedBlob};
use cellfs_model::record::state::{NameEntry, RecordState};
use cellfs_model::record::{RecordStore, trie};
use cellfs_storage::git::objects::ObjectStore;

use super::former_path::find_former_path;
use super::snapshot::{SnapshotDirId, SnapshotEntry, VolumeSnapshot};
use super::{HistoryCommit, HistoryError, HistoryResult, HistoryTip, VolumeHistory};

/// The longest pause between two commits of one recursive removal.
const REMOVAL_PAUSE_MAX_MS: u64 = 10_000;
/// A deletion this close before a removal may have been a part of the removal.
const DOUBTFUL_PAUSE_MAX_MS: u64 = 600_000;
/// The search for such deletions ends at this number of files.
const DOUBTFUL_FILES_MAX: usize = 100_000;

/// Selects deleted files.
#[derive(Clone, Debug)]
pub struct DeletionQuery {
    /// Only files that were at or below this path.
    pub below: VolumePath,
    /// Only deletions at or after this time, in milliseconds since 1970.
    pub since_ms: u64,
    /// The most files.
    pub limit: usize,
}

/// A deleted name of a file, or a deleted empty directory, as it was last.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileDeletion {
    /// The path at the time of the deletion. If the query names a directory that was renamed later, the path begins
    /// with the query's.
    pub path: VolumePath,
    /// The path in the revision, if that is another one.
    pub former_path: Option<VolumePath>,
    /// The type and the blob.
    pub content: TypedBlob,
    /// The size, or `None` if the blob is gone.
    pub size: Option<u64>,
    /// The time of the deletion in seconds since 1970. Before a cut, the latest possible time.
    pub time: i64,
    /// The deleting node, and its name at the time. Unknown before a cut.
    pub author: Option<(NodeId, String)>,
    /// The revision that has the file.
    pub revision: String,
}

/// The result of [`VolumeHistory::deleted_files`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeletionList {
    /// The files, newest first.
    pub files: Vec<FileDeletion>,
    /// Whether the limit has left files out.
    pub has_more: bool,
    /// The topmost deleted directory that held the first file, with its last revision.
    pub directory: Option<(VolumePath, String)>,
}

/// The result of [`VolumeHistory::last_state`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LastState {
    /// The revision with the last version of the file or directory.
    pub revision: String,
    /// The files and empty directories that were deleted from a directory shortly before that revision.
    pub deleted_earlier: BTreeSet<VolumePath>,
}

/// A commit and the state before it.
#[derive(Clone)]
struct CommitStep {
    commit: Arc<HistoryCommit>,
    before: VolumeSnapshot,
    before_state: RecordState,
}

impl CommitStep {
    fn source<'a>(&'a self, history: &'a VolumeHistory) -> RecordStore<'a> {
        history.source(&**self.before.stage())
    }

    /// Returns whether the commit has kept or moved a name. `id` is the record that had the name.
    fn keeps_name(&self, src: RecordStore<'_>, id: FileId) -> HistoryResult<bool> {
        let after = &self.commit.state;
        if after.name_entry(src, id)?.is_some() {
            return Ok(true);
        }
        // `ln a b; rm a` is a move too.
        let record = self.before_state.record(src, id)?;
        let file = record
            .and_then(|record| record.kind()?.link_target())
            .unwrap_or(id);
        let record = self.before_state.record(src, file)?;
        Ok(record.is_some_and(|record| record.count_names() == 1) && has_name(src, after, file)?)
    }

    /// Returns whether a deleted entry's file has or had several names. That the file exists then says nothing of this name.
    fn was_linked(&self, history: &VolumeHistory, entry: &SnapshotEntry) -> HistoryResult<bool> {
        let id = entry.id.unwrap_or_default();
        let record = self.before_state.record(self.source(history), id)?;
        Ok(record.is_some_and(|record| {
            let mut versions = record.content.iter();
            record.derived.links > 0 || versions.any(|version| !version.unlinked_from.is_empty())
        }))
    }

    /// Returns the names at or below a path that the commit has removed and not moved.
    fn vacated_names(
        &self,
        history: &VolumeHistory,
        below: &VolumePath,
    ) -> HistoryResult<BTreeMap<VolumePath, (FileId, EntryName)>> {
        let src = self.source(history);
        let after = self.commit.state;
        let mut removed = Vec::new();
        let roots = [self.before_state.names, after.names];
        trie::visit_differing(src, &roots, &mut |name, row: &[Option<&NameEntry>]| {
            removed.extend(matches!(row, [Some(_), None]).then_some(name));
            Ok(())
        })?;
        let mut dir_paths = HashMap::new();
        let mut vacated = BTreeMap::new();
        for name in removed {
            // The trie also holds lists, whose entries are no file's name.
            if self.before_state.name_entry(src, name.id)?.as_ref() != Some(&name)
                || self.keeps_name(src, name.id)?
            {
                continue;
            }
            let dir = match dir_paths.get(&name.parent) {
                Some(known) => VolumePath::clone(known),
                None => self.before_state.directory_path(src, name.parent)?,
            };
            let path = dir.join(&name.name);
            dir_paths.insert(name.parent, dir);
            if path.starts_with(below) {
                vacated.insert(path, (name.parent, name.name));
            }
        }
        Ok(vacated)
    }

    /// Calls `visit` for the entries that the commit has deleted at or below a path, in the order of
    /// their paths, until `visit` returns false.
    fn visit_deleted(
        &self,
        history: &VolumeHistory,
        below: &VolumePath,
        visit: &mut dyn FnMut(VolumePath, SnapshotEntry) -> HistoryResult<bool>,
    ) -> HistoryResult<()> {
        let src = self.source(history);
        let before = &self.before_state;
        let after = history.merged_snapshot(&[self.commit.id])?;
        let mut unified = UnifiedDirCache::default();
        for (parent, name) in self.vacated_names(history, below)?.into_values() {
            let dir = before.directory_path(src, parent)?;
            let dirs = unified.ids(src, before, parent)?;
            for entry in visible::entries_for_name(src, before, &dirs, &name)? {
                let path = dir.join(&entry.name);
                let record = entry
                    .link_records
                    .first()
                    .map_or_else(|| entry.id(), |link| link.id);
                // A file that another file has replaced is an old version of the path.
                let is_deleted = entry.kind != FileKind::Gitlink
                    && !self.keeps_name(src, record)?
                    && after.find(&path)?.is_none();
                if is_deleted && !visit(path, entry.into())? {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Like [`Self::visit_deleted`], but also visits the entries of a directory that has got the path `below` since, under
    /// the paths that they would have now.
    fn visit_deleted_across_renames(
        &self,
        history: &VolumeHistory,
        now: &HistoryTip,
        below: &VolumePath,
        visit: &mut dyn FnMut(VolumePath, SnapshotEntry) -> HistoryResult<bool>,
    ) -> HistoryResult<()> {
        self.visit_deleted(history, below, visit)?;
        let Some(former) = self.find_former_path(history, now, below)? else {
            return Ok(());
        };
        let depth = former.names().len();
        self.visit_deleted(history, &former, &mut |path, entry| {
            let names = path.names().into_iter().skip(depth);
            visit(
                names.fold(below.clone(), |path, name| path.join(&name)),
                entry,
            )
        })
    }

    fn find_former_path(
        &self,
        history: &VolumeHistory,
        now: &HistoryTip,
        path: &VolumePath,
    ) -> HistoryResult<Option<VolumePath>> {
        let src = history.source(&*now.stage);
        let state = &now.state;
        find_former_path(IntentContext { src, state }, &self.before, path)
    }

    /// Returns `None` if the state before the commit has the path itself.
    fn find_former_path_if_absent(
        &self,
        history: &VolumeHistory,
        now: &HistoryTip,
        path: &VolumePath,
    ) -> HistoryResult<Option<VolumePath>> {
        match self.before.find(path)? {
            Some(_) => Ok(None),
            None => self.find_former_path(history, now, path),
        }
    }

    /// Returns the entry at a path, if the commit has deleted it.
    fn find_deleted(
        &self,
        history: &VolumeHistory,
        path: &VolumePath,
    ) -> HistoryResult<Option<SnapshotEntry>> {
        let mut found = None;
        if self.before.find(path)?.is_some() {
            // A conflict copy is found by the name of its original.
            let mut names = path.names();
            names.pop();
            self.visit_deleted(
                history,
                &VolumePath::from_names(&names),
                &mut |deleted, entry| {
                    found = (deleted == *path).then_some(entry);
                    Ok(found.is_none())
                },
            )?;
        }
        Ok(found)
    }

    /// Returns the name of the state before the commit.
    fn revision(&self, history: &VolumeHistory) -> HistoryResult<String> {
        // A merge of very many heads has no version. The latest head is the closest state.
        let mut heads = Vec::new();
        for id in self.before.commits() {
            heads.push((history.load_commit(id)?.stamp, *id));
        }
        let latest = heads.into_iter().max().map(|(_, id)| id.to_string());
        history
            .version_of(&self.before)?
            .or(latest)
            .ok_or(HistoryError::Empty)
    }
}

fn has_name(src: RecordStore<'_>, state: &RecordState, id: FileId) -> HistoryResult<bool> {
    Ok(state
        .record(src, id)?
        .is_some_and(|record| record.is_visible()))
}

/// Returns whether an entry was an item of the trash, and its file has a name again.
fn is_back_from_trash(
    src: RecordStore<'_>,
    state: &RecordState,
    entry: &SnapshotEntry,
) -> HistoryResult<bool> {
    for dot in &entry.dots {
        if let Some(file) = entry.id.and_then(|id| trash::original_id(id, dot.branch))
            && has_name(src, state, file)?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns whether an entry at or below a path was created, written or moved between two states.
fn has_writes(
    src: RecordStore<'_>,
    [before, after]: [RecordState; 2],
    below: &VolumePath,
) -> HistoryResult<bool> {
    // The removal of a hard link leaves marks on the versions, and is no write.
    let describe = |record: &Record| {
        let versions = record.content.iter();
        Vec::from_iter(versions.map(|version| (version.stamp, version.kind, version.blob)))
    };
    let mut written = Vec::new();
    src.visit_changed([before.ids, after.ids], |_, old: Option<&Record>, new| {
        let Some(new) = new else {
            return Ok(());
        };
        if old.is_none_or(|old| describe(old) != describe(new)) {
            written.extend(after.name_entries(src, new)?);
        } else if old.is_some_and(|old| old.location != new.location) {
            written.extend(new.name_entry());
        }
        Ok(())
    })?;
    for name in written {
        let path = after.directory_path(src, name.parent)?.join(&name.name);
        if path.starts_with(below) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the directories above any of `paths`.
fn list_ancestors<'a>(paths: impl IntoIterator<Item = &'a VolumePath>) -> HashSet<VolumePath> {
    let mut ancestors = HashSet::new();
    for path in paths {
        let mut names = path.names();
        while names.pop().is_some() && ancestors.insert(VolumePath::from_names(&names)) {}
    }
    ancestors
}

/// Returns the ids of the directory at a path, or none.
fn directory_ids(snapshot: &VolumeSnapshot, path: &VolumePath) -> HistoryResult<Vec<FileId>> {
    Ok(match snapshot.find(path)?.and_then(|entry| entry.dir) {
        Some(SnapshotDirId::Ids(ids)) => ids,
        _ => Vec::new(),
    })
}

impl VolumeHistory {
    /// Lists the deleted files and empty directories, newest first. A file that has its only name again is left out, and so is a
    /// path that exists again. Reads the history back to `since_ms`, or until the list is full.
    ///
    /// # Errors
    /// Fails if the records cannot be read.
    pub fn deleted_files(
        &self,
        now: &HistoryTip,
        query: &DeletionQuery,
    ) -> HistoryResult<DeletionList> {
        let current = self.current_snapshot(now);
        let src = self.source(&*now.stage);
        let mut list = DeletionList::default();
        let mut paths = HashSet::new();
        // The commit that has deleted each file last. It may have removed conflict copies too.
        let mut last_commits: HashMap<FileId, Oid> = HashMap::new();
        let mut directories: HashMap<VolumePath, Arc<HistoryCommit>> = HashMap::new();
        let mut file_count = 0;
        let mut reached_ms = 0;
        self.visit_steps(now, query.since_ms, &mut |step| {
            let commit = &step.commit;
            reached_ms = self.time_of(commit.stamp).ms;
            step.visit_deleted_across_renames(self, now, &query.below, &mut |path, entry| {
                let id = entry.id.unwrap_or_default();
                let has_returned = !step.was_linked(self, &entry)?
                    && (*last_commits.entry(id).or_insert(commit.id) != commit.id
                        || has_name(src, &now.state, id)?);
                if has_returned
                    || is_back_from_trash(src, &now.state, &entry)?
                    || current.find(&path)?.is_some()
                    || !paths.insert(path.clone())
                {
                    return Ok(true);
                }

                if entry.dir.is_some() {
                    directories.insert(path.clone(), commit.clone());
                } else if file_count < query.limit {
                    file_count += 1;
                } else {
                    list.has_more = true;
                    return Ok(false);
                }
                list.files
                    .push(self.describe_deletion(now, step, path, &entry)?);
                Ok(true)
            })?;
            Ok(!list.has_more)
        })?;

        // A directory's files stand for it. If the search has ended within a removal, they may be yet to come.
        let filled = list_ancestors(&paths);
        list.files.retain(|file| {
            directories.get(&file.path).is_none_or(|commit| {
                let lead_ms = self.time_of(commit.stamp).ms.saturating_sub(reached_ms);
                !filled.contains(&file.path) && (!list.has_more || lead_ms > REMOVAL_PAUSE_MAX_MS)
            })
        });
        list.has_more |= list.files.len() > query.limit;
        list.files.truncate(query.limit);
        // The order of the commits differs from that of their times after a wrong clock.
        list.files.sort_by_key(|file| Reverse(file.time));
        let first = list.files.first().map(|file| &file.path);
        let holders = directories
            .into_iter()
            .filter(|(dir, _)| first.is_some_and(|file| file.starts_with(dir)));
        if let Some((dir, commit)) = holders.min_by(|a, b| a.0.cmp(&b.0))
            && let Some(step) = self.step_of(commit, &self.states_before_cut(now)?)?
        {
            let then = step.find_former_path_if_absent(self, now, &dir)?;
            let first = self.start_of_removal(step, then.as_ref().unwrap_or(&dir))?;
            let revision = first.revision(self)?;
            list.directory = Some((dir, revision));
        }
        Ok(list)
    }

    /// Finds the last version of a deleted file or directory. `is_transient` selects the files that
    /// programs delete in their ordinary work, and that nobody misses.
    ///
    /// # Errors
    /// Fails if the path exists, or if nothing was deleted at the path.
    pub fn last_state(
        &self,
        now: &HistoryTip,
        path: &VolumePath,
        is_transient: &dyn Fn(&VolumePath) -> bool,
    ) -> HistoryResult<LastState> {
        if self.current_snapshot(now).find(path)?.is_some() {
            return Err(HistoryError::NotDeleted(path.clone()));
        }
        let mut found = None;
        self.visit_steps(now, 0, &mut |step| {
            let former = step.find_former_path(self, now, path)?;
            for then in [path.clone()].into_iter().chain(former) {
                if let Some(entry) = step.find_deleted(self, &then)? {
                    found = Some((step.clone(), then, entry.dir.is_some()));
                    break;
                }
            }
            Ok(found.is_none())
        })?;
        let (last, path, is_dir) = found.ok_or_else(|| HistoryError::NoDeletion(path.clone()))?;
        if !is_dir {
            return Ok(LastState {
                revision: last.revision(self)?,
                deleted_earlier: BTreeSet::new(),
            });
        }

        let first = self.start_of_removal(last.clone(), &path)?;
        Ok(LastState {
            revision: first.revision(self)?,
            deleted_earlier: self.deleted_before(now, [&first, &last], &path, is_transient)?,
        })
    }

    /// Calls `visit` for the commits since a time that may have removed a name, newest first, until
    /// `visit` returns false.
    fn visit_steps(
        &self,
        now: &HistoryTip,
        since_ms: u64,
        visit: &mut dyn FnMut(&CommitStep) -> HistoryResult<bool>,
    ) -> HistoryResult<()> {
        let snapshots = self.states_before_cut(now)?;
        let mut walk = self.walk_outlines(&self.tips_with_snapshots(now)?);
        let is_recent = |stamp| since_ms == 0 || self.time_of(stamp).ms >= since_ms;
        while let Some(outline) = walk.next_if(is_recent)? {
            if outline.removes_names
                && let Some(step) = self.step_of(self.load_commit(&outline.id)?, &snapshots)?
                && step.before_state.names != step.commit.state.names
                && !visit(&step)?
            {
                break;
            }
        }
        Ok(())
    }

    /// Finds the state before a commit, if there is one. `snapshots` are sorted latest first.
    fn step_of(
        &self,
        commit: Arc<HistoryCommit>,
        snapshots: &[Arc<HistoryCommit>],
    ) -> HistoryResult<Option<CommitStep>> {
        let earlier = snapshots
            .iter()
            .find(|snapshot| snapshot.stamp < commit.stamp);
        let parents = if commit.lacks_parents && commit.frontier.is_empty() {
            Vec::from_iter(earlier.map(|commit| commit.id))
        } else {
            commit.frontier.clone()
        };
        if parents.is_empty() {
            return Ok(None);
        }

        let before = self.merged_snapshot(&parents)?;
        Ok(before.state().map(|before_state| CommitStep {
            commit,
            before,
            before_state,
        }))
    }

    /// Goes back from the commit that has deleted a directory to the one that began to empty it.
    /// `rm -r` spans many commits, and the directory is almost empty before the last one.
    fn start_of_removal(&self, last: CommitStep, dir: &VolumePath) -> HistoryResult<CommitStep> {
        let mut walk = self.walk(&last.commit.frontier);
        let mut first = last.clone();
        let mut step = last;
        while let Some(commit) = walk.try_next()? {
            let began_ms = self.time_of(first.commit.stamp).ms;
            if began_ms.saturating_sub(self.time_of(commit.stamp).ms) > REMOVAL_PAUSE_MAX_MS {
                walk.skip_parents();
                continue;
            }
            // Commits of other nodes can lie between two commits of the removing node.
            if commit.node != first.commit.node {
                continue;
            }
            let Some(earlier) = self.step_of(commit, &[])? else {
                break;
            };

            // An earlier state would lack what this node has written, or has merged since.
            let old = earlier.before_state;
            let new = earlier.commit.state;
            if has_writes(earlier.source(self), [old, new], dir)?
                || has_writes(step.source(self), [new, step.before_state], dir)?
            {
                break;
            }
            if !earlier.vacated_names(self, dir)?.is_empty() {
                first = earlier.clone();
            }
            step = earlier;
        }
        Ok(first)
    }

    /// Returns the files and empty directories that a directory lost shortly before its removal, which ran from the commit
    /// `first` to `last`. A pause, a write or another node may have split one removal in two.
    fn deleted_before(
        &self,
        now: &HistoryTip,
        [first, last]: [&CommitStep; 2],
        dir: &VolumePath,
        is_transient: &dyn Fn(&VolumePath) -> bool,
    ) -> HistoryResult<BTreeSet<VolumePath>> {
        let ids = directory_ids(&first.before, dir)?;
        let mut missed = BTreeSet::new();
        let mut began_ms = self.time_of(first.commit.stamp).ms;
        let mut walk = self.walk(&[last.commit.id]);
        while missed.len() < DOUBTFUL_FILES_MAX
            && let Some(commit) = walk.try_next()?
        {
            let time_ms = self.time_of(commit.stamp).ms;
            if began_ms.saturating_sub(time_ms) > DOUBTFUL_PAUSE_MAX_MS {
                walk.skip_parents();
                continue;
            }
            let step = self.step_of(commit, &[])?;
            let Some(step) = step.filter(|step| step.before_state.names != step.commit.state.names)
            else {
                continue;
            };
            // An earlier directory of the same name is another directory.
            let ids_then = directory_ids(&step.before, dir)?;
            if !ids_then.iter().any(|id| ids.contains(id)) {
                continue;
            }

            step.visit_deleted(self, dir, &mut |path, entry| {
                let id = entry.id.unwrap_or_default();
                let is_elsewhere = !step.was_linked(self, &entry)?
                    && (has_name(first.source(self), &first.before_state, id)?
                        || has_name(self.source(&*now.stage), &now.state, id)?);
                let is_missed =
                    !is_elsewhere && !is_transient(&path) && first.before.find(&path)?.is_none();
                if is_missed {
                    missed.insert(path);
                    began_ms = began_ms.min(time_ms);
                }
                Ok(true)
            })?;
        }
        let filled = list_ancestors(&missed);
        missed.retain(|path| !filled.contains(path));
        Ok(missed)
    }

    fn describe_deletion(
        &self,
        now: &HistoryTip,
        step: &CommitStep,
        path: VolumePath,
        entry: &SnapshotEntry,
    ) -> HistoryResult<FileDeletion> {
        let commit = &step.commit;
        let is_gone = entry.kind.has_bytes() && !step.before.stage().has(&entry.blob)?;
        Ok(FileDeletion {
            former_path: step.find_former_path_if_absent(self, now, &path)?,
            path,
            content: (entry.kind, entry.blob),
            size: (!is_gone).then(|| step.before.size(entry)).transpose()?,
            time: self.time_of(commit.stamp).seconds(),
            author: (!commit.frontier.is_empty()).then(|| (commit.node, self.node_name(commit))),
            revision: step.revision(self)?,
        })
    }
}
