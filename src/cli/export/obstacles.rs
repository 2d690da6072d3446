//! Decides whether plain files can take the place of a folder. No function enters the folder.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use cellfs_base::mount_table::{self, FS_TYPE, MountEntry};
use cellfs_base::readable::format_bytes;
use cellfs_control::failure::{CommandError, CommandResult};
use rustix::fs::Access;

use crate::cli::paths::quoted;

/// The room that an export leaves free, for its own inodes and for a node on the same disk.
const SPARE_BYTES: u64 = 16 << 20;

/// Names the way out for a folder whose own place is of no use.
pub(super) fn suggest_plain_export(volume: &str) -> String {
    format!("`cellfs volume export DIR --volume {volume}` writes the files to any empty directory")
}

/// A mount that keeps a directory from being replaced.
#[derive(Debug, PartialEq, Eq)]
enum MountObstacle<'a> {
    /// Another file system is mounted on the directory itself, so it cannot be renamed.
    SamePlace,
    /// This mount would go away with the folder.
    Inside(&'a Path),
    /// The export would go into this folder.
    Around(&'a Path),
}

fn find_mount_obstacle<'a>(dir: &Path, mounts: &'a [MountEntry]) -> Option<MountObstacle<'a>> {
    mounts.iter().find_map(|mount| {
        let is_folder = mount.fs_type == FS_TYPE;
        if mount.dir == dir {
            (!is_folder).then_some(MountObstacle::SamePlace)
        } else if mount.dir.starts_with(dir) {
            Some(MountObstacle::Inside(&mount.dir))
        } else {
            (is_folder && dir.starts_with(&mount.dir)).then_some(MountObstacle::Around(&mount.dir))
        }
    })
}

/// Fails unless this user can put a new directory in the place of `dir`.
pub(super) fn check_place(dir: &Path, volume: &str) -> CommandResult<()> {
    let elsewhere = suggest_plain_export(volume);
    let mounts = mount_table::read().unwrap_or_default();
    let (what, hint) = match find_mount_obstacle(dir, &mounts) {
        Some(MountObstacle::SamePlace) => (
            "the directory is also the mount point of a disk, so nothing can take its place"
                .to_owned(),
            elsewhere,
        ),
        Some(MountObstacle::Inside(inner)) => (
            format!("{} is mounted inside it", quoted(inner)),
            "unmount that first".to_owned(),
        ),
        Some(MountObstacle::Around(outer)) => (
            format!("it lies inside the folder {}", quoted(outer)),
            elsewhere,
        ),
        None => {
            let parent = dir.parent().unwrap_or(dir);
            let Err(errno) = rustix::fs::access(parent, Access::WRITE_OK | Access::EXEC_OK) else {
                return Ok(());
            };
            (
                format!(
                    "the export is made beside it, but {} takes no new entry: {errno}",
                    quoted(parent)
                ),
                format!("get the permission to write there; or else {elsewhere}"),
            )
        }
    };
    Err(CommandError::failed(what).hint(hint))
}

/// Fails for a node of another user, who could no longer read the state files that this command replaces.
pub(super) fn check_own_state(state: &Path) -> CommandResult<()> {
    let user = rustix::process::geteuid().as_raw();
    let volumes = state.join("volumes").metadata();
    if volumes.is_ok_and(|metadata| metadata.uid() != user) {
        let what = format!("the node in {} belongs to another user", quoted(state));
        return Err(
            CommandError::failed(what).hint("run the command as the user who runs the node")
        );
    }
    Ok(())
}

/// The room that the exports of one command need, on each disk.
#[derive(Debug, Default)]
pub(super) struct RoomClaims(Vec<(u64, u64)>);

impl RoomClaims {
    /// Adds `bytes` to the claims on the disk of `dir`, and fails if that disk lacks the room for them all.
    pub(super) fn add(&mut self, dir: &Path, bytes: u64, volume: &str) -> CommandResult<()> {
        let device = dir.metadata()?.dev();
        self.0.push((device, bytes));
        let claims = self.0.iter().filter(|(other, _)| *other == device);
        let needed = claims.fold(SPARE_BYTES, |sum, (_, bytes)| sum.saturating_add(*bytes));

        let disk = rustix::fs::statvfs(dir).map_err(CommandError::failed)?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        // Some file systems report no size at all.
        if needed <= free || disk.f_blocks == 0 {
            return Ok(());
        }
        let what = format!(
            "the plain files need {}, but the disk has only {} free",
            format_bytes(needed),
            format_bytes(free)
        );
        let hint = format!("make room; or else {}", suggest_plain_export(volume));
        Err(CommandError::failed(what).hint(hint))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_mounts_on_in_or_around_the_folder_are_obstacles() {
        let mounts = mount_table::parse(
            b"1 1 8:1 / / rw - ext4 /dev/a rw\n\
              2 1 0:2 / /free rw - fuse.cellfs cellfs:v rw\n\
              3 1 8:3 / /free2 rw - ext4 /dev/b rw\n\
              4 3 0:4 / /free2 rw - fuse.cellfs cellfs:v rw\n\
              5 1 0:5 / /outer rw - fuse.cellfs cellfs:v rw\n\
              6 5 0:6 / /outer/inner rw - fuse.cellfs cellfs:w rw\n",
        );
        let find = |dir: &str| find_mount_obstacle(Path::new(dir), &mounts);
        assert_eq!(find("/free"), None);
        assert_eq!(find("/free2"), Some(MountObstacle::SamePlace));
        assert_eq!(
            find("/outer"),
            Some(MountObstacle::Inside(Path::new("/outer/inner")))
        );
        assert_eq!(
            find("/outer/inner"),
            Some(MountObstacle::Around(Path::new("/outer")))
        );
    }
}
