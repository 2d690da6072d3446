//! Computes the visible entries differing between two states, for cache invalidation.
//!
//! Invariant: applying the result to a listing of the first state yields a listing of the second
//! state. Directories are identified by canonical id. The cost is proportional to the difference.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;

use crate::merge::visible;
use crate::merge::visible::VisibleEntry;
use crate::record::model::{FileKind, Record};
use crate::record::state::{NameEntry, RecordState};
use crate::record::{RecordResult, RecordStore, conflict};

/// A name with different visible entries in the two states.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangedName {
    /// The canonical id of the directory.
    pub dir: FileId,
    /// The name.
    pub name: EntryName,
    /// The entry in the first state.
    pub before: Option<VisibleEntry>,
    /// The entry in the second state.
    pub after: Option<VisibleEntry>,
}

/// The visible differences between two states.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StateDiff {
    /// The changed names, sorted by directory and name.
    pub names: Vec<ChangedName>,
    /// Directories with changed metadata, by canonical id in the second state.
    pub dirs: Vec<FileId>,
}

/// Compares two states. Reports names only in directories with an id accepted by `known`. Changes
/// elsewhere cost only the trie diff.
///
/// # Errors
/// Fails if a state cannot be read.
pub fn diff(
    src: RecordStore<'_>,
    a: &RecordState,
    b: &RecordState,
    known: &dyn Fn(FileId) -> bool,
) -> RecordResult<StateDiff> {
    let mut differ = StateDiffer {
        src,
        states: [a, b],
        known,
        groups: Default::default(),
        unified: Default::default(),
        names: BTreeMap::new(),
        todo: BTreeSet::new(),
        out: BTreeMap::new(),
    };
    let mut own = BTreeSet::new();
    src.visit_changed([a.ids, b.ids], |id, old, new| {
        let row = [old, new];
        let is_dir = |r: &Record| id == FileId::ROOT || r.is_dir();
        let records = || row.iter().flatten();
        let moves_names = records().any(|r| is_dir(r));
        let mut places: Vec<NameEntry> = records().filter_map(|r| r.name_entry()).collect();
        // A change to a file affects every hard link.
        for (r, state) in row.iter().zip([a, b]) {
            if let Some(r) = r.filter(|r| r.derived.links > 0) {
                places.extend(state.name_entries(src, r)?);
            }
        }
        for place in places {
            // Files in unknown directories cannot affect names in known directories.
            if moves_names || differ.is_known(place.parent)? {
                differ.queue_name(place.parent, place.name)?;
            }
        }
        if row[B].is_some_and(|r| is_dir(r) && row[A].map(|b| &b.fields) != Some(&r.fields)) {
            own.extend(differ.dir_ids(B, id)?.first());
        }
        Ok(())
    })?;
    let mut done = BTreeSet::new();
    while let Some(dir) = differ.todo.pop_first() {
        if done.insert(dir) {
            differ.compare(dir)?;
        }
    }
    Ok(StateDiff {
        names: differ.out.into_values().collect(),
        dirs: own.into_iter().collect(),
    })
}

/// Indexes of the two states in a [`StateDiffer`].
const A: usize = 0;
const B: usize = 1;

struct StateDiffer<'a> {
    src: RecordStore<'a>,
    states: [&'a RecordState; 2],
    known: &'a dyn Fn(FileId) -> bool,
    /// Cached ids of unified directories, per state.
    groups: [BTreeMap<FileId, Vec<FileId>>; 2],
    unified: [visible::UnifiedDirCache; 2],
    /// Old and new names of the changed records, by canonical directory.
    names: BTreeMap<FileId, BTreeSet<EntryName>>,
    todo: BTreeSet<FileId>,
    out: BTreeMap<(FileId, EntryName), ChangedName>,
}

impl StateDiffer<'_> {
    /// Returns the ids of a unified directory, or an empty list if the directory is not visible.
    fn dir_ids(&mut self, state: usize, dir: FileId) -> RecordResult<Vec<FileId>> {
        if let Some(group) = self.groups[state].get(&dir) {
            return Ok(group.clone());
        }
        let records = self.states[state];
        let place = records.name_entry(self.src, dir)?;
        let group = if dir == FileId::ROOT || place.is_some() {
            self.unified[state].ids(self.src, records, dir)?
        } else {
            Vec::new()
        };
        self.groups[state].insert(dir, group.clone());
        Ok(group)
    }

    /// Returns whether `known` accepts any old or new id of the directory.
    fn is_known(&mut self, dir: FileId) -> RecordResult<bool> {
        let before = self.dir_ids(A, dir)?;
        let after = self.dir_ids(B, dir)?;
        Ok(before.iter().chain(&after).any(|d| (self.known)(*d)))
    }

    /// Queues a name under the old and new canonical id of the directory.
    fn queue_name(&mut self, dir: FileId, name: EntryName) -> RecordResult<()> {
        for state in [A, B] {
            if let Some(first) = self.dir_ids(state, dir)?.first() {
                self.names.entry(*first).or_default().insert(name.clone());
                self.todo.insert(*first);
            }
        }
        Ok(())
    }

    fn compare(&mut self, dir: FileId) -> RecordResult<()> {
        let stands = |group: Vec<FileId>| {
            if group.first() == Some(&dir) {
                group
            } else {
                Vec::new()
            }
        };
        let [a, b] = self.states;
        let before = stands(self.dir_ids(A, dir)?);
        let after = stands(self.dir_ids(B, dir)?);
        let names = self.names.remove(&dir).unwrap_or_default();
        let mut old = Vec::new();
        let mut new = Vec::new();
        if before == after && !names.iter().any(conflict::affects_siblings) {
            for name in &names {
                old.extend(visible::entries_for_name(self.src, a, &before, name)?);
                new.extend(visible::entries_for_name(self.src, b, &after, name)?);
            }
        } else {
            old = visible::list(self.src, a, &before)?;
            new = visible::list(self.src, b, &after)?;
        }
        self.queue_regrouped_dirs(&old, B)?;
        self.queue_regrouped_dirs(&new, A)?;
        if !before.iter().chain(&after).any(|d| (self.known)(*d)) {
            return Ok(());
        }

        let mut pairs: BTreeMap<EntryName, [Option<VisibleEntry>; 2]> = BTreeMap::new();
        for (state, entries) in [(A, old), (B, new)] {
            for entry in entries {
                let pair = pairs.entry(entry.name.clone()).or_default();
                pair[state] = Some(entry);
            }
        }
        for (name, [before, after]) in pairs {
            if before != after {
                let changed = ChangedName {
                    dir,
                    name: name.clone(),
                    before,
                    after,
                };
                self.out.insert((dir, name), changed);
            }
        }
        Ok(())
    }

    /// Queues subdirectories with a different id set in the opposite state. Unification changes a
    /// listing without changing the children's records.
    fn queue_regrouped_dirs(&mut self, shown: &[VisibleEntry], other: usize) -> RecordResult<()> {
        for s in shown.iter().filter(|s| s.kind == FileKind::Dir) {
            for dir in &s.dirs {
                let there = self.dir_ids(other, *dir)?;
                // Skip an unknown directory present in a single state. Descendants are either
                // unknown or already queued as moves.
                let matters = !there.is_empty() || s.dirs.iter().any(|d| (self.known)(*d));
                if there != s.dirs && matters {
                    self.todo.extend(s.dirs.first());
                    self.todo.extend(there.first());
                }
            }
        }
        Ok(())
    }
}
