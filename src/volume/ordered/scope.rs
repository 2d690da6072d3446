//! Finds the ordered directories in which two states differ. Pure, apart from reading objects.

use std::collections::{BTreeSet, HashMap};

use crate::base::id::{FileId, LeaseId};
use crate::base::name::EntryName;
use crate::base::path::VolumePath;
use crate::model::lease::OrderedDirectory;
use crate::model::merge::intent::IntentContext;
use crate::model::record::model::Record;
use crate::model::record::state::RecordState;
use crate::model::record::{RecordResult, RecordStore};

/// How a change of state concerns the ordered directories.
#[derive(Debug, Default)]
pub(in crate::volume) struct OrderedEffects {
    /// The leases of the changed directories.
    pub(in crate::volume) leases: BTreeSet<LeaseId>,
    /// An ordered directory that was moved or deleted.
    pub(in crate::volume) displaced: Option<VolumePath>,
    /// The name of a file in an ordered directory that has got a concurrent version.
    pub(in crate::volume) conflicting: Option<EntryName>,
}

/// Finds the leases of files in one state.
pub(in crate::volume) struct LeaseResolver<'a> {
    at: IntentContext<'a>,
    by_directory: HashMap<FileId, Option<LeaseId>>,
}

/// Returns the ids of the directory at a path.
pub(super) fn directory_ids(at: IntentContext<'_>, path: &VolumePath) -> RecordResult<Vec<FileId>> {
    if path.is_root() {
        return Ok(vec![FileId::ROOT]);
    }
    Ok(at
        .lookup_path(&path.names())?
        .map(|it| it.dirs)
        .unwrap_or_default())
}

impl<'a> LeaseResolver<'a> {
    pub(in crate::volume) fn new(
        at: IntentContext<'a>,
        directories: &[OrderedDirectory],
    ) -> RecordResult<Self> {
        let mut by_directory = HashMap::from([(FileId::ROOT, None)]);
        for directory in directories {
            let ids = directory_ids(at, &directory.path)?;
            by_directory.extend(ids.into_iter().map(|id| (id, Some(directory.lease))));
        }
        Ok(Self { at, by_directory })
    }

    pub(in crate::volume) fn lease_of_directory(
        &mut self,
        mut id: FileId,
    ) -> RecordResult<Option<LeaseId>> {
        let mut below = BTreeSet::new();
        let lease = loop {
            if let Some(known) = self.by_directory.get(&id) {
                break *known;
            }
            match self.at.state.name_entry(self.at.src, id)? {
                Some(place) if below.insert(id) => id = place.parent,
                _ => break None,
            }
        };
        self.by_directory
            .extend(below.into_iter().map(|id| (id, lease)));
        Ok(lease)
    }

    /// Returns the lease of each name of a file.
    pub(super) fn leases_of(&mut self, record: &Record) -> RecordResult<Vec<Option<LeaseId>>> {
        if let Some(known) = self.by_directory.get(&record.id) {
            return Ok(vec![*known]);
        }
        let names = self.at.state.name_entries(self.at.src, record)?;
        names
            .iter()
            .map(|it| self.lease_of_directory(it.parent))
            .collect()
    }
}

/// Compares two states that `src` can read.
pub(in crate::volume) fn compare(
    src: RecordStore<'_>,
    [old, new]: [&RecordState; 2],
    directories: &[OrderedDirectory],
) -> RecordResult<OrderedEffects> {
    let mut effects = OrderedEffects::default();
    if directories.is_empty() || old.ids == new.ids {
        return Ok(effects);
    }
    let [old, new] = [old, new].map(|state| IntentContext { src, state });
    for OrderedDirectory { path, .. } in directories {
        let (before, after) = (directory_ids(old, path)?, directory_ids(new, path)?);
        if !before.iter().all(|id| after.contains(id)) {
            effects.displaced = Some(path.clone());
        }
    }
    let mut before = LeaseResolver::new(old, directories)?;
    let mut after = LeaseResolver::new(new, directories)?;
    src.visit_changed(
        [old.state.ids, new.state.ids],
        |_, old: Option<&Record>, new| {
            let mut leases = old.map_or(Ok(Vec::new()), |it| before.leases_of(it))?;
            leases.extend(new.map_or(Ok(Vec::new()), |it| after.leases_of(it))?);
            let versions = |record: Option<&Record>| record.map_or(1, |it| it.content.len().max(1));
            if let Some(record) =
                new.filter(|_| leases.iter().any(Option::is_some) && versions(new) > versions(old))
            {
                let place = after.at.state.name_entry(src, record.id)?;
                effects.conflicting = place
                    .map(|it| it.name)
                    .or_else(|| effects.conflicting.take());
            }
            effects.leases.extend(leases.into_iter().flatten());
            Ok(())
        },
    )?;
    Ok(effects)
}
