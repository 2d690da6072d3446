//! Holds files that belong together at the state that the folders show, until the content of a later
//! state has arrived.
//!
//! Absent content of a database, or inside a git directory, begins a hold. The hold covers every
//! member that differs from the view, also new and deleted ones, and lasts while any of these lacks
//! content. Threads: the volume's, except for [`may_move`].

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use cellfs_base::id::{FileId, Oid};
use cellfs_commits::view::View;
use cellfs_model::lease::OrderedDirectory;
use cellfs_model::record::change::{MetadataUpdate, RecordChange};
use cellfs_model::record::model::{FileKind, FileMetadata, NO_BLOB, Record};
use cellfs_programs::{FileGroup, GroupFinder};

use super::plan::{HoldCause, NewPurges, OrderedFiles, intent_context, substitute};
use super::{FolderHolds, is_complete};
use crate::VolumeResult;
use crate::history::paths::{manifest_heads, new_place};
use crate::inodes::hold_table::{GroupHold, GroupStep, HeldRecords, HoldTable, ShownView};

/// A step is given up once this node has changed more files since.
const CHANGED_HERE_MAX: usize = 4096;

/// Finds the groups of files in one view.
pub(super) fn groups_in<'a>(owner: &'a FolderHolds, view: &'a View) -> GroupFinder<'a> {
    GroupFinder::new(intent_context(owner, view), &*owner.large)
}

/// A file whose record differs between two views.
struct DifferingFile {
    shown: Option<Record>,
    later: Option<Record>,
    /// The file's groups in the two views.
    groups: Vec<FileGroup>,
    is_essential: bool,
}

type DifferingFiles = BTreeMap<FileId, DifferingFile>;

/// Decides which groups stay behind one view.
pub(super) struct GroupPlanner<'a> {
    pub(super) owner: &'a FolderHolds,
    pub(super) target: &'a View,
    pub(super) directories: &'a [OrderedDirectory],
    pub(super) purges: &'a NewPurges<'a>,
    pub(super) cause: HoldCause<'a>,
}

impl GroupPlanner<'_> {
    /// Renews the groups and records of `holds`. Only the files in `changed` can begin a hold.
    pub(super) fn plan(
        &self,
        holds: &mut HoldTable,
        mut shown: View,
        changed: &[FileId],
    ) -> VolumeResult<()> {
        if holds.groups.is_empty() && !self.may_begin(&shown, changed)? {
            return Ok(());
        }

        let mut earlier_holds = holds.groups.as_ref().clone();
        let may_step = matches!(self.cause, HoldCause::Merge | HoldCause::Review(_));
        for hold in &mut earlier_holds {
            // A step can have purged content, and a prune can have removed its records.
            if !self.purges.is_empty() || may_step && self.take_step(hold, &mut shown).is_err() {
                hold.steps.clear();
            }
        }

        let mut files = self.compare(&shown, self.target)?;
        for hold in &earlier_holds {
            keep_members(&mut files, hold);
        }
        let mut groups = self.find_waiting_groups(&files, earlier_holds)?;
        groups.retain(|hold| !self.has_purged_member(&files, &hold.group));
        holds.records = Arc::new(self.select_records(&shown, &files, &groups)?);
        holds.groups = Arc::new(groups);
        Ok(())
    }

    /// Spares most merges the search for the groups of all changed files.
    fn may_begin(&self, shown: &View, changed: &[FileId]) -> VolumeResult<bool> {
        let mut before = groups_in(self.owner, shown);
        let mut after = groups_in(self.owner, self.target);
        let src = self.owner.store.source(self.target);
        for id in changed {
            let record = self.target.state.record(src, *id)?;
            let large = &self.owner.large;
            let mut heads = self.heads_of(record.as_ref())?.into_iter();
            if heads.any(|head| !large.is_retained(&head))
                && (after.is_essential(*id)? || before.is_essential(*id)?)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the manifest heads of a file of the target, or of the file that it is a hard link to.
    fn heads_of(&self, record: Option<&Record>) -> VolumeResult<Vec<Oid>> {
        let Some(file) = record.and_then(|record| record.kind()?.link_target()) else {
            return Ok(manifest_heads(record));
        };
        let src = self.owner.store.source(self.target);
        let file = self.target.state.record(src, file)?;
        Ok(manifest_heads(file.as_ref()))
    }

    /// Lists the files outside ordered directories that differ between two views.
    fn compare(&self, shown: &View, later: &View) -> VolumeResult<DifferingFiles> {
        let mut records = Vec::new();
        self.owner
            .store
            .visit_changed_records(Some(shown), later, |id, old, new| {
                records.push((id, [old.cloned(), new.cloned()]));
            })?;

        let mut sides = Vec::new();
        for view in [shown, later] {
            let ordered = OrderedFiles::new(self.owner, view, self.directories)?;
            sides.push((groups_in(self.owner, view), ordered));
        }
        let mut files = DifferingFiles::new();
        'files: for (id, pair) in records {
            let mut groups = Vec::new();
            let mut is_essential = false;
            for ((lookup, ordered), record) in sides.iter_mut().zip(&pair) {
                if ordered.contains(record.as_ref())? {
                    continue 'files;
                }
                if let Some(member) = lookup.held_group_of(id)? {
                    groups.push(member.group);
                    is_essential |= member.is_essential;
                }
            }
            groups.dedup();
            let [shown, later] = pair;
            let file = DifferingFile {
                shown,
                later,
                groups,
                is_essential,
            };
            files.insert(id, file);
        }
        Ok(files)
    }

    /// Moves a group in `shown` to the latest of its steps that has arrived.
    fn take_step(&self, hold: &mut GroupHold, shown: &mut View) -> VolumeResult<()> {
        let has_arrived = |step: &GroupStep| has_arrived(self.owner, step);
        let Some(at) = hold.steps.iter().rposition(has_arrived) else {
            return Ok(());
        };
        let step = hold.steps.remove(at);
        hold.steps.drain(..at);

        let mut files = self.compare(shown, &step.view)?;
        keep_members(&mut files, hold);
        let members = files
            .into_iter()
            .filter(|(_, file)| file.groups.contains(&hold.group));
        let records: HeldRecords = members.map(|(id, file)| (id, file.later)).collect();
        if !records.keys().any(|id| step.changed_here.contains(id)) {
            *shown = substitute(self.owner, shown, self.target, records)?;
        }
        Ok(())
    }

    /// Returns the groups that lack essential content, and those of `earlier_holds` that lack any.
    fn find_waiting_groups(
        &self,
        files: &DifferingFiles,
        earlier_holds: Vec<GroupHold>,
    ) -> VolumeResult<Vec<GroupHold>> {
        let mut awaited: BTreeMap<FileGroup, Vec<(FileId, Oid)>> = BTreeMap::new();
        let earlier_holds = earlier_holds.into_iter();
        let mut steps: BTreeMap<_, _> =
            earlier_holds.map(|hold| (hold.group, hold.steps)).collect();
        for (id, file) in files.iter().filter(|(_, file)| !file.groups.is_empty()) {
            let mut heads = self.heads_of(file.later.as_ref())?;
            heads.retain(|head| self.is_awaited(head));
            if heads.is_empty() {
                continue;
            }
            for group in &file.groups {
                let all = awaited.entry(group.clone()).or_default();
                all.extend(heads.iter().map(|head| (*id, *head)));
                if file.is_essential {
                    steps.entry(group.clone()).or_default();
                }
            }
        }

        let hold = |(group, awaited): (FileGroup, Vec<(FileId, Oid)>)| {
            // The oldest step arrives first. The latest serves if the oldest is no longer fetched.
            let mut steps: Vec<GroupStep> = steps.remove(&group)?;
            steps.truncate(1);
            steps.push(GroupStep {
                view: self.target.clone(),
                awaited: awaited.iter().map(|(_, head)| *head).collect(),
                changed_here: BTreeSet::new(),
            });
            let members = files
                .iter()
                .filter(|(_, file)| file.groups.contains(&group));
            Some(GroupHold {
                members: members.map(|(id, _)| *id).collect(),
                group,
                awaited,
                steps,
            })
        };
        Ok(awaited.into_iter().filter_map(hold).collect())
    }

    fn is_awaited(&self, head: &Oid) -> bool {
        match self.cause {
            HoldCause::Resume | HoldCause::Writes(..) => true,
            HoldCause::Review(not_kept) if not_kept.contains(head) => false,
            // An invalid manifest never arrives.
            _ => {
                self.owner.large.manifest_head(head).is_ok()
                    && !is_complete(self.owner, FileKind::Large, head)
            }
        }
    }

    fn has_purged_member(&self, files: &DifferingFiles, group: &FileGroup) -> bool {
        let members = files.values().filter(|file| file.groups.contains(group));
        let records = members.filter_map(|file| file.shown.as_ref());
        let mut versions = records.flat_map(Record::all_versions);
        !self.purges.is_empty() && versions.any(|version| self.purges.removes(version))
    }

    /// Returns the shown records of the members of `groups`, and of the files that must wait with them.
    fn select_records(
        &self,
        shown: &View,
        files: &DifferingFiles,
        groups: &[GroupHold],
    ) -> VolumeResult<HeldRecords> {
        let held: BTreeSet<&FileGroup> = groups.iter().map(|hold| &hold.group).collect();
        let is_member = |file: &DifferingFile| file.groups.iter().any(|group| held.contains(group));
        let members = files.iter().filter(|(_, file)| is_member(file));
        let mut records: HeldRecords = members
            .map(|(id, file)| (*id, file.shown.clone()))
            .collect();
        if records.is_empty() {
            return Ok(records);
        }

        // A file that takes the name of a member would appear as a conflict.
        let src = self.owner.store.source(shown);
        for (id, file) in files.iter().filter(|(_, file)| !is_member(file)) {
            let is_purged = |record: &Record| {
                let mut versions = record.all_versions();
                versions.any(|version| self.purges.removes(version))
            };
            if let Some(place) = file.later.as_ref().and_then(Record::name_entry)
                && !file.shown.as_ref().is_some_and(is_purged)
            {
                let rivals = shown.state.files_at(src, place.parent, &place.name)?;
                if rivals.iter().any(|rival| records.contains_key(rival)) {
                    records.insert(*id, file.shown.clone());
                }
            }
        }

        // A member keeps its directories.
        let parent_of = |record: &Record| Some(record.visible_location()?.parent);
        let mut parents = Vec::from_iter(records.values().flatten().filter_map(parent_of));
        while let Some(id) = parents.pop() {
            if let Some(directory) = files.get(&id).filter(|file| file.later.is_none())
                && !records.contains_key(&id)
            {
                records.insert(id, directory.shown.clone());
                parents.extend(directory.shown.as_ref().and_then(parent_of));
            }
        }
        Ok(records)
    }
}

fn keep_members(files: &mut DifferingFiles, hold: &GroupHold) {
    for id in &hold.members {
        if let Some(file) = files.get_mut(id)
            && !file.groups.contains(&hold.group)
        {
            file.groups.push(hold.group.clone());
        }
    }
}

fn has_arrived(owner: &FolderHolds, step: &GroupStep) -> bool {
    let mut heads = step.awaited.iter();
    heads.all(|head| is_complete(owner, FileKind::Large, head))
}

/// Returns whether a new plan would move a held group, or change what it waits for. Blocking.
pub(super) fn may_move(owner: &FolderHolds, hold: &GroupHold, not_kept: &HashSet<Oid>) -> bool {
    let is_settled = |head| not_kept.contains(head) || is_complete(owner, FileKind::Large, head);
    hold.awaited.iter().any(|(_, head)| is_settled(head))
        || hold.steps.iter().any(|step| has_arrived(owner, step))
}

/// Takes the changes of a commit of writes through the folders.
pub(super) fn follow_writes(holds: &mut HoldTable, changes: &[RecordChange]) {
    for hold in Arc::make_mut(&mut holds.groups) {
        hold.steps.retain_mut(|step| {
            let ids = changes.iter().filter_map(RecordChange::id);
            step.changed_here.extend(ids);
            step.changed_here.len() <= CHANGED_HERE_MAX
        });
    }
}

/// Lets `changes` first create the directories that they put files into, and that only a hold still
/// shows. The files would otherwise end up in the root.
pub(crate) fn restore_parents(
    owner: &FolderHolds,
    shown: &ShownView,
    changes: &mut Vec<RecordChange>,
) {
    if shown.holds.records.is_empty() {
        return;
    }
    let view = shown.unheld();
    // A store that cannot be read fails the commit anyway.
    let is_gone = |id| {
        matches!(
            view.state.name_entry(owner.store.source(view), id),
            Ok(None)
        )
    };
    let mut visited = BTreeSet::new();
    let mut creations = Vec::new();
    for (_, (mut id, _)) in changes.iter().filter_map(new_place) {
        let mut chain = Vec::new();
        while let Some(Some(record)) = shown.holds.records.get(&id)
            && let Some(place) = record.name_entry()
            && visited.insert(id)
            && is_gone(id)
        {
            let set = |field| RecordChange::Field { id, field };
            let creation = RecordChange::Create {
                id,
                parent: place.parent,
                name: place.name,
                kind: FileKind::Dir,
                blob: NO_BLOB,
            };
            let fields = updates_for(&record.fields).into_iter().map(set);
            chain.splice(..0, [creation].into_iter().chain(fields));
            id = place.parent;
        }
        creations.append(&mut chain);
    }
    changes.splice(..0, creations);
}

fn updates_for(fields: &FileMetadata) -> Vec<MetadataUpdate> {
    let mut updates = Vec::new();
    updates.extend(fields.mode.map(|mode| MetadataUpdate::SetMode(mode.value)));
    updates.extend(
        fields
            .mtime
            .map(|time| MetadataUpdate::SetMtime(time.value)),
    );
    updates.extend(fields.uid.map(|uid| MetadataUpdate::SetUid(uid.value)));
    updates.extend(fields.gid.map(|gid| MetadataUpdate::SetGid(gid.value)));
    for (name, register) in &fields.xattrs {
        updates.push(MetadataUpdate::SetXattr {
            name: name.clone(),
            value: register.value.clone(),
        });
    }
    updates
}
