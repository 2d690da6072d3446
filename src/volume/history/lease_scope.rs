//! Finds the ordered directories in which two states differ. Pure, apart from reading objects.

use std::collections::{BTreeSet, HashMap};

use cellfs_base::id::{FileId, LeaseId};
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_model::lease::OrderedDirectory;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::record::model::Record;
use cellfs_model::record::state::RecordState;
use cellfs_model::record::{RecordResult, RecordStore};

/// How a change of state concerns the ordered directories.
#[derive(Debug, Default)]
pub(crate) struct OrderedEffects {
    /// The leases of the changed directories.
    pub(crate) leases: BTreeSet<LeaseId>,
    /// An ordered directory that was moved or deleted.
    pub(crate) displaced: Option<VolumePath>,
    /// The name of a file in an ordered directory that has got a concurrent version.
    pub(crate) conflicting: Option<EntryName>,
}

/// Finds the leases of files in one state.
pub(crate) struct LeaseResolver<'a> {
    at: IntentContext<'a>,
    by_directory: HashMap<FileId, Option<LeaseId>>,
}

impl<'a> LeaseResolver<'a> {
    pub(crate) fn new(
        at: IntentContext<'a>,
        directories: &[OrderedDirectory],
    ) -> RecordResult<Self> {
        let mut by_directory = HashMap::from([(FileId::ROOT, None)]);
        for directory in directories {
            let ids = at.directory_ids(&directory.path.names())?;
            by_directory.extend(ids.into_iter().map(|id| (id, Some(directory.lease))));
        }
        Ok(Self { at, by_directory })
    }

    pub(crate) fn lease_of_directory(&mut self, mut id: FileId) -> RecordResult<Option<LeaseId>> {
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
    pub(crate) fn leases_of(&mut self, record: &Record) -> RecordResult<Vec<Option<LeaseId>>> {
        if let Some(known) = self.by_directory.get(&record.id) {
            return Ok(vec![*known]);
        }
        let names = self.at.state.name_entries(self.at.src, record)?;
        names
            .iter()
            .map(|name| self.lease_of_directory(name.parent))
            .collect()
    }
}

/// Compares two states that `src` can read.
pub(crate) fn compare(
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
        let before = old.directory_ids(&path.names())?;
        let after = new.directory_ids(&path.names())?;
        if !before.iter().all(|id| after.contains(id)) {
            effects.displaced = Some(path.clone());
        }
    }

    let mut before = LeaseResolver::new(old, directories)?;
    let mut after = LeaseResolver::new(new, directories)?;
    src.visit_changed(
        [old.state.ids, new.state.ids],
        |_, old: Option<&Record>, new| {
            let mut leases = old.map_or(Ok(Vec::new()), |dirs| before.leases_of(dirs))?;
            leases.extend(new.map_or(Ok(Vec::new()), |dirs| after.leases_of(dirs))?);
            let versions =
                |record: Option<&Record>| record.map_or(1, |record| record.content.len().max(1));
            if let Some(record) =
                new.filter(|_| leases.iter().any(Option::is_some) && versions(new) > versions(old))
            {
                let place = after.at.state.name_entry(src, record.id)?;
                effects.conflicting = place
                    .map(|place| place.name)
                    .or_else(|| effects.conflicting.take());
            }
            effects.leases.extend(leases.into_iter().flatten());
            Ok(())
        },
    )?;
    Ok(effects)
}
