//! Warns of the stores that two sides have changed, and of those that are partly local. Blocks.

use std::collections::BTreeMap;

use cellfs_base::path::VolumePath;
use cellfs_model::merge::intent::IntentContext;
use cellfs_programs::stores::finder::{StoreFinder, StorePlace};
use cellfs_volume::fs::history_tip;
use cellfs_volume::{Volume, VolumeResult};

use super::VolumeService;

/// The most stores that are named for a volume.
const NAMED_MAX: usize = 10;

impl VolumeService {
    /// Returns the warnings for `cellfs status`.
    pub fn store_warnings(&self, volume: &Volume) -> Vec<String> {
        let name = self.name_of(volume.name());
        let history = self.history(volume);
        let list = || history.unsettled_stores(&history_tip(&volume.view()));
        let stores = match volume.repo.read_across_prunes(list) {
            Ok(stores) => stores,
            Err(error) => {
                return vec![format!(
                    "volume {name}: cannot tell whether two nodes have changed the same database: {error}"
                )];
            }
        };

        let mut warnings = Vec::new();
        for store in stores.iter().take(NAMED_MAX) {
            warnings.push(format!(
                "volume {name}: several nodes have changed the {} /{} at the same time, so programs cannot open it \
                 (\"Device or resource busy\") until you choose one state; see: cellfs conflicts --volume {name}. If this \
                 happens again, cellfs order makes the nodes take turns, unless the program maps its files into memory",
                store.identity.widest_format().noun,
                store.identity.path()
            ));
        }
        if stores.len() > NAMED_MAX {
            warnings.push(format!(
                "volume {name}: programs cannot open the {} further stores that cellfs conflicts lists either",
                stores.len() - NAMED_MAX
            ));
        }

        let divided = find_local_data(volume).into_iter().flatten();
        warnings.extend(divided.take(NAMED_MAX).map(|(path, store)| {
            format!(
                "volume {name}: {path} stays on this node, so the other nodes have only a part of the {} /{}, and must \
                 not use it. Let .cellfsignore name all of it or none of it",
                store.format.noun, store.path
            )
        }));
        warnings
    }
}

/// Lists the replicated stores of which some data is local, each with one such path.
fn find_local_data(volume: &Volume) -> VolumeResult<Vec<(VolumePath, StorePlace)>> {
    let view = volume.view();
    let src = volume.source(&view);
    let state = &view.state;
    let mut finder = StoreFinder::new(IntentContext { src, state });
    let mut found = BTreeMap::new();
    for path in volume
        .local_rules
        .entries()?
        .into_iter()
        .filter_map(|entry| entry.path)
    {
        // A store whose own file is local is not replicated at all.
        let store = finder.store_of(&path)?.filter(|store| store.path != path);
        if let Some(store) = store.filter(|store| store.has_data_at(&path))
            && finder.has_data(&store)?
        {
            found.entry(store.path.clone()).or_insert((path, store));
        }
    }
    Ok(found.into_values().collect())
}
