//! Keeps an adoption from pouring a further directory into a volume that another folder of this machine shows.

use std::path::Path;

use cellfs_base::id::VolumeName;
use cellfs_base::known_folders::KnownFolder;
use cellfs_control::failure::CommandError;

use crate::cli::mount_point::is_cellfs_mount;
use crate::cli::paths::{name_after, quoted};

/// A directory whose files would be mixed with those of another folder.
#[derive(Debug)]
pub(in crate::cli) struct VolumeClash<'a> {
    dir: &'a Path,
    other: &'a KnownFolder,
    /// A volume with the directory's name, which no folder of this machine shows.
    pub(in crate::cli) free_volume: VolumeName,
}

impl<'a> VolumeClash<'a> {
    /// Returns the clash of adopting `dir` into `volume`. To go on with an earlier adoption is none.
    pub(in crate::cli) fn find(
        dir: &'a Path,
        volume: &VolumeName,
        known: &'a [KnownFolder],
    ) -> Option<Self> {
        let showing = || known.iter().filter(|folder| folder.volume == *volume);
        if showing().any(|folder| folder.dir() == dir && folder.was_adopted) {
            return None;
        }
        let is_present = |other: &Path| is_cellfs_mount(other) || other.exists();
        let other = showing().find(|folder| folder.dir() != dir && is_present(folder.dir()))?;
        let is_free = |name: &str| known.iter().all(|folder| folder.volume.as_str() != name);
        Some(Self {
            dir,
            other,
            free_volume: name_after(Some(dir), "files", is_free),
        })
    }

    pub(in crate::cli) fn describe(&self) -> String {
        format!(
            "{} shows the volume {} already, so the files of {} would be mixed with its files",
            quoted(self.other.dir()),
            self.other.volume,
            quoted(self.dir)
        )
    }

    /// Returns the commands that keep the two apart, and that mix them.
    pub(in crate::cli) fn list_commands(&self, state: &Path) -> [String; 2] {
        let dir = quoted(self.dir);
        let node = super::name_node(state);
        let [own, mixed] = [&self.free_volume, &self.other.volume]
            .map(|volume| format!("cellfs mount {dir} --adopt --volume {volume}{node}"));
        if is_cellfs_mount(self.dir) {
            [format!("cellfs umount {dir}{node} && {own}"), mixed]
        } else {
            [own, mixed]
        }
    }

    pub(in crate::cli) fn to_error(&self, state: &Path) -> CommandError {
        let [own, mixed] = self.list_commands(state);
        CommandError::failed(self.describe()).hint(format!(
            "to keep them apart, run `{own}`; to mix them, run `{mixed}`"
        ))
    }
}
