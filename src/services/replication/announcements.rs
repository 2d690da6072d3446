//! Saves the head announcements of a volume, so that the node can relay them after a restart.

use std::path::PathBuf;

use super::ReplicationService;
use crate::base::id::VolumeName;
use crate::network::replicator::HeadAnnouncement;

impl ReplicationService {
    pub(crate) fn announcements_path(&self, name: &VolumeName) -> PathBuf {
        self.volumes.dir().join(name.as_str()).join("notices")
    }

    /// Loads the head announcements saved by the last run. The node relays them while the authors
    /// are offline.
    pub(crate) fn load_announcements(&self, name: &VolumeName) -> Vec<HeadAnnouncement> {
        let bytes = std::fs::read(self.announcements_path(name)).unwrap_or_default();
        postcard::from_bytes(&bytes).unwrap_or_default()
    }

    /// Saves head announcements without fsync. A lost announcement is received again, or a cover
    /// commit replaces the head (`replicator::cover`).
    pub(crate) fn save_announcements(&self, name: &VolumeName, heads: &Vec<HeadAnnouncement>) {
        let saved = postcard::to_stdvec(heads)
            .map_err(std::io::Error::other)
            .and_then(|b| {
                let path = self.announcements_path(name);
                let tmp = path.with_extension("new");
                std::fs::write(&tmp, b)?;
                std::fs::rename(tmp, path)
            });
        if let Err(e) = saved {
            tracing::warn!(volume = %name, error = %e, "cannot save head announcements");
        }
    }
}
