//! Finds the stores in which two states differ. The cost follows the differences between the states.

use std::collections::BTreeMap;

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::Dot;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::record::change::RecordChange;
use cellfs_model::record::model::Record;
use cellfs_model::record::state::{NameEntry, RecordState};
use cellfs_model::record::{RecordResult, RecordStore};

use super::contents::StoreContents;
use super::finder::{StoreFinder, StorePlace};
use super::formats::{RENAMED_SQLITE, StoreFormat};
use super::note::StoreIdentity;

/// Stores by their paths in the later of two states.
pub(super) type StoresByPath = BTreeMap<VolumePath, StoreIdentity>;

/// The names of the files whose content or place differs between two states.
#[derive(Debug, Default)]
pub(super) struct ChangedNames {
    /// The names in the later state.
    pub(super) present: Vec<NameEntry>,
    /// The names that only the earlier state has.
    lost: Vec<NameEntry>,
}

impl ChangedNames {
    pub(super) fn between(old: IntentContext<'_>, new: IntentContext<'_>) -> RecordResult<Self> {
        let names = |at: IntentContext<'_>, record: Option<&Record>| match record {
            Some(record) => at.state.name_entries(at.src, record),
            None => Ok(Vec::new()),
        };
        let mut changed = Self::default();
        let roots = [old.state.ids, new.state.ids];
        new.src.visit_changed(roots, |_, before, after| {
            let has_same_versions =
                before.map(Record::visible_versions) == after.map(Record::visible_versions);
            let mut before = names(old, before)?;
            let after = names(new, after)?;
            if !has_same_versions || before != after {
                before.retain(|name| !after.contains(name));
                changed.lost.extend(before);
                changed.present.extend(after);
            }
            Ok(())
        })?;
        Ok(changed)
    }

    /// Finds the stores whose data has a name of the later state.
    pub(super) fn find_written(&self, new: &mut StoreFinder<'_>) -> RecordResult<StoresByPath> {
        let mut stores = StoresByPath::new();
        for name in &self.present {
            if let Some((place, _)) = find_data(new, name)?
                && !stores.contains_key(&place.path)
            {
                stores.insert(place.path.clone(), StoreIdentity::of(new.at, &place)?);
            }
        }
        Ok(stores)
    }

    /// Finds the stores whose data has lost a name.
    pub(super) fn find_reduced(
        &self,
        old: IntentContext<'_>,
        new: &mut StoreFinder<'_>,
    ) -> RecordResult<ReducedStores> {
        let mut old_finder = StoreFinder::new(old);
        let mut by_old_path = BTreeMap::new();
        for name in &self.lost {
            if let Some((place, path)) = find_data(&mut old_finder, name)? {
                by_old_path
                    .entry(place.path.clone())
                    .or_insert((place, path));
            }
        }

        let mut reduced = ReducedStores::default();
        for (place, member) in by_old_path.into_values() {
            let identity = StoreIdentity::of(old, &place)?.follow(new.at)?;
            let moved = StorePlace {
                format: place.format,
                path: identity.path(),
            };
            let member = place.key_of(&member).and_then(|key| moved.path_of(key));
            match member
                .map(|path| new.store_of(&path))
                .transpose()?
                .flatten()
            {
                Some(store) => {
                    let identity = StoreIdentity::of(new.at, &store)?;
                    reduced.recognized.insert(store.path, identity)
                }
                None => reduced.unrecognized.insert(moved.path, identity),
            };
        }
        Ok(reduced)
    }

    /// Finds the files that have moved away from a log which the earlier state has beside them, each with the commit
    /// that wrote the log.
    pub(super) fn find_stranded_logs(
        &self,
        old: IntentContext<'_>,
        new: IntentContext<'_>,
    ) -> RecordResult<Vec<(StoreIdentity, Dot)>> {
        let mut finder = StoreFinder::new(old);
        let mut stranded = Vec::new();
        for name in &self.lost {
            let has_moved = new.state.name_entry(new.src, name.id)?.is_some();
            let path = has_moved.then(|| finder.path_in(name.parent, &name.name));
            let Some(path) = path.transpose()?.flatten() else {
                continue;
            };
            let format = &RENAMED_SQLITE;
            let place = finder.store_of(&path)?.unwrap_or_else(|| StorePlace {
                format,
                path: path.clone(),
            });
            if place.path != path {
                continue;
            }
            for log in StoreContents::read(old, &place)?.data() {
                let id = log.entry.id();
                if !log.key.is_empty()
                    && !log.entry.blob.is_empty_blob()
                    && new.state.name_entry(new.src, id)? == old.state.name_entry(old.src, id)?
                    && let Some((_, written)) = log.dots().next()
                {
                    stranded.push((StoreIdentity::of(old, &place)?.follow(new)?, written));
                }
            }
        }
        Ok(stranded)
    }
}

/// The stores from which files have gone.
#[derive(Debug, Default)]
pub(super) struct ReducedStores {
    pub(super) recognized: StoresByPath,
    /// The stores that have lost their markers too.
    pub(super) unrecognized: StoresByPath,
}

/// Returns the store and the path of a name, if the name is data of a store.
fn find_data(
    finder: &mut StoreFinder<'_>,
    name: &NameEntry,
) -> RecordResult<Option<(StorePlace, VolumePath)>> {
    let Some(path) = finder.path_in(name.parent, &name.name)? else {
        return Ok(None);
    };
    let store = finder.store_of(&path)?;
    let store = store.filter(|store| store.has_data_at(&path));
    Ok(store.map(|store| (store, path)))
}

/// Lists the stores whose data differs between two states, at their paths in `old`. Adds the changed files that a log would
/// make a store, if a program writes such a file or its log, and sets the flag for those.
/// `is_written` takes a directory and a name.
///
/// # Errors
/// Fails if a state cannot be read.
pub fn find_changed_in_use(
    src: RecordStore<'_>,
    old: &RecordState,
    new: &RecordState,
    is_written: &dyn Fn(FileId, &EntryName) -> bool,
) -> RecordResult<Vec<(StoreIdentity, bool)>> {
    let [old, new] = [old, new].map(|state| IntentContext { src, state });
    let names = ChangedNames::between(old, new)?;
    let mut finder = StoreFinder::new(new);
    let mut stores = names.find_written(&mut finder)?;
    let reduced = names.find_reduced(old, &mut finder)?;
    stores.extend(reduced.recognized);
    stores.extend(reduced.unrecognized);

    let mut changed = Vec::new();
    for format in StoreFormat::marked_by_a_log() {
        for NameEntry { parent, name, .. } in &names.present {
            let with_ending = |ending: &str| [name.as_bytes(), ending.as_bytes()].concat();
            let members = format.endings().map(with_ending);
            let mut members = members.filter_map(|member| EntryName::new(member).ok());
            if members.any(|member| is_written(*parent, &member))
                && let Some(path) = finder.path_in(*parent, name)?
                && finder.store_of(&path)?.is_none()
                && !stores.contains_key(&path)
            {
                let store = StoreIdentity::of(new, &StorePlace { format, path })?;
                changed.push((store.follow(old)?, true));
            }
        }
    }
    for store in stores.values() {
        changed.push((store.follow(old)?, false));
    }
    Ok(changed)
}

/// Lists the stores of a state whose data `changes` would write, move or remove.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn find_touched(
    at: IntentContext<'_>,
    changes: &[RecordChange],
) -> RecordResult<Vec<StorePlace>> {
    let mut finder = StoreFinder::new(at);
    let mut stores = BTreeMap::new();
    for change in changes {
        let mut names = Vec::new();
        if let RecordChange::Create {
            id, parent, name, ..
        }
        | RecordChange::Move {
            id, parent, name, ..
        } = change
        {
            names.push(NameEntry {
                id: *id,
                parent: *parent,
                name: name.clone(),
            });
        }
        if let Some(id) = change
            .id()
            .filter(|_| !matches!(change, RecordChange::Field { .. }))
        {
            names.extend(at.state.name_entry(at.src, id)?);
        }
        for name in &names {
            let found = find_data(&mut finder, name)?;
            stores.extend(found.map(|(store, _)| (store.path.clone(), store)));
        }
    }
    Ok(stores.into_values().collect())
}
