//! Saves the head announcements of a volume, so that the node can relay them after a restart.

use std::path::PathBuf;

use cellfs_base::format;
use cellfs_base::id::VolumeName;
use cellfs_base::state_file::StateFormat;
use cellfs_network::replicator::HeadAnnouncement;

use super::ReplicationService;

const FILE_FORMAT: StateFormat = StateFormat::new(format::NOTICES);

impl ReplicationService {
    fn announcements_path(&self, name: &VolumeName) -> PathBuf {
        self.volumes.dir().join(name.as_str()).join("notices")
    }

    /// Loads the head announcements saved by the last run. The node relays them while the authors
    /// are offline.
    pub fn load_announcements(&self, name: &VolumeName) -> Vec<HeadAnnouncement> {
        FILE_FORMAT.read_or_default(&self.announcements_path(name))
    }

    /// Saves head announcements without fsync. A lost announcement is received again, or a cover
    /// commit replaces the head (`replicator::cover`).
    pub(crate) fn save_announcements(&self, name: &VolumeName, heads: &Vec<HeadAnnouncement>) {
        if let Err(e) = FILE_FORMAT.write_unsynced(&self.announcements_path(name), heads) {
            tracing::warn!(volume = %name, error = %e, "cannot save head announcements");
        }
    }
}
