//! What a grant lets a client see of a volume. Threads: any that may block.

use cellfs_base::access::{AccessGrant, AccessRights, LinkTarget};
use cellfs_base::path::VolumePath;
use cellfs_volume::Volume;
use cellfs_volume::fs::by_path::{PathReader, PathVisibility};

use super::error::FilesResult;
use super::store::FilesStore;

/// A read token sees what a clone has, which is not the ignored files.
pub(super) fn visibility_of(grant: &AccessGrant) -> PathVisibility {
    match grant.rights {
        AccessRights::Read => PathVisibility::Clone,
        _ => PathVisibility::Folder,
    }
}

/// The terms of a grant that decide what a read finds. Clients with the same sight get the same answers.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ClientSight {
    visibility: PathVisibility,
    present_below: Option<usize>,
    target: Option<(VolumePath, LinkTarget)>,
}

impl ClientSight {
    pub(super) fn of(grant: &AccessGrant) -> Self {
        Self {
            visibility: visibility_of(grant),
            present_below: grant.depth_of_present(),
            target: grant.target.map(|target| (grant.path.clone(), target)),
        }
    }

    /// Opens a reader for `path`. The state that it reads is the one in which a link's target was checked.
    pub(super) fn open(
        &self,
        store: &FilesStore,
        volume: &Volume,
        path: &VolumePath,
        at: Option<&str>,
    ) -> FilesResult<PathReader> {
        let reader = store.open_reader(volume, path, at, self.visibility)?;
        if let Some((shared, target)) = &self.target {
            reader.require_target(volume, shared, *target)?;
        }
        Ok(reader.with_present_below(self.present_below))
    }
}
