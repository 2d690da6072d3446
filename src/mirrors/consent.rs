//! Keeps a member from cutting past a mirror that its plan does not account for.
//!
//! A member stops at the mirrors that it knows. It therefore gets the settings before it gets a consent,
//! and checks afterwards that its mirrors are still those of its plan. Threads: the runtime.

use cellfs_base::id::{NodeId, VolumeName};
use cellfs_cell::members::state_keys::MIRROR_PREFIX;
use cellfs_cell::settings::map::CellSettings;

use super::MirrorService;

/// Returns whether `asker` knows all mirrors of the volume, and so may cut.
pub async fn allows_cut(service: &MirrorService, asker: NodeId, volume: &VolumeName) -> bool {
    !service.has_mirror(volume) || service.settings.send_to(asker).await
}

/// Returns why a plan is void, if the mirrors have changed since the settings were `planned`.
pub fn find_change(service: &MirrorService, planned: &CellSettings) -> Option<String> {
    let current = service.settings.current();
    let is_same = current.list(MIRROR_PREFIX).eq(planned.list(MIRROR_PREFIX));
    (!is_same).then(|| "a mirror has changed while the pruning was planned; try again".to_owned())
}
