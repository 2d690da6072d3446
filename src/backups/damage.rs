//! Finds the backups whose content is damaged on the disk.
//!
//! A repair gives the node a new pack, whereas the backups keep their links to the damaged one.
//! Threads: any that may block.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use cellfs_base::io_error::if_present;
use cellfs_storage::chunk::store::ChunkSalvager;
use cellfs_storage::git::repair;
use cellfs_volume::recovery::backup_copy::has_lost_object_file;

/// Verifies backups, and reads only once what they share.
#[derive(Debug, Default)]
pub(super) struct BackupVerifier {
    /// Whether each git pack is damaged, by its inode.
    git_packs: HashMap<u64, bool>,
    intact_frames: HashSet<(u64, u32)>,
}

pub(super) fn list_paths(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = if_present(fs::read_dir(dir))?.into_iter().flatten();
    entries.map(|entry| Ok(entry?.path())).collect()
}

/// Returns a checksum of the files below `dir` that have none of their own, which are all but the packs.
pub(super) fn hash_small_files(dir: &Path) -> io::Result<[u8; 32]> {
    let mut hasher = blake3::Hasher::new();
    let mut paths = list_paths(dir)?;
    paths.sort();
    for path in paths {
        if path.ends_with("git/objects")
            || path
                .extension()
                .is_some_and(|extension| extension == "pack")
        {
            continue;
        }
        let hash = if path.is_dir() {
            hash_small_files(&path)?
        } else {
            blake3::hash(&fs::read(&path)?).into()
        };
        hasher.update(&hash);
    }
    Ok(hasher.finalize().into())
}

/// Returns whether a backup has lost a file, or has damage outside its packs. `checksum` is what [`hash_small_files`]
/// gave for the volumes when the backup was made.
pub(super) fn has_changed_files(backup: &Path, checksum: [u8; 32]) -> io::Result<bool> {
    let volumes = backup.join("volumes");
    for volume in list_paths(&volumes)? {
        if has_lost_object_file(&volume)? {
            return Ok(true);
        }
    }
    Ok(hash_small_files(&volumes)? != checksum)
}

impl BackupVerifier {
    /// For `checksum`, see [`has_changed_files`].
    pub(super) fn is_damaged(&mut self, backup: &Path, checksum: [u8; 32]) -> io::Result<bool> {
        if has_changed_files(backup, checksum)? {
            return Ok(true);
        }
        for volume in list_paths(&backup.join("volumes"))? {
            for path in list_paths(&volume.join("git/objects/pack"))? {
                if path.extension().is_some_and(|extension| extension == "idx")
                    && self.is_pack_damaged(&path)?
                {
                    return Ok(true);
                }
            }
            if ChunkSalvager::new(volume.join("chunks")).has_lost_chunk(&mut self.intact_frames) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn is_pack_damaged(&mut self, index: &Path) -> io::Result<bool> {
        let Some(pack) = if_present(index.with_extension("pack").metadata())? else {
            return Ok(true);
        };
        if let Some(known) = self.git_packs.get(&pack.ino()) {
            return Ok(*known);
        }
        let is_damaged = repair::is_damaged(index, &mut |_| {})?;
        self.git_packs.insert(pack.ino(), is_damaged);
        Ok(is_damaged)
    }
}
