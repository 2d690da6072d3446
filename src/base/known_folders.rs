//! The directories on which a node has mounted folders, each with its volume and its options.
//!
//! The node adds to the file `known-folders`, and commands read it, also while the node is stopped. Threads: any that may
//! block.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::id::VolumeName;
use crate::mount_options::MountOptions;
use crate::state_file::StateFormat;
use crate::{clock, format};

const FILE_NAME: &str = "known-folders";
const FILE_FORMAT: StateFormat = StateFormat::new(format::KNOWN_FOLDERS);

/// A directory as it was last mounted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownFolder {
    /// Unlike a `PathBuf`, this type can store a name that is not UTF-8.
    dir: OsString,
    /// The id of the volume.
    pub volume: VolumeName,
    /// The list for `-o`.
    pub options: String,
    /// The Unix time of the last mount in milliseconds. Of several cells that know a directory, the last has it.
    pub mounted_ms: u64,
    /// Whether an adoption has copied the directory's own files into this volume.
    pub was_adopted: bool,
}

impl KnownFolder {
    /// Returns the canonical path of the directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        Path::new(&self.dir)
    }
}

/// The file of one node.
#[derive(Clone, Copy, Debug)]
pub struct KnownFolders<'a> {
    state: &'a Path,
}

impl<'a> KnownFolders<'a> {
    /// Names the file in a state directory.
    #[must_use]
    pub fn of(state: &'a Path) -> Self {
        Self { state }
    }

    /// Returns the path of the file.
    #[must_use]
    pub fn path(self) -> PathBuf {
        self.state.join(FILE_NAME)
    }

    /// Lists the folders in the order of their first mounts.
    ///
    /// # Errors
    /// Fails if the file is damaged or unreadable.
    pub fn read(self) -> io::Result<Vec<KnownFolder>> {
        Ok(FILE_FORMAT.read(&self.path())?.unwrap_or_default())
    }

    /// Notes that `dir` shows a volume now.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn note_mount(
        self,
        dir: &Path,
        volume: &VolumeName,
        options: MountOptions,
    ) -> io::Result<()> {
        let mut mounted = KnownFolder {
            dir: dir.into(),
            volume: volume.clone(),
            options: options.to_list(),
            mounted_ms: clock::now_ms(),
            was_adopted: false,
        };
        self.update(
            |folders| match folders.iter_mut().find(|folder| folder.dir() == dir) {
                Some(known) => {
                    mounted.was_adopted = known.was_adopted && known.volume == *volume;
                    *known = mounted;
                }
                None => folders.push(mounted),
            },
        )
    }

    /// Notes that the files of `dir` go into the volume that it shows.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn note_adoption(self, dir: &Path) -> io::Result<()> {
        self.update(|folders| {
            for folder in folders.iter_mut().filter(|folder| folder.dir() == dir) {
                folder.was_adopted = true;
            }
        })
    }

    /// Notes that folders have new paths. Each pair has the former path and the present one.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn note_moves(self, moves: &[(PathBuf, PathBuf)]) -> io::Result<()> {
        let find_move = |folder: &KnownFolder| moves.iter().find(|(from, _)| from == folder.dir());
        self.update(|folders| {
            let is_replaced = |folder: &KnownFolder| moves.iter().any(|(_, to)| to == folder.dir());
            folders.retain(|folder| find_move(folder).is_some() || !is_replaced(folder));
            for folder in folders {
                if let Some((_, to)) = find_move(folder) {
                    folder.dir = to.into();
                    // Another cell may once have had the new path.
                    folder.mounted_ms = clock::now_ms();
                }
            }
        })
    }

    /// Removes a directory from the list.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn forget(self, dir: &Path) -> io::Result<()> {
        self.update(|folders| folders.retain(|folder| folder.dir() != dir))
    }

    fn update(self, change: impl FnOnce(&mut Vec<KnownFolder>)) -> io::Result<()> {
        // The node and a command can change the file at the same time.
        let lock = File::open(self.state)?;
        lock.lock()?;

        let mut folders = match self.read() {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                tracing::warn!(%error, "the damaged list of folders is replaced");
                Vec::new()
            }
            read => read?,
        };
        change(&mut folders);
        FILE_FORMAT.write(&self.path(), &folders)
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;

    use super::*;

    #[test]
    fn a_directory_keeps_its_place_and_counts_as_adopted_only_for_one_volume() {
        let state = tempfile::tempdir().unwrap();
        let known = KnownFolders::of(state.path());
        let odd = Path::new(OsStr::from_bytes(b"/\xff"));
        let mount = |dir: &Path, volume: &str| {
            let volume = volume.parse().unwrap();
            known
                .note_mount(dir, &volume, MountOptions::default())
                .unwrap();
            known.read().unwrap().remove(0)
        };
        mount(odd, "work");
        mount(Path::new("/second"), "cell");
        known.note_adoption(odd).unwrap();

        let again = mount(odd, "work");
        assert_eq!((again.dir(), again.was_adopted), (odd, true));
        assert!(!mount(odd, "other").was_adopted);
        assert_eq!(known.read().unwrap().len(), 2);

        std::fs::write(known.path(), "").unwrap();
        assert!(known.read().is_err());
    }
}
