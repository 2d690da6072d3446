//! Lets a side that did no work yield to a concurrent side that did.
//!
//! The join keeps every concurrent version, also one that a reader or an unchanged save has left. This module plans the
//! ordinary changes that drop such a version, together with its SQLite logs. The join itself is unchanged.
//! A conversion to a large file is no work either.
//!
//! Invariant: whether one version yields to another depends only on the histories of the two, and the one that stays
//! has later work or, with equal work, is the later version. Nodes that know different versions therefore never drop
//! all of them. In doubt, both versions stay. Pure except for reading objects. Threads: any.

mod judge;
mod lineage;
mod marks;

pub use marks::mark_idle;

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::id::{FileId, Oid};
use cellfs_base::name::EntryName;
use cellfs_base::stamp::{Dot, Stamp};
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::separate::SeparationContext;
use cellfs_model::merge::visible::UnifiedDirCache;
use cellfs_model::record::RecordResult;
use cellfs_model::record::change::{MetadataUpdate, RecordChange};
use cellfs_model::record::commit::RecordCommit;
use cellfs_model::record::model::{FileKind, Record};

use self::judge::{IdleSide, OpposingSide, SideJudge};
use self::lineage::{LineageReader, LineageResult, VersionInState, if_known};
use crate::sqlite::database_name;

/// The changes of a plan that does no work of its own.
#[derive(Debug, Default)]
pub struct YieldChanges {
    /// The changes.
    pub changes: Vec<RecordChange>,
    /// The files that get a time or a version. The commit must [mark](mark_idle) them.
    pub idle_files: Vec<FileId>,
}

/// Collects the changes that drop the idle versions of one state.
#[derive(Debug)]
pub struct YieldPlan<'a, C> {
    lineage: LineageReader<'a, C>,
    /// The commits whose states meet in this state.
    sides: Vec<RecordCommit>,
    /// The files that another plan of the same commit changes.
    spared: BTreeSet<FileId>,
    unified: UnifiedDirCache,
    examined: BTreeSet<(Vec<FileId>, EntryName)>,
    dropped: BTreeMap<FileId, BTreeSet<Dot>>,
    times: BTreeMap<FileId, i64>,
    /// The blobs that are to become the large file of a rival with the same bytes, each with the manifest head.
    twins: BTreeMap<FileId, (Dot, Oid)>,
}

impl<'a, C: SeparationContext> YieldPlan<'a, C> {
    /// Starts an empty plan on the state in which `sides` meet. The plan leaves the files of `earlier_changes` alone.
    pub fn new(
        at: IntentContext<'a>,
        context: C,
        sides: Vec<RecordCommit>,
        earlier_changes: &[RecordChange],
    ) -> Self {
        Self {
            lineage: LineageReader::new(at, context),
            sides,
            spared: earlier_changes
                .iter()
                .filter_map(RecordChange::id)
                .collect(),
            unified: UnifiedDirCache::default(),
            examined: BTreeSet::new(),
            dropped: BTreeMap::new(),
            times: BTreeMap::new(),
            twins: BTreeMap::new(),
        }
    }

    /// Examines all versions at the name of a file. The name of a SQLite log stands for its database.
    ///
    /// # Errors
    /// If a state cannot be read.
    pub fn add(&mut self, record: &Record) -> RecordResult<()> {
        let IntentContext { src, state } = self.lineage.at;
        let Some(place) = record.visible_location() else {
            return self.examine(VersionInState::all_of(*state, record).collect());
        };
        let dirs = self.unified.ids(src, state, place.parent)?;
        let mut name = place.name.clone();
        if let Some(database) = database_name(&name) {
            for version in self.lineage.versions_at(*state, &dirs, &database)? {
                let sidecars = self.lineage.sidecars_of(&version)?;
                if sidecars.iter().any(|file| file.record.id == record.id) {
                    name = database.clone();
                    self.drop_leftovers(&sidecars);
                }
            }
        }

        if self.examined.insert((dirs.clone(), name.clone())) {
            let versions = self.lineage.versions_at(*state, &dirs, &name)?;
            self.examine(versions)?;
        }
        Ok(())
    }

    /// Gives a file the time of its content, if a concurrent commit that did no work has set another time.
    ///
    /// # Errors
    /// If a state cannot be read.
    pub fn add_time(&mut self, record: &Record) -> RecordResult<()> {
        let mut versions = VersionInState::all_of(*self.lineage.at.state, record);
        let (Some(latest), Some(time)) = (versions.next(), record.fields.mtime) else {
            return Ok(());
        };
        let written = latest.version.stamp;
        if latest.version.kind.has_bytes()
            && time.stamp > written
            && time.stamp.branch != written.branch
            && let Some(setter) = if_known(self.lineage.commit_of(time.stamp.dot()))?
            && !setter.head.has_seen(latest.dot())
            && self.lineage.is_marked(&setter, record.id)?
        {
            self.restore_time(&latest)?;
        }
        Ok(())
    }

    /// Returns the planned changes.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn into_changes(self) -> RecordResult<YieldChanges> {
        let at = self.lineage.at;
        let mut out = YieldChanges::default();
        let mut deleted_dirs = BTreeMap::new();
        for (id, dots) in self.dropped {
            let Some(record) = at.record(id)? else {
                continue;
            };
            let mut versions = record.visible_versions().iter();
            if !versions.all(|version| dots.contains(&version.stamp.dot())) {
                let dots = Vec::from_iter(dots);
                out.changes.push(RecordChange::drop_versions(id, dots));
                continue;
            }
            out.changes.push(RecordChange::drop_all(&record));

            // A directory that was deleted with the file goes too, unless it has other entries.
            let mut place = record.name_entry();
            while let Some(parent) = place.take().map(|place| place.parent)
                && !deleted_dirs.contains_key(&parent)
                && let Some(dir) = at.record(parent)?
                && dir.is_visible()
                && !dir.is_asserted()
            {
                deleted_dirs.insert(parent, RecordChange::drop_all(&dir));
                place = dir.name_entry();
            }
        }
        out.changes.extend(deleted_dirs.into_values());

        let idle_files = BTreeSet::from_iter(self.twins.keys().chain(self.times.keys()).copied());
        out.idle_files.extend(idle_files);
        for (id, (replaced, head)) in self.twins {
            let content = (FileKind::Large, head);
            out.changes
                .push(RecordChange::write(id, vec![replaced], content));
        }
        for (id, time) in self.times {
            let field = MetadataUpdate::SetMtime(time);
            out.changes.push(RecordChange::Field { id, field });
        }
        Ok(out)
    }

    fn examine(&mut self, mut versions: Vec<VersionInState>) -> RecordResult<()> {
        if versions
            .iter()
            .any(|version| self.spared.contains(&version.record.id))
        {
            return Ok(());
        }
        // A permanent conflict copy is left to the person, and can never take the name.
        versions.retain(|version| {
            let place = version.record.location_dot();
            place.is_none_or(|place| !version.version.copy_at.contains(&place))
        });
        versions.sort_by_key(|version| version.version.stamp);

        for version in &versions {
            if self.yields_to_deletion(version)? {
                self.drop_with_sidecars(version)?;
            }
        }
        for version in &versions {
            for rival in versions.iter().rev() {
                if version.key() != rival.key()
                    && !self.is_dropped(version)
                    && !self.is_dropped(rival)
                    && self.yields_to(version, rival)?
                {
                    self.drop_with_sidecars(version)?;
                    if has_time_of(version, rival) {
                        self.restore_time(rival)?;
                    }
                }
            }
        }
        versions.retain(|version| !self.is_dropped(version));
        self.unify_forms(&versions)
    }

    /// Gives a blob the form of a large version with the same bytes, so that the two are one entry. Neither version is
    /// dropped, because the other one may have been deleted meanwhile.
    fn unify_forms(&mut self, versions: &[VersionInState]) -> RecordResult<()> {
        let objs = self.lineage.at.src.objs;
        let is_large = |found: &&VersionInState| found.version.kind == FileKind::Large;
        for large in versions.iter().filter(is_large) {
            for small in versions {
                if if_known(large.is_other_form_of(small, objs))? == Some(true) {
                    self.twins
                        .insert(small.record.id, (small.dot(), large.version.blob));
                    if small.record.fields.mtime.is_none() {
                        self.restore_time(small)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn is_dropped(&self, version: &VersionInState) -> bool {
        let dots = self.dropped.get(&version.record.id);
        dots.is_some_and(|dots| dots.contains(&version.dot()))
    }

    fn yields_to_deletion(&mut self, version: &VersionInState) -> RecordResult<bool> {
        // A deletion removes every place that it has seen. Only a save that creates the file again asserts a new one.
        let record = &version.record;
        let mut places = record.location.iter();
        let is_placed = places.any(|at| at.prev.is_some() || at.stamp != version.version.stamp);
        if is_placed || version.version.replaces.is_empty() || record.derived.links > 0 {
            return Ok(false);
        }
        for side in &self.sides {
            if side.state.record(self.lineage.at.src, record.id)?.is_some() {
                continue;
            }
            let opponent = OpposingSide::of_deletion(side.clone());
            let verdict = if_known(SideJudge::judge(&mut self.lineage, version, opponent))?;
            let idle = verdict.flatten();
            if idle.is_some_and(|idle| idle.has_base && !idle.is_new && !idle.is_moved) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn yields_to(
        &mut self,
        version: &VersionInState,
        rival: &VersionInState,
    ) -> RecordResult<bool> {
        let is_same_file = version.record.id == rival.record.id;
        if !is_same_file && version.record.derived.links > 0 {
            return Ok(false);
        }
        // Equal content is one entry already.
        if version.has_content_of(rival) && self.lineage.sidecars_of(version)?.is_empty() {
            return Ok(false);
        }
        let Some(idle) = if_known(self.judge_against(version, rival))?.flatten() else {
            return Ok(false);
        };
        if !idle.has_base && !idle.has_new_form {
            return Ok(!rival.is_empty());
        }
        if !is_same_file && idle.is_moved && !idle.is_new {
            return Ok(false);
        }

        let is_earlier = version.version.stamp < rival.version.stamp;
        Ok(match if_known(self.judge_against(rival, version))? {
            Some(None) => true,
            // In stored corrections, every idle rival may have yielded to a new form, so a new form yields to work alone.
            _ if idle.has_new_form => false,
            Some(Some(other)) if other.has_new_form => true,
            Some(Some(other)) => other.has_base && is_earlier,
            // A node that knows more may find both sides idle, and then keeps the later one.
            None => is_earlier && !rival.is_empty(),
        })
    }

    fn judge_against(
        &mut self,
        version: &VersionInState,
        rival: &VersionInState,
    ) -> LineageResult<Option<IdleSide>> {
        let commit = self.lineage.commit_of(rival.dot())?;
        let opponent = OpposingSide::of_version(commit, rival);
        SideJudge::judge(&mut self.lineage, version, opponent)
    }

    fn drop_version(&mut self, version: &VersionInState) {
        let dots = self.dropped.entry(version.record.id).or_default();
        dots.insert(version.dot());
    }

    fn drop_with_sidecars(&mut self, version: &VersionInState) -> RecordResult<()> {
        self.drop_version(version);
        // The other side may have moved the database, so its sidecars are looked up in the version's own commit.
        let (id, dot) = version.key();
        if let Some(commit) = if_known(self.lineage.commit_of(dot))?
            && let Some(then) = self.lineage.find_in_state(commit.state, id, dot)?
        {
            for sidecar in self.lineage.sidecars_of(&then)? {
                let now = *self.lineage.at.state;
                if let Some(own) = self.lineage.find_in_state(now, sidecar.record.id, dot)? {
                    self.drop_version(&own);
                }
            }
        }
        Ok(())
    }

    /// Drops the sidecars that have lost their last versions on different nodes. The join would fill the surviving name
    /// with an old log, which must never meet a newer database.
    fn drop_leftovers(&mut self, sidecars: &[VersionInState]) {
        for sidecar in sidecars {
            let Record {
                content, location, ..
            } = &sidecar.record;
            if content.is_empty() && location.iter().all(|place| place.prev.is_none()) {
                self.drop_version(sidecar);
            }
        }
    }

    /// Gives a file the last time that the writer of a version has set.
    fn restore_time(&mut self, version: &VersionInState) -> RecordResult<()> {
        let (id, dot) = version.key();
        let own = if_known(self.lineage.commit_of(dot))?;
        let mut times = Vec::new();
        for commit in self.sides.iter().chain(&own) {
            let found = self.lineage.find_in_state(commit.state, id, dot)?;
            times.extend(found.and_then(|found| found.record.fields.mtime));
        }
        times.retain(|time| time.stamp.branch == dot.branch);

        let written_ms = i64::try_from(version.version.stamp.hlc.wall_ms()).unwrap_or(0);
        let time = times.iter().max().map(|time| time.value);
        let time = time.unwrap_or_else(|| written_ms.saturating_mul(1_000_000));
        if version.record.fields.mtime.map(|now| now.value) != Some(time) {
            self.times.insert(id, time);
        }
        Ok(())
    }
}

/// Returns whether the side of a yielding version has set the time that its rival shows.
fn has_time_of(version: &VersionInState, rival: &VersionInState) -> bool {
    let own = version.version.stamp;
    let is_own = |set: Stamp| {
        set == own || set.branch == own.branch && set.branch != rival.version.stamp.branch
    };
    let time = rival.record.fields.mtime;
    time.is_some_and(|time| time.stamp >= own && is_own(time.stamp))
}

/// Follows a version back over the steps that are marked as idle, and returns a step that is not. Returns `None` if the
/// marked steps lead to the versions `known` alone.
///
/// # Errors
/// If a state cannot be read.
pub fn find_last_work(
    at: IntentContext<'_>,
    context: impl SeparationContext,
    id: FileId,
    version: Dot,
    known: &[Dot],
) -> RecordResult<Option<Dot>> {
    let mut lineage = LineageReader::new(at, context);
    let mut skip_if_marked = |dot| -> LineageResult<Option<Vec<VersionInState>>> {
        let commit = lineage.commit_of(dot)?;
        match lineage.find_in_state(commit.state, id, dot)? {
            Some(step) if lineage.is_marked(&commit, id)? => {
                let parents = lineage.parents_of(&commit)?;
                lineage.find_replaced(&step, &parents).map(Some)
            }
            _ => Ok(None),
        }
    };

    let mut todo = vec![version];
    let mut visited = BTreeSet::from_iter(known.iter().copied());
    while let Some(dot) = todo.pop() {
        if visited.insert(dot) {
            let Some(replaced) = if_known(skip_if_marked(dot))?.flatten() else {
                return Ok(Some(dot));
            };
            todo.extend(replaced.iter().map(VersionInState::dot));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests;
