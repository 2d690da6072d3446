//! Carries the holds over a restart, in the file `holds` of the volume's directory.
//!
//! The file is never synced, so it can be older or newer than the journal, or damaged. Whatever does
//! not fit the recovered view is dropped, and the folders then show the current state.
//! Threads: any that may block, never under the table's lock.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use cellfs_base::format;
use cellfs_base::id::{FileId, Oid};
use cellfs_base::io_error::if_present;
use cellfs_base::stamp::Stamp;
use cellfs_base::state_file::StateFormat;
use cellfs_base::sync::lock;
use cellfs_commits::view::View;
use cellfs_model::record::ancestry::Ancestry;
use cellfs_model::record::model::{FileKind, Record, oid_bytes};
use cellfs_programs::FileGroup;
use serde::{Deserialize, Serialize};

use super::plan::{HoldCause, NewPurges, substitute, try_plan, without_holds};
use super::{ContentOutlook, FolderHolds, fallbacks, is_offered};
use crate::inodes::change_times::list_new_stamps;
use crate::inodes::hold_table::{FileFallback, GroupHold, HeldRecords, HoldTable, ShownView};
use crate::{VolumeResult, VolumeStart};

const FILE_FORMAT: StateFormat = StateFormat::new(format::HOLDS);
/// Held groups are dropped if the view has more commits that the file does not know.
const LATER_COMMITS_MAX: usize = 1024;

#[derive(Debug, Serialize, Deserialize)]
struct StoredHead(#[serde(with = "oid_bytes")] Oid);

#[derive(Debug, Serialize, Deserialize)]
struct StoredGroup {
    group: FileGroup,
    members: BTreeSet<FileId>,
}

impl StoredGroup {
    fn of(hold: &GroupHold) -> Self {
        Self {
            group: hold.group.clone(),
            members: hold.members.clone(),
        }
    }

    /// The next plan finds what the hold awaits.
    fn into_hold(self) -> GroupHold {
        GroupHold {
            group: self.group,
            members: self.members,
            awaited: Vec::new(),
            steps: Vec::new(),
        }
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct StoredHolds {
    fallbacks: BTreeMap<FileId, FileFallback>,
    /// The heads of the view in which `records` stood.
    heads: Vec<StoredHead>,
    records: HeldRecords,
    groups: Vec<StoredGroup>,
}

fn path_of(owner: &FolderHolds) -> PathBuf {
    owner.store.dir.join("holds")
}

/// Saves the holds if a group is held, or was. The members' records fit only one view, whereas
/// fallbacks can wait for the next review.
pub(super) fn save_groups(owner: &FolderHolds, holds: &HoldTable) {
    let has_none = |saved: &HoldTable| saved.groups.is_empty();
    let had_none = lock(&owner.saved).as_ref().is_some_and(has_none);
    if !had_none || !has_none(holds) {
        save(owner);
    }
}

/// Writes the holds, unless the file has them.
pub(super) fn save(owner: &FolderHolds) {
    let mut saved = lock(&owner.saved);
    let holds = owner.table.lock().holds.clone();
    let is_same = |saved: &HoldTable| {
        let has_no_groups = holds.groups.is_empty() && saved.groups.is_empty();
        (has_no_groups || Arc::ptr_eq(&holds.records, &saved.records))
            && (Arc::ptr_eq(&holds.fallbacks, &saved.fallbacks)
                || holds.fallbacks == saved.fallbacks)
    };
    if saved.as_ref().is_some_and(is_same) {
        return;
    }
    match write(owner, &holds) {
        Ok(()) => *saved = Some(holds),
        Err(error) => {
            tracing::warn!(volume = %owner.store.name, %error, "cannot save which earlier versions the folder shows");
        }
    }
}

fn write(owner: &FolderHolds, holds: &HoldTable) -> io::Result<()> {
    if holds.is_empty() {
        return if_present(std::fs::remove_file(path_of(owner))).map(drop);
    }
    let heads = holds.unheld.iter().flat_map(View::head_ids);
    let stored = StoredHolds {
        fallbacks: holds.fallbacks.as_ref().clone(),
        heads: heads.map(StoredHead).collect(),
        records: holds.records.as_ref().clone(),
        groups: holds.groups.iter().map(StoredGroup::of).collect(),
    };
    FILE_FORMAT.write_unsynced(&path_of(owner), &stored)
}

/// Returns what the folders are to show of the recovered view.
pub(super) fn load(owner: &FolderHolds, start: VolumeStart) -> VolumeResult<ShownView> {
    let view = owner.table.lock().view.clone();
    let stored: StoredHolds = FILE_FORMAT.read_or_default(&path_of(owner));
    if stored.fallbacks.is_empty() && stored.records.is_empty() {
        return Ok(without_holds(&view));
    }
    let mut holds = HoldTable {
        fallbacks: Arc::new(stored.fallbacks),
        ..HoldTable::default()
    };
    check_fallbacks(owner, &mut holds, &view, start)?;

    let heads = Vec::from_iter(stored.heads.iter().map(|head| head.0));
    let mut shown = view.clone();
    match restore_records(owner, &view, &heads, stored.records) {
        Ok(Some(restored)) => {
            shown = restored;
            let groups = stored.groups.into_iter().map(StoredGroup::into_hold);
            holds.groups = Arc::new(groups.collect());
        }
        Ok(None) => {}
        Err(error) => {
            tracing::info!(volume = %owner.store.name, %error, "the saved state of files that belong together is outdated");
        }
    }
    holds.unheld = Some(view.clone());
    let before = ShownView { view: shown, holds };
    try_plan(owner, &before, &view, HoldCause::Resume)
}

/// Lists the stamps of the changes that the previous process has held back, and that the folders show now.
pub(super) fn list_released_stamps(owner: &FolderHolds) -> VolumeResult<BTreeSet<Stamp>> {
    let stored: StoredHolds = FILE_FORMAT.read_or_default(&path_of(owner));
    let shown = owner.table.lock().shown_view();
    let src = owner.store.source(&shown.view);
    let mut stamps = BTreeSet::new();
    for (id, held) in &stored.records {
        if let Some(record) = shown.view.state.record(src, *id)? {
            stamps.extend(list_new_stamps(held.as_ref(), &record));
        }
    }
    for (id, fallback) in &stored.fallbacks {
        if fallback.offered.is_some() && !is_offered(&shown.holds, *id) {
            stamps.insert(fallback.awaited.stamp);
        }
    }
    Ok(stamps)
}

/// Keeps the fallbacks that fit `view`.
fn check_fallbacks(
    owner: &FolderHolds,
    holds: &mut HoldTable,
    view: &View,
    start: VolumeStart,
) -> VolumeResult<()> {
    for (id, fallback) in holds.fallbacks.clone().iter() {
        let record = view.state.record(owner.store.source(view), *id)?;
        let current = record.as_ref().and_then(|r| r.visible_versions().first());
        if current.is_none_or(|version| version.stamp != fallback.awaited.stamp) {
            Arc::make_mut(&mut holds.fallbacks).remove(id);
        }
    }
    fallbacks::drop_purged(holds, &NewPurges::between(owner, None, view)?);

    // A node starts without a connection. After a takeover, the inodes show what was offered before.
    if start == VolumeStart::Recover {
        let awaited = holds.fallbacks.values();
        let outlook = ContentOutlook {
            unobtainable: awaited.map(|fallback| fallback.awaited.blob).collect(),
            ..ContentOutlook::default()
        };
        for update in fallbacks::review(owner, &holds.fallbacks, &outlook) {
            update.apply(Arc::make_mut(&mut holds.fallbacks));
        }
    }
    Ok(())
}

/// Returns what the folders showed with `records` in the view of `heads`, unless that no longer fits
/// the recovered `view`.
fn restore_records(
    owner: &FolderHolds,
    view: &View,
    heads: &[Oid],
    mut records: HeldRecords,
) -> VolumeResult<Option<View>> {
    if records.is_empty() {
        return Ok(None);
    }
    let then = owner.store.view_of(heads)?;
    let purges = NewPurges::between(owner, Some(&then), view)?;
    if !view.contains(&then.head_dots()) || !purges.is_empty() {
        return Ok(None);
    }
    let Some(changed_here) = find_own_changes(owner, &then, view)? else {
        return Ok(None);
    };

    let is_directory = |record: &Record| record.kind() == Some(FileKind::Dir);
    for id in changed_here {
        match records.get(&id) {
            None => drop(records.insert(id, view.state.record(owner.store.source(view), id)?)),
            // A new entry changes the time of its directory.
            Some(Some(record)) if is_directory(record) => {}
            // The current record has the other node's changes too, and cannot be shown alone.
            Some(_) => return Ok(None),
        }
    }
    substitute(owner, &then, view, records).map(Some)
}

/// Returns the files that this node's commits have changed between two views, or `None` if the views
/// are too far apart. Recovery makes such a commit from the writes that a crash has interrupted.
fn find_own_changes(
    owner: &FolderHolds,
    then: &View,
    view: &View,
) -> VolumeResult<Option<HashSet<FileId>>> {
    let mut changed = HashSet::new();
    let seen = then.seen();
    for (count, record) in Ancestry::beyond(&*owner.store.repo, view.head_ids(), &seen).enumerate()
    {
        let record = record?;
        if count >= LATER_COMMITS_MAX {
            return Ok(None);
        }
        if record.head.node == owner.store.author.node {
            let base = owner.store.view_of(&record.frontier)?;
            let src = owner.store.source(&base);
            src.visit_changed([base.state.ids, record.state.ids], |id, _, _| {
                changed.insert(id);
                Ok(())
            })?;
        }
    }
    Ok(Some(changed))
}
