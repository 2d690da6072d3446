//! Reads where a version of a file came from: the versions that it replaced, the file that had its name before, and
//! the logs that SQLite had beside it.
//!
//! Invariant: an answer depends only on the history of the version. If that history is cut, the answer is
//! [`LineageGap::Unknown`], never a guess. Threads: any.

use std::collections::{BTreeMap, HashMap, HashSet};

use cellfs_base::id::{FileId, Oid};
use cellfs_base::name::EntryName;
use cellfs_base::stamp::Dot;
use cellfs_model::merge::forms::differ_only_in_form;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::separate::SeparationContext;
use cellfs_model::merge::similarity::is_text;
use cellfs_model::merge::visible::{self, VisibleEntry};
use cellfs_model::record::commit::{self, RecordCommit};
use cellfs_model::record::model::{FileKind, FileVersion, Record};
use cellfs_model::record::state::RecordState;
use cellfs_model::record::{RecordError, RecordResult};
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};

use super::marks::is_marked_idle;
use crate::sqlite::{is_shared_memory, sidecar_names};

/// The most commits that are searched for the deleted file which a new file brings back.
const SEARCHED_COMMITS_MAX: usize = 10_000;
/// The same limit for all searches of one merge.
const ALL_SEARCHED_COMMITS_MAX: usize = 50_000;

/// Why a question about the history has no answer.
#[derive(Debug)]
pub(super) enum LineageGap {
    /// The history is cut, or too long to search.
    Unknown,
    /// An object cannot be read.
    Failed(RecordError),
}

impl From<RecordError> for LineageGap {
    fn from(error: RecordError) -> Self {
        Self::Failed(error)
    }
}

pub(super) type LineageResult<T> = Result<T, LineageGap>;

/// Turns an unknown answer into `None`.
pub(super) fn if_known<T>(answer: LineageResult<T>) -> RecordResult<Option<T>> {
    match answer {
        Ok(known) => Ok(Some(known)),
        Err(LineageGap::Unknown) => Ok(None),
        Err(LineageGap::Failed(error)) => Err(error),
    }
}

/// A version, with a state that has the version and with its file's record in that state.
#[derive(Clone, Debug)]
pub(super) struct VersionInState {
    pub(super) state: RecordState,
    pub(super) record: Record,
    pub(super) version: FileVersion,
}

impl VersionInState {
    /// Lists the versions of a record.
    pub(super) fn all_of(state: RecordState, record: &Record) -> impl Iterator<Item = Self> {
        record.visible_versions().iter().map(move |version| Self {
            state,
            record: record.clone(),
            version: version.clone(),
        })
    }

    pub(super) fn dot(&self) -> Dot {
        self.version.stamp.dot()
    }

    pub(super) fn key(&self) -> (FileId, Dot) {
        (self.record.id, self.dot())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.version.kind == FileKind::File && self.version.blob.is_empty_blob()
    }

    pub(super) fn has_content_of(&self, other: &Self) -> bool {
        (self.version.kind, self.version.blob) == (other.version.kind, other.version.blob)
    }

    /// Returns whether one of two versions is a blob, and the other is a large file with the same bytes.
    pub(super) fn is_other_form_of(
        &self,
        other: &Self,
        objs: &dyn ObjectStore,
    ) -> LineageResult<bool> {
        let contents = [self, other].map(|found| (found.version.kind, found.version.blob));
        differ_only_in_form(objs, contents)?.ok_or(LineageGap::Unknown)
    }

    /// Returns whether the version is a journal or a log with content.
    pub(super) fn is_filled_log(&self) -> bool {
        let place = self.record.visible_location();
        !self.is_empty() && place.is_some_and(|at| !is_shared_memory(&at.name))
    }
}

/// Answers questions about the history of one merged state.
#[derive(Debug)]
pub(super) struct LineageReader<'a, C> {
    pub(super) at: IntentContext<'a>,
    context: C,
    /// Whether a blob has a zero byte, as every file of SQLite has.
    is_binary: HashMap<Oid, bool>,
    searched_commits: usize,
}

impl<'a, C: SeparationContext> LineageReader<'a, C> {
    pub(super) fn new(at: IntentContext<'a>, context: C) -> Self {
        Self {
            at,
            context,
            is_binary: HashMap::new(),
            searched_commits: 0,
        }
    }

    pub(super) fn commit_of(&mut self, dot: Dot) -> LineageResult<RecordCommit> {
        self.context.find_commit(dot)?.ok_or(LineageGap::Unknown)
    }

    pub(super) fn parents_of(&self, commit: &RecordCommit) -> LineageResult<Vec<RecordCommit>> {
        if commit.lacks_parents() {
            return Err(LineageGap::Unknown);
        }
        let decode = |id| Ok(commit::decode(self.at.src.objs, id)?);
        commit.frontier.iter().map(decode).collect()
    }

    pub(super) fn is_marked(&self, commit: &RecordCommit, id: FileId) -> RecordResult<bool> {
        is_marked_idle(self.at.src.objs, commit, id)
    }

    pub(super) fn find_in_state(
        &self,
        state: RecordState,
        id: FileId,
        dot: Dot,
    ) -> RecordResult<Option<VersionInState>> {
        let Some(record) = state.record(self.at.src, id)? else {
            return Ok(None);
        };
        Ok(VersionInState::all_of(state, &record).find(|found| found.dot() == dot))
    }

    /// Returns the versions that `version` replaced. Its commit's `parents` have them unless the writer had an older
    /// version open, which saves the walk to an old commit.
    pub(super) fn find_replaced(
        &mut self,
        version: &VersionInState,
        parents: &[RecordCommit],
    ) -> LineageResult<Vec<VersionInState>> {
        let id = version.record.id;
        let mut replaced = Vec::new();
        for &dot in &version.version.replaces {
            let mut found = None;
            for parent in parents {
                if found.is_none() {
                    found = self.find_in_state(parent.state, id, dot)?;
                }
            }
            if found.is_none() {
                let state = self.commit_of(dot)?.state;
                found = self.find_in_state(state, id, dot)?;
            }
            replaced.push(found.ok_or(LineageGap::Unknown)?);
        }
        Ok(replaced)
    }

    /// Returns the names that lead from the root to a file in the merged state.
    pub(super) fn path_of(&self, id: FileId) -> LineageResult<Vec<EntryName>> {
        Ok(self.at.path_of(id)?.ok_or(LineageGap::Unknown)?.names())
    }

    /// Returns the version that an earlier state has at a path, unless the merged state still has that version.
    pub(super) fn find_removed_at(
        &self,
        state: RecordState,
        path: &[EntryName],
    ) -> RecordResult<Option<VersionInState>> {
        let src = self.at.src;
        let entry = IntentContext { src, state: &state }.lookup_path(path)?;
        let Some(VisibleEntry { versions, .. }) = entry else {
            return Ok(None);
        };
        let Some(latest) = versions.first() else {
            return Ok(None);
        };
        let survivor = self.find_in_state(*self.at.state, latest.id, latest.content)?;
        let found = self.find_in_state(state, latest.id, latest.content)?;
        Ok(found.filter(|_| survivor.is_none()))
    }

    /// Searches the history from `parents` on for the last version that was at a path.
    pub(super) fn search_last_at(
        &mut self,
        path: &[EntryName],
        parents: Vec<RecordCommit>,
    ) -> LineageResult<Option<VersionInState>> {
        let by_stamp = |commit: RecordCommit| (commit.head.stamp, commit);
        let mut todo = BTreeMap::from_iter(parents.into_iter().map(by_stamp));
        let mut vacant_names = HashSet::new();
        let mut last: Option<VersionInState> = None;
        let limit = ALL_SEARCHED_COMMITS_MAX.min(self.searched_commits + SEARCHED_COMMITS_MAX);
        // A commit that is earlier than the version found has only earlier versions.
        while let Some((stamp, commit)) = todo.pop_last()
            && last.as_ref().is_none_or(|last| last.version.stamp < stamp)
        {
            if self.searched_commits >= limit {
                return Err(LineageGap::Unknown);
            }
            self.searched_commits += 1;

            if !vacant_names.contains(&commit.state.names)
                && let Some(found) = self.find_removed_at(commit.state, path)?
            {
                let both = last.into_iter().chain([found]);
                last = both.max_by_key(|found| found.version.stamp);
            } else {
                vacant_names.insert(commit.state.names);
                todo.extend(self.parents_of(&commit)?.into_iter().map(by_stamp));
            }
        }
        Ok(last)
    }

    /// Returns the versions of all files at a name.
    pub(super) fn versions_at(
        &self,
        state: RecordState,
        dirs: &[FileId],
        name: &EntryName,
    ) -> RecordResult<Vec<VersionInState>> {
        let mut versions = Vec::new();
        for dir in dirs {
            for id in state.files_at(self.at.src, *dir, name)? {
                if let Some(record) = state.record(self.at.src, id)? {
                    versions.extend(VersionInState::all_of(state, &record));
                }
            }
        }
        Ok(versions)
    }

    /// Returns all versions of SQLite's files beside a version, whichever version they belong to.
    pub(super) fn sidecars_of(
        &mut self,
        database: &VersionInState,
    ) -> RecordResult<Vec<VersionInState>> {
        let Some(place) = database.record.visible_location() else {
            return Ok(Vec::new());
        };
        let dirs = visible::unified_dir_ids(self.at.src, &database.state, place.parent)?;
        let mut sidecars = Vec::new();
        for name in sidecar_names(&place.name) {
            for file in self.versions_at(database.state, &dirs, &name)? {
                let is_sidecar = if self.is_binary(&file)? {
                    database.is_empty() || self.is_binary(database)?
                } else {
                    file.is_empty() && self.is_binary(database)?
                };
                if is_sidecar && file.record.derived.links == 0 {
                    sidecars.push(file);
                }
            }
        }
        Ok(sidecars)
    }

    /// Returns the logs beside a version that were committed without any version of the database, as after a crash.
    pub(super) fn lone_logs_of(
        &mut self,
        database: &VersionInState,
    ) -> RecordResult<Vec<VersionInState>> {
        let mut logs = self.sidecars_of(database)?;
        logs.retain(|log| log.is_filled_log() && !log.record.content.is_empty());
        if let Some(place) = database.record.visible_location()
            && !logs.is_empty()
        {
            let dirs = visible::unified_dir_ids(self.at.src, &database.state, place.parent)?;
            let versions = self.versions_at(database.state, &dirs, &place.name)?;
            logs.retain(|log| versions.iter().all(|version| version.dot() != log.dot()));
        }
        Ok(logs)
    }

    /// Returns the contents of the logs that were committed together with a version.
    pub(super) fn log_blobs_of(&mut self, database: &VersionInState) -> RecordResult<Vec<Oid>> {
        let mut logs = self.sidecars_of(database)?;
        logs.retain(|log| log.is_filled_log() && log.dot() == database.dot());
        Ok(logs.iter().map(|log| log.version.blob).collect())
    }

    fn is_binary(&mut self, file: &VersionInState) -> RecordResult<bool> {
        let FileVersion { kind, blob, .. } = file.version;
        if kind != FileKind::File {
            return Ok(kind == FileKind::Large);
        }
        if let Some(known) = self.is_binary.get(&blob) {
            return Ok(*known);
        }
        // Purged content may have been a log, and a log can only add doubt.
        let objs = self.at.src.objs;
        let is_binary = !objs.has(&blob)? || !is_text(&objs.get(&blob, ObjectKind::Blob)?);
        self.is_binary.insert(blob, is_binary);
        Ok(is_binary)
    }
}
