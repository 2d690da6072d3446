//! Finds deleted files, and the last state of a deleted file or directory.
//!
//! A deletion is a name that a commit has vacated, and whose file has no other name afterwards. Each
//! commit is compared with the merge of its parents, at a cost proportional to the difference. Where
//! the history is cut, a commit is compared with the kept snapshot before it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use cellfs_base::id::{FileId, NodeId, Oid};
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_storage::git::objects::ObjectStore;

use super::conflicts::path_of;
use super::snapshot::{SnapshotEntry, VolumeSnapshot};
use super::{HistoryCommit, HistoryError, HistoryResult, HistoryTip, VolumeHistory};
use crate::merge::visible;
use crate::merge::visible::UnifiedDirCache;
use crate::record::model::{FileKind, Record, TypedBlob};
use crate::record::state::{NameEntry, RecordState};
use crate::record::{RecordStore, trie};

/// The longest pause between two commits of one recursive removal.
const REMOVAL_PAUSE_MAX_MS: u64 = 10_000;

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

/// A deleted file, as it was last.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileDeletion {
    /// The path at the time of the deletion.
    pub path: VolumePath,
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

    /// Returns the names at or below a path whose files have no name after the commit.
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
                || has_name(src, &after, name.id)?
            {
                continue;
            }
            let dir = match dir_paths.get(&name.parent) {
                Some(known) => VolumePath::clone(known),
                None => path_of(src, &self.before_state, name.parent)?,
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
            let dir = path_of(src, before, parent)?;
            let dirs = unified.ids(src, before, parent)?;
            for entry in visible::entries_for_name(src, before, &dirs, &name)? {
                let path = dir.join(&entry.name);
                // A file that another file has replaced is an old version of the path.
                let is_deleted = entry.kind != FileKind::Gitlink
                    && !has_name(src, &self.commit.state, entry.id())?
                    && after.find(&path)?.is_none();
                if is_deleted && !visit(path, entry.into())? {
                    return Ok(());
                }
            }
        }
        Ok(())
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

/// Returns whether an entry at or below a path was created, written or moved between two states.
fn has_writes(
    src: RecordStore<'_>,
    [before, after]: [RecordState; 2],
    below: &VolumePath,
) -> HistoryResult<bool> {
    let mut written = Vec::new();
    trie::visit_differing(src, &[before.ids, after.ids], &mut |_,
                                                               row: &[Option<
        &Record,
    >]| {
        if let [old, Some(new)] = row
            && old.is_none_or(|old| old.content != new.content || old.location != new.location)
        {
            written.extend(new.name_entry());
        }
        Ok(())
    })?;
    for name in written {
        let path = path_of(src, &after, name.parent)?.join(&name.name);
        if path.starts_with(below) {
            return Ok(true);
        }
    }
    Ok(false)
}

impl VolumeHistory {
    /// Lists the deleted files, newest first. A file that has a name again is left out, and so is a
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
        // The commit that has deleted each file last. It may have removed several names of the file.
        let mut last_commits: HashMap<FileId, Oid> = HashMap::new();
        let mut directories: HashMap<VolumePath, Arc<HistoryCommit>> = HashMap::new();
        self.visit_steps(now, query.since_ms, &mut |step| {
            let commit = &step.commit;
            step.visit_deleted(self, &query.below, &mut |path, entry| {
                let id = entry.id.unwrap_or_default();
                if *last_commits.entry(id).or_insert(commit.id) != commit.id
                    || has_name(src, &now.state, id)?
                    || current.find(&path)?.is_some()
                    || !paths.insert(path.clone())
                {
                    return Ok(true);
                }
                if entry.dir.is_some() {
                    directories.insert(path, commit.clone());
                } else if list.files.len() < query.limit {
                    list.files.push(self.describe_deletion(step, path, &entry)?);
                } else {
                    list.has_more = true;
                }
                Ok(!list.has_more)
            })?;
            Ok(!list.has_more)
        })?;
        // The order of the commits differs from that of their times after a wrong clock.
        list.files.sort_by_key(|file| Reverse(file.time));
        let first = list.files.first().map(|file| &file.path);
        let holders = directories
            .into_iter()
            .filter(|(dir, _)| first.is_some_and(|file| file.starts_with(dir)));
        if let Some((dir, commit)) = holders.min_by(|a, b| a.0.cmp(&b.0))
            && let Some(step) = self.step_of(commit, &self.kept_snapshots(now)?)?
        {
            let revision = self.start_of_removal(step, &dir)?.revision(self)?;
            list.directory = Some((dir, revision));
        }
        Ok(list)
    }

    /// Returns the revision with the last version of a deleted file or directory.
    ///
    /// # Errors
    /// Fails if the path exists, or if nothing was deleted at the path.
    pub fn last_revision(&self, now: &HistoryTip, path: &VolumePath) -> HistoryResult<String> {
        if self.current_snapshot(now).find(path)?.is_some() {
            return Err(HistoryError::NotDeleted(path.clone()));
        }
        let mut found = None;
        self.visit_steps(now, 0, &mut |step| {
            // A conflict copy is found by the name of its original.
            let parent = path
                .names()
                .split_last()
                .map(|(_, parents)| VolumePath::from_names(parents));
            if step.before.find(path)?.is_some() {
                step.visit_deleted(self, &parent.unwrap_or_default(), &mut |deleted, entry| {
                    if deleted == *path {
                        found = Some((step.clone(), entry.dir.is_some()));
                    }
                    Ok(found.is_none())
                })?;
            }
            Ok(found.is_none())
        })?;
        match found {
            Some((step, true)) => self.start_of_removal(step, path)?.revision(self),
            Some((step, false)) => step.revision(self),
            None => Err(HistoryError::NoDeletion(path.clone())),
        }
    }

    /// Calls `visit` for the commits since a time that have changed a name, newest first, until
    /// `visit` returns false.
    fn visit_steps(
        &self,
        now: &HistoryTip,
        since_ms: u64,
        visit: &mut dyn FnMut(&CommitStep) -> HistoryResult<bool>,
    ) -> HistoryResult<()> {
        let snapshots = self.kept_snapshots(now)?;
        let mut walk = self.walk_with_snapshots(now)?;
        while let Some(commit) = walk.pop()? {
            if self.time_of(commit.stamp).ms < since_ms {
                continue;
            }
            walk.push_parents(&commit)?;
            if let Some(step) = self.step_of(commit, &snapshots)?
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
        let mut first = last.clone();
        let mut step = last;
        loop {
            let mut parents = Vec::new();
            for id in &step.commit.frontier {
                parents.push(self.load_commit(id)?);
            }
            let began_ms = self.time_of(first.commit.stamp).ms;
            let own = parents.into_iter().find(|parent| {
                parent.node == first.commit.node
                    && began_ms.saturating_sub(self.time_of(parent.stamp).ms)
                        <= REMOVAL_PAUSE_MAX_MS
            });
            let Some(earlier) = own.map(|own| self.step_of(own, &[])).transpose()?.flatten() else {
                return Ok(first);
            };
            // An earlier state would lack what this node has written, or has merged since.
            let old = earlier.before_state;
            let new = earlier.commit.state;
            if has_writes(earlier.source(self), [old, new], dir)?
                || has_writes(step.source(self), [new, step.before_state], dir)?
            {
                return Ok(first);
            }
            if !earlier.vacated_names(self, dir)?.is_empty() {
                first = earlier.clone();
            }
            step = earlier;
        }
    }

    fn describe_deletion(
        &self,
        step: &CommitStep,
        path: VolumePath,
        entry: &SnapshotEntry,
    ) -> HistoryResult<FileDeletion> {
        let commit = &step.commit;
        let is_gone = entry.kind.has_bytes() && !step.before.stage().has(&entry.blob)?;
        Ok(FileDeletion {
            path,
            content: (entry.kind, entry.blob),
            size: (!is_gone).then(|| step.before.size(entry)).transpose()?,
            time: self.time_of(commit.stamp).seconds(),
            author: (!commit.frontier.is_empty()).then(|| (commit.node, self.node_name(commit))),
            revision: step.revision(self)?,
        })
    }
}
