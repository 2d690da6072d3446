//! Saves the head announcements of a volume, so that the node can relay them after a restart.

use std::path::PathBuf;

use cellfs_base::format;
use cellfs_base::id::VolumeName;
use cellfs_base::state_file::StateFormat;
use cellfs_network::replicator::HeadAnnouncement;

use super::ReplicationService;

/// Version 1 is the postcard alone.
const FILE_FORMAT: StateFormat =
    StateFormat::new(format::NOTICES).migrating(|bytes| Some(bytes.to_vec()));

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_release_0_1_0_is_read() {
        let bytes = [
            &b"\x01\x04cell"[..],
            &[9; 32],
            b"\x03\x05",
            &[7; 20],
            b"\x40",
            &[8; 64],
        ];
        let heads: Vec<HeadAnnouncement> = FILE_FORMAT.decode(&bytes.concat()).unwrap();
        assert_eq!((heads.len(), heads[0].seq), (1, 5));
        assert_eq!(FILE_FORMAT.decode(&FILE_FORMAT.encode(&heads)), Ok(heads));
    }
}
