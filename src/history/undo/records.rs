//! Turns the active reversals of an undo into the changes of one commit.
//!
//! Threads: the volume's.

use std::collections::{BTreeSet, HashMap, HashSet};

use cellfs_base::clock;
use cellfs_base::id::FileId;
use cellfs_model::merge::intent::{self, EntryTarget, IntentContext};
use cellfs_model::merge::visible::VisibleEntry;
use cellfs_model::record::change::{MetadataUpdate, RecordChange};
use cellfs_model::record::model::{FileKind, NO_BLOB, Record};
use cellfs_storage::git::objects::{MemoryStore, ObjectKind, ObjectStore};
use cellfs_volume::VolumeResult;

use super::plan::FileReversal;
use crate::entries::changes::{FileAppearance, UndoableAttributes};

struct UndoRecorder<'a> {
    at: IntentContext<'a>,
    allocate: &'a mut dyn FnMut() -> FileId,
    now_ns: i64,
    changes: Vec<RecordChange>,
    /// The files that have returned, by their former ids, for their further names.
    returned: HashMap<FileId, FileId>,
    /// The files that lose a name.
    unlinked: HashSet<FileId>,
}

fn list_updates(old: Option<&UndoableAttributes>, new: &UndoableAttributes) -> Vec<MetadataUpdate> {
    let none = UndoableAttributes::default();
    let has = old.unwrap_or(&none);
    let mut updates = MetadataUpdate::diff_xattrs(&has.xattrs, &new.xattrs);
    if old.is_none_or(|old| old.mode != new.mode) {
        updates.push(MetadataUpdate::SetMode(new.mode));
    }
    updates.extend(
        new.uid
            .filter(|_| new.uid != has.uid)
            .map(MetadataUpdate::SetUid),
    );
    updates.extend(
        new.gid
            .filter(|_| new.gid != has.gid)
            .map(MetadataUpdate::SetGid),
    );
    updates
}

fn target_of(file: &FileAppearance) -> EntryTarget<'_> {
    EntryTarget {
        dirs: std::slice::from_ref(&file.place.dir),
        name: &file.place.name,
    }
}

impl UndoRecorder<'_> {
    fn set_fields(&mut self, id: FileId, updates: &[MetadataUpdate]) {
        let updates = updates.iter().cloned();
        self.changes
            .extend(updates.map(|field| RecordChange::Field { id, field }));
    }

    /// Brings a deleted file back with its time, and if possible with its id and thus its history.
    fn recreate(&mut self, file: &FileAppearance) -> VolumeResult<()> {
        let record = self.at.record(file.file)?;
        if file.has_other_names {
            let has_name = |record: &&Record| {
                record.is_visible() && (record.derived.links > 0 || !record.location.is_empty())
            };
            let living = record.as_ref().filter(has_name).map(|record| record.id);
            let living = living.filter(|id| !self.unlinked.contains(id));
            if let Some(id) = self.returned.get(&file.file).copied().or(living) {
                let link = (FileKind::Link(id), NO_BLOB);
                self.changes
                    .extend(intent::create(target_of(file), (self.allocate)(), link));
                return Ok(());
            }
        }

        // The files of a directory name it by its old id.
        let is_free = record.is_none() && !self.returned.contains_key(&file.file);
        let id = if is_free || file.is_dir() {
            file.file
        } else {
            (self.allocate)()
        };
        self.returned.insert(file.file, id);
        self.changes
            .extend(intent::create(target_of(file), id, file.content));
        self.set_fields(id, &list_updates(None, &file.attributes));
        self.set_fields(id, &[MetadataUpdate::SetMtime(file.mtime)]);
        Ok(())
    }

    fn change(
        &mut self,
        entry: &VisibleEntry,
        now: &FileAppearance,
        target: &FileAppearance,
    ) -> VolumeResult<()> {
        if target.place != now.place {
            let moved = intent::rename(self.at, entry, target_of(target), None, (self.allocate)());
            self.changes.extend(moved?);
        }
        let mut updates = list_updates(Some(&now.attributes), &target.attributes);
        if target.content != now.content {
            let written = intent::write(self.at, entry, target.content, (self.allocate)());
            self.changes.extend(written?);
            // `make` and backups would overlook other content with an old time.
            updates.push(MetadataUpdate::SetMtime(self.now_ns));
        }

        let versions = entry.versions.iter().map(|version| version.id);
        for id in BTreeSet::from_iter(versions.chain(entry.dirs.iter().copied())) {
            self.set_fields(id, &updates);
        }
        Ok(())
    }
}

/// Returns the changes, and puts their new texts on the stage.
pub(super) fn record_reversals(
    at: IntentContext<'_>,
    reversals: &[FileReversal],
    stage: &MemoryStore,
    allocate: &mut dyn FnMut() -> FileId,
) -> VolumeResult<Vec<RecordChange>> {
    // In this order, each directory comes before its files.
    let mut active = Vec::from_iter(reversals.iter().filter(|reversal| reversal.is_active()));
    active.sort_by_key(|reversal| {
        let file = reversal.target.as_ref().or(reversal.now.as_ref());
        file.map(|file| &file.path)
    });
    let removals = active.iter().filter(|reversal| reversal.target.is_none());
    let removals = Vec::from_iter(removals.filter_map(|reversal| reversal.entry.as_ref()));

    let mut recorder = UndoRecorder {
        at,
        allocate,
        now_ns: clock::now_ns(),
        changes: Vec::new(),
        returned: HashMap::new(),
        unlinked: removals.iter().map(|entry| entry.id()).collect(),
    };
    for reversal in &active {
        if let Some(bytes) = reversal.new_content().and_then(|new| new.staged.as_ref()) {
            stage.put(ObjectKind::Blob, bytes.to_vec())?;
        }
        match (
            reversal.entry.as_ref().zip(reversal.now.as_ref()),
            &reversal.target,
        ) {
            (Some((entry, now)), Some(target)) => recorder.change(entry, now, target)?,
            (None, Some(target)) => recorder.recreate(target)?,
            (_, None) => {}
        }
    }

    // For `make`, a file that takes the path of another is a change of that path.
    let departures = active.iter().filter_map(|reversal| reversal.departure());
    let vacated: HashSet<_> = departures.map(|file| &file.place).collect();
    for file in active.iter().filter_map(|reversal| reversal.arrival()) {
        if !file.is_dir() && vacated.contains(&file.place) {
            let id = recorder
                .returned
                .get(&file.file)
                .copied()
                .unwrap_or(file.file);
            recorder.set_fields(id, &[MetadataUpdate::SetMtime(recorder.now_ns)]);
        }
    }
    let ends = active
        .iter()
        .flat_map(|reversal| [reversal.departure(), reversal.arrival()]);
    for dir in BTreeSet::from_iter(ends.flatten().map(|file| file.place.dir)) {
        if !recorder.returned.contains_key(&dir) {
            recorder.set_fields(dir, &[MetadataUpdate::SetMtime(recorder.now_ns)]);
        }
    }
    let versions = Vec::from_iter(removals.iter().flat_map(|entry| &entry.versions).copied());
    for entry in removals.iter().rev() {
        recorder
            .changes
            .extend(intent::delete_in_batch(at, entry, &versions)?);
    }
    Ok(recorder.changes)
}
