//! Warns of the stores that two sides have changed, until a person settles them. Blocks.

use cellfs_volume::Volume;
use cellfs_volume::fs::history_tip;

use super::VolumeService;

/// The most stores that are named for a volume.
const NAMED_MAX: usize = 10;

impl VolumeService {
    /// Returns the warnings for `cellfs status`.
    pub fn store_warnings(&self, volume: &Volume) -> Vec<String> {
        let name = self.name_of(volume.name());
        let history = self.history(volume);
        let list = || history.unsettled_stores(&history_tip(&volume.view()));
        let stores = match volume.repo().read_across_prunes(list) {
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
                "volume {name}: several nodes have changed the {} /{} at the same time, so do not use it until it is \
                 settled; see: cellfs conflicts. If this happens again, let the nodes take turns with: cellfs order",
                store.identity.widest_format().noun,
                store.identity.path()
            ));
        }
        if stores.len() > NAMED_MAX {
            warnings.push(format!(
                "volume {name}: do not use the {} further stores that cellfs conflicts lists either",
                stores.len() - NAMED_MAX
            ));
        }
        warnings
    }
}
