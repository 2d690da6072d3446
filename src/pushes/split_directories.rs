//! Empties the renamed directories that [`super::directories`] could not move, as far as that is allowed.
//!
//! The push has moved the files that git knows. The other entries follow here one by one, and the rest
//! is noted for `cellfs status`. Pure, except for reading the state. Threads: any.

use std::collections::{BTreeSet, HashSet, VecDeque};

use cellfs_base::id::{FileId, Oid};
use cellfs_base::path::VolumePath;
use cellfs_model::merge::git_import::path_id;
use cellfs_model::merge::intent::{self, EntryTarget, IntentContext};
use cellfs_model::merge::visible::{self, EntryRole, VisibleEntry};
use cellfs_model::record::RecordResult;
use cellfs_model::record::change::RecordChange;
use cellfs_model::record::model::FileKind;

/// A subdirectory that stays as a whole is named instead of its files, if it has more of them.
const NAMED_FILES_MAX: usize = 20;

/// A renamed directory whose new path is another directory.
pub(super) struct SplitDirectory {
    pub(super) id: FileId,
    pub(super) new_path: VolumePath,
    /// The empty directories below it.
    pub(super) empty_directories: Vec<FileId>,
}

/// The split directories of one push.
#[derive(Default)]
pub(super) struct SplitDirectories {
    pub(super) splits: Vec<SplitDirectory>,
    /// The files that must keep their paths, and the directories above them.
    pub(super) staying: BTreeSet<FileId>,
}

/// What follows the changes of the push in its commit.
#[derive(Default)]
pub(super) struct CarriedEntries {
    pub(super) changes: Vec<RecordChange>,
    /// The records of the entries that stay, the shallow ones first.
    pub(super) left_behind: Vec<FileId>,
}

/// Returns the record that holds the name of an entry.
fn name_record(entry: &VisibleEntry) -> FileId {
    let link = entry.link_records.first();
    link.map_or_else(|| entry.id(), |link| link.id)
}

impl SplitDirectories {
    /// Takes back the deletions of empty directories, which the pusher cannot have meant.
    pub(super) fn spare_empty_directories(&self, changes: &mut Vec<RecordChange>) {
        let empty = self.splits.iter().flat_map(|dir| &dir.empty_directories);
        let empty = HashSet::<&FileId>::from_iter(empty);
        changes.retain(
            |change| !matches!(change, RecordChange::Drop { id, .. } if empty.contains(id)),
        );
    }

    /// Plans the moves of what the push `commit` has left at the old paths. `before` is the folder
    /// without that push, and `after` the folder with it.
    pub(super) fn carry(
        &self,
        [before, after]: [IntentContext<'_>; 2],
        commit: Oid,
    ) -> RecordResult<CarriedEntries> {
        let mut carried = CarriedEntries::default();
        let mut pending = VecDeque::new();
        for split in &self.splits {
            let target = after.lookup_path(&split.new_path.names())?;
            let target = target.filter(|entry| entry.kind == FileKind::Dir);
            if let Some(target) = &target
                && before.record(target.id())?.is_none()
                && let Some(old) = find_directory(before, split.id)?
            {
                let attributes = intent::attributes_of(&old);
                carried
                    .changes
                    .extend(intent::set_fields(target, &attributes));
            }
            let is_target = target
                .as_ref()
                .is_some_and(|dir| dir.dirs.contains(&split.id));
            if let Some(old) = find_directory(after, split.id)?.filter(|_| !is_target) {
                pending.push_back((old, target));
            }
        }

        let split_ids = HashSet::<FileId>::from_iter(self.splits.iter().map(|dir| dir.id));
        let mut emptied = Vec::new();
        while let Some((old, target)) = pending.pop_front() {
            let entries = after.list(&old.dirs)?;
            let Some(target) = self.open_target(after, &entries, target)? else {
                carried.left_behind.extend(name_whole(after, old)?);
                continue;
            };
            for entry in entries {
                if entry.dirs.iter().any(|id| split_ids.contains(id)) {
                    continue;
                }
                let rival = visible::lookup(after.src, after.state, &target.dirs, &entry.name)?;
                // A conflict copy can only travel with the record of its file.
                let may_follow =
                    entry.role == EntryRole::Main && !self.staying.contains(&entry.id());
                if may_follow && rival.is_none() {
                    let place = [&entry.id().as_u128().to_be_bytes()[..], b"carried"].concat();
                    let fresh = path_id(&place, Some(commit));
                    let to = EntryTarget {
                        dirs: &target.dirs,
                        name: &entry.name,
                    };
                    let moved = intent::rename(after, &entry, to, None, fresh)?;
                    carried.changes.extend(moved);
                } else if entry.kind == FileKind::Dir {
                    let inner = rival.filter(|rival| rival.kind == FileKind::Dir);
                    pending.push_back((entry, inner));
                } else {
                    carried.left_behind.push(name_record(&entry));
                }
            }
            emptied.push(old);
        }

        // A directory that still has an entry survives its deletion.
        for dir in emptied.iter().rev() {
            carried.changes.extend(intent::delete(after, dir)?);
        }
        let moves = carried.changes.iter();
        let moves = moves.filter(|change| matches!(change, RecordChange::Move { .. }));
        let moved = HashSet::<FileId>::from_iter(moves.filter_map(RecordChange::id));
        carried.left_behind.retain(|id| !moved.contains(id));
        Ok(carried)
    }

    /// Returns the target, unless `entries` would arrive there without their `.gitignore`.
    fn open_target(
        &self,
        at: IntentContext<'_>,
        entries: &[VisibleEntry],
        target: Option<VisibleEntry>,
    ) -> RecordResult<Option<VisibleEntry>> {
        let mut entries = entries.iter();
        let rules = entries.find(|entry| entry.name.as_bytes() == b".gitignore");
        if let (Some(rules), Some(dir)) = (rules, &target) {
            let is_taken = visible::lookup(at.src, at.state, &dir.dirs, &rules.name)?.is_some();
            if is_taken || self.staying.contains(&rules.id()) {
                return Ok(None);
            }
        }
        Ok(target)
    }
}

fn find_directory(at: IntentContext<'_>, id: FileId) -> RecordResult<Option<VisibleEntry>> {
    let Some(path) = at.path_of(id)? else {
        return Ok(None);
    };
    let entry = at.lookup_path(&path.names())?;
    Ok(entry.filter(|entry| entry.dirs.contains(&id)))
}

/// Returns the records by which `cellfs status` names a directory that stays as a whole.
fn name_whole(at: IntentContext<'_>, top: VisibleEntry) -> RecordResult<Vec<FileId>> {
    let top_id = top.id();
    let mut files = Vec::new();
    for found in at.walk(VolumePath::ROOT, vec![top], |_| true) {
        let (_, entry) = found?;
        if entry.kind != FileKind::Dir {
            files.push(name_record(&entry));
        }
        if files.len() > NAMED_FILES_MAX {
            return Ok(vec![top_id]);
        }
    }
    Ok(files)
}
