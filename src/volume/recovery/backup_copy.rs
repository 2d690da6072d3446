//! Copies a running volume into a directory that looks like that of a stopped volume.
//!
//! Files that never change are hard links. A file that may change is copied, or is a link to an equal file of the
//! previous copy. The copy has what the volume has committed, and nothing that belongs to this node alone.
//!
//! Invariant: the node overwrites no byte of a linked file. Threads: any that may block, and the worker.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use cellfs_base::durable;
use cellfs_base::id::Oid;
use cellfs_base::io_error::if_present;
use cellfs_commits::state_files::{DeclaredFile, STATE_FILES};
use cellfs_commits::writer::CommitWriter;
use cellfs_storage::git::prune;
use walkdir::WalkDir;

use crate::{Volume, VolumeResult};

/// In a copy, names each file with git objects. A pack that is lost together with its index leaves no other trace.
/// The list lies outside `git/objects`, so that the backup's checksum covers it.
const OBJECT_FILES_LIST: &str = "git/info/cellfs-copied";

/// Lists the names in a volume's directory that a copy has, in the order of their declarations. The large content is
/// left out, because it may be on another disk.
fn list_copied_names() -> Vec<&'static str> {
    let mut names = Vec::new();
    for file in STATE_FILES {
        if file.is_backed_up
            && !file.follows_content
            && let Some(pattern) = file.pattern_in_volume()
            && let Some(name) = pattern.split('/').next()
            && !names.contains(&name)
        {
            names.push(name);
        }
    }
    names
}

/// Where a copy goes.
#[derive(Clone, Debug)]
pub struct CopyTarget {
    /// The volume's directory in the copy.
    pub dir: PathBuf,
    /// The same directory in the previous copy.
    pub previous: Option<PathBuf>,
    /// The place of the chunks, on the disk of the volume's large content.
    pub chunks: PathBuf,
}

impl CopyTarget {
    /// Copies a file to a path below `self.dir`, unless the previous copy has it.
    fn copy_file(&self, from: &Path, to: &Path) -> io::Result<()> {
        let Some(bytes) = if_present(fs::read(from))? else {
            return Ok(());
        };
        let earlier = self.previous.as_ref().zip(to.strip_prefix(&self.dir).ok());
        if let Some(earlier) = earlier.map(|(previous, path)| previous.join(path))
            && fs::read(&earlier).is_ok_and(|stored| stored == bytes)
            && fs::hard_link(&earlier, to).is_ok()
        {
            return Ok(());
        }
        fs::write(to, bytes)
    }

    fn copy_tree(&self, volume_dir: &Path, path: &Path) -> io::Result<()> {
        let from = volume_dir.join(path);
        let to = self.dir.join(path);
        let declared = DeclaredFile::find(&Path::new("volumes/any").join(path));
        if declared.is_some_and(|file| !file.is_backed_up) {
            return Ok(());
        }

        if from.is_dir() {
            fs::create_dir(&to)?;
            for entry in fs::read_dir(&from)? {
                self.copy_tree(volume_dir, &path.join(entry?.file_name()))?;
            }
            Ok(())
        } else if !path.starts_with("git/objects") {
            self.copy_file(&from, &to)
        } else if is_unfinished_pack(&from) {
            Ok(())
        } else {
            if_present(fs::hard_link(from, to)).map(drop)
        }
    }
}

/// Returns whether a file belongs to a pack that a fetch is installing.
fn is_unfinished_pack(file: &Path) -> bool {
    let is_in_pack_dir = file.parent().is_some_and(|dir| dir.ends_with("pack"));
    is_in_pack_dir && !(file.with_extension("idx").exists() && file.with_extension("pack").exists())
}

/// Writes [`OBJECT_FILES_LIST`] into a new copy.
fn list_object_files(dir: &Path) -> io::Result<()> {
    let mut text = String::new();
    for entry in WalkDir::new(dir.join("git/objects")).min_depth(2) {
        let entry = entry?;
        if !entry.relative_path().starts_with("info") {
            text += &format!("{}\n", entry.relative_path().display());
        }
    }

    // A volume that comes from a backup has a list already, to which the copy has a hard link.
    let list = dir.join(OBJECT_FILES_LIST);
    if_present(fs::remove_file(&list))?;
    fs::create_dir_all(dir.join("git/info"))?;
    fs::write(list, text)
}

/// Returns whether the copy of a volume lacks a file with git objects. A copy without the list can tell that only
/// if the whole directory of packs has gone.
///
/// # Errors
/// Fails on an I/O error.
pub fn has_lost_object_file(dir: &Path) -> io::Result<bool> {
    if !dir.join("git/objects/pack").try_exists()? {
        return Ok(true);
    }
    let list = if_present(fs::read(dir.join(OBJECT_FILES_LIST)))?.unwrap_or_default();
    for name in String::from_utf8_lossy(&list).lines() {
        if !dir.join("git/objects").join(name).try_exists()? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Copies a volume, and returns the heads of the copy. The caller syncs the disks.
///
/// # Errors
/// Fails on an I/O error, and leaves the volume as it was.
pub fn copy_volume(volume: &Volume, target: &CopyTarget) -> VolumeResult<Vec<Oid>> {
    durable::create_dirs(&target.dir.join("overlay"))?;
    let _no_repack = prune::lock(&volume.repo);
    let owned = target.clone();
    let heads = volume.work.run(move |worker| -> VolumeResult<Vec<Oid>> {
        worker.commit_all()?;
        worker.flush_held()?;
        for name in list_copied_names() {
            owned.copy_tree(worker.volume.dir(), Path::new(name))?;
        }
        Ok(worker.volume.view().head_ids())
    })??;
    list_object_files(&target.dir)?;

    if volume.large.has_chunks() {
        // A mark promises that the chunks are there, so the marks are copied first.
        target.copy_file(&volume.content_dir().join("away"), &target.dir.join("away"))?;
        volume
            .chunks()?
            .link_into(&target.chunks, &|from, to| target.copy_file(from, to))?;
        rustix::fs::syncfs(File::open(&target.chunks)?).map_err(io::Error::from)?;
    }
    Ok(heads)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_pack_shows_even_if_all_objects_have_gone() {
        for lost in ["git/objects/pack", "git/objects"] {
            let dir = tempfile::tempdir().unwrap();
            let packs = dir.path().join("git/objects/pack");
            fs::create_dir_all(&packs).unwrap();
            fs::write(packs.join("1.pack"), "").unwrap();
            list_object_files(dir.path()).unwrap();
            assert!(!has_lost_object_file(dir.path()).unwrap());

            fs::remove_dir_all(dir.path().join(lost)).unwrap();
            assert!(has_lost_object_file(dir.path()).unwrap(), "{lost}");
            fs::create_dir_all(packs).unwrap();
            assert!(has_lost_object_file(dir.path()).unwrap(), "{lost}");
        }
    }
}
