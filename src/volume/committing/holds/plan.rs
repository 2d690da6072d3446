//! Derives what the folders show from what they showed, and from the next view.
//!
//! Invariants: no hold shows purged content, or concerns an ordered directory. If anything fails, the
//! folders show the next view as it is. Threads: the volume's, without the table's lock.

use std::collections::HashSet;
use std::sync::Arc;

use cellfs_base::id::{FileId, Oid};
use cellfs_base::stamp::Stamp;
use cellfs_base::sync::lock;
use cellfs_commits::ancestry::HeadAncestry;
use cellfs_commits::view::View;
use cellfs_model::lease::OrderedDirectory;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::record::change::{self, RecordChange};
use cellfs_model::record::commit::has_seen;
use cellfs_model::record::model::{FileKind, FileVersion, Record};
use cellfs_model::record::partial_versions::PartialVersions;
use cellfs_model::record::removal::{CutPoint, HistoryRemovals};
use cellfs_model::record::substitute::substitute_records;
use cellfs_programs::database_name;
use cellfs_storage::git::objects::{LayeredStore, MemoryStore};

use super::groups::{self, GroupPlanner};
use super::{FolderHolds, fallbacks};
use crate::VolumeResult;
use crate::history::lease_scope::LeaseResolver;
use crate::inodes::hold_table::{HeldRecords, HoldTable, ShownView};

/// Why the view or the holds change.
#[derive(Clone, Copy, Debug)]
pub(crate) enum HoldCause<'a> {
    /// Commits that do not come from the folders: those of other nodes, of clients and of commands.
    Merge,
    /// A commit of writes through the folders. The folders show these changes already, and no group
    /// moves with them.
    Writes(Stamp, &'a [RecordChange]),
    /// The view stays. No group waits for the listed manifest heads.
    Review(&'a HashSet<Oid>),
    /// The view stays, and no hold ends for the arrival of its content. While a node starts, no mount
    /// could be told.
    Resume,
}

/// Returns what the folders are to show when the view without holds becomes `target`.
pub(crate) fn plan_shown_view(
    owner: &FolderHolds,
    before: &ShownView,
    target: &View,
    cause: HoldCause<'_>,
) -> ShownView {
    let may_begin = matches!(cause, HoldCause::Merge) && owner.request_review.get().is_some();
    if before.holds.is_empty() && !may_begin {
        return without_holds(target);
    }
    try_plan(owner, before, target, cause).unwrap_or_else(|error| {
        tracing::warn!(volume = %owner.store.name, %error, "cannot keep showing earlier versions while content arrives");
        without_holds(target)
    })
}

pub(super) fn without_holds(view: &View) -> ShownView {
    ShownView {
        view: view.clone(),
        holds: HoldTable::default(),
    }
}

/// What a step from one view to the next means for holds.
#[derive(Default)]
struct ViewChanges {
    /// The records before and after, of the files that have a fallback or may get one.
    files: Vec<(FileId, Option<Record>, Option<Record>)>,
    /// The large files and hard links, whose content may be absent.
    may_lack_content: Vec<FileId>,
    has_sidecar: bool,
    /// The versions before the step that are only a part of a write.
    partial: PartialVersions,
}

fn find_changes(
    owner: &FolderHolds,
    before: &ShownView,
    target: &View,
) -> VolumeResult<ViewChanges> {
    let mut changes = ViewChanges::default();
    let mut may_fall_back = false;
    let visit = |id, old: Option<&Record>, new: Option<&Record>| {
        let kind = new.and_then(Record::kind);
        if let Some(old) = old {
            lock(&owner.vacated).note(old, new);
            may_fall_back |= [old.kind(), kind].contains(&Some(FileKind::Large));
        }
        if kind == Some(FileKind::Large) || before.holds.fallbacks.contains_key(&id) {
            changes.files.push((id, old.cloned(), new.cloned()));
        }
        let mut versions = new.into_iter().flat_map(Record::all_versions);
        if versions.any(|version| matches!(version.kind, FileKind::Large | FileKind::Link(_))) {
            changes.may_lack_content.push(id);
        }
        let place = new.and_then(Record::visible_location);
        changes.has_sidecar |= place.is_some_and(|place| database_name(&place.name).is_some());
    };
    let previous = Some(before.unheld());
    owner.store.visit_changed_records(previous, target, visit)?;

    if may_fall_back {
        let seen = before.unheld().seen();
        changes.partial = PartialVersions::read_beyond(&*target.stage, target.head_ids(), &seen);
        lock(&owner.vacated).forget_partial(&changes.partial);
    }
    Ok(changes)
}

pub(super) fn try_plan(
    owner: &FolderHolds,
    before: &ShownView,
    target: &View,
    cause: HoldCause<'_>,
) -> VolumeResult<ShownView> {
    let mut changes = find_changes(owner, before, target)?;
    if before.holds.is_empty() && changes.may_lack_content.is_empty() {
        return Ok(without_holds(target));
    }

    let mut holds = before.holds.clone();
    let mut shown = before.view.clone();
    if let HoldCause::Writes(stamp, written) = cause {
        shown = apply_writes(owner, before, target, stamp, written)?;
        fallbacks::follow_writes(&mut holds, written, stamp);
        groups::follow_writes(&mut holds, written);
        changes.files.clear();
        changes.may_lack_content.clear();
    }
    for (id, old, new) in &changes.files {
        let records = [old.as_ref(), new.as_ref()];
        fallbacks::follow_record(owner, before, &mut holds, *id, records, &changes.partial)?;
    }
    let purges = NewPurges::between(owner, Some(before.unheld()), target)?;
    fallbacks::drop_purged(&mut holds, &purges);

    // An earlier version of a database must not meet a log that has appeared since.
    if changes.has_sidecar {
        let is_merge = matches!(cause, HoldCause::Merge);
        let databases = fallbacks::take_databases(owner, &mut holds, target, is_merge)?;
        changes.may_lack_content.extend(databases.keys());
        let earlier = databases.into_iter().filter(|(_, record)| record.is_some());
        shown = substitute(owner, &shown, target, earlier.collect())?;
    }

    let directories = owner.table.lock().ordered.directories.clone();
    let planner = GroupPlanner {
        owner,
        target,
        directories: &directories,
        purges: &purges,
        cause,
    };
    planner.plan(&mut holds, shown, &changes.may_lack_content)?;

    let mut records = fallbacks::offered_records(owner, &mut holds, target, &directories)?;
    records.extend(holds.records.as_ref().clone());
    let view = substitute(owner, target, target, records)?;
    holds.unheld = (view.state != target.state).then(|| target.clone());
    Ok(ShownView { view, holds })
}

/// Returns what the folders showed, with the changes of a commit of their own writes.
fn apply_writes(
    owner: &FolderHolds,
    before: &ShownView,
    target: &View,
    stamp: Stamp,
    changes: &[RecordChange],
) -> VolumeResult<View> {
    if before.holds.unheld.is_none() {
        return Ok(target.clone());
    }
    let stage = Arc::new(before.view.new_stage());
    let dots = HeadAncestry::new(owner.store.repo.clone(), &target.heads);
    let src = owner.store.source_of(&*stage);
    let state = change::apply(src, &dots, &before.view.state, stamp, changes)?;
    Ok(View {
        state,
        stage,
        ..target.clone()
    })
}

/// Returns `view` with other records, which come from the history of `latest`. The heads and the git
/// tree stay as they are.
pub(super) fn substitute(
    owner: &FolderHolds,
    view: &View,
    latest: &View,
    records: HeldRecords,
) -> VolumeResult<View> {
    if records.is_empty() {
        return Ok(view.clone());
    }
    // A node of the result can equal an old node of the repository, which a prune may remove. So all
    // new nodes stay in memory.
    let written = Arc::new(MemoryStore::default());
    let objects = LayeredStore::new(view.stage.clone(), written.clone());
    let dots = HeadAncestry::new(owner.store.repo.clone(), &latest.heads);
    let src = owner.store.source_of(&objects);
    let state = substitute_records(src, &dots, &view.state, records)?;
    view.stage.absorb(&written);
    Ok(View {
        state,
        ..view.clone()
    })
}

/// The content that purges have removed since an earlier view.
pub(super) struct NewPurges<'a> {
    owner: &'a FolderHolds,
    removals: HistoryRemovals,
    cut_points: Vec<CutPoint>,
}

impl<'a> NewPurges<'a> {
    /// Without `previous`, all purges count.
    pub(super) fn between(
        owner: &'a FolderHolds,
        previous: Option<&View>,
        view: &View,
    ) -> VolumeResult<Self> {
        let mut purges = Vec::new();
        let mut cut_points = Vec::new();
        if previous.is_none_or(|previous| previous.state.refs != view.state.refs) {
            let all = HistoryRemovals::read(&*view.stage, [view.state.refs])?;
            purges = all.purges;
            cut_points = all.points;
        }
        purges.retain(|(note, _)| {
            previous.is_none_or(|previous| !previous.contains(&[note.stamp.dot()]))
        });
        let removals = HistoryRemovals::new(Vec::new(), purges);
        Ok(Self {
            owner,
            removals,
            cut_points,
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.removals.purges.is_empty()
    }

    /// Returns whether a cut has removed the versions that `successor` replaces.
    pub(super) fn is_cut_before(&self, successor: &FileVersion) -> bool {
        let mut points = self.cut_points.iter();
        points.any(|point| has_seen(&point.seen, successor.stamp.dot()))
    }

    pub(super) fn removes(&self, version: &FileVersion) -> bool {
        if self.is_empty() || version.kind != FileKind::Large {
            return self.removals.objects.blobs.contains(&version.blob);
        }
        match self.owner.large.manifest_head(&version.blob) {
            Ok(manifest) => self.removals.by_sha256.contains_key(&manifest.sha256.0),
            Err(_) => true,
        }
    }
}

/// Tells which files of a view are in ordered directories.
pub(super) struct OrderedFiles<'a>(Option<LeaseResolver<'a>>);

impl<'a> OrderedFiles<'a> {
    pub(super) fn new(
        owner: &'a FolderHolds,
        view: &'a View,
        directories: &[OrderedDirectory],
    ) -> VolumeResult<Self> {
        let at = intent_context(owner, view);
        let resolver = (!directories.is_empty()).then(|| LeaseResolver::new(at, directories));
        Ok(Self(resolver.transpose()?))
    }

    pub(super) fn contains(&mut self, record: Option<&Record>) -> VolumeResult<bool> {
        let (Some(resolver), Some(record)) = (&mut self.0, record) else {
            return Ok(false);
        };
        Ok(resolver.leases_of(record)?.iter().any(Option::is_some))
    }
}

pub(super) fn intent_context<'a>(owner: &'a FolderHolds, view: &'a View) -> IntentContext<'a> {
    IntentContext {
        src: owner.store.source(view),
        state: &view.state,
    }
}
