//! A mutable state: a base state plus pending edits.
//!
//! Merges and changes set the asserted parts of records: the versions and locations written by
//! commits. [`StateDraft::derive_parts`] then computes the rest: substitutes for missing parts,
//! directories kept for surviving children, cycle fallbacks and merged texts.
//! [`StateDraft::finish`] writes the tries.
//!
//! Invariant: derived parts depend only on the asserted parts of the records. The base merely
//! avoids recomputing unchanged records.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use crate::base::id::{FileId, Oid};
use crate::base::name::EntryName;
use crate::base::stamp::{Dot, Stamp};
use crate::model::record::attributes::is_attributes_file;
use crate::model::record::model::{FileKind, Record};
use crate::model::record::refs;
use crate::model::record::refs::VolumeRefs;
use crate::model::record::removal::HistoryRemovals;
use crate::model::record::state::{DISPLACED, MULTI_VERSION, NameEntry, RecordState, read_list};
use crate::model::record::trie;
use crate::model::record::trie::TrieEdit;
use crate::model::record::{RecordResult, RecordStore, commit};

/// Resolves dots to record commits, for deriving missing parts from past states.
pub trait DotResolver {
    /// Returns the record commit for `dot`, if known locally. For a commit before a cut, returns
    /// the commit that stands in.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    fn record_commit(&self, dot: Dot) -> RecordResult<Option<Oid>>;

    /// Returns the removals of the history, if there are any.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    fn removals(&self) -> RecordResult<Option<&HistoryRemovals>> {
        Ok(None)
    }
}

/// Resolves no dots. Sufficient for the first state of a volume.
#[derive(Clone, Copy, Debug, Default)]
pub struct EmptyDotResolver;

impl DotResolver for EmptyDotResolver {
    fn record_commit(&self, _: Dot) -> RecordResult<Option<Oid>> {
        Ok(None)
    }
}

/// A state under modification. See the module documentation.
pub struct StateDraft<'a> {
    pub(crate) src: RecordStore<'a>,
    pub(crate) dots: &'a dyn DotResolver,
    /// Further states whose merged texts stay valid if the history lacks the merge base.
    pub(crate) merged_states: Vec<RecordState>,
    pub(crate) base: RecordState,
    /// The dot of the commit under construction. Resolves to the base state.
    own: Option<Dot>,
    records: BTreeMap<FileId, Option<Record>>,
    added: BTreeMap<FileId, BTreeSet<(EntryName, FileId)>>,
    removed: BTreeMap<FileId, BTreeSet<(EntryName, FileId)>>,
    displaced_before: BTreeSet<FileId>,
    pub(crate) displaced: BTreeSet<FileId>,
    /// Directories with a changed location. Every new cycle contains such a directory.
    pub(crate) moved: BTreeSet<FileId>,
    /// The changed hard link lists.
    pub(crate) relinked: BTreeSet<FileId>,
    /// Number of cycle fallbacks per directory.
    pub(crate) fallbacks: BTreeMap<FileId, usize>,
    states: HashMap<Dot, Option<RecordState>>,
    /// Cached content of the merged `.gitattributes` files, keyed by directory ids.
    pub(crate) attributes: HashMap<Vec<FileId>, Option<Arc<Vec<u8>>>>,
    refs: Option<VolumeRefs>,
}

impl std::fmt::Debug for StateDraft<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StateDraft")
            .field("base", &self.base)
            .field("records", &self.records)
            .finish_non_exhaustive()
    }
}

impl<'a> StateDraft<'a> {
    /// Starts a draft from `base`. `own` is the commit under construction, if any.
    ///
    /// # Errors
    /// Fails if the base cannot be read.
    pub fn new(
        src: RecordStore<'a>,
        dots: &'a dyn DotResolver,
        base: RecordState,
        own: Option<Dot>,
    ) -> RecordResult<Self> {
        let before: BTreeSet<FileId> = read_list(src, &base, DISPLACED)?.into_iter().collect();
        Ok(Self {
            src,
            dots,
            merged_states: Vec::new(),
            base,
            own,
            records: BTreeMap::new(),
            added: BTreeMap::new(),
            removed: BTreeMap::new(),
            displaced: before.clone(),
            displaced_before: before,
            moved: BTreeSet::new(),
            relinked: BTreeSet::new(),
            fallbacks: BTreeMap::new(),
            states: HashMap::new(),
            attributes: HashMap::new(),
            refs: None,
        })
    }

    /// Returns the current record of a file.
    ///
    /// # Errors
    /// Fails if the base cannot be read.
    pub fn record(&self, id: FileId) -> RecordResult<Option<Record>> {
        match self.records.get(&id) {
            Some(r) => Ok(r.clone()),
            None => self.base.record(self.src, id),
        }
    }

    /// Returns the current record of a file, or an empty record.
    ///
    /// # Errors
    /// Fails if the base cannot be read.
    pub fn record_or_new(&self, id: FileId) -> RecordResult<Record> {
        Ok(self.record(id)?.unwrap_or_else(|| Record::new(id)))
    }

    /// Returns the ids of the modified records.
    pub(crate) fn changed_ids(&self) -> Vec<FileId> {
        self.records.keys().copied().collect()
    }

    /// Returns the file's name entry in the base state.
    pub(crate) fn base_name_entry(&self, id: FileId) -> RecordResult<Option<NameEntry>> {
        Ok(self.base.record(self.src, id)?.and_then(|r| r.name_entry()))
    }

    /// Replaces the record of a file, sorting the versions and locations and updating the name
    /// index.
    ///
    /// # Errors
    /// Fails if the base cannot be read.
    pub fn set(&mut self, id: FileId, record: Option<Record>) -> RecordResult<()> {
        let old = self.record(id)?;
        let record = record.map(|mut r| {
            r.content.sort_by_key(|c| Reverse(c.stamp));
            r.content.dedup_by(|a, b| a.stamp == b.stamp);
            r.location.sort_by_key(|l| Reverse(l.stamp));
            r.location.dedup_by(|a, b| a.stamp == b.stamp);
            r
        });
        let (from, to) = (
            old.as_ref().and_then(Record::name_entry),
            record.as_ref().and_then(Record::name_entry),
        );
        if from != to {
            if let Some(p) = from {
                toggle(&mut self.removed, &mut self.added, p);
            }
            if let Some(p) = to {
                if record.as_ref().and_then(Record::kind) == Some(FileKind::Dir) {
                    self.moved.insert(id);
                }
                toggle(&mut self.added, &mut self.removed, p);
            }
        }
        // Keep the hard link lists and the list of multi-version files in step with the record.
        let other_name = |r: &Option<Record>| r.as_ref().and_then(Record::link_entry);
        let (was_of, is_of) = (other_name(&old), other_name(&record));
        if was_of != is_of {
            if let Some(p) = was_of {
                self.relinked.insert(p.parent);
                toggle(&mut self.removed, &mut self.added, p);
            }
            if let Some(p) = is_of {
                self.relinked.insert(p.parent);
                toggle(&mut self.added, &mut self.removed, p);
            }
        }
        let contested = |r: &Option<Record>| r.as_ref().is_some_and(Record::has_multiple_versions);
        match (contested(&old), contested(&record)) {
            (false, true) => toggle(
                &mut self.added,
                &mut self.removed,
                list_entry(MULTI_VERSION, id),
            ),
            (true, false) => toggle(
                &mut self.removed,
                &mut self.added,
                list_entry(MULTI_VERSION, id),
            ),
            _ => {}
        }
        self.records.insert(id, record);
        Ok(())
    }

    /// Returns the files currently at `name` in `dir`.
    pub(crate) fn files_at(&self, dir: FileId, name: &EntryName) -> RecordResult<Vec<FileId>> {
        let gone = self.removed.get(&dir);
        let is_gone = |id: &FileId| gone.is_some_and(|g| g.contains(&(name.clone(), *id)));
        let mut out = self.base.files_at(self.src, dir, name)?;
        out.retain(|id| !is_gone(id));
        let new = self.added.get(&dir).into_iter().flatten();
        out.extend(new.filter(|(n, _)| n == name).map(|(_, id)| *id));
        Ok(out)
    }

    /// Returns the currently visible children of a directory.
    ///
    /// # Errors
    /// Fails if the base cannot be read.
    pub fn children(&self, dir: FileId) -> RecordResult<Vec<FileId>> {
        let gone = self.removed.get(&dir);
        let mut out: Vec<FileId> = self
            .base
            .children(self.src, dir)?
            .into_iter()
            .filter(|p| !gone.is_some_and(|g| g.contains(p)))
            .map(|(_, id)| id)
            .collect();
        out.extend(self.added.get(&dir).into_iter().flatten().map(|(_, id)| id));
        Ok(out)
    }

    /// Returns the state at commit `stamp`, if known locally.
    pub(crate) fn state_at(&mut self, stamp: Stamp) -> RecordResult<Option<RecordState>> {
        let dot = stamp.dot();
        if self.own == Some(dot) {
            return Ok(Some(self.base));
        }
        if let Some(known) = self.states.get(&dot) {
            return Ok(*known);
        }
        let state = match self.dots.record_commit(dot)? {
            Some(id) => Some(commit::state_of(self.src.objs, &id)?),
            None => None,
        };
        self.states.insert(dot, state);
        Ok(state)
    }

    /// Returns the record of a file at commit `stamp`.
    pub(crate) fn record_at(&mut self, stamp: Stamp, id: FileId) -> RecordResult<Option<Record>> {
        match self.state_at(stamp)? {
            Some(state) => state.record(self.src, id),
            None => Ok(None),
        }
    }

    /// Returns the current refs for modification.
    ///
    /// # Errors
    /// Fails if the base cannot be read.
    pub fn refs_mut(&mut self) -> RecordResult<&mut VolumeRefs> {
        let refs = match self.refs.take() {
            Some(refs) => refs,
            None => self.base.refs(self.src)?,
        };
        Ok(self.refs.insert(refs))
    }

    /// Recomputes the derived parts of the affected records. See the module documentation.
    ///
    /// # Errors
    /// Fails if a state cannot be read.
    pub fn derive_parts(&mut self) -> RecordResult<()> {
        let mut ids = self.changed_ids();
        ids.extend(std::mem::take(&mut self.displaced));
        ids.sort_unstable();
        ids.dedup();
        // Process hard links first: a target file gets a derived location only if no link remains.
        let mut rest = BTreeSet::new();
        for id in ids {
            let now = self.record(id)?;
            // A record without asserted content may turn out to be a hard link.
            if now.is_some_and(|r| r.content.is_empty() && r.is_asserted()) {
                self.derive_missing_parts(id)?;
            }
            let target = self.record(id)?.and_then(|r| r.kind()?.link_target());
            let was = self
                .base
                .record(self.src, id)?
                .and_then(|r| r.kind()?.link_target());
            if target.is_some() || was.is_some() {
                self.derive_missing_parts(id)?;
                rest.extend(target.into_iter().chain(was));
            }
            rest.insert(id);
        }
        let ids: Vec<FileId> = rest.into_iter().collect();
        // Collect the old and new parents: an unasserted directory exists only while non-empty.
        let mut maybe_unasserted: BTreeSet<FileId> = BTreeSet::new();
        for id in &ids {
            self.derive_missing_parts(*id)?;
            maybe_unasserted.extend(self.base_name_entry(*id)?.map(|p| p.parent));
            let now = self.record(*id)?;
            if !now.as_ref().is_some_and(Record::is_asserted) {
                maybe_unasserted.insert(*id);
            }
            maybe_unasserted.extend(now.and_then(|r| r.name_entry()).map(|p| p.parent));
        }
        self.keep_for_children(maybe_unasserted)?;
        self.break_cycles()?;
        self.merge_texts(ids)
    }

    /// Merges multi-version files, `.gitattributes` first. Also revisits unchanged files if the
    /// merge drivers may have changed.
    fn merge_texts(&mut self, ids: Vec<FileId>) -> RecordResult<()> {
        let mut paths_changed = !self.moved.is_empty();
        let mut todo: BTreeSet<FileId> = BTreeSet::new();
        for id in ids {
            let now = self.record(id)?.and_then(|r| r.name_entry());
            let is_attributes = now.as_ref().is_some_and(is_attributes_file);
            if is_attributes {
                self.merge_text(id)?;
            } else {
                todo.insert(id);
            }
            paths_changed |= is_attributes
                || self
                    .base_name_entry(id)?
                    .as_ref()
                    .is_some_and(is_attributes_file);
        }
        if paths_changed {
            todo.extend(self.children(MULTI_VERSION)?);
        }
        for id in todo {
            self.merge_text(id)?;
        }
        Ok(())
    }

    /// Writes the modified trie nodes and returns the new state.
    ///
    /// # Errors
    /// Fails if the store cannot be read or written.
    pub fn finish(self) -> RecordResult<RecordState> {
        let src = self.src;
        let records = self.records.into_iter().map(|(id, r)| match r {
            Some(r) if r.is_asserted() || r.is_visible() || id == FileId::ROOT => TrieEdit::Put(r),
            _ => TrieEdit::Remove(id),
        });
        let ids = trie::edit(src, self.base.ids, records)?;
        let mut places: Vec<TrieEdit<NameEntry>> = Vec::new();
        let placed = |parent, (name, id)| NameEntry { parent, name, id };
        for (parent, gone) in self.removed {
            places.extend(
                gone.into_iter()
                    .map(|p| TrieEdit::Remove(placed(parent, p))),
            );
        }
        for (parent, new) in self.added {
            places.extend(new.into_iter().map(|p| TrieEdit::Put(placed(parent, p))));
        }
        let (before, now) = (&self.displaced_before, &self.displaced);
        places.extend(
            before
                .difference(now)
                .map(|id| TrieEdit::Remove(list_entry(DISPLACED, *id))),
        );
        places.extend(
            now.difference(before)
                .map(|id| TrieEdit::Put(list_entry(DISPLACED, *id))),
        );
        let names = trie::edit(src, self.base.names, places)?;
        let refs = match &self.refs {
            Some(r) => refs::put(src.objs, r)?,
            None => self.base.refs,
        };
        Ok(RecordState { ids, names, refs })
    }
}

/// Returns the entry for file `id` in the pseudo-directory `list`.
pub(crate) fn list_entry(list: FileId, id: FileId) -> NameEntry {
    let name = EntryName::new(format!("{:032x}", id.as_u128()));
    NameEntry {
        parent: list,
        name: name.unwrap_or_else(|_| unreachable!("digits are a name")),
        id,
    }
}

type NameEntriesByParent = BTreeMap<FileId, BTreeSet<(EntryName, FileId)>>;

/// Cancels the entry in `opposite` if present, otherwise adds the entry to `note`.
fn toggle(note: &mut NameEntriesByParent, opposite: &mut NameEntriesByParent, place: NameEntry) {
    let pair = (place.name, place.id);
    let undone = opposite
        .get_mut(&place.parent)
        .is_some_and(|set| set.remove(&pair));
    if !undone {
        note.entry(place.parent).or_default().insert(pair);
    }
}
