//! A mutable state: a base state plus pending edits.
//!
//! Merges and changes set the asserted parts of records: the versions and locations written by
//! commits. `StateDraft::derive_parts` then computes the rest: substitutes for missing parts,
//! directories kept for surviving children, cycle fallbacks and merged texts.
//! `StateDraft::finish` writes the tries.
//!
//! Invariant: derived parts depend only on the asserted parts of the records. The base merely
//! avoids recomputing unchanged records.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use cellfs_base::format::MergeRules;
use cellfs_base::id::{BranchId, FileId, Oid};
use cellfs_base::name::EntryName;
use cellfs_base::stamp::Dot;

use crate::record::attributes::is_attributes_file;
use crate::record::model::Record;
use crate::record::refs;
use crate::record::refs::VolumeRefs;
use crate::record::removal::HistoryRemovals;
use crate::record::state::{
    DISPLACED, MULTI_VERSION, NameEntry, RecordState, list_entry, read_list,
};
use crate::record::trie;
use crate::record::trie::TrieEdit;
use crate::record::{RecordResult, RecordStore, commit};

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

    /// Returns the rules of a new commit on this history. No commit in the history has later rules.
    fn rules(&self) -> MergeRules {
        MergeRules::LATEST
    }
}

/// A state under modification. See the module documentation.
pub(crate) struct StateDraft<'a> {
    pub(crate) src: RecordStore<'a>,
    pub(crate) dots: &'a dyn DotResolver,
    /// Further states whose merged texts stay valid if the history lacks the merge base.
    pub(crate) merged_states: Vec<RecordState>,
    pub(crate) base: RecordState,
    /// The dot of the commit under construction. Resolves to the base state.
    pub(crate) own: Option<Dot>,
    records: BTreeMap<FileId, Option<Record>>,
    added: NameEntriesByParent,
    removed: NameEntriesByParent,
    displaced_before: BTreeSet<FileId>,
    pub(crate) displaced: BTreeSet<FileId>,
    /// Directories with a changed location. Every new cycle contains such a directory.
    pub(crate) moved: BTreeSet<FileId>,
    /// The changed hard link lists.
    pub(crate) relinked: BTreeSet<FileId>,
    /// Number of cycle fallbacks per directory.
    pub(crate) fallbacks: BTreeMap<FileId, usize>,
    states: HashMap<Dot, Option<RecordState>>,
    /// The rules of the commits that have been looked up, by branch and sequence number.
    known_rules: HashMap<BranchId, BTreeMap<u64, MergeRules>>,
    /// Cached content of the merged `.gitattributes` files, keyed by directory ids.
    pub(crate) attributes: HashMap<Vec<FileId>, Option<Arc<Vec<u8>>>>,
    refs: Option<VolumeRefs>,
}

impl<'a> StateDraft<'a> {
    /// Starts a draft from `base`. `own` is the commit under construction, if any.
    ///
    /// # Errors
    /// Fails if the base cannot be read.
    pub(crate) fn new(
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
            known_rules: HashMap::new(),
            attributes: HashMap::new(),
            refs: None,
        })
    }

    /// Returns the current record of a file.
    ///
    /// # Errors
    /// Fails if the base cannot be read.
    pub(crate) fn record(&self, id: FileId) -> RecordResult<Option<Record>> {
        match self.records.get(&id) {
            Some(r) => Ok(r.clone()),
            None => self.base.record(self.src, id),
        }
    }

    /// Returns the current record of a file, or an empty record.
    ///
    /// # Errors
    /// Fails if the base cannot be read.
    pub(crate) fn record_or_new(&self, id: FileId) -> RecordResult<Record> {
        Ok(self.record(id)?.unwrap_or_else(|| Record::new(id)))
    }

    /// Returns the current primary name of a file.
    pub(crate) fn name_entry(&self, id: FileId) -> RecordResult<Option<NameEntry>> {
        Ok(self.record(id)?.and_then(|r| r.name_entry()))
    }

    /// Replaces the record of a file, sorting the versions and locations and updating the name
    /// index.
    ///
    /// # Errors
    /// Fails if the base cannot be read.
    pub(crate) fn set(&mut self, id: FileId, record: Option<Record>) -> RecordResult<()> {
        let old = self.record(id)?;
        let record = record.map(|mut r| {
            r.content.sort_by_key(|c| Reverse(c.stamp));
            r.content.dedup_by(|a, b| a.stamp == b.stamp);
            r.location.sort_by_key(|l| Reverse(l.stamp));
            r.location.dedup_by(|a, b| a.stamp == b.stamp);
            r
        });
        let both = [old.as_ref(), record.as_ref()];
        let names = both.map(|r| r?.name_entry());
        if names[0] != names[1] && names[1].is_some() && both[1].is_some_and(Record::is_dir) {
            self.moved.insert(id);
        }
        self.replace_entry(names);
        // Keep the hard link lists and the list of multi-version files in step with the record.
        let links = both.map(|r| r?.link_entry());
        if links[0] != links[1] {
            let lists = links.iter().flatten().map(|entry| entry.parent);
            self.relinked.extend(lists);
        }
        self.replace_entry(links);
        let contested = both.map(|r| r.filter(|r| r.has_multiple_versions()));
        self.replace_entry(contested.map(|r| r.map(|_| list_entry(MULTI_VERSION, id))));
        self.records.insert(id, record);
        Ok(())
    }

    /// Replaces an entry of the name index.
    fn replace_entry(&mut self, [old, new]: [Option<NameEntry>; 2]) {
        if old == new {
            return;
        }
        if let Some(old) = old {
            toggle(&mut self.removed, &mut self.added, old);
        }
        if let Some(new) = new {
            toggle(&mut self.added, &mut self.removed, new);
        }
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
    pub(crate) fn children(&self, dir: FileId) -> RecordResult<Vec<FileId>> {
        let gone = self.removed.get(&dir);
        let mut all = self.base.children(self.src, dir)?;
        all.retain(|child| !gone.is_some_and(|g| g.contains(child)));
        let added = self.added.get(&dir).into_iter().flatten();
        Ok(all.iter().chain(added).map(|(_, id)| *id).collect())
    }

    /// Returns the state at commit `dot`, if known locally.
    pub(crate) fn state_at(&mut self, dot: Dot) -> RecordResult<Option<RecordState>> {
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

    /// Returns the rules under which the commit `dot` was written.
    pub(crate) fn rules_at(&mut self, dot: Dot) -> RecordResult<MergeRules> {
        let latest = self.dots.rules();
        if self.own == Some(dot) || latest == MergeRules::V2 {
            return Ok(latest);
        }

        // A lookup walks the history. Most are unnecessary, because a branch never goes back to
        // earlier rules.
        let known = self.known_rules.entry(dot.branch).or_default();
        let before = known.range(..=dot.seq).next_back().map(|(_, rules)| *rules);
        let after = known.range(dot.seq..).next().map(|(_, rules)| *rules);
        let at_least = before.unwrap_or(MergeRules::V2);
        if at_least == after.unwrap_or(latest) {
            return Ok(at_least);
        }

        let Some(id) = self.dots.record_commit(dot)? else {
            return Ok(latest);
        };
        let head = commit::decode(self.src.objs, &id)?.head;
        // A commit that stands in for a cut one tells nothing about the branch.
        if head.stamp.dot() == dot {
            known.insert(dot.seq, head.rules);
        }
        Ok(head.rules)
    }

    /// Returns the record of a file at commit `dot`.
    pub(crate) fn record_at(&mut self, dot: Dot, id: FileId) -> RecordResult<Option<Record>> {
        match self.state_at(dot)? {
            Some(state) => state.record(self.src, id),
            None => Ok(None),
        }
    }

    /// Returns the current refs for modification.
    ///
    /// # Errors
    /// Fails if the base cannot be read.
    pub(crate) fn refs_mut(&mut self) -> RecordResult<&mut VolumeRefs> {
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
    pub(crate) fn derive_parts(&mut self) -> RecordResult<()> {
        let mut ids = std::mem::take(&mut self.displaced);
        ids.extend(self.records.keys());
        // Process hard links first: a target file gets a derived location only if no link remains.
        let mut rest = BTreeSet::new();
        for id in ids {
            let now = self.record(id)?;
            // A record without asserted content may turn out to be a hard link.
            if now.is_some_and(|r| r.content.is_empty() && r.is_asserted()) {
                self.derive_missing_parts(id)?;
            }
            let link_target = |r: Record| r.kind()?.link_target();
            let target = self.record(id)?.and_then(link_target);
            let was = self.base.record(self.src, id)?.and_then(link_target);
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
            maybe_unasserted.extend(self.base.name_entry(self.src, *id)?.map(|p| p.parent));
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
            let is_attributes = self.name_entry(id)?.is_some_and(|p| is_attributes_file(&p));
            if is_attributes {
                self.merge_text(id)?;
            } else {
                todo.insert(id);
            }
            let before = self.base.name_entry(self.src, id)?;
            paths_changed |= is_attributes || before.is_some_and(|p| is_attributes_file(&p));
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
    pub(crate) fn finish(self) -> RecordResult<RecordState> {
        let src = self.src;
        let records = self.records.into_iter().map(|(id, r)| match r {
            Some(r) if r.is_asserted() || r.is_visible() || id == FileId::ROOT => TrieEdit::Put(r),
            _ => TrieEdit::Remove(id),
        });
        let ids = trie::edit(src, self.base.ids, records)?;
        let before = &self.displaced_before;
        let now = &self.displaced;
        let displaced = |id: &FileId| list_entry(DISPLACED, *id);
        let gone = flatten(self.removed).chain(before.difference(now).map(displaced));
        let new = flatten(self.added).chain(now.difference(before).map(displaced));
        let edits = gone.map(TrieEdit::Remove).chain(new.map(TrieEdit::Put));
        let names = trie::edit::<NameEntry>(src, self.base.names, edits)?;
        let refs = match &self.refs {
            Some(r) => refs::put(src.objs, r)?,
            None => self.base.refs,
        };
        Ok(RecordState { ids, names, refs })
    }
}

type NameEntriesByParent = BTreeMap<FileId, BTreeSet<(EntryName, FileId)>>;

fn flatten(entries: NameEntriesByParent) -> impl Iterator<Item = NameEntry> {
    entries.into_iter().flat_map(|(parent, children)| {
        let entry = move |(name, id)| NameEntry { parent, name, id };
        children.into_iter().map(entry)
    })
}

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
