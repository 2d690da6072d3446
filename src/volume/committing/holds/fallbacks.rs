//! Remembers the versions that a large file had, and offers the last complete one in place of a
//! current version that no connected node has.
//!
//! A version that was committed in the middle of a write is not complete.
//! A fallback replaces only the content and the modification time, so renames and changes of
//! attributes go on. It ends with the arrival of the content, and with a local write or deletion.
//! Threads: the volume's, except for [`review`].

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use cellfs_base::id::{FileId, Oid};
use cellfs_base::stamp::Stamp;
use cellfs_base::sync::lock;
use cellfs_commits::view::View;
use cellfs_model::lease::OrderedDirectory;
use cellfs_model::merge::forms::differ_only_in_form;
use cellfs_model::record::change::{MetadataUpdate, RecordChange};
use cellfs_model::record::model::{DerivedParts, FileKind, FileVersion, LwwRegister, Record};
use cellfs_model::record::partial_versions::PartialVersions;
use cellfs_programs::database_name;
use cellfs_storage::git::objects::{ObjectKind, id_of};

use super::groups::groups_in;
use super::plan::{NewPurges, OrderedFiles};
use super::{ContentOutlook, FolderHolds, is_complete};
use crate::VolumeResult;
use crate::inodes::hold_table::{EarlierVersion, FileFallback, HeldRecords, HoldTable, ShownView};

/// A file remembers its last complete version, the version after that, and the latest ones.
const EARLIER_VERSIONS_MAX: usize = 4;

/// A save can remove or rename the old file some commits before the new file takes the name.
const VACATED_NAMES_MAX: usize = 256;

/// The large files that merges have lately taken from their names, as they were before.
#[derive(Default)]
pub(super) struct VacatedNames(VecDeque<Record>);

impl VacatedNames {
    /// Takes the old and the new record of a changed file.
    pub(super) fn note(&mut self, old: &Record, new: Option<&Record>) {
        let is_large = old.is_visible() && old.kind() == Some(FileKind::Large);
        // The log of one session must never meet the database of a later one.
        let place = old.name_entry();
        let is_log = place.iter().any(|at| database_name(&at.name).is_some());
        if is_large && !is_log && place != new.and_then(Record::name_entry) {
            self.0.truncate(VACATED_NAMES_MAX - 1);
            self.0.push_front(old.clone());
        }
    }

    pub(super) fn forget_partial(&mut self, partial: &PartialVersions) {
        self.0.retain(|old| !is_partial(partial, old));
    }

    /// Returns the last file that has left the name which `new` has.
    fn find(&self, new: &Record) -> Option<Record> {
        let place_of = |record: &Record| record.name_entry().map(|at| (at.parent, at.name));
        let place = place_of(new);
        self.0.iter().find(|old| place_of(old) == place).cloned()
    }
}

/// Takes the changes of a commit of writes through the folders.
pub(super) fn follow_writes(holds: &mut HoldTable, changes: &[RecordChange], stamp: Stamp) {
    for change in changes {
        let Some(id) = change.id().filter(|id| holds.fallbacks.contains_key(id)) else {
            continue;
        };
        let fallbacks = Arc::make_mut(&mut holds.fallbacks);
        match (change, fallbacks.get_mut(&id)) {
            (RecordChange::Write { .. } | RecordChange::Drop { .. }, _) => {
                fallbacks.remove(&id);
            }
            (
                RecordChange::Field {
                    field: MetadataUpdate::SetMtime(value),
                    ..
                },
                Some(fallback),
            ) => {
                let value = *value;
                for earlier in fallback.earlier.iter_mut().chain(&mut fallback.offered) {
                    earlier.mtime = Some(LwwRegister { stamp, value });
                }
            }
            _ => {}
        }
    }
}

/// Takes the old and the new record of a file that is large or has a fallback.
pub(super) fn follow_record(
    owner: &FolderHolds,
    before: &ShownView,
    holds: &mut HoldTable,
    id: FileId,
    [old, new]: [Option<&Record>; 2],
    partial: &PartialVersions,
) -> VolumeResult<()> {
    let mut fallback = None;
    if let Some(new) = new.filter(|new| new.is_visible())
        && let Some(awaited) = new.visible_versions().first()
        && awaited.kind == FileKind::Large
        && !owner.large.is_retained(&awaited.blob)
    {
        let replaced = find_replaced_file(owner, before.unheld(), old, new)?;
        let known = match &replaced {
            Some(replaced) => before.holds.fallbacks.get(&replaced.id),
            None => holds.fallbacks.get(&id),
        };
        let predecessor = replaced.as_ref().or(old);
        let predecessor = predecessor.filter(|record| !is_partial(partial, record));
        fallback = extend(owner, known, predecessor, awaited);
        if fallback.is_none() {
            let earlier = lock(&owner.vacated).find(new);
            let earlier = earlier.filter(|earlier| !is_purged(owner, earlier));
            fallback = extend(owner, None, earlier.as_ref(), awaited);
        }
    }
    if holds.fallbacks.get(&id) != fallback.as_ref() {
        let fallbacks = Arc::make_mut(&mut holds.fallbacks);
        match fallback {
            Some(fallback) => fallbacks.insert(id, fallback),
            None => fallbacks.remove(&id),
        };
    }
    Ok(())
}

fn is_partial(partial: &PartialVersions, record: &Record) -> bool {
    let version = record.visible_versions().first();
    version.is_some_and(|version| partial.contains(record.id, version.stamp.dot()))
}

fn is_purged(owner: &FolderHolds, record: &Record) -> bool {
    let mut versions = record.visible_versions().iter();
    versions.any(|version| (owner.is_purged)(version.kind, version.blob))
}

/// Returns the file that had the name which `new` has just taken, as after a save by a rename.
fn find_replaced_file(
    owner: &FolderHolds,
    previous: &View,
    old: Option<&Record>,
    new: &Record,
) -> VolumeResult<Option<Record>> {
    let place = new.name_entry();
    let Some(place) =
        place.filter(|place| old.and_then(Record::name_entry).as_ref() != Some(place))
    else {
        return Ok(None);
    };
    let src = owner.store.source(previous);
    let ids = previous.state.files_at(src, place.parent, &place.name)?;
    match ids.as_slice() {
        [id] => Ok(previous.state.record(src, *id)?),
        _ => Ok(None),
    }
}

/// Returns the fallback for `awaited`, given the record that it follows and that record's fallback.
fn extend(
    owner: &FolderHolds,
    known: Option<&FileFallback>,
    predecessor: Option<&Record>,
    awaited: &FileVersion,
) -> Option<FileFallback> {
    let mut earlier = known.map(|known| known.earlier.clone()).unwrap_or_default();
    earlier.extend(predecessor.and_then(as_earlier_version));
    // An edit must not name the dot of the awaited version, which it would then replace unseen.
    // Only a review gives an earlier version that dot, if the content is the same.
    let is_reviewed = known.is_some_and(|known| known.awaited == *awaited);
    let differs = |earlier: &EarlierVersion| {
        earlier.version.blob != awaited.blob
            && (is_reviewed || earlier.version.stamp != awaited.stamp)
    };
    earlier.retain(differs);

    let is_here = |earlier: &EarlierVersion| {
        let FileVersion { kind, blob, .. } = &earlier.version;
        *kind != FileKind::Large || owner.large.is_retained(blob)
    };
    earlier.drain(..earlier.iter().rposition(is_here).unwrap_or(0));
    if earlier.len() > EARLIER_VERSIONS_MAX {
        earlier.remove(2);
    }
    (!earlier.is_empty()).then(|| FileFallback {
        awaited: awaited.clone(),
        earlier,
        offered: known.and_then(|known| known.offered.clone().filter(differs)),
    })
}

/// An empty file is usually the beginning of a write, and of no use to a reader.
fn as_earlier_version(record: &Record) -> Option<EarlierVersion> {
    let version = record.visible_versions().first()?;
    let is_usable = version.kind.posix_kind() == FileKind::File
        && version.blob != id_of(ObjectKind::Blob, &[])
        && record.derived.text.is_none();
    is_usable.then(|| EarlierVersion {
        version: FileVersion {
            copy_at: Vec::new(),
            ..version.clone()
        },
        mtime: record.fields.mtime,
    })
}

pub(super) fn drop_purged(holds: &mut HoldTable, purges: &NewPurges<'_>) {
    if purges.is_empty() {
        return;
    }
    Arc::make_mut(&mut holds.fallbacks).retain(|_, fallback| {
        // No purge can list a version that a cut has removed, so every purge would wait until the fallback ends.
        let later = fallback
            .earlier
            .iter()
            .skip(1)
            .map(|earlier| &earlier.version);
        let successors = later.chain([&fallback.awaited]);
        let cut_count = successors
            .take_while(|successor| purges.is_cut_before(successor))
            .count();
        let cut = Vec::from_iter(
            fallback
                .earlier
                .iter()
                .take(cut_count)
                .map(|earlier| earlier.version.blob),
        );
        let is_purged = |earlier: &EarlierVersion| {
            purges.removes(&earlier.version) || cut.contains(&earlier.version.blob)
        };
        fallback.earlier.retain(|earlier| !is_purged(earlier));
        fallback.offered.take_if(|offered| is_purged(offered));
        !fallback.earlier.is_empty()
    });
}

/// Ends the fallbacks of files that have sidecars now, and so can only be held as a group. With
/// `goes_back`, a file that shows its current version is returned with its last complete version.
pub(super) fn take_databases(
    owner: &FolderHolds,
    holds: &mut HoldTable,
    target: &View,
    goes_back: bool,
) -> VolumeResult<HeldRecords> {
    let mut lookup = groups_in(owner, target);
    let mut databases = HeldRecords::new();
    for (id, fallback) in holds.fallbacks.clone().iter() {
        if !lookup.is_in_database(*id)? {
            continue;
        }
        let earlier = last_complete(owner, fallback);
        let earlier = earlier.filter(|_| goes_back && fallback.offered.is_none());
        let record = target.state.record(owner.store.source(target), *id)?;
        let is_held = holds.records.contains_key(id);
        let record = record.zip(earlier).filter(|_| !is_held);
        databases.insert(
            *id,
            record.map(|(record, earlier)| stand_in(record, earlier)),
        );
        Arc::make_mut(&mut holds.fallbacks).remove(id);
    }
    Ok(databases)
}

/// Returns the records of the offered versions. Ends the fallbacks that must not be offered.
pub(super) fn offered_records(
    owner: &FolderHolds,
    holds: &mut HoldTable,
    target: &View,
    directories: &[OrderedDirectory],
) -> VolumeResult<HeldRecords> {
    let mut records = HeldRecords::new();
    let mut ordered = OrderedFiles::new(owner, target, directories)?;
    let mut lookup = groups_in(owner, target);
    for (id, fallback) in holds.fallbacks.clone().iter() {
        let Some(offered) = &fallback.offered else {
            continue;
        };
        let record = target.state.record(owner.store.source(target), *id)?;
        if ordered.contains(record.as_ref())? || lookup.needs_matching_files(*id)? {
            Arc::make_mut(&mut holds.fallbacks).remove(id);
        } else {
            records.insert(*id, record.map(|record| stand_in(record, offered)));
        }
    }
    Ok(records)
}

/// Returns a file's current record with the content of an earlier version.
fn stand_in(mut record: Record, earlier: &EarlierVersion) -> Record {
    // The earlier version can be another file's, so the file's name cannot be derived from it.
    if record.location.is_empty() {
        record.location = Vec::from_iter(record.visible_location().cloned());
    }
    // Conflict copies stay, unless one of them would take the name.
    record
        .content
        .retain(|version| version.stamp < earlier.version.stamp);
    record.content.insert(0, earlier.version.clone());
    record.fields.mtime = earlier.mtime;
    record.derived = DerivedParts {
        links: record.derived.links,
        ..DerivedParts::default()
    };
    record
}

fn last_complete<'a>(
    owner: &FolderHolds,
    fallback: &'a FileFallback,
) -> Option<&'a EarlierVersion> {
    fallback.earlier.iter().rev().find(|earlier| {
        let FileVersion { kind, blob, .. } = &earlier.version;
        is_complete(owner, *kind, blob)
    })
}

/// A change of one fallback that a review has found due.
#[derive(Debug)]
pub(super) struct FallbackUpdate {
    id: FileId,
    /// The manifest head that the file awaited during the review.
    awaited: Oid,
    action: Option<FallbackAction>,
    /// The git blob of an earlier version that has the awaited content, as after a conversion.
    same_content: Option<Oid>,
}

#[derive(Debug)]
enum FallbackAction {
    End,
    /// Shows the earlier version with this stamp, or else the current version.
    Offer(Option<Stamp>),
}

impl FallbackUpdate {
    pub(super) fn apply(self, fallbacks: &mut BTreeMap<FileId, FileFallback>) {
        let fallback = fallbacks.get_mut(&self.id);
        let Some(fallback) = fallback.filter(|fallback| fallback.awaited.blob == self.awaited)
        else {
            return;
        };
        match self.action {
            Some(FallbackAction::End) => return drop(fallbacks.remove(&self.id)),
            None => {}
            Some(FallbackAction::Offer(stamp)) => {
                let mut earlier = fallback.earlier.iter();
                let offered = earlier.find(|earlier| Some(earlier.version.stamp) == stamp);
                fallback.offered = offered.cloned();
            }
        }
        // Whoever changes or deletes such a version has seen the awaited one.
        for earlier in fallback.earlier.iter_mut().chain(&mut fallback.offered) {
            if Some(earlier.version.blob) == self.same_content {
                earlier.version = FileVersion {
                    kind: earlier.version.kind,
                    blob: earlier.version.blob,
                    copy_at: Vec::new(),
                    ..fallback.awaited.clone()
                };
            }
        }
    }
}

/// Finds the fallbacks that are to end, or to show another version. Blocking.
pub(super) fn review(
    owner: &FolderHolds,
    fallbacks: &BTreeMap<FileId, FileFallback>,
    outlook: &ContentOutlook,
) -> Vec<FallbackUpdate> {
    let update = |(id, fallback): (&FileId, &FileFallback)| {
        let action = choose_action(owner, fallback, outlook);
        let same_content = match action {
            Some(FallbackAction::End) => None,
            _ => find_same_content(owner, fallback),
        };
        (action.is_some() || same_content.is_some()).then_some(FallbackUpdate {
            id: *id,
            awaited: fallback.awaited.blob,
            action,
            same_content,
        })
    };
    fallbacks.iter().filter_map(update).collect()
}

/// Returns the blob of the latest earlier version, if that has the awaited content but not yet the awaited dot.
fn find_same_content(owner: &FolderHolds, fallback: &FileFallback) -> Option<Oid> {
    let FileVersion {
        kind, blob, stamp, ..
    } = fallback.earlier.last()?.version;
    if kind != FileKind::File || stamp == fallback.awaited.stamp {
        return None;
    }
    // Every review asks, so the length spares most of them the read of the blob.
    let awaited = fallback.awaited.blob;
    if owner.store.repo.size(&blob).ok()? != owner.large.manifest_head(&awaited).ok()?.len {
        return None;
    }
    let contents = [(kind, blob), (FileKind::Large, awaited)];
    differ_only_in_form(&*owner.store.repo, contents)
        .ok()??
        .then_some(blob)
}

fn choose_action(
    owner: &FolderHolds,
    fallback: &FileFallback,
    outlook: &ContentOutlook,
) -> Option<FallbackAction> {
    let head = &fallback.awaited.blob;
    if is_complete(owner, FileKind::Large, head) {
        return Some(FallbackAction::End);
    }
    let complete = last_complete(owner, fallback);
    let is_given_up = |earlier: &EarlierVersion| owner.large.is_cached_only(&earlier.version.blob);
    if complete.is_none() && fallback.earlier.iter().all(is_given_up) {
        return Some(FallbackAction::End);
    }

    let is_needed = outlook.unobtainable.contains(head)
        || fallback.offered.is_some() && !outlook.obtainable.contains(head);
    let stamp_of = |earlier: &EarlierVersion| earlier.version.stamp;
    let wanted = complete.filter(|_| is_needed).map(stamp_of);
    (wanted != fallback.offered.as_ref().map(stamp_of)).then_some(FallbackAction::Offer(wanted))
}
