//! Judges whether a version holds any work that another side lacks.
//!
//! The judge follows the version back, step by step, to the versions that the other side has superseded. The version is
//! idle only if every step is. The steps of a SQLite database stand for its logs too, because a node commits them
//! together. Pure except for reading objects. Threads: any.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::id::FileId;
use cellfs_base::stamp::{Dot, Stamp};
use cellfs_model::merge::separate::SeparationContext;
use cellfs_model::record::commit::RecordCommit;

use super::lineage::{LineageGap, LineageReader, LineageResult, VersionInState};

/// What a side has done, if that was no work.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct IdleSide {
    /// The side began with content that the other side has superseded. Otherwise it only created an empty file.
    pub(super) has_base: bool,
    /// The side has created the file, or brought it back.
    pub(super) is_new: bool,
    /// The side has moved the file.
    pub(super) is_moved: bool,
    /// The side has turned a blob into a large file, or the reverse. Stored corrections may have taken that for work.
    pub(super) has_new_form: bool,
}

/// The side against which a version is judged.
#[derive(Debug)]
pub(super) struct OpposingSide {
    commit: RecordCommit,
    /// The file of which the commit wrote a rival version.
    file: Option<FileId>,
    /// The rival version and its ancestors, as far as they were needed.
    ancestors: BTreeSet<Dot>,
    /// The ancestors whose own ancestors are not listed yet.
    unvisited: BTreeMap<Stamp, VersionInState>,
}

impl OpposingSide {
    /// Describes a commit that lacks the file.
    pub(super) fn of_deletion(commit: RecordCommit) -> Self {
        Self {
            commit,
            file: None,
            ancestors: BTreeSet::new(),
            unvisited: BTreeMap::new(),
        }
    }

    /// Describes the commit that wrote a rival version.
    pub(super) fn of_version(commit: RecordCommit, rival: &VersionInState) -> Self {
        Self {
            commit,
            file: Some(rival.record.id),
            ancestors: BTreeSet::new(),
            unvisited: BTreeMap::from([(rival.version.stamp, rival.clone())]),
        }
    }
}

/// Judges one version against one opposing side.
pub(super) struct SideJudge<'r, 'a, C> {
    lineage: &'r mut LineageReader<'a, C>,
    opponent: OpposingSide,
    side: IdleSide,
    file: FileId,
}

impl<'r, 'a, C: SeparationContext> SideJudge<'r, 'a, C> {
    /// Returns `None` if a version of the merged state holds work that the opponent lacks.
    pub(super) fn judge(
        lineage: &'r mut LineageReader<'a, C>,
        version: &VersionInState,
        opponent: OpposingSide,
    ) -> LineageResult<Option<IdleSide>> {
        if !version.version.kind.has_bytes() {
            return Ok(None);
        }
        let mut judge = Self {
            lineage,
            opponent,
            side: IdleSide::default(),
            file: version.record.id,
        };
        let places = &version.record.location;
        judge.side.is_moved = places.iter().any(|place| place.prev.is_some());

        let mut todo = vec![version.key()];
        let mut visited = BTreeSet::new();
        while let Some((id, dot)) = todo.pop() {
            let Some(predecessors) = judge.judge_step(id, dot)? else {
                return Ok(None);
            };
            for earlier in predecessors {
                if judge.is_superseded(&earlier)? {
                    judge.side.has_base = true;
                } else if visited.insert(earlier.key()) {
                    todo.push(earlier.key());
                }
            }
        }
        judge.check_lone_logs(version)?;
        Ok(Some(judge.side))
    }

    /// Returns the versions whose content a step has kept, or `None` if the step is work.
    fn judge_step(&mut self, id: FileId, dot: Dot) -> LineageResult<Option<Vec<VersionInState>>> {
        let commit = self.lineage.commit_of(dot)?;
        let step = self.lineage.find_in_state(commit.state, id, dot)?;
        let step = step.ok_or(LineageGap::Unknown)?;
        let parents = self.lineage.parents_of(&commit)?;
        if step.version.replaces.is_empty() {
            self.side.is_new = true;
            return self.judge_creation(&step, &commit, parents);
        }

        let replaced = self.lineage.find_replaced(&step, &parents)?;
        let is_marked = self.lineage.is_marked(&commit, id)?;
        for earlier in &replaced {
            if !is_marked && !self.is_unchanged(earlier, &step)? {
                return Ok(None);
            }
            self.check_lone_logs(earlier)?;
            self.side.is_moved |= self.is_moved(earlier, &step);
        }
        // Removing a file and creating it again keeps its id, and asserts its place.
        let mut places = step.record.location.iter();
        let is_placed = places.any(|at| at.stamp == step.version.stamp && at.prev.is_none());
        self.side.is_new |= is_placed && !is_marked;
        Ok(Some(replaced))
    }

    fn judge_creation(
        &mut self,
        step: &VersionInState,
        commit: &RecordCommit,
        parents: Vec<RecordCommit>,
    ) -> LineageResult<Option<Vec<VersionInState>>> {
        let path = self.lineage.path_of(self.file)?;
        if step.is_empty() && self.lineage.log_blobs_of(step)?.is_empty() {
            // An empty file that takes the place of content in one step has emptied the name.
            let mut empties_name = !parents.is_empty();
            for parent in &parents {
                let removed = self.lineage.find_removed_at(parent.state, &path)?;
                empties_name &= removed.is_some_and(|removed| !removed.is_empty());
            }
            return Ok((!empties_name).then(Vec::new));
        }

        let Some(deleted) = self.lineage.search_last_at(&path, parents)? else {
            return Ok(None);
        };
        // A separation takes a version out of a file that lives on. The new file is then the only one with that work.
        let source = commit
            .state
            .record(self.lineage.at.src, deleted.record.id)?;
        let remaining = source.map(|record| record.content).unwrap_or_default();
        if deleted.record.id != step.record.id
            && !remaining.is_empty()
            && remaining
                .iter()
                .all(|version| version.stamp != deleted.version.stamp)
        {
            return Err(LineageGap::Unknown);
        }
        self.check_lone_logs(&deleted)?;
        Ok(self.is_unchanged(&deleted, step)?.then(|| vec![deleted]))
    }

    fn is_unchanged(&mut self, old: &VersionInState, new: &VersionInState) -> LineageResult<bool> {
        let has_new_form = new.is_other_form_of(old, self.lineage.at.src.objs)?;
        self.side.has_new_form |= has_new_form;
        Ok((has_new_form || new.has_content_of(old))
            && self.lineage.log_blobs_of(new)? == self.lineage.log_blobs_of(old)?)
    }

    /// Returns whether a file has another place after a step. An editor's move to a backup name and back is no move.
    fn is_moved(&self, old: &VersionInState, new: &VersionInState) -> bool {
        let (Some(from), Some(to)) = (old.record.visible_location(), new.record.visible_location())
        else {
            return true;
        };
        let is_seen = self.opponent.commit.head.has_seen(from.stamp.dot());
        match from.prev.as_ref().filter(|_| !is_seen) {
            Some((parent, name)) => (*parent, name) != (to.parent, &to.name),
            None => (from.parent, &from.name) != (to.parent, &to.name),
        }
    }

    /// A log that was committed alone may hold work that no step of its database shows. Only its author has that work.
    fn check_lone_logs(&mut self, database: &VersionInState) -> LineageResult<()> {
        for log in self.lineage.lone_logs_of(database)? {
            if self.lineage.commit_of(log.dot())?.head.node != self.opponent.commit.head.node {
                return Err(LineageGap::Unknown);
            }
        }
        Ok(())
    }

    /// Returns whether the opponent has replaced or deleted a version.
    fn is_superseded(&mut self, version: &VersionInState) -> LineageResult<bool> {
        let commit = &self.opponent.commit;
        if !commit.head.has_seen(version.dot()) {
            return Ok(false);
        }
        let id = version.record.id;
        let record = commit.state.record(self.lineage.at.src, id)?;
        let held = record.map(|record| record.content).unwrap_or_default();
        if self.opponent.file != Some(id) {
            return Ok(held.is_empty());
        }
        if let [only] = held.as_slice() {
            return Ok(only.stamp != version.version.stamp);
        }

        // A program that has an old version open has not built on all that its node has seen.
        while let Some(latest) = self.opponent.unvisited.last_entry()
            && *latest.key() > version.version.stamp
        {
            let later = latest.remove();
            let commit = self.lineage.commit_of(later.dot())?;
            let parents = self.lineage.parents_of(&commit)?;
            for earlier in self.lineage.find_replaced(&later, &parents)? {
                if self.opponent.ancestors.insert(earlier.dot()) {
                    self.opponent
                        .unvisited
                        .insert(earlier.version.stamp, earlier);
                }
            }
        }
        Ok(self.opponent.ancestors.contains(&version.dot()))
    }
}
